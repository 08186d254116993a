//! Aggregate resource usage of the tasks that a scheduling round does not need to consider
//! individually.

use crate::{Resources, RunningTask};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The resources of tasks that are left out of [`ClusterState::running`](crate::ClusterState).
///
/// A plan treats such tasks as if they never ended and could not be preempted. That makes no
/// difference unless a request [is blocked](crate::Plan::blocked) or has the strategy `Fast`. The
/// tasks must not be stopping, and must not belong to a job that has pending requests, or to
/// its siblings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SettledUsage {
    pub(crate) nodes: BTreeMap<String, NodeUsage>,
    pub(crate) queues: BTreeMap<String, Resources>,
    pub(crate) licences: BTreeMap<String, u64>,
}

/// The sums for one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct NodeUsage {
    pub tasks: u32,
    pub starting: u32,
    pub amounts: Resources,
    pub expected_memory: u64,
    /// Thousandths in use, by GPU ID.
    pub gpus: BTreeMap<String, u32>,
    /// Shared, so that a round does not copy them.
    pub ports: Arc<BTreeSet<u16>>,
}

impl SettledUsage {
    /// Adds a task's resources.
    pub fn add(&mut self, task: &RunningTask) {
        let allocation = &task.allocation;
        let node = self.nodes.entry(task.node.clone()).or_default();
        node.tasks += 1;
        node.starting += u32::from(task.starting);
        node.expected_memory = node.expected_memory.saturating_add(task.expected_memory());
        node.amounts = node.amounts.plus(&allocation.amounts);
        for part in &allocation.gpus {
            let used = node.gpus.entry(part.id.clone()).or_default();
            *used = used.saturating_add(part.milli);
        }
        Arc::make_mut(&mut node.ports).extend(&allocation.ports);
        let queue = self.queues.entry(task.queue.clone()).or_default();
        *queue = queue.plus(&allocation.amounts);
        for (name, count) in &allocation.licences {
            let used = self.licences.entry(name.clone()).or_default();
            *used = used.saturating_add(*count);
        }
    }

    /// Removes the resources of a task that was added.
    pub fn remove(&mut self, task: &RunningTask) {
        let allocation = &task.allocation;
        let Some(node) = self.nodes.get_mut(&task.node) else { return };
        node.tasks -= 1;
        node.starting -= u32::from(task.starting);
        node.expected_memory = node.expected_memory.saturating_sub(task.expected_memory());
        node.amounts = node.amounts.minus(&allocation.amounts);
        for part in &allocation.gpus {
            node.gpus.entry(part.id.clone()).and_modify(|n| *n = n.saturating_sub(part.milli));
        }
        for port in &allocation.ports {
            Arc::make_mut(&mut node.ports).remove(port);
        }
        if node.tasks == 0 {
            self.nodes.remove(&task.node);
        }
        if let Some(queue) = self.queues.get_mut(&task.queue) {
            *queue = queue.minus(&allocation.amounts);
            if *queue == Resources::default() {
                self.queues.remove(&task.queue);
            }
        }
        for (name, count) in &allocation.licences {
            self.licences.entry(name.clone()).and_modify(|n| *n = n.saturating_sub(*count));
        }
    }
}
