//! The stable identity of instances with volumes: their ports, their peers and their reserved
//! capacity.
//!
//! **Invariants**
//! - An instance's dynamic ports are recorded with its volumes, and it gets them at every start.
//!   Only if its volumes were divided among services does the one that starts later get new ports.
//! - A new instance starts only when all instances have a node, so it can learn their addresses.
//! - No other task takes an instance's resources while it restarts. It is placed before all others,
//!   its resources are reserved while it has to wait, and it is never preempted.

use crate::state::snapshot::{GrantTable, JobTable, VolumeTable};
use crate::volumes::placement::{own_volumes_of, volumes_of};
use crate::{Job, JobSnapshot, Stored, VolumeKey};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;
use synod_jobs_placement::{Allocation, Offer, PlacementRequest, Requirements, RunningTask};

/// An instance of a service with volumes, as its peers know it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    pub number: u32,
    /// The HTTP address of its node.
    pub address: String,
    /// Its ports, in the order of the job's ports. A port is `None` until the instance has run with
    /// it.
    pub ports: Vec<Option<u16>>,
}

/// Returns a task's resource requirements, including its previously recorded ports.
pub(crate) fn requirements_of(
    grants: &GrantTable,
    volumes: &VolumeTable,
    job: &Job,
    task: u32,
) -> Requirements {
    let mut requirements = job.resources();
    for (port, number) in job.extras.ports.iter().zip(&mut requirements.ports) {
        let recorded = own_volumes_of(volumes, job, task).find_map(|volume| {
            let number = *volume.ports.get(&port.name)?;
            (!has_lost_port(grants, job, task, &volume.node, number)).then_some(number)
        });
        *number = number.or(recorded);
    }
    requirements
}

/// Returns whether another service has a recorded port through other volumes, and so keeps it.
fn has_lost_port(grants: &GrantTable, job: &Job, task: u32, node: &str, port: u16) -> bool {
    let from_node = grants.range((node.to_owned(), String::new(), 0)..);
    from_node.take_while(|((at, ..), _)| at == node).any(|((_, other, number), grant)| {
        let extras = &grant.record.extras;
        let is_predecessor = *number == task && extras.volumes.iter().any(|name| job.owns(name));
        *other != job.name
            && extras.ports.contains(&port)
            && !extras.volumes.is_empty()
            && !is_predecessor
    })
}

/// Lists the instances of a service that have a node.
pub fn peers(grants: &GrantTable, volumes: &VolumeTable, job: &Job) -> Vec<Peer> {
    let peer = |number: u32| {
        let address = own_volumes_of(volumes, job, number).next()?.address.clone();
        Some(Peer { number, address, ports: requirements_of(grants, volumes, job, number).ports })
    };
    (0..job.count).filter_map(peer).collect()
}

/// Returns whether an instance has never run, and another one has no node yet.
pub fn awaits_peers(view: &JobSnapshot, job: &Job, task: u32) -> bool {
    let count = view.jobs.get(&job.name).map_or(job.count, |stored| stored.record.job.count);
    job.owns_volumes()
        && view.task(&job.name, task).is_none()
        && !own_volumes_of(&view.volumes, job, task).any(|volume| volume.initialized)
        && (0..count).any(|other| {
            other != task && own_volumes_of(&view.volumes, job, other).next().is_none()
        })
}

/// Returns whether a request is for an instance whose volumes exist.
pub fn returns_to_volumes(
    jobs: &JobTable,
    volumes: &VolumeTable,
    request: &PlacementRequest,
) -> bool {
    let runnable = jobs.get(&request.job).and_then(|stored| stored.record.runnable());
    !is_planted("volume: a restart loses its reservation")
        && runnable.is_some_and(|(_, job)| {
            request.tasks.iter().any(|task| volumes_of(volumes, job, *task).next().is_some())
        })
}

/// Returns reservations for the instances that are neither placed, nor `pending` for a node that
/// can take them. A volume that no service uses keeps only its ports.
pub(crate) fn reserved_capacity(
    view: &JobSnapshot,
    pending: &[PlacementRequest],
    offers: &[Offer],
) -> Vec<RunningTask> {
    if view.volumes.is_empty() {
        return Vec::new();
    }
    let mut users: BTreeMap<&str, (&Job, u32)> = BTreeMap::new();
    for record in view.jobs.values().map(|stored| &stored.record).filter(|r| !r.stopped) {
        let job = record.runnable().map_or(&record.job, |(_, job)| job);
        users.extend(job.own_volumes().map(|v| (v.name.as_str(), (job, record.job.count))));
    }
    let in_use = view.grants.iter().flat_map(|((_, _, task), grant)| {
        grant.record.extras.volumes.iter().map(move |name| (name.clone(), *task))
    });
    let in_use: BTreeSet<VolumeKey> = in_use.collect();
    let placed: BTreeSet<(&str, u32)> =
        view.grants.keys().map(|(_, job, task)| (job.as_str(), *task)).collect();
    // Instances that need no reservation, or have one through another of their volumes.
    let mut covered: BTreeSet<(&str, u32)> = BTreeSet::new();
    // A node that has just started may lack attributes, such as its container runtime's.
    let has_node = |request: &&PlacementRequest| {
        let fits = |offer: &Offer| request.constraints.iter().all(|c| c.matches(&offer.attributes));
        !returns_to_volumes(&view.jobs, &view.volumes, request) || offers.iter().any(fits)
    };
    let placeable = pending.iter().filter(has_node);
    covered.extend(placeable.filter_map(|r| Some((r.job.as_str(), *r.tasks.first()?))));
    // A volume without an owner must not keep a port from the instance that it used to belong to.
    let mut owned_ports: BTreeSet<(&str, u16)> = BTreeSet::new();
    for ((name, task), Stored { record, .. }) in &view.volumes {
        if users.get(name.as_str()).is_some_and(|(_, count)| task < count) {
            owned_ports.extend(record.ports.values().map(|port| (record.node.as_str(), *port)));
        }
    }
    let mut reservations = Vec::new();
    for (key, volume) in view.volumes.iter().filter(|(key, _)| !in_use.contains(*key)) {
        let name = key.0.as_str();
        let task = key.1;
        // An instance that is placed gets this volume, and its ports, with its next version.
        let user = users
            .get(name)
            .filter(|(job, count)| task < *count && !placed.contains(&(job.name.as_str(), task)));
        let (owner, queue, allocation) = match user {
            Some((job, _)) if !covered.insert((job.name.as_str(), task)) => continue,
            Some((job, _)) => {
                let Requirements { amounts, ports, .. } =
                    requirements_of(&view.grants, &view.volumes, job, task);
                let ports = ports.into_iter().flatten().collect();
                let allocation = Allocation { amounts, ports, ..Allocation::default() };
                (format!("{}/{task}", job.name), job.queue.clone(), allocation)
            }
            None => {
                let is_free = |port: &u16| !owned_ports.contains(&(&*volume.record.node, *port));
                let ports = Vec::from_iter(volume.record.ports.values().copied().filter(is_free));
                if ports.is_empty() {
                    continue;
                }
                let allocation = Allocation { ports, ..Allocation::default() };
                (format!("volume {name}/{task}"), Job::default().queue, allocation)
            }
        };
        reservations.push(RunningTask {
            job: owner,
            node: volume.record.node.clone(),
            machine: volume.record.machine.clone(),
            allocation,
            queue,
            is_reservation: true,
            siblings: user.and_then(|(job, _)| job.sibling_key()),
            peak_memory: user.map_or(0, |(job, _)| view.peak_memory(job)),
            ..RunningTask::default()
        });
    }
    reservations
}
