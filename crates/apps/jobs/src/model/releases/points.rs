//! Decides whether a release needs a restore point, and waits for it.
//!
//! **Invariants**
//! - A release takes no step before its point is complete, and fails if a node that is up cannot copy.
//! - A point has every volume that its release may migrate. The release waits for one that is out of
//!   reach, and then fails. Meanwhile it only starts a stopped replicated database, to find its primary.
//! - Once a risky release has begun, the data no longer counts as that of the last success. A further
//!   attempt therefore keeps the first point, and takes none, unless that success still serves a day later.
//! - A release without new code, such as one that changes a password, evicts no point from before new code.

use super::advance::Round;
use super::migrations::upstream;
use super::passwords::keep_passwords;
use super::progress::{has_completed, serves};
use super::record::fingerprint;
use super::submit::{Draft, Wanted};
use super::{Action, ReleaseKind, Run, RunState, Step, StepState, Target};
use crate::model::services::rollout::HEALTHY_DEADLINE_MS;
use crate::{Job, JobError, JobRecord, JobSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use synod_formats::format_timestamp;

pub use synod_jobs_records::releases::points::*;

/// The points that are kept for each [`Risk`].
const POINTS_MAX: usize = 3;
/// How long a point waits for a volume that is out of reach, ms. That is enough for a failover.
const REACH_MS: u64 = 60_000;

/// Returns the warning for a plain rollback to a release, if a later one may have migrated data.
pub fn rollback_warning(view: &JobSnapshot, application: &str, to: u64) -> Option<String> {
    let target = &view.targets.get(application)?.record;
    let has_returned = target.last_return().is_some_and(|returned| returned.to == to);
    if has_returned || target.points.taken.first()?.before <= to {
        return None;
    }

    let risk = format!("Release {to} may be unable to read data that a later one has migrated.");
    Some(match target.point_of(to).filter(|point| has_point(&view.offers, point)) {
        Some(point) => format!(
            "{risk} {} also returns the data to {}, and discards later writes.",
            synod_advice::rollback_with_data(application, to),
            format_timestamp(point.taken_ms)
        ),
        None => risk,
    })
}

/// Returns the room that each application's points take on the nodes that are up.
pub fn point_bytes(view: &JobSnapshot) -> BTreeMap<String, u64> {
    let mut totals = BTreeMap::<String, u64>::new();
    for report in view.offers.values().flat_map(|offer| &offer.record.restore_points) {
        *totals.entry(report.application.clone()).or_default() += report.bytes;
    }
    totals
}

fn written_volumes(job: &Job) -> impl Iterator<Item = &String> {
    job.volumes.iter().filter(|mount| !job.is_read_only(mount)).map(|mount| &mount.name)
}

/// Why a release may migrate data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Risk {
    /// The same code runs again with other settings.
    Settings,
    Code,
}

/// Adds a complete point, and drops the oldest of its kind if there are too many.
fn keep_point(
    taken: &mut Vec<RestorePoint>,
    point: RestorePoint,
    has_succeeded: impl Fn(&RestorePoint) -> bool,
) {
    let has_same_code = point.has_same_code;
    taken.retain(|earlier| !earlier.parts.is_empty());
    taken.insert(0, point);

    let is_alike = |index: &usize| taken[*index].has_same_code == has_same_code;
    let alike = Vec::from_iter((0..taken.len()).filter(is_alike));
    if alike.len() > POINTS_MAX {
        // After a row of failures and plain rollbacks, only the oldest is certain to be unharmed.
        let keeps_oldest = !alike.iter().any(|index| has_succeeded(&taken[*index]));
        taken.remove(alike[POINTS_MAX - usize::from(keeps_oldest)]);
    }
}

impl Draft<'_> {
    /// Returns why a release's steps may migrate data, if they may.
    pub(super) fn risk(&self, wanted: &Wanted, steps: &[Step]) -> Result<Option<Risk>, JobError> {
        if matches!(wanted.kind, ReleaseKind::Rollback(_)) {
            return Ok(None);
        }

        // A change of variables brings no code, unless it takes over the steps of a deployment.
        if wanted.kind != ReleaseKind::Deployment && self.target.pending_point().is_none() {
            return Ok(None);
        }

        let migrations = self.migrations(wanted)?;
        let exists = |name: &String| self.cluster.jobs.volumes.contains_key(&(name.clone(), 0));
        let may_migrate = |spec: &Job| {
            let has_new_code =
                self.live(&spec.name).is_none_or(|live| !spec.has_code_of(&live.job));
            let is_declared = self.target.points.settings.services.get(&spec.name) == Some(&true);

            has_new_code && (is_declared || written_volumes(spec).any(exists))
                || !spec.release_command.is_empty()
                || migrations.iter().any(|migration| migration.spec.name == spec.name)
        };

        let mut risk = None;
        for step in steps.iter().filter(|step| step.action != Action::Unchanged) {
            // A conversion keeps the old data itself.
            if let Some(service) = wanted.content.service(&step.job)
                && step.upgrade.is_none()
                && may_migrate(&service.spec)
            {
                risk = risk.max(Some(self.risk_of(step, &service.spec)?));
            }
        }
        Ok(risk)
    }

    fn risk_of(&self, step: &Step, spec: &Job) -> Result<Risk, JobError> {
        // An unchanged job runs again after its dependency's update. On other data, it has real work.
        let has_run_on_this_data = |live: &&JobRecord| {
            let mut records = self.cluster.jobs.volumes.values().map(|stored| &stored.record);
            !live.stopped
                && !records.any(|volume| {
                    volume.application_name() == self.archive.application
                        && volume.replaced_ms > live.submitted_ms
                })
        };
        let is_repeated = matches!(step.action, Action::Update | Action::Start);
        let Some(live) =
            self.live(&step.job).filter(|live| is_repeated && has_run_on_this_data(live))
        else {
            return Ok(Risk::Code);
        };

        // A command may have a password among its arguments.
        let mut old = live.job.clone();
        keep_passwords(&mut old, spec)?;
        let is_same = spec.has_code_of(&old) && spec.release_command == old.release_command;
        Ok(if is_same { Risk::Settings } else { Risk::Code })
    }

    /// Returns the names of the volumes that a risky release leaves alone.
    pub fn spared_volumes(
        &self,
        wanted: &Wanted,
        steps: &[Step],
    ) -> Result<BTreeSet<String>, JobError> {
        let services = &wanted.content.services;
        let migrations = self.migrations(wanted)?;
        let changed = steps.iter().filter(|step| step.action != Action::Unchanged);
        let changed = Vec::from_iter(changed.filter_map(|step| wanted.content.service(&step.job)));

        // A migration may reach a service that it does not declare.
        let is_migration = |spec: &Job| {
            !spec.release_command.is_empty()
                || self.target.points.settings.services.get(&spec.name) == Some(&true)
                || migrations.iter().any(|migration| migration.spec.name == spec.name)
        };
        if changed.iter().any(|service| is_migration(&service.spec)) {
            return Ok(BTreeSet::new());
        }

        // A service with a volume may also migrate its dependencies, but the loss of one of their
        // several instances must not hold up a hotfix.
        let dependencies =
            BTreeSet::from_iter(changed.iter().flat_map(|one| upstream(services, &one.job)));
        let is_at_risk = |spec: &&Job| {
            changed.iter().any(|service| service.job == spec.name)
                || dependencies.contains(&*spec.name)
                    && (spec.count == 1 || spec.is_replicated_database())
        };

        let mut names = self.volumes_for_point();
        let specs = services.iter().map(|service| &service.spec);
        for name in specs.filter(is_at_risk).flat_map(written_volumes) {
            names.remove(name);
        }
        Ok(names)
    }

    /// Returns the names of the application's volumes, without those that the file leaves out.
    fn volumes_for_point(&self) -> BTreeSet<String> {
        let settings = &self.target.points.settings;
        let records = self.cluster.jobs.jobs_of(self.archive.application);
        let members = records
            .filter(|live| self.member(&live.job.name).is_some() && !live.job.is_temporary());

        let mut names = BTreeSet::new();
        let mut excluded = BTreeSet::new();
        for job in members.map(|live| &live.job) {
            match settings.is_off || settings.services.get(&job.name) == Some(&false) {
                true => excluded.extend(written_volumes(job)),
                false => names.extend(written_volumes(job)),
            }
        }
        names.difference(&excluded).map(|name| (*name).clone()).collect()
    }

    /// Returns whether all services of a release run with its specs, and so can read the present data.
    fn still_serves(&self, number: u64) -> bool {
        let view = self.cluster.jobs;
        let Ok(release) = self.archive.whole_release(number) else { return false };

        let specs = release.content.services.iter().map(|service| &service.spec);
        specs.filter(|spec| spec.is_service).all(|spec| {
            view.record(&spec.name).is_some_and(|live| {
                has_completed(view, live)
                    || serves(view, live) && fingerprint(&live.job) == fingerprint(spec)
            })
        })
    }

    /// Makes a risky release wait for its restore point, and adds that to the plan.
    pub(super) fn plan_point(
        &mut self,
        number: u64,
        risk: Risk,
        is_skipped: bool,
        spared: BTreeSet<String>,
    ) {
        let view = self.cluster.jobs;
        let Some((release, since)) = self.target.fitting_release() else { return };
        if let Some(first) = self.target.points.taken.first().filter(|point| point.before > since)
            && (self.cluster.now_ms < first.taken_ms + PROTECTION_MS || !self.still_serves(release))
        {
            let notice = match has_point(&view.offers, first) {
                true => format!(
                    "the restore point of {} stays, with the data of release {release}",
                    format_timestamp(first.taken_ms)
                ),
                false if first.names.is_empty() => return,
                false => format!(
                    "no restore point is taken, because release {} may have migrated the data already",
                    first.before
                ),
            };

            // The point now also precedes this release's code.
            self.target.points.taken[0].has_same_code &= risk == Risk::Settings;
            return self.notice(notice);
        }

        let mut names = self.volumes_for_point();
        if self.target.points.settings.is_off {
            self.notice("no restore point is taken, as `x-synod.restore_point` asks".into());
        } else if is_skipped {
            names.clear();
            self.notice("no restore point is taken, as --no-restore-point asks".into());
        }

        // A client chooses the request's ID, and must not reach another application's point with it.
        let seed = format!("{}/{number}/{}", self.archive.application, self.cluster.now_ms);
        let id = synod_base::hash64(&[seed.as_bytes()]) >> 12;
        let mut point = RestorePoint {
            id,
            release,
            before: number,
            names,
            spared,
            has_same_code: risk == Risk::Settings,
            ..RestorePoint::default()
        };
        point.choose_parts(view);

        if !point.parts.is_empty() {
            self.notice(format!("a restore point comes first, with {}", point.labels().join(", ")));
        }
        // The replicas of a database have the same reason.
        if let Some((label, why)) = point.blocking_gaps().next() {
            self.notice(format!(
                "the restore point waits for {label}, because {why}; if that lasts, the release fails before it migrates anything"
            ));
        }
        self.submission.plan.notices.extend(point.warnings());
        self.target.points.pending = Some(point);
    }
}

impl Round<'_> {
    /// Returns whether a release may take its steps. Fails the release if its point cannot be taken.
    pub(super) fn await_point(
        &mut self,
        run: &mut Run,
        target: &mut Target,
    ) -> Result<bool, JobError> {
        let view = self.cluster.jobs;
        let has_succeeded = |point: &RestorePoint| {
            target.earlier.iter().any(|outcome| {
                outcome.number == point.before && outcome.state == RunState::Succeeded
            })
        };
        let points = &mut target.points;
        let Some(mut point) = points.pending.take().filter(|point| point.before == run.number())
        else {
            return Ok(true);
        };
        point.choose_parts(view);

        let now_ms = self.cluster.now_ms;
        let gap =
            point.blocking_gaps().next().map(|(label, why)| format!("{label}, because {why}"));
        if let Some(gap) = gap {
            let is_starting = self.start_databases(run, &point)?;
            let limit_ms = if is_starting { HEALTHY_DEADLINE_MS } else { REACH_MS };
            if now_ms.abs_diff(*point.waiting_since_ms.get_or_insert(now_ms)) < limit_ms {
                points.pending = Some(point);
            } else {
                let reason = format!(
                    "nothing was updated or migrated, since the restore point would lack {gap}. Deploy again once that volume is in use"
                );
                self.refuse(run, &reason);
            }
            return Ok(false);
        }
        point.waiting_since_ms = None;

        let mut times = Vec::new();
        for node in point.parts.keys() {
            let Some(report) = point_report(&view.offers, node, point.id) else { continue };
            if let Some(error) = &report.error {
                let reason = format!(
                    "nothing was changed, because {node} cannot take a restore point: {error}"
                );
                self.refuse(run, &reason);
                return Ok(false);
            }
            times.push(report.taken_ms);
        }

        if times.len() < point.parts.len() {
            points.pending = Some(point);
            return Ok(false);
        }

        for live in view.jobs_of(self.archive.application) {
            let volume = live.job.postgres_mount().map(|mount| mount.name.clone());
            point.postgres_majors.extend(volume.zip(live.job.postgres_major()));
        }

        point.taken_ms = times.into_iter().min().unwrap_or(now_ms);
        keep_point(&mut points.taken, point, has_succeeded);
        Ok(true)
    }

    fn refuse(&mut self, run: &mut Run, reason: &str) {
        let reason =
            format!("{reason}. To deploy without a restore point, pass --no-restore-point");
        run.undoes_failure = false;
        self.txn.events.push(run.enter(self.archive.application, RunState::Failed, &reason));
    }

    /// Begins the steps that start the point's replicated databases with their present code. Only a
    /// running one tells which replica has all commits. Returns whether there are any.
    fn start_databases(&mut self, run: &mut Run, point: &RestorePoint) -> Result<bool, JobError> {
        let view = self.cluster.jobs;
        let mut is_starting = false;
        for index in 0..run.steps.len() {
            let step = &run.steps[index];
            let Some((live, hash)) = view.record(&step.job).zip(step.spec.as_ref()) else {
                continue;
            };
            if step.action != Action::Start
                || !live.job.is_replicated_database()
                || !written_volumes(&live.job).any(|name| point.names.contains(name))
                || !self.archive.spec(hash)?.has_code_of(&live.job)
            {
                continue;
            }

            if step.state == StepState::Waiting {
                self.begin(run, index)?;
                if run.steps[index].state != StepState::Waiting {
                    self.log(&run.kind, &run.steps[index]);
                }
            }
            is_starting |= run.steps[index].state == StepState::Submitted;
        }
        Ok(is_starting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a release: `c` has new code, and `p` a new password. Returns those whose point is kept.
    fn kept(releases: &str, have_succeeded: bool) -> Vec<u64> {
        let mut taken = Vec::new();
        for (before, kind) in (1..).zip(releases.chars()) {
            let point = RestorePoint {
                before,
                has_same_code: kind == 'p',
                parts: [("a".to_owned(), Vec::new())].into(),
                ..RestorePoint::default()
            };
            keep_point(&mut taken, point, |_| have_succeeded);
        }
        taken.iter().rev().map(|point| point.before).collect()
    }

    #[test]
    fn point_evicts_only_one_of_its_kind() {
        assert_eq!(kept("cccppppp", true), [1, 2, 3, 6, 7, 8]);
        assert_eq!(kept("cpccc", true), [2, 3, 4, 5]);
        assert_eq!(kept("cpccc", false), [1, 2, 4, 5]);
    }
}
