//! Decides where standbys are, and when one ends.
//!
//! **Invariant**: a copy is deleted only if each of its volumes was deleted by a user, or is within reach
//! and either has another copy or needs none. A copy whose volume was abandoned or got other data only
//! loses its record, and its node then keeps it as orphans.

use crate::standby::failover::create_standby;
use crate::standby::status::plan_takeover;
use crate::volumes::status::volume_bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_facts::Condition;
use synod_formats::format_bytes;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::transaction::Transaction;
use synod_jobs_records::volumes::orphans::{check_volume_readable, is_assigned, orphaned_volumes};
use synod_jobs_records::volumes::placement::volume_records;
use synod_jobs_records::volumes::standby::upkeep::{ids_of, standby_is_unchanged, write_standby};
use synod_jobs_records::volumes::standby::{
    StandbyRecord, is_out_of_reach, standby_groups, standby_report,
};
use synod_jobs_records::volumes::trial::check_volume_quota;
use synod_jobs_records::{JobSnapshot, NodeState, Stored, VolumeId, VolumeKey};

/// A standby waits for its node for this many intervals, so that a reboot causes no full copy.
const ABSENT_INTERVALS: u64 = 5;
const ABSENT_MAX_MS: u64 = 600_000;
/// Maximum standbys on a node. Each has a report in its offer.
const PER_NODE_MAX: usize = 100;
/// A new standby leaves this fraction of the disk free, up to the limit. That exceeds the node's reserve.
const FREE_DIVISOR: u64 = 8;
const FREE_MAX: u64 = 3 << 29;
/// Maximum nodes for which an error says why they cannot take a standby.
const REASONS_MAX: usize = 3;

/// What may happen to the copy of one volume. The most careful of a standby's verdicts decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Delete,
    Orphan,
    Keep,
}

/// The volumes that are to have a standby, each with the one that is to stay.
type Chosen = BTreeMap<VolumeKey, Option<u64>>;

/// Returns the transactions that create, update and end standbys. The snapshot must have all keys.
pub fn standby_upkeep(view: &JobSnapshot, now_ms: u64) -> Vec<Transaction> {
    let mut txns = Vec::new();
    let mut chosen = Chosen::new();
    let mut created = None;
    for (group, interval_ms) in standby_groups(view) {
        let Some(volume) = volume_records(&view.volumes, group.iter().cloned()).next() else {
            continue;
        };
        let suitable = standbys_following(view, &group)
            .filter(|(id, standby)| may_stay(view, *id, standby, &group, now_ms));
        let best = suitable.max_by_key(|(id, _)| {
            standby_report(&view.offers, &view.standbys, *id).map(|report| report.copied_ms)
        });
        chosen.extend(group.iter().map(|key| (key.clone(), best.map(|(id, _)| id))));
        let source = volume.node.clone();
        if let Some((id, standby)) = best {
            let updated = StandbyRecord { source, interval_ms, ..standby.clone() };
            txns.extend(
                (updated != *standby).then(|| write_standby(&view.standbys, id, Some(&updated))),
            );
        } else if created.is_none()
            && let Ok(node) = choose_standby_node(view, &group, now_ms)
        {
            // There is one in a round, because the next must know the room that this one takes.
            created = Some(StandbyRecord {
                node,
                source,
                volumes: ids_of(&view.volumes, &group),
                application: volume.application_name().to_owned(),
                interval_ms,
                removed: BTreeSet::new(),
                is_retired: false,
                armed: None,
            });
        }
    }
    txns.extend(
        created.map(|standby| create_standby(view, new_standby_id(view, now_ms), standby, now_ms)),
    );
    txns.extend(
        view.standbys
            .iter()
            .filter_map(|(id, stored)| end_standby(view, *id, &stored.record, &chosen)),
    );
    txns
}

/// Returns a time that names no directory and no standby, even if this clock is behind.
fn new_standby_id(view: &JobSnapshot, now_ms: u64) -> u64 {
    let volumes = view.volumes.values().map(|stored| stored.record.created_ms);
    let orphans = orphaned_volumes(view).map(|(_, id)| id.created_ms);
    let taken = BTreeSet::from_iter(volumes.chain(orphans).chain(view.standbys.keys().copied()));
    (now_ms..u64::MAX).find(|ms| !taken.contains(ms)).unwrap_or(now_ms)
}

/// Returns the standbys that take copies of a group's current directories.
fn standbys_following<'a>(
    view: &'a JobSnapshot,
    group: &BTreeSet<VolumeKey>,
) -> impl Iterator<Item = (u64, &'a StandbyRecord)> {
    let ids = ids_of(&view.volumes, group);
    view.standbys.iter().map(|(id, stored)| (*id, &stored.record)).filter(move |(id, standby)| {
        let is_sealed = standby_report(&view.offers, &view.standbys, *id)
            .is_some_and(|report| report.is_sealed);
        standby.volumes == ids && !standby.is_retired && !is_sealed
    })
}

fn may_stay(
    view: &JobSnapshot,
    id: u64,
    standby: &StandbyRecord,
    group: &BTreeSet<VolumeKey>,
    now_ms: u64,
) -> bool {
    let patience_ms = standby.interval_ms.saturating_mul(ABSENT_INTERVALS).min(ABSENT_MAX_MS);
    let is_recent = |since_ms: u64| now_ms.saturating_sub(since_ms) < patience_ms;
    if let Some(drain) = view.drains.get(&standby.node) {
        return drain.leave_volumes && is_recent(drain.since_ms);
    }
    if !view.offers.contains_key(&standby.node) {
        let status = view.node_status(&standby.node, now_ms);
        return status.is_some_and(|status| status.since_ms.is_none_or(is_recent));
    }
    let is_failing = standby_report(&view.offers, &view.standbys, id)
        .is_some_and(|report| report.error.is_some());
    let lacks_room = is_failing && room_on(view, &standby.node) == 0;
    !lacks_room && check_standby_node(view, group, &standby.node, now_ms).is_ok()
}

/// Checks a node that is up. The reason names no job, because teams read it.
fn check_standby_node(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    node: &str,
    now_ms: u64,
) -> Result<(), String> {
    let offer = &view.offers[node].record;
    let mut homes = volume_records(&view.volumes, group.iter().cloned())
        .filter_map(|volume| view.offers.get(&volume.node));
    let reason = if homes.any(|home| home.record.machine == offer.machine) {
        "is on the volume's own machine"
    } else if view.drains.contains_key(node) {
        "is being drained"
    } else if offer.state() == NodeState::Full {
        "has a full disk"
    } else if plan_takeover(view, group, node, now_ms).is_err() {
        "could not run the volume's services"
    } else {
        return Ok(());
    };
    Err(format!("{node} {reason}"))
}

/// Returns the bytes that first copies are still going to take, in the standbys that match.
fn promised_bytes(view: &JobSnapshot, matches: impl Fn(&StandbyRecord) -> bool) -> u64 {
    let unfilled = view.standbys.iter().filter(|(id, Stored { record, .. })| {
        let has_copy = standby_report(&view.offers, &view.standbys, **id)
            .is_some_and(|report| report.copied_ms.is_some());
        matches(record) && !record.is_retired && !has_copy && view.offers.contains_key(&record.node)
    });
    let volumes = unfilled.flat_map(|(_, stored)| &stored.record.volumes);
    volumes.filter_map(|id| volume_bytes(&view.offers, &view.volumes, &id.key())).sum()
}

fn room_on(view: &JobSnapshot, node: &str) -> u64 {
    let (free, total) = view.offers[node].record.disk_space.unwrap_or_default();
    let promised = promised_bytes(view, |standby| standby.node == node);
    free.saturating_sub((total / FREE_DIVISOR).min(FREE_MAX)).saturating_sub(promised)
}

/// Returns the size of a group that can be copied now.
fn copyable_bytes(view: &JobSnapshot, group: &BTreeSet<VolumeKey>) -> Result<u64, String> {
    let size = |key: &VolumeKey| -> Result<u64, String> {
        check_volume_readable(view, key)?;
        let is_ready =
            view.volumes.get(key).is_some_and(|v| v.record.initialized && !v.record.removing);
        let reason = match volume_bytes(&view.offers, &view.volumes, key) {
            _ if is_out_of_reach(view, key) => "is out of reach",
            _ if !is_ready || view.pending_loads.contains_key(key) => "has no data yet",
            None => "has not been measured yet",
            Some(bytes) => return Ok(bytes),
        };
        Err(format!("volume {} {reason}", keys::label(key)))
    };
    group.iter().map(size).sum()
}

/// Chooses the node for a group's new standby. Nodes that already run the application come first, then
/// those with the fewest standbys, then the oldest. A node's reports can exclude it, but never raise its rank.
pub(crate) fn choose_standby_node(
    view: &JobSnapshot,
    group: &BTreeSet<VolumeKey>,
    now_ms: u64,
) -> Result<String, String> {
    let bytes = copyable_bytes(view, group)?;
    let volume =
        volume_records(&view.volumes, group.iter().cloned()).next().ok_or("it has no volume")?;
    let application = volume.application_name();
    view.check_application_readable(application)?;
    let promised = promised_bytes(view, |standby| standby.application == application);
    check_volume_quota(view, application, bytes.saturating_add(promised))?;
    let count =
        |node: &str| view.standbys.values().filter(|stored| stored.record.node == node).count();
    let mut nodes = Vec::from_iter(view.offers.keys().filter(|node| **node != volume.node));
    nodes.retain(|node| standbys_following(view, group).all(|(_, standby)| standby.node != **node));
    let own_grants = view.grants.keys().filter(|(_, job, _)| {
        view.jobs.get(job).is_some_and(|job| job.record.job.application_name() == application)
    });
    let trusted = BTreeSet::from_iter(own_grants.map(|(node, ..)| node));
    nodes.sort_by_cached_key(|node| {
        let joined = view.nodes.get(*node).map_or(i64::MAX, |stored| stored.created);
        (!trusted.contains(node), count(node), joined)
    });
    let mut reasons = Vec::new();
    for node in nodes {
        if count(node) >= PER_NODE_MAX {
            reasons.push(format!("{node} has {PER_NODE_MAX} standbys"));
        } else if room_on(view, node) <= bytes {
            reasons.push(format!("{node} has no room for {}", format_bytes(bytes)));
        } else if let Err(reason) = check_standby_node(view, group, node, now_ms) {
            reasons.push(reason);
        } else {
            return Ok(node.clone());
        }
    }
    reasons.truncate(REASONS_MAX);
    Err(if reasons.is_empty() { "no other node runs jobs".into() } else { reasons.join("; ") })
}

fn end_standby(
    view: &JobSnapshot,
    id: u64,
    standby: &StandbyRecord,
    chosen: &Chosen,
) -> Option<Transaction> {
    let is_forgotten =
        !view.offers.contains_key(&standby.node) && !view.nodes.contains_key(&standby.node);
    if is_forgotten || standby.is_retired {
        let is_gone = is_forgotten
            || standby_report(&view.offers, &view.standbys, id)
                .is_some_and(|report| report.is_deleted);
        return is_gone.then(|| write_standby(&view.standbys, id, None));
    }
    view.check_jobs_readable(&standby.application).ok()?;
    let verdicts =
        standby.volumes.iter().map(|volume| judge_copy(view, id, standby, volume, chosen));
    let mut txn = match verdicts.max()? {
        Verdict::Keep => return None,
        Verdict::Orphan => write_standby(&view.standbys, id, None),
        Verdict::Delete => write_standby(
            &view.standbys,
            id,
            Some(&StandbyRecord { is_retired: true, ..standby.clone() }),
        ),
    };
    // The verdicts hold only while the volumes, their nodes and their other copies stay.
    for key in standby.volumes.iter().map(VolumeId::key) {
        let Some(stored) = view.volumes.get(&key) else { continue };
        let node = &stored.record.node;
        let offered = view.offers.get(node).map_or(0, |offer| offer.created);
        txn.conditions.push(Condition::Modified(keys::volume(&key.0, key.1), stored.modified));
        txn.conditions.push(Condition::Created(keys::offer(node), offered));
        let heir = chosen.get(&key).copied().flatten();
        txn.conditions.extend(heir.map(|heir| standby_is_unchanged(&view.standbys, heir)));
    }
    Some(txn)
}

fn judge_copy(
    view: &JobSnapshot,
    id: u64,
    standby: &StandbyRecord,
    volume: &VolumeId,
    chosen: &Chosen,
) -> Verdict {
    let key = volume.key();
    // A promoted directory has left the standby.
    let promoted = VolumeId { created_ms: id, ..volume.clone() };
    if standby.removed.contains(&key) || is_assigned(&view.volumes, &standby.node, &promoted) {
        return Verdict::Delete;
    }
    if check_volume_readable(view, &key).is_err() || view.volume_holds.contains_key(&key) {
        return Verdict::Keep;
    }
    if !view.volumes.get(&key).is_some_and(|stored| stored.record.continues(volume)) {
        return Verdict::Orphan;
    }
    if copyable_bytes(view, &BTreeSet::from([key.clone()])).is_err() {
        return Verdict::Keep;
    }
    let Some(heir) = chosen.get(&key) else {
        // A stopped service has not given up its standby, and a rollout may return to one.
        let users = view.volume_users(&key);
        let is_settled = |name: &&str| {
            view.jobs
                .get(*name)
                .is_some_and(|job| !job.record.stopped && !job.record.rollout.in_progress)
        };
        return if !users.is_empty() && users.iter().all(is_settled) {
            Verdict::Delete
        } else {
            Verdict::Keep
        };
    };
    let heir = heir
        .filter(|heir| *heir != id)
        .and_then(|heir| standby_report(&view.offers, &view.standbys, heir));
    // A node that has just returned may have a much older copy.
    let own_ms =
        standby_report(&view.offers, &view.standbys, id).and_then(|own| own.copied_ms).unwrap_or(0);
    let oldest_ms = Some(own_ms.saturating_sub(standby.interval_ms));
    let Some(heir) = heir.filter(|heir| heir.copied_ms >= oldest_ms && heir.error.is_none()) else {
        return Verdict::Keep;
    };
    let label = keys::label(&key);
    match standby_report(&view.offers, &view.standbys, id) {
        _ if !heir.empty.contains(&label) => Verdict::Delete,
        Some(own) if own.empty.contains(&label) => Verdict::Delete,
        Some(_) => Verdict::Orphan,
        None => Verdict::Keep,
    }
}
