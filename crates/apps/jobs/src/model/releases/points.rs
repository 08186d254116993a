//! Decides whether a release needs a restore point, and waits for it.
//!
//! **Invariants**
//! - A release takes no step before its point is complete, and fails if a node that is up cannot copy.
//! - A release does not wait for a node that is down. Its point then lacks that node's volumes.
//! - Once a risky release has begun, the data no longer counts as that of the last success. A further
//!   attempt therefore keeps the first point, and takes none, unless that success still serves a day later.

use super::advance::Round;
use super::progress::{has_completed, serves};
use super::record::fingerprint;
use super::submit::{Draft, Wanted};
use super::{Action, ReleaseKind, Run, RunState, Step, Target};
use crate::{Job, JobError, JobSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::format_timestamp;

pub use synod_jobs_records::releases::points::*;

const POINTS_MAX: usize = 3;
/// How long a point waits for a failover, ms. The release may be what repairs the database.
const FAILOVER_MS: u64 = 60_000;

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

impl Draft<'_> {
    /// Returns whether one of a release's steps may migrate data.
    pub fn is_risky(&self, wanted: &Wanted, steps: &[Step]) -> Result<bool, JobError> {
        if matches!(wanted.kind, ReleaseKind::Rollback(_)) {
            return Ok(false);
        }

        // A change of variables brings no code, unless it takes over the steps of a deployment.
        if wanted.kind != ReleaseKind::Deployment && self.target.pending_point().is_none() {
            return Ok(false);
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

        let changed = steps.iter().filter(|step| step.action != Action::Unchanged);
        Ok(changed
            .filter_map(|step| wanted.content.service(&step.job))
            .any(|service| may_migrate(&service.spec)))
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
    pub fn plan_point(&mut self, number: u64, is_skipped: bool) {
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
        let mut point =
            RestorePoint { id, release, before: number, names, ..RestorePoint::default() };
        point.choose_parts(view);

        if !point.parts.is_empty() {
            self.notice(format!("a restore point comes first, with {}", point.labels().join(", ")));
        }
        match point.database_in_failover(view) {
            Some(job) => self.notice(format!(
                "{} has no primary: the restore point waits a minute for one, and then leaves it out",
                job.name
            )),
            None => self.submission.plan.notices.extend(point.warnings()),
        }
        self.target.points.pending = Some(point);
    }
}

impl Round<'_> {
    /// Returns whether a release may take its steps. Fails the release if its point cannot be taken.
    pub(super) fn await_point(&mut self, run: &mut Run, target: &mut Target) -> bool {
        let view = self.cluster.jobs;
        let has_succeeded = |point: &RestorePoint| {
            target.earlier.iter().any(|outcome| {
                outcome.number == point.before && outcome.state == RunState::Succeeded
            })
        };
        let points = &mut target.points;
        let Some(mut point) = points.pending.take().filter(|point| point.before == run.number())
        else {
            return true;
        };
        point.choose_parts(view);

        let mut times = Vec::new();
        for node in point.parts.keys() {
            let Some(report) = point_report(&view.offers, node, point.id) else { continue };
            if let Some(error) = &report.error {
                let reason = format!(
                    "nothing was changed, because {node} cannot take a restore point: {error}. To deploy without one, pass --no-restore-point"
                );
                run.undoes_failure = false;
                self.txn.events.push(run.enter(
                    self.archive.application,
                    RunState::Failed,
                    &reason,
                ));
                return false;
            }
            times.push(report.taken_ms);
        }

        let now_ms = self.cluster.now_ms;
        let awaits_primary = point.database_in_failover(view).is_some()
            && now_ms.abs_diff(*point.failover_since_ms.get_or_insert(now_ms)) < FAILOVER_MS;
        if awaits_primary || times.len() < point.parts.len() {
            points.pending = Some(point);
            return false;
        }

        for live in view.jobs_of(self.archive.application) {
            let volume = live.job.postgres_mount().map(|mount| mount.name.clone());
            point.postgres_majors.extend(volume.zip(live.job.postgres_major()));
        }

        point.taken_ms = times.into_iter().min().unwrap_or(now_ms);
        points.taken.retain(|earlier| !earlier.parts.is_empty());
        points.taken.insert(0, point);
        if points.taken.len() > POINTS_MAX {
            // After a row of failures and plain rollbacks, only the oldest is certain to be unharmed.
            let keeps_oldest = !points.taken.iter().any(has_succeeded);
            points.taken.remove(POINTS_MAX - usize::from(keeps_oldest));
        }
        true
    }
}
