//! Services with one instance on every machine that meets their constraints.
//!
//! The scheduler keeps such a service's count above its highest task number. When a machine leaves,
//! its number stays vacant until another joins, so that no other instance is restarted.

use crate::model::scheduling::decide::{Transaction, request_stop};
use crate::model::services::rollout::update_job;
use crate::model::volumes::placement::node_constraint;
use crate::{Job, JobEvent, JobRecord, JobSnapshot, StopReason, Stored};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_placement::{Constraint, Operator};

impl Job {
    pub(crate) fn validate_every_node(&self) -> Result<(), String> {
        if self.every_node
            && (!self.is_service || self.scaling.is_some() || !self.volumes.is_empty())
        {
            return Err(
                "only a service without volumes and autoscaling can run on every node".into()
            );
        }
        Ok(())
    }
}

impl JobSnapshot {
    /// Returns the node of each instance that a service has or should have, by task number.
    fn node_slots(&self, job: &Job) -> BTreeMap<u32, &str> {
        let placed = self.grants.keys().filter(|(_, name, _)| *name == job.name);
        let mut slots: BTreeMap<u32, &str> =
            placed.map(|(node, _, task)| (*task, node.as_str())).collect();
        let offers = slots.values().filter_map(|node| self.offers.get(*node));
        let mut covered: BTreeSet<&str> =
            offers.map(|offer| offer.record.machine.as_str()).collect();
        let constraints = job.constraints();
        let mut number = 0;
        for (node, offer) in &self.offers {
            let is_eligible = !self.drains.contains_key(node)
                && constraints.iter().all(|c| c.matches(&offer.record.attributes));
            if is_eligible && covered.insert(offer.record.machine.as_str()) {
                while slots.contains_key(&number) {
                    number += 1;
                }
                slots.insert(number, node.as_str());
            }
        }
        slots
    }

    /// Returns the number of instances that a service should have now.
    pub fn desired_count(&self, job: &Job) -> usize {
        let slots = if job.every_node { self.node_slots(job).len() } else { job.count as usize };
        slots.saturating_sub(self.finished_count(job))
    }

    /// Returns whether a task number is unused, because its machine has left.
    pub fn is_vacant(&self, job: &Job, number: u32) -> bool {
        job.every_node && !self.node_slots(job).contains_key(&number)
    }

    /// Returns the constraint that keeps an instance on its node.
    pub(crate) fn every_node_constraint(&self, job: &Job, number: u32) -> Option<Constraint> {
        let slots = job.every_node.then(|| self.node_slots(job))?;
        slots.get(&number).map(|node| node_constraint(Operator::Is, node))
    }

    /// Returns whether a node is draining and only `every_node` services remain on it. They stop
    /// last, because other tasks may depend on them.
    fn is_drained(&self, node: &str) -> bool {
        let is_every_node =
            |job: &String| self.jobs.get(job).is_some_and(|j| j.record.job.every_node);
        self.drains.contains_key(node)
            && self
                .grants
                .keys()
                .all(|(grant_node, job, _)| grant_node != node || is_every_node(job))
    }
}

/// Updates a service's count to match its machines, and stops the instances whose node should no
/// longer run one.
pub(crate) fn transactions(view: &JobSnapshot, stored: &Stored<JobRecord>) -> Vec<Transaction> {
    let job = &stored.record.job;
    if !job.every_node {
        return Vec::new();
    }
    let count = view.node_slots(job).last_key_value().map_or(1, |(number, _)| number + 1);
    if count != job.count {
        let mut record = stored.record.clone();
        record.job.count = count;
        let event =
            JobEvent::NodesChanged { job: job.name.clone(), count: view.desired_count(job) };
        return vec![update_job(stored, &record, event)];
    }
    let constraints = job.constraints();
    let (mut machines, mut txns) = (BTreeSet::new(), Vec::new());
    for (key, grant) in &view.grants {
        let (node, name, task) = key;
        let is_active = *name == job.name && grant.record.stop_reason.is_none();
        let Some(offer) = view.offers.get(node).filter(|_| is_active) else { continue };
        let is_wanted = !view.is_drained(node)
            && constraints.iter().all(|c| c.matches(&offer.record.attributes))
            && machines.insert(&offer.record.machine);
        if !is_wanted {
            let event = JobEvent::Surplus { job: name.clone(), task: *task, node: node.clone() };
            let stop = request_stop(key, grant, StopReason::Stopped);
            txns.push(Transaction { events: vec![event], ..stop });
        }
    }
    txns
}
