//! What each standby has, and the switch that promotes it.

use crate::standby::failover_status::{FailoverStatus, failover_status};
use crate::standby::upkeep::choose_standby_node;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::state::keys;
use synod_jobs_records::state::snapshot::StandbyTable;
use synod_jobs_records::volumes::standby::{StandbyRecord, standby_groups, standby_report};
use synod_jobs_records::volumes::switch::{plan_switch, volume_group};
use synod_jobs_records::{JobSnapshot, VolumeId, VolumeKey, VolumeSwitch};

/// The time between two copies is at least this many times the pause that the first one took.
pub const PAUSE_FACTOR: u32 = 100;
/// A copy is old after this many intervals and the margin.
const OLD_INTERVALS: u64 = 3;
const OLD_MARGIN_MS: u64 = 30_000;

/// A volume's standby, as users see it.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct StandbyStatus {
    pub node: Option<String>,
    pub copied_ms: Option<u64>,
    pub age_ms: Option<u64>,
    /// It exceeds the configured one if the pauses are long.
    pub interval_ms: u64,
    pub configured_interval_ms: u64,
    /// Whether there is a copy, and it is not old.
    pub is_current: bool,
    pub is_damaged: bool,
    pub verified_ms: Option<u64>,
    /// What keeps the next copy from being made.
    pub problem: Option<String>,
    pub failover: Option<FailoverStatus>,
}

/// A copy that a recovery can use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StandbyCopy {
    pub id: u64,
    pub node: String,
    pub copied_ms: u64,
}

/// Describes the standby of each volume that has one, or should have.
pub fn standby_statuses(view: &JobSnapshot, now_ms: u64) -> BTreeMap<VolumeKey, StandbyStatus> {
    let kept = view.standbys.values().map(|stored| {
        (
            BTreeSet::from_iter(stored.record.volumes.iter().map(VolumeId::key)),
            stored.record.interval_ms,
        )
    });
    let kept = kept.filter(|(group, _)| best_standby(view, group).is_some());
    let mut statuses = BTreeMap::new();
    for (group, interval_ms) in kept.chain(standby_groups(view)) {
        let status = standby_status(view, &group, interval_ms, now_ms);
        statuses.extend(group.into_iter().map(|key| (key, status.clone())));
    }
    statuses
}

/// Returns the standby on another node that has the newest copy of a whole group, or else the newest
/// that has none.
pub(crate) fn best_standby<'a>(
    view: &'a JobSnapshot,
    group: &BTreeSet<VolumeKey>,
) -> Option<(u64, &'a StandbyRecord)> {
    let has = |standby: &StandbyRecord, key: &VolumeKey| {
        view.volumes.get(key).is_some_and(|volume| {
            volume.record.node != standby.node
                && standby.volumes.iter().any(|id| id.key() == *key && volume.record.continues(id))
        })
    };
    let all = view.standbys.iter().map(|(id, stored)| (*id, &stored.record));
    all.filter(|(_, standby)| !standby.is_retired && group.iter().all(|key| has(standby, key)))
        .max_by_key(|(id, _)| {
            standby_report(&view.offers, &view.standbys, *id).and_then(|report| report.copied_ms)
        })
}

/// Returns the newest copy of a volume's group on a node that is up.
pub fn standby_copy(view: &JobSnapshot, key: &VolumeKey) -> Option<StandbyCopy> {
    if view.standbys.is_empty() {
        return None;
    }
    let (id, standby) = best_standby(view, &volume_group(&view.jobs, &view.volumes, key))?;
    let copied_ms = standby_report(&view.offers, &view.standbys, id)?.copied_ms?;
    Some(StandbyCopy { id, node: standby.node.clone(), copied_ms })
}

fn standby_status(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    configured_interval_ms: u64,
    now_ms: u64,
) -> StandbyStatus {
    let best = best_standby(view, group);
    let report = best
        .and_then(|(id, _)| standby_report(&view.offers, &view.standbys, id))
        .cloned()
        .unwrap_or_default();
    let node = best.map(|(_, standby)| standby.node.clone());
    let interval_ms =
        configured_interval_ms.max(report.paused_ms.saturating_mul(PAUSE_FACTOR.into()));
    let age_ms = report.copied_ms.map(|ms| now_ms.saturating_sub(ms));
    let old_ms = interval_ms.saturating_mul(OLD_INTERVALS).saturating_add(OLD_MARGIN_MS);
    let problem = match &node {
        Some(node) if report.is_damaged => Some(match &report.error {
            Some(error) => {
                format!("the copy on {node} is damaged, and not repaired yet: {error}")
            }
            None => format!("the copy on {node} is damaged, and is being repaired"),
        }),
        Some(node) if view.offers.contains_key(node) => report.error,
        Some(node) => Some(format!("{node} is down")),
        None => choose_standby_node(view, group, now_ms).err(),
    };
    let copied_ms = report.copied_ms;
    let is_current = age_ms.is_some_and(|ms| ms <= old_ms);
    StandbyStatus {
        node,
        copied_ms,
        age_ms,
        interval_ms,
        configured_interval_ms,
        is_current,
        is_damaged: report.is_damaged,
        verified_ms: report.verified_ms,
        problem,
        failover: failover_status(view, group, now_ms),
    }
}

pub(crate) fn plan_takeover(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    node: &str,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let mut records = BTreeMap::new();
    for key in group {
        let stored = view
            .volumes
            .get(key)
            .ok_or_else(|| format!("volume {} not found", keys::label(key)))?;
        records.insert(key.clone(), stored.record.moved());
    }
    plan_switch(view, records, &view.jobs_with(group), node, now_ms)
}

/// Plans to switch a group to its copy. Every attempt names the same directories, so it finds those of
/// an interrupted one.
pub fn plan_promotion(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    copy: &StandbyCopy,
    now_ms: u64,
) -> Result<VolumeSwitch, String> {
    let mut switch = plan_takeover(view, group, &copy.node, now_ms)?;
    for record in switch.records.values_mut() {
        record.created_ms = copy.id;
        // The commit puts in its own time.
        if record.replaced_ms == switch.created_ms {
            record.replaced_ms = copy.id;
        }
    }
    switch.created_ms = copy.id;
    Ok(switch)
}

/// Returns whether `node` keeps the standby `id` of exactly these directories of `source`.
pub fn keeps_standby(
    standbys: &StandbyTable,
    node: &str,
    id: u64,
    source: &str,
    volumes: &[VolumeId],
) -> bool {
    standbys.get(&id).map(|stored| &stored.record).is_some_and(|standby| {
        !standby.is_retired
            && standby.node == node
            && standby.source == source
            && standby.volumes == volumes
    })
}
