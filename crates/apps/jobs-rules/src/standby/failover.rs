//! Decides when a standby takes over from a lost machine without an operator.
//!
//! A task of a job with failover is *fenced*: its kernel passes its packets for only [`LEASE_MS`] after the
//! start of the last read that found its grant.
//!
//! **Invariants**
//! - A standby is *armed* only while the volumes' node is up, and all their tasks there are fenced. Each
//!   grant records that for its task, and the node's offer counts the runs that have outlived their grants.
//! - A promotion begins only after one scheduler has seen the grants gone for longer than a lease.
//! - A copy is promoted only if it was made at most `max_loss` before the end of the last lease.
//! - All volumes of a group switch in one transaction, which fails if their node has returned.

use crate::standby::status::{StandbyCopy, plan_promotion, plan_takeover};
use std::collections::BTreeMap;
use synod_base::is_planted;
use synod_facts::{Change, Condition};
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_jobs_records::state::snapshot::VolumeTable;
use synod_jobs_records::state::transaction::Transaction;
use synod_jobs_records::volumes::orphans::is_assigned;
use synod_jobs_records::volumes::placement::{grants_with, volume_records};
use synod_jobs_records::volumes::standby::failover::status::{
    FailoverEvent, Obstacle, PastFailover,
};
use synod_jobs_records::volumes::standby::failover::{
    Armed, DETECTION_MS, Group, Outage, Stage, max_loss_ms,
};
use synod_jobs_records::volumes::standby::upkeep::{ids_of, write_standby};
use synod_jobs_records::volumes::standby::{StandbyRecord, standby_groups, standby_report};
use synod_jobs_records::{
    JobEvent, JobSnapshot, JobWrite, NodeState, VolumeId, VolumeKey, VolumeRecord, VolumeSwitch,
};

/// Schedulers and agents of different releases rely on this value, so it must never change.
pub const LEASE_MS: u64 = 14_000;
/// The excess over the lease allows for clocks that run at different rates.
pub const WAIT_MS: u64 = LEASE_MS + 1_000;
/// A node that was stopped on purpose is likely to return with all its data.
const STOPPED_WAIT_MS: u64 = 180_000;
/// After a longer gap between two rounds the wait starts anew, because the quorum may have been lost.
const GAP_MAX_MS: u64 = 10_000;

/// One scheduler's memory of how long it has seen each outage.
#[derive(Clone, Default)]
pub struct FailoverWatch {
    /// The first sight of each outage, by standby and session. These times are monotonic.
    first_seen_ms: BTreeMap<(u64, i64), u64>,
    last_round_ms: u64,
    is_urgent: bool,
}

impl FailoverWatch {
    /// Returns whether a failover is under way, so that the next round should follow soon.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Returns the transactions to write. The snapshot must have all keys, and both clocks must have been
    /// read after it.
    pub fn round(
        &mut self,
        view: &JobSnapshot,
        now_ms: u64,
        monotonic_ms: u64,
    ) -> Vec<Transaction> {
        let mut earlier = std::mem::take(&mut self.first_seen_ms);
        if monotonic_ms.saturating_sub(self.last_round_ms) > GAP_MAX_MS {
            earlier.clear();
        }
        (self.last_round_ms, self.is_urgent) = (monotonic_ms, false);
        let groups = standby_groups(view);
        let mut txns = Vec::new();
        let mut switch = None;
        for (&id, stored) in view.standbys.iter().filter(|(_, one)| !one.record.is_retired) {
            let standby = &stored.record;
            let group = Group::from_iter(standby.volumes.iter().map(VolumeId::key));
            let is_wanted = groups.contains_key(&group);
            let armed = is_wanted.then(|| arming(view, standby, &group, now_ms)).flatten();
            let mut next = StandbyRecord { armed, ..standby.clone() };
            let outage = next.outage();
            let mut waited_ms = 0;
            if let Some(Outage { session, stage, .. }) = outage {
                let since_ms = earlier.get(&(id, session)).copied().unwrap_or(monotonic_ms);
                self.first_seen_ms.insert((id, session), since_ms);
                waited_ms = monotonic_ms.saturating_sub(since_ms);
                self.is_urgent |= stage == Stage::Waiting && waited_ms < WAIT_MS;
            }
            if next != *standby {
                let event = FailoverEvent::between(standby, &next);
                txns.push(write_failover(view, id, &next, event));
                continue;
            }
            let Some(outage) = outage else { continue };
            let is_due =
                standby.is_promoting() || waited_ms >= patience_ms(view, &standby.source, now_ms);
            if !is_due || failover_candidate(view, &group).is_none_or(|(best, _)| best != id) {
                continue;
            }
            let plan = plan_failover(view, &group, now_ms);
            self.is_urgent |= plan.is_ok();
            let (stage, event) = match (plan, outage.stage) {
                (Ok(plan), Stage::Promoting) => {
                    // There is one in a round, because the next must know the room that this one takes.
                    switch = switch.or_else(|| complete_failover(view, id, plan));
                    continue;
                }
                (Ok(_), _) => (Stage::Promoting, FailoverEvent::Promoting),
                (Err(obstacle), Stage::Waiting) => {
                    (Stage::Refused, FailoverEvent::Refused(obstacle))
                }
                (Err(_), _) => continue,
            };
            next.armed.get_or_insert_default().outage = Some(Outage { stage, ..outage });
            txns.push(write_failover(view, id, &next, Some(event)));
        }
        txns.extend(switch);
        txns
    }
}

fn is_copy_of(volumes: &VolumeTable, standby: &StandbyRecord, group: &Group) -> bool {
    !standby.is_retired
        && standby.volumes == ids_of(volumes, group)
        && standby.volumes.iter().all(|id| is_assigned(volumes, &standby.source, id))
}

/// Returns whether a task without a fence has a grant for one of a group's volumes, or can get one.
fn has_unfenced_user(view: &JobSnapshot, group: &Group) -> bool {
    let mut grants = group.iter().flat_map(|key| grants_with(&view.grants, key));
    if grants.any(|(_, grant)| grant.record.is_fenced == Some(false)) {
        return true;
    }

    // Until a release step has succeeded, an instance that exits returns in the previous version.
    view.jobs_with(group).into_iter().any(|job| {
        let runnable = view.jobs[&job.name].record.runnable();
        !job.has_failover() || runnable.is_some_and(|(_, spec)| !spec.has_failover())
    })
}

/// Returns whether every run that can write to a group's volumes on `node` is known to be fenced.
/// The group must have no [unfenced user](has_unfenced_user).
fn are_fences_confirmed(view: &JobSnapshot, node: &str, group: &Group) -> bool {
    let Some(offer) = view.offers.get(node) else { return false };
    let grants = Vec::from_iter(group.iter().flat_map(|key| grants_with(&view.grants, key)));
    let are_recorded = grants.iter().all(|(_, grant)| grant.record.is_fenced == Some(true));

    // An agent counts a run whose grant was discarded only once it has heard of that.
    let mut volumes = volume_records(&view.volumes, group.iter().cloned());
    let is_counted = volumes.all(|volume| volume.stray_session != Some(offer.session))
        && !is_planted("failover: a rollout prevents arming");

    match offer.record.unfenced_strays {
        Some(1..) => false,
        Some(0) if are_recorded && is_counted => true,
        // Without both, only the end of a rollout rules out an earlier version.
        _ => {
            let jobs = view.jobs_with(group);
            jobs.iter().all(|job| !view.jobs[&job.name].record.rollout.in_progress)
                && grants.iter().all(|(_, grant)| grant.record.stop_reason.is_none())
        }
    }
}

/// Returns what a standby's record is to say now, or `None` if a task without a fence may be running.
fn arming(
    view: &JobSnapshot,
    standby: &StandbyRecord,
    group: &Group,
    now_ms: u64,
) -> Option<Armed> {
    let jobs = view.jobs_with(group);
    if jobs.is_empty()
        || has_unfenced_user(view, group)
        || !is_copy_of(&view.volumes, standby, group)
    {
        return None;
    }

    // The report of a deleted grant can arrive after the arming. Once a rollout has ended, its
    // instances hold the volumes' locks, so the stray belongs to other volumes.
    let strays = view.offers.get(&standby.source).and_then(|offer| offer.record.unfenced_strays);
    let is_rolling = jobs.iter().any(|job| view.jobs[&job.name].record.rollout.in_progress);
    if is_rolling && strays.is_some_and(|count| count > 0) {
        return None;
    }

    let is_known = jobs.iter().all(|job| !view.is_frozen(&job.name));
    let may_be_armed =
        standby.armed.is_some() || is_known && are_fences_confirmed(view, &standby.source, group);

    let is_up = view.offers.contains_key(&standby.source);
    let grants = Vec::from_iter(group.iter().flat_map(|key| grants_with(&view.grants, key)));
    let session = view.nodes.get(&standby.source).map_or(0, |node| node.record.session);
    let outage = (!is_up && is_known && grants.is_empty()).then(|| {
        let new = Outage { session, fenced_ms: now_ms + LEASE_MS, stage: Stage::Waiting };
        standby.outage().filter(|outage| outage.session == session).unwrap_or(new)
    });

    let services = jobs.iter().filter(|job| job.is_service);
    let images = services.filter_map(|job| job.image.as_ref()?.digest.clone()).collect();
    may_be_armed.then(|| {
        let cannot_run = plan_takeover(view, group, &standby.node, now_ms).is_err();
        Armed { images, outage, cannot_run }
    })
}

/// Creates a standby. If it can be, it is armed at once, because the volumes' node may be lost between
/// the first copy and the next round.
pub(crate) fn create_standby(
    view: &JobSnapshot,
    id: u64,
    mut standby: StandbyRecord,
    now_ms: u64,
) -> Transaction {
    let group = Group::from_iter(standby.volumes.iter().map(VolumeId::key));
    standby.armed = arming(view, &standby, &group, now_ms);

    match standby.armed {
        Some(_) => write_failover(view, id, &standby, Some(FailoverEvent::Armed)),
        None => write_standby(&view.standbys, id, Some(&standby)),
    }
}

fn patience_ms(view: &JobSnapshot, node: &str, now_ms: u64) -> u64 {
    match view.node_status(node, now_ms).map(|status| status.state) {
        Some(NodeState::Stopped | NodeState::Reloading) => STOPPED_WAIT_MS,
        _ => WAIT_MS,
    }
}

/// Returns the standby that a failover would take.
fn failover_candidate<'a>(
    view: &'a JobSnapshot,
    group: &Group,
) -> Option<(u64, &'a StandbyRecord)> {
    let all = view.standbys.iter().map(|(id, stored)| (*id, &stored.record));
    all.filter(|(_, standby)| is_copy_of(&view.volumes, standby, group)).max_by_key(
        |(id, standby)| {
            let copied_ms = standby_report(&view.offers, &view.standbys, *id)
                .and_then(|report| report.copied_ms);
            (copied_ms.is_some(), standby.can_run(), standby.armed.is_some(), copied_ms)
        },
    )
}

/// Plans a group's failover. If its node is not lost, the plan is for a loss at this moment.
pub fn plan_failover(
    view: &JobSnapshot,
    group: &Group,
    now_ms: u64,
) -> Result<(VolumeSwitch, PastFailover), Obstacle> {
    let (id, standby) = failover_candidate(view, group).ok_or(Obstacle::NoCopy)?;
    let copied_ms =
        standby_report(&view.offers, &view.standbys, id).and_then(|report| report.copied_ms);
    let copied_ms = copied_ms.ok_or(Obstacle::NoCopy)?;
    let max_loss_ms = max_loss_ms(view, group).filter(|_| standby.armed.is_some());
    let max_loss_ms = max_loss_ms.ok_or_else(|| match has_unfenced_user(view, group) {
        true => Obstacle::NotFenced,
        false => Obstacle::Unconfirmed,
    })?;
    let fenced_ms = standby.outage().map_or(now_ms + DETECTION_MS, |outage| outage.fenced_ms);
    let loss_ms = fenced_ms.checked_sub(copied_ms).ok_or(Obstacle::WrongClock)?;
    let is_busy = |key: &VolumeKey| {
        view.volume_holds.contains_key(key) || view.pending_loads.contains_key(key)
    };
    if view.drains.get(&standby.source).is_some_and(|drain| drain.leave_volumes) {
        return Err(Obstacle::Maintenance);
    } else if group.iter().any(is_busy) {
        return Err(Obstacle::Busy);
    } else if loss_ms > max_loss_ms {
        return Err(Obstacle::TooOld { loss_ms, max_loss_ms });
    } else if !standby.can_run() {
        return Err(Obstacle::CannotRun);
    }
    let from = standby.source.clone();
    let to = standby.node.clone();
    let copy = StandbyCopy { id, node: to.clone(), copied_ms };
    let switch = plan_promotion(view, group, &copy, now_ms).map_err(|_| Obstacle::CannotRun)?;
    Ok((switch, PastFailover { from, to, at_ms: now_ms, copied_ms, fenced_ms, orphan_ms: 0 }))
}

/// Writes a standby's record, unless the volumes' node has come or gone meanwhile.
fn write_failover(
    view: &JobSnapshot,
    id: u64,
    standby: &StandbyRecord,
    event: Option<FailoverEvent>,
) -> Transaction {
    let mut txn = write_standby(&view.standbys, id, Some(standby));
    let node = &standby.source;
    let mut unchanged = JobWrite::default();
    unchanged.require(keys::offer(node), view.offers.get(node));
    unchanged.require(keys::node(node), view.nodes.get(node));

    // A deployment that overtakes this write could start a task without a fence.
    if event == Some(FailoverEvent::Armed) {
        let group = Group::from_iter(standby.volumes.iter().map(VolumeId::key));
        for job in view.jobs_with(&group) {
            unchanged.require(keys::job(&job.name), view.jobs.get(&job.name));
        }
    }

    txn.conditions.extend(unchanged.conditions);
    let volumes = standby.volumes.iter().map(|id| keys::label(&id.key())).collect();
    txn.events.extend(event.map(|event| JobEvent::Failover {
        volumes,
        node: node.clone(),
        event: Box::new(event),
    }));
    txn
}

/// Switches the volumes, once the standby's node has their new directories.
fn complete_failover(
    view: &JobSnapshot,
    id: u64,
    (switch, past): (VolumeSwitch, PastFailover),
) -> Option<Transaction> {
    standby_report(&view.offers, &view.standbys, id).filter(|report| report.is_promoted)?;
    let mut write = JobWrite::default();
    write.require(keys::offer(&switch.node), view.offers.get(&switch.node));
    write.conditions.push(Condition::Modified(keys::drain(&switch.node), 0));
    write.changes.push(Change::Put(keys::PLACEMENT_FENCE.into(), encode(&past.at_ms), 0));
    for (key, record) in switch.records {
        let (old, (name, number)) = (view.volumes.get(&key)?, &key);
        write.require(keys::volume(name, *number), Some(old));
        write.require(keys::volume_hold(name, *number), view.volume_holds.get(&key));
        write.require(keys::pending_load(name, *number), view.pending_loads.get(&key));
        let own = PastFailover { orphan_ms: old.record.created_ms, ..past.clone() };
        let record = VolumeRecord { last_failover: Some(Box::new(own)), ..record };
        write.changes.push(Change::Put(keys::volume(name, *number), encode(&record), 0));
    }
    // The data has left the standby's directory.
    let spent = StandbyRecord { is_retired: true, ..view.standbys.get(&id)?.record.clone() };
    let mut txn = write_failover(view, id, &spent, Some(FailoverEvent::Done(past)));
    txn.conditions.extend(write.conditions);
    txn.changes.extend(write.changes);
    Some(txn)
}
