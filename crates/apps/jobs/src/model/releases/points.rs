//! Restore points: local copies of an application's volumes, taken before a release that may migrate them.
//!
//! The target lists the points. Each node copies its part, and reports that in its offer.
//!
//! **Invariants**
//! - A release takes no step before its point is complete, and fails if a node that is up cannot copy.
//! - A release does not wait for a node that is down. Its point then lacks that node's volumes.
//! - Once a risky release has begun, the data no longer counts as that of the last success. A further
//!   attempt therefore keeps the first point, and takes none, unless that success still serves a day later.

use super::advance::Round;
use super::data_return::Returned;
use super::record::fingerprint;
use super::submit::{Draft, Wanted};
use super::{Action, ReleaseKind, Run, RunState, Step, Target};
use crate::{Job, JobError, JobSnapshot, VolumeId, volume_label};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::format_timestamp;

/// The attribute of a node that takes restore points, and obeys the hold of an application.
pub const POINTS_ATTRIBUTE: (&str, &str) = ("synod.restore-points", "1");
const UNREADABLE_DATA: &str =
    ", but the previous version may be unable to read data that this one has migrated";
const POINTS_MAX: usize = 3;
/// How long a full disk spares the newest point, although its release has succeeded, ms.
const PROTECTION_MS: u64 = 24 * 3_600_000;
/// How long a point waits for a failover, ms. The release may be what repairs the database.
const FAILOVER_MS: u64 = 60_000;

/// A file's settings for restore points.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct PointSettings {
    pub is_off: bool,
    /// Like `is_off`, for one deployment. A target does not keep it.
    pub is_skipped: bool,
    /// By job: `true` if its new code may migrate other services' data, and `false` to leave its volumes out.
    pub services: BTreeMap<String, bool>,
}

/// An application's restore points.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default)]
pub struct RestorePoints {
    pub(super) settings: PointSettings,
    /// The point for which the newest release waits.
    pub(super) pending: Option<RestorePoint>,
    /// Newest first. One without parts only records that a risky release has begun.
    pub taken: Vec<RestorePoint>,
    /// The last rollback with data.
    pub returned: Option<Returned>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default)]
pub struct RestorePoint {
    pub id: u64,
    /// The release whose code fits the data.
    pub release: u64,
    /// The release that it precedes.
    pub before: u64,
    /// The time of its earliest part.
    pub taken_ms: u64,
    /// The names of the volumes that it should have.
    pub names: BTreeSet<String>,
    /// By node: the directories, each with the [identity of its data](crate::VolumeRecord::data_id).
    pub parts: BTreeMap<String, Vec<(VolumeId, u64)>>,
    /// By volume's label: why it could not be copied.
    pub gaps: BTreeMap<String, String>,
    /// By volume's name: the major version of its PostgreSQL, which can change without a release.
    pub postgres_majors: BTreeMap<String, u32>,
    /// When it began to wait for a database's primary.
    pub failover_since_ms: Option<u64>,
}

/// A node's part of a point.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct PointReport {
    pub id: u64,
    pub application: String,
    pub taken_ms: u64,
    /// The bytes that it does not share with the point before it.
    pub added_bytes: u64,
    /// The room that it takes now. Parts that share a file count equal shares of it.
    pub bytes: u64,
    /// If there is one, the node has no copy.
    pub error: Option<String>,
}

impl RestorePoint {
    /// Lists the volumes that it has.
    pub fn labels(&self) -> Vec<String> {
        self.parts.values().flatten().map(|(id, _)| volume_label(&id.key())).collect()
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.gaps
            .iter()
            .map(|(label, why)| format!("warning: the restore point lacks {label}, because {why}"))
    }

    /// Returns a database of these volumes that is meant to run, and has no primary to copy.
    fn database_in_failover<'a>(&self, view: &'a JobSnapshot) -> Option<&'a Job> {
        let mut databases = self.names.iter().filter_map(|name| view.database_with(name));
        databases.find(|job| {
            view.sole_primary(job).is_none()
                && view.record(&job.name).is_some_and(|live| !live.stopped)
        })
    }

    /// Chooses the directories to copy. Another choice gets another ID, so that no earlier report counts.
    fn choose_parts(&mut self, view: &JobSnapshot) {
        let earlier = std::mem::take(&mut self.parts);
        let old_nodes = view.nodes_without_points();
        self.gaps.clear();

        for (key, stored) in &view.volumes {
            let record = &stored.record;
            if !self.names.contains(&key.0) || !record.initialized || record.removing {
                continue;
            }

            let primary = view.database_with(&key.0).map(|job| view.sole_primary(job));
            let gap = match primary {
                Some(Some((number, _))) if number != key.1 => continue,
                Some(None) => "its database has no primary".to_owned(),
                _ if !view.offers.contains_key(&record.node) => format!("{} is down", record.node),
                _ if old_nodes.contains(&record.node.as_str()) => {
                    format!("{} is not upgraded", record.node)
                }
                _ if view.is_out_of_reach(key) || view.pending_loads.contains_key(key) => {
                    "its data is missing".to_owned()
                }
                _ => {
                    let part = self.parts.entry(record.node.clone()).or_default();
                    part.push((VolumeId::new(key, record), record.data_id()));
                    continue;
                }
            };
            self.gaps.insert(volume_label(key), gap);
        }

        if self.parts != earlier {
            // JSON readers keep 53 bits.
            self.id = synod_base::hash64(&[&self.id.to_le_bytes()]) >> 12;
        }
    }
}

impl Target {
    /// Returns the point that the nodes are to take now.
    pub fn pending_point(&self) -> Option<&RestorePoint> {
        let run = self.release.as_ref().filter(|run| run.state == RunState::Running)?;
        self.points.pending.as_ref().filter(|point| point.before == run.number())
    }

    /// Returns the newest point with the data of a release.
    pub fn point_of(&self, release: u64) -> Option<&RestorePoint> {
        self.points.taken.iter().find(|point| point.release == release && !point.parts.is_empty())
    }

    /// Returns the point before the last change, if that may have migrated data. It may have no parts.
    pub fn point_of_last_change(&self) -> Option<&RestorePoint> {
        let point = self.points.taken.first()?;
        let is_later = |outcome: &super::Outcome| {
            outcome.state == RunState::Succeeded && outcome.number >= point.before
        };

        let returns_to_it = self.release.as_ref()?.returns_to == Some(point.release);
        (returns_to_it || !self.earlier.iter().any(is_later)).then_some(point)
    }

    /// Returns whether data may have changed its schema since a release succeeded. A risky release lists
    /// a point even if it copies nothing.
    pub fn may_have_migrated_since(&self, release: u64) -> bool {
        self.points.taken.iter().any(|point| point.before > release)
            || self.points.returned.as_ref().is_some_and(|returned| returned.after >= release)
    }

    /// Returns the point that a node must not evict.
    pub fn protected_point(&self, now_ms: u64) -> Option<&RestorePoint> {
        self.points.taken.first().filter(|point| {
            self.last_success() < Some(point.before) || now_ms < point.taken_ms + PROTECTION_MS
        })
    }

    /// Returns whether a rollback with data has discarded a release's data.
    pub(super) fn is_undone(&self, release: u64) -> bool {
        self.points
            .returned
            .as_ref()
            .is_some_and(|returned| returned.to < release && release <= returned.after)
    }

    /// Returns the release that undoes a failure: the last success whose data has not been discarded.
    pub(super) fn fallback_release(&self) -> Option<u64> {
        self.fitting_release().map(|(release, _)| release)
    }

    /// Returns the last release that has fitted the data, and the newest release at that time.
    fn fitting_release(&self) -> Option<(u64, u64)> {
        let success = self.last_success()?;
        match &self.points.returned {
            Some(returned) if returned.after >= success => Some((returned.to, returned.after)),
            _ => Some((success, success)),
        }
    }
}

impl JobSnapshot {
    pub fn point_report(&self, node: &str, id: u64) -> Option<&PointReport> {
        self.offers.get(node)?.record.restore_points.iter().find(|report| report.id == id)
    }

    /// Returns whether a point has parts, all of which are within reach.
    pub fn has_point(&self, point: &RestorePoint) -> bool {
        !point.parts.is_empty()
            && point.parts.keys().all(|node| self.point_report(node, point.id).is_some())
    }

    pub(super) fn nodes_without_points(&self) -> Vec<&str> {
        let offers = self.offers.iter();
        let old =
            offers.filter(|(_, offer)| !offer.record.attributes.contains_key(POINTS_ATTRIBUTE.0));
        old.map(|(node, _)| node.as_str()).collect()
    }

    /// Returns the words that follow the advice to undo an application's last change. There are none unless
    /// that change may have migrated data.
    pub fn migration_warning(&self, application: &str) -> String {
        let Some(stored) = self.targets.get(application) else { return String::new() };
        let target = &stored.record;

        match target.point_of_last_change().filter(|_| target.last_return().is_none()) {
            Some(point) if self.has_point(point) && point.gaps.is_empty() => format!(
                "{UNREADABLE_DATA}. {} also returns the data to {}, and discards later writes",
                synod_advice::rollback_to(application, point.release).flag("--with-data"),
                format_timestamp(point.taken_ms)
            ),
            Some(_) => UNREADABLE_DATA.into(),
            None => String::new(),
        }
    }

    /// Returns the warning for a plain rollback to a release, if a later one may have migrated data.
    pub fn rollback_warning(&self, application: &str, to: u64) -> Option<String> {
        let target = &self.targets.get(application)?.record;
        let has_returned = target.last_return().is_some_and(|returned| returned.to == to);
        if has_returned || target.points.taken.first()?.before <= to {
            return None;
        }

        let risk =
            format!("Release {to} may be unable to read data that a later one has migrated.");
        Some(match target.point_of(to).filter(|point| self.has_point(point)) {
            Some(point) => format!(
                "{risk} {} also returns the data to {}, and discards later writes.",
                synod_advice::rollback_to(application, to).flag("--with-data"),
                format_timestamp(point.taken_ms)
            ),
            None => risk,
        })
    }

    /// Returns the room that each application's points take on the nodes that are up.
    pub fn point_bytes(&self) -> BTreeMap<String, u64> {
        let mut totals = BTreeMap::<String, u64>::new();
        for report in self.offers.values().flat_map(|offer| &offer.record.restore_points) {
            *totals.entry(report.application.clone()).or_default() += report.bytes;
        }
        totals
    }

    /// Like [`JobSnapshot::migration_warning`], for a service that may have changed without a release.
    pub fn migration_warning_of(&self, record: &crate::JobRecord) -> String {
        let warning = self.migration_warning(record.job.application_name());
        let earlier = record.rollout.previous.as_deref().or(record.rollout.past.first());
        let may_migrate = record.rollout.is_kept()
            || earlier
                .is_some_and(|old| record.job.writes_data() && !record.job.has_code_of(&old.job));

        if warning.is_empty() && may_migrate { UNREADABLE_DATA.into() } else { warning }
    }

    /// Returns the command that undoes an application's last change, with its warning. It ends a sentence.
    pub fn rollback_advice(&self, application: &str, to: u64) -> String {
        format!(
            "{}{}",
            synod_advice::rollback_to(application, to),
            self.migration_warning(application)
        )
    }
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
                view.has_completed(live)
                    || view.serves(live) && fingerprint(&live.job) == fingerprint(spec)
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
            let notice = match view.has_point(first) {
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
        let old_nodes = view.nodes_without_points();
        if self.target.points.settings.is_off {
            self.notice("no restore point is taken, as `x-synod.restore_point` asks".into());
        } else if is_skipped {
            names.clear();
            self.notice("no restore point is taken, as --no-restore-point asks".into());
        } else if !old_nodes.is_empty() && !names.is_empty() {
            names.clear();
            if old_nodes.len() < view.offers.len() {
                self.notice(format!(
                    "no restore point is taken until you upgrade {}",
                    old_nodes.join(", ")
                ));
            }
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
            let Some(report) = view.point_report(node, point.id) else { continue };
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
