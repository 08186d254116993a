//! Restore points: local copies of an application's volumes, taken before a release that may migrate them.
//!
//! The target lists the points. Each node copies its part, and reports that in its offer.

use super::data_return::Returned;
use super::way_back::way_back;
use super::{RunState, Target};
use crate::state::snapshot::{OfferTable, TargetTable};
use crate::volumes::replicas::{database_with, sole_primary};
use crate::volumes::standby::is_out_of_reach;
use crate::{JobSnapshot, VolumeId, volume_label};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_formats::format_timestamp;

const UNREADABLE_DATA: &str =
    ", but the previous release may be unable to read data that this one has migrated";
/// How long a full disk spares the newest point, although its release has succeeded, ms.
pub const PROTECTION_MS: u64 = 24 * 3_600_000;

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
    pub settings: PointSettings,
    /// The point for which the newest release waits.
    pub pending: Option<RestorePoint>,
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
    /// The names of the volumes that it may lack, because the release does not migrate them.
    pub spared: BTreeSet<String>,
    /// When it began to wait for a volume that it must not lack.
    pub waiting_since_ms: Option<u64>,
    /// Whether its release only gives other variables or passwords to the code that may migrate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_same_code: bool,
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
    /// Returns whether it is known to have data of the PostgreSQL version that a spec runs.
    pub fn has_major_of(&self, spec: &crate::Job) -> bool {
        let saved = spec.postgres_mount().and_then(|mount| self.postgres_majors.get(&mount.name));
        saved.is_some_and(|major| spec.postgres_major() == Some(*major))
    }

    /// Lists the volumes that it has.
    pub fn labels(&self) -> Vec<String> {
        self.parts.values().flatten().map(|(id, _)| volume_label(&id.key())).collect()
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.gaps
            .iter()
            .filter(|(label, _)| self.is_spared(label))
            .map(|(label, why)| format!("warning: the restore point lacks {label}, because {why}"))
    }

    /// Returns the gaps with which the release must not begin.
    pub fn blocking_gaps(&self) -> impl Iterator<Item = (&String, &String)> {
        self.gaps.iter().filter(|(label, _)| !self.is_spared(label))
    }

    fn is_spared(&self, label: &str) -> bool {
        self.spared.contains(label.split_once('/').map_or(label, |(name, _)| name))
    }

    /// Chooses the directories to copy. Another choice gets another ID, so that no earlier report counts.
    pub fn choose_parts(&mut self, view: &JobSnapshot) {
        let earlier = std::mem::take(&mut self.parts);
        self.gaps.clear();
        let is_stopped = |name: &str| {
            let database = database_with(&view.jobs, name);
            database.and_then(|job| view.record(&job.name)).is_some_and(|live| live.stopped)
        };

        for (key, stored) in &view.volumes {
            let record = &stored.record;
            if !self.names.contains(&key.0) || !record.initialized || record.removing {
                continue;
            }

            let primary = database_with(&view.jobs, &key.0).map(|job| sole_primary(view, job));
            let gap = match primary {
                Some(Some((number, _))) if number != key.1 => continue,
                Some(None) if is_stopped(&key.0) => "its database is stopped".to_owned(),
                Some(None) => "its database has no primary".to_owned(),
                _ if !view.offers.contains_key(&record.node) => format!("{} is down", record.node),
                _ if is_out_of_reach(view, key) || view.pending_loads.contains_key(key) => {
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

    /// Returns the points that a node must not evict: the newest, and the newest from before new code.
    pub fn protected_points(&self, now_ms: u64) -> impl Iterator<Item = &RestorePoint> {
        let taken = &self.points.taken;
        let before_code = taken.iter().find(|point| !point.has_same_code);
        taken.first().into_iter().chain(before_code).filter(move |point| {
            self.last_success() < Some(point.before) || now_ms < point.taken_ms + PROTECTION_MS
        })
    }

    /// Returns whether a rollback with data has discarded a release's data.
    pub fn is_undone(&self, release: u64) -> bool {
        self.points
            .returned
            .as_ref()
            .is_some_and(|returned| returned.to < release && release <= returned.after)
    }

    /// Returns the release that undoes a failure: the last success whose data has not been discarded.
    pub fn fallback_release(&self) -> Option<u64> {
        self.fitting_release().map(|(release, _)| release)
    }

    /// Returns the last release that has fitted the data, and the newest release at that time.
    pub fn fitting_release(&self) -> Option<(u64, u64)> {
        let success = self.last_success()?;
        match &self.points.returned {
            Some(returned) if returned.after >= success => Some((returned.to, returned.after)),
            _ => Some((success, success)),
        }
    }
}

impl JobSnapshot {
    /// Like [`migration_warning`], for a service that may have changed without a release.
    pub fn migration_warning_of(&self, record: &crate::JobRecord) -> String {
        let warning = migration_warning(&self.offers, &self.targets, record.job.application_name());
        let earlier = record.rollout.previous.as_deref().or(record.rollout.past.first());
        let may_migrate = record.rollout.is_kept()
            || earlier
                .is_some_and(|old| record.job.writes_data() && !record.job.has_code_of(&old.job));

        if warning.is_empty() && may_migrate { UNREADABLE_DATA.into() } else { warning }
    }
}

pub fn point_report<'a>(offers: &'a OfferTable, node: &str, id: u64) -> Option<&'a PointReport> {
    offers.get(node)?.record.restore_points.iter().find(|report| report.id == id)
}

/// Returns whether a point has parts, all of which are within reach.
pub fn has_point(offers: &OfferTable, point: &RestorePoint) -> bool {
    !point.parts.is_empty()
        && point.parts.keys().all(|node| point_report(offers, node, point.id).is_some())
}

/// Returns the words that follow the advice to undo an application's last change. There are none unless
/// that change may have migrated data.
pub fn migration_warning(offers: &OfferTable, targets: &TargetTable, application: &str) -> String {
    let Some(stored) = targets.get(application) else { return String::new() };
    let target = &stored.record;

    match way_back(offers, targets, application) {
        Some(way) => format!(
            "{UNREADABLE_DATA}. {} also returns the data to {}, and discards later writes",
            synod_advice::rollback_with_data(application, way.release),
            format_timestamp(way.taken_ms)
        ),
        None if target.point_of_last_change().is_some() && target.last_return().is_none() => {
            UNREADABLE_DATA.into()
        }
        None => String::new(),
    }
}

/// Returns the command that undoes an application's last change, with its warning. It ends a sentence.
pub fn rollback_advice(
    offers: &OfferTable,
    targets: &TargetTable,
    application: &str,
    to: u64,
) -> String {
    format!(
        "{}{}",
        synod_advice::rollback_to(application, to),
        migration_warning(offers, targets, application)
    )
}
