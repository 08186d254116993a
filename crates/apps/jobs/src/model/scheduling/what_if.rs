//! Predicts what the loss of each machine would do, by running the scheduler on a snapshot without it.

use crate::model::scheduling::projection::reschedule;
use crate::model::state::keys;
use crate::model::volumes::placement::{volume_user, volumes_of};
use crate::model::volumes::switch::volume_group;
use crate::{Job, JobRecord, JobSnapshot, Visibility, VolumeCopies, VolumeKey, VolumeRecord};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::free_capacity;
use synod_jobs_rules::standby::failover::plan_failover;
use synod_jobs_rules::standby::failover_status::failover_status;
use synod_jobs_rules::standby::status::standby_copy;
use synod_jobs_rules::volumes::coverage::last_backup_ms;
use synod_jobs_rules::what_if::{
    DataCopy, LossReport, MachineLoss, Outcome, ServiceLoss, StopCause, VolumeLoss,
};

/// Maximum machines in a report. Each takes a copy of the snapshot.
const MACHINES_MAX: usize = 50;

/// What a prediction needs besides the jobs.
pub struct Surroundings<'a> {
    /// Whether each voter is up, by name.
    pub voters: BTreeMap<String, bool>,
    /// `None` if the record of backups cannot be read.
    pub backups: Option<&'a VolumeCopies>,
    pub visibility: Visibility<'a>,
    pub now_ms: u64,
}

type Nodes<'a> = BTreeSet<&'a String>;

/// Predicts the loss of each machine that is up, or of the one with the node `only`.
pub fn machine_losses(
    view: &JobSnapshot,
    around: &Surroundings<'_>,
    only: Option<&str>,
) -> LossReport {
    let mut by_id: BTreeMap<&String, Nodes<'_>> = BTreeMap::new();
    for (node, offer) in &view.offers {
        by_id.entry(&offer.record.machine).or_default().insert(node);
    }
    let mut machines = Vec::from_iter(by_id.into_values());

    // A team knows only the nodes that run jobs.
    if matches!(around.visibility, Visibility::All) {
        let voters = around.voters.iter();
        let bare = voters.filter(|(name, is_up)| **is_up && !view.offers.contains_key(*name));
        machines.extend(bare.map(|(name, _)| Nodes::from([name])));
    }
    machines.retain(|nodes| only.is_none_or(|name| nodes.iter().any(|node| *node == name)));

    // Those whose loss can cost data or the quorum come first, in case the list is cut.
    let holders = Nodes::from_iter(view.volumes.values().map(|stored| &stored.record.node));
    machines.sort_by_cached_key(|nodes| {
        let is_vital = |node: &&String| holders.contains(node) || around.voters.contains_key(*node);
        (!nodes.iter().any(is_vital), nodes.first().copied())
    });

    let omitted = machines.len().saturating_sub(MACHINES_MAX);
    let losses = machines.iter().take(MACHINES_MAX).map(|nodes| machine_loss(view, nodes, around));
    let unmeasured = visible_services(view, around)
        .filter(|record| !record.job.declares_memory() && view.peak_memory(&record.job) == 0);
    LossReport {
        machines: losses.collect(),
        omitted,
        unmeasured: unmeasured.map(|record| record.job.name.clone()).collect(),
        is_incomplete: !view.unreadable.is_empty(),
    }
}

fn visible_services<'a>(
    view: &'a JobSnapshot,
    around: &Surroundings<'_>,
) -> impl Iterator<Item = &'a JobRecord> {
    let mut records = Vec::from_iter(view.jobs.values().map(|stored| &stored.record));
    records.retain(|record| {
        record.job.is_service
            && !record.stopped
            && !view.is_finished(&record.job)
            && around.visibility.includes(record.job.application_name())
    });
    records.into_iter()
}

fn machine_loss(view: &JobSnapshot, nodes: &Nodes<'_>, around: &Surroundings<'_>) -> MachineLoss {
    let left = around.voters.iter().filter(|(name, is_up)| **is_up && !nodes.contains(name));
    let keeps_quorum = left.count() > around.voters.len() / 2;

    let mut after = view.clone();
    after.offers.retain(|node, _| !nodes.contains(node));
    after.grants.retain(|(node, ..), _| !nodes.contains(node));
    let mut volumes = Vec::new();
    for (key, stored) in &view.volumes {
        let record = &stored.record;
        if !nodes.contains(&record.node) || record.removing {
            continue;
        }

        let heir = failover_record(view, key, nodes, around.now_ms).filter(|_| keeps_quorum);
        if record.initialized && around.visibility.includes(record.application_name()) {
            volumes.push(volume_loss(view, (key, record), nodes, heir.is_some(), around));
        }
        if let Some((heir, stored)) = heir.zip(after.volumes.get_mut(key)) {
            stored.record = heir;
        }
    }

    // Without a quorum, the scheduler can write nothing.
    if keeps_quorum {
        reschedule(&mut after, around.now_ms);
    }

    let displaced = view.grants.keys().filter(|key| !after.grants.contains_key(*key));
    let affected = BTreeSet::from_iter(displaced.map(|(_, job, _)| job));
    let services =
        visible_services(view, around).filter(|record| affected.contains(&record.job.name));
    let services = Vec::from_iter(
        services.filter_map(|record| service_loss(view, &record.job, nodes, &after, keeps_quorum)),
    );

    let capacities = free_capacity(&after.cluster_state(around.now_ms)).nodes;
    let sees = |node: &String| {
        let mut there = after.grants.keys().filter(|key| key.0 == *node);
        there.any(|key| view.is_visible(&key.1, around.visibility))
    };
    let overfull = after.offers.keys().zip(capacities);
    let overfull = overfull.filter(|(node, capacity)| capacity.is_overfull() && sees(node));
    let overfull = Vec::from_iter(overfull.map(|(node, _)| node.clone()));

    let lacks_room = |service: &ServiceLoss| service.cause == Some(StopCause::NoRoom);
    let mut loss = MachineLoss {
        machine: nodes.first().map(|node| (*node).clone()).unwrap_or_default(),
        nodes: nodes.iter().map(|node| (*node).clone()).collect(),
        keeps_quorum,
        fits: keeps_quorum && overfull.is_empty() && !services.iter().any(lacks_room),
        overfull,
        services,
        volumes,
        ..MachineLoss::default()
    };
    loss.describe();
    loss
}

/// Returns a volume's record after its automatic failover, if that would happen.
fn failover_record(
    view: &JobSnapshot,
    key: &VolumeKey,
    lost: &Nodes<'_>,
    now_ms: u64,
) -> Option<VolumeRecord> {
    standby_copy(view, key)?;
    let (switch, _) =
        plan_failover(view, &volume_group(&view.jobs, &view.volumes, key), now_ms).ok()?;
    switch.record_of(key).filter(|record| !lost.contains(&record.node)).cloned()
}

fn volume_loss(
    view: &JobSnapshot,
    (key, record): (&VolumeKey, &VolumeRecord),
    lost: &Nodes<'_>,
    fails_over: bool,
    around: &Surroundings<'_>,
) -> VolumeLoss {
    let label = keys::label(key);
    let owner = volume_user(&view.grants, &view.jobs, key).and_then(|name| view.record(name));

    // Instances that merely have a volume each do not hold each other's data.
    let has_replica = owner.is_some_and(|JobRecord { job, .. }| {
        job.primary_check().is_some() && serving_elsewhere(view, job, lost) > 0
    });
    let standby = standby_copy(view, key).filter(|copy| !lost.contains(&copy.node));
    let backup_ms = around.backups.and_then(|copies| last_backup_ms(view, copies, key));

    let (copy, copied_ms) = match (standby.as_ref(), backup_ms) {
        _ if has_replica => (DataCopy::Replica, None),
        (Some(standby), _) if fails_over || Some(standby.copied_ms) >= backup_ms => {
            (DataCopy::Standby, Some(standby.copied_ms.min(around.now_ms)))
        }
        (_, Some(backup_ms)) => (DataCopy::Backup, Some(backup_ms)),
        _ if around.backups.is_none() => (DataCopy::Unknown, None),
        _ => (DataCopy::None, None),
    };

    let group = standby
        .as_ref()
        .filter(|_| !fails_over)
        .map(|_| volume_group(&view.jobs, &view.volumes, key));
    let status = group.and_then(|group| failover_status(view, &group, around.now_ms));
    VolumeLoss {
        volume: label,
        application: record.application_name().to_owned(),
        copy,
        copied_ms,
        fails_over,
        failover_problem: status.and_then(|status| status.problem),
        summary: String::new(),
    }
}

/// Counts a service's healthy instances on the other machines.
fn serving_elsewhere(view: &JobSnapshot, job: &Job, lost: &Nodes<'_>) -> usize {
    let serving = view.grants.iter().filter(|((node, name, number), grant)| {
        *name == job.name
            && !lost.contains(node)
            && grant.record.stop_reason.is_none()
            && view.task(name, *number).is_some_and(|task| task.healthy_ms.is_some())
    });
    serving.count()
}

/// Describes what happens to a service, or returns `None` if nothing does.
fn service_loss(
    view: &JobSnapshot,
    job: &Job,
    lost: &Nodes<'_>,
    after: &JobSnapshot,
    keeps_quorum: bool,
) -> Option<ServiceLoss> {
    let is_own = |key: &&(String, String, u32)| key.1 == job.name && key.2 < job.count;
    let placed = || view.grants.keys().filter(is_own);
    let replaced =
        BTreeMap::from_iter(after.grants.keys().filter(is_own).map(|key| (key.2, &key.0)));

    // An instance on another machine may be preempted for a more important one.
    let displaced = Vec::from_iter(placed().filter(|key| replaced.get(&key.2) != Some(&&key.0)));
    if displaced.is_empty() {
        return None;
    }

    let numbers = || displaced.iter().map(|key| key.2);
    let missing = Vec::from_iter(numbers().filter(|number| !replaced.contains_key(number)));
    let cause = missing.first().filter(|_| !job.every_node).map(|number| {
        if volumes_of(&after.volumes, job, *number).any(|volume| lost.contains(&volume.node)) {
            StopCause::Volume
        } else if !keeps_quorum {
            StopCause::NoQuorum
        } else if has_suitable_node(after, job) {
            StopCause::NoRoom
        } else {
            StopCause::NoMachine
        }
    });

    let stays = placed().count() > displaced.len() && serving_elsewhere(view, job, lost) > 0;
    let loses_primary = view.primaries(job).iter().any(|primary| numbers().any(|n| n == *primary));
    let has_new_volume =
        numbers().any(|number| volumes_of(&view.volumes, job, number).next().is_some());
    let outcome = match (stays, replaced.is_empty()) {
        // The election of a primary needs the keyspace.
        (true, _) if job.primary_check().is_some() && !keeps_quorum => Outcome::Stops,
        (true, _) if loses_primary => Outcome::FailsOver,
        (true, _) => Outcome::Continues,
        (false, true) => Outcome::Stops,
        (false, false) if has_new_volume && missing.is_empty() => Outcome::FailsOver,
        (false, false) => Outcome::Restarts,
    };
    Some(ServiceLoss {
        service: job.name.clone(),
        application: job.application_name().to_owned(),
        outcome,
        instances: placed().count(),
        lost: displaced.len(),
        missing: missing.len(),
        cause,
        restarts_on: numbers()
            .filter_map(|number| replaced.get(&number).copied())
            .cloned()
            .collect(),
        summary: String::new(),
    })
}

fn has_suitable_node(view: &JobSnapshot, job: &Job) -> bool {
    let constraints = job.constraints();
    view.offers.values().any(|offer| {
        constraints.iter().all(|constraint| constraint.matches(&offer.record.attributes))
    })
}
