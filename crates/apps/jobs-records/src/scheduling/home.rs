//! The node of a service that its clients or its files tie to one machine.

use crate::volumes::placement::NODE_ATTRIBUTE;
use crate::{Attempt, Job, JobSnapshot, TaskState};
use core::net::SocketAddr;
use std::collections::BTreeMap;
use synod_jobs_placement::{Affinity, Constraint, Operator, Preferences};

/// The weight of a preferred node. One failure to start there outweighs it.
const PREFERRED: i32 = 50;
const AVOIDED: i32 = -100;

fn affinity(node: &str, weight: i32) -> Affinity {
    let attribute = NODE_ATTRIBUTE.into();
    let value = node.into();
    Affinity { to: Constraint { attribute, operator: Operator::Is, value }, weight }
}

fn has_started(run: &Attempt) -> bool {
    !run.end.is_failed_start()
}

impl Job {
    /// Makes the scheduler try this node first.
    pub fn prefer_node(&mut self, node: &str) {
        self.preferences.affinities.push(affinity(node, PREFERRED));
    }

    /// Returns the node from [`Job::prefer_node`].
    pub fn preferred_node(&self) -> Option<&str> {
        let mut affinities = self.preferences.affinities.iter();
        let found = affinities.find(|one| **one == affinity(&one.to.value, PREFERRED));
        found.map(|one| one.to.value.as_str())
    }

    fn serves_at_fixed_port(&self) -> bool {
        self.is_service && self.extras.ports.iter().any(|port| port.number.is_some())
    }
}

impl JobSnapshot {
    /// Picks one node for several jobs: that of their volumes, or else one that can run them. Ties go to
    /// a node whose address they bind, then to `favourite`, and then by name, so that a choice repeats.
    pub fn pick_node(&self, jobs: &[&Job], favourite: &str) -> Option<String> {
        let mut keys = jobs.iter().flat_map(|job| job.colocated_keys(0));
        if let Some(volume) = keys.find_map(|key| self.volumes.get(&key)) {
            return Some(volume.record.node.clone());
        }
        let isolations = jobs.iter().flat_map(|job| &job.isolation);
        let bound = Vec::from_iter(isolations.flat_map(|own| own.addresses.values().copied()));
        let mut nodes = Vec::from_iter(self.offers.iter().map(|(node, offer)| {
            let address = offer.record.address.parse::<SocketAddr>();
            let is_bound = address.is_ok_and(|address| bound.contains(&address.ip()));
            (self.drains.contains_key(node), !is_bound, node != favourite, node.as_str())
        }));
        nodes.sort_unstable();
        let fits = |job: &Job, node: &str| {
            let mut pinned = job.clone();
            pinned.pin_to(node);
            self.explain_unplaceable_at(&pinned, 0).is_none_or(|reason| reason.fits_empty)
        };
        let suitable = nodes.iter().find(|(.., node)| jobs.iter().all(|job| fits(job, node)));
        // If none is suitable, the plan explains what the first one lacks.
        suitable.or(nodes.first()).map(|(.., node)| (*node).to_owned())
    }

    /// Returns the node on which an instance with a fixed port last ran. Its clients know that
    /// address.
    pub(crate) fn port_node(&self, job: &Job, number: u32) -> Option<&String> {
        if !job.serves_at_fixed_port() {
            return None;
        }
        let Some(task) = self.task(&job.name, number) else {
            return self.record(&job.name)?.rollout.port_nodes.get(&number.to_string());
        };
        // A node on which it cannot start must not keep it.
        match &task.state {
            TaskState::Ended { end, .. } if end.is_failed_start() => None,
            TaskState::Ended { node, .. } => Some(node),
            _ => task.attempts.last().filter(|run| has_started(run)).map(|run| &run.node),
        }
    }

    /// Returns the value of [`crate::Rollout::port_nodes`] for a service that is started again.
    pub(crate) fn port_nodes(&self, job: &Job) -> BTreeMap<String, String> {
        let entry = |number: u32| Some((number.to_string(), self.port_node(job, number)?.clone()));
        (0..job.count).filter_map(entry).collect()
    }

    /// Returns a task's preferences. With a fixed port, it avoids the nodes on which it has just failed to
    /// start, where another program may have that port.
    pub(crate) fn preferences_of(&self, job: &Job, number: u32) -> Preferences {
        let mut preferences = job.preferences.clone();
        if job.serves_at_fixed_port()
            && let Some(task) = self.task(&job.name, number)
        {
            let failures = task.attempts.iter().rev().take_while(|run| !has_started(run));
            preferences.affinities.extend(failures.map(|run| affinity(&run.node, AVOIDED)));
        }
        preferences
    }

    /// Returns the nodes at which a stopped service had this port, and to which it would return.
    pub fn former_port_nodes(&self, job: &str, number: u16) -> Vec<&String> {
        let record = self.record(job).filter(|one| one.stopped && one.job.has_fixed_port(number));
        let Some(one) = record else { return Vec::new() };
        (0..one.job.count)
            .filter_map(|task| self.port_node(&one.job, task))
            .filter(|node| self.offers.contains_key(*node) || self.nodes.contains_key(*node))
            .collect()
    }

    /// Returns whether an instance, healthy or not, got this port of its machine when it last asked.
    pub fn holds_fixed_port(&self, job: &str, number: u16) -> bool {
        self.record(job).is_some_and(|one| {
            let mut tasks = (0..one.job.count).filter_map(|task| self.task(job, task));
            !one.stopped
                && one.job.has_fixed_port(number)
                && tasks.any(|task| match &task.state {
                    TaskState::Running { .. } => true,
                    TaskState::Ended { end, .. } => !end.is_failed_start(),
                    _ => task.attempts.last().is_some_and(has_started),
                })
        })
    }
}
