//! Adjusts a service that runs on every machine when machines join or leave.

use crate::model::scheduling::decide::{Transaction, request_stop};
use crate::model::services::rollout::update_job;
use crate::{JobEvent, JobRecord, JobSnapshot, StopReason, Stored};
use std::collections::BTreeSet;

/// Returns whether a node is draining and only `every_node` services remain on it. They stop
/// last, because other tasks may depend on them.
fn is_drained(view: &JobSnapshot, node: &str) -> bool {
    let is_every_node = |job: &String| view.jobs.get(job).is_some_and(|j| j.record.job.every_node);
    view.drains.contains_key(node)
        && view.grants.keys().all(|(grant_node, job, _)| grant_node != node || is_every_node(job))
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
    let mut machines = BTreeSet::new();
    let mut txns = Vec::new();
    for (key, grant) in &view.grants {
        let (node, name, task) = key;
        let is_active = *name == job.name && grant.record.stop_reason.is_none();
        let Some(offer) = view.offers.get(node).filter(|_| is_active) else { continue };
        let is_wanted = !is_drained(view, node)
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
