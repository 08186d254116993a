//! Reports on free capacity.

use crate::room::Room;
use crate::shares::Shares;
use crate::{Amounts, State};
use std::collections::{BTreeMap, BTreeSet};

/// The capacity of a node's machine, which other nodes may share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeLeft {
    /// Total resources.
    pub whole: Amounts,
    /// Unallocated resources.
    pub free: Amounts,
    /// Free thousandths of each GPU, in the offer's order.
    pub gpus: Vec<u32>,
}

/// The cluster's free capacity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Left {
    /// Capacity per node, in the order of the offers.
    pub nodes: Vec<NodeLeft>,
    /// Free licences per pool, ordered by name.
    pub licences: Vec<u64>,
    /// The share of each queue that has usage or settings, in billionths of the cluster.
    pub queues: BTreeMap<String, u64>,
}

/// Returns the indexes of requests that would not fit even in an empty cluster. Checks only each
/// job's first request.
pub fn hopeless(state: &State) -> Vec<usize> {
    let room = Room::new(state);
    let mut looked: BTreeSet<&str> = BTreeSet::new();
    let is_one = |number: &usize| {
        let request = &state.waiting[*number];
        looked.insert(&request.job) && !room.ever_fits(request)
    };
    (0..state.waiting.len()).filter(is_one).collect()
}

/// Returns the current free capacity.
pub fn left(state: &State) -> Left {
    let room = Room::new(state);
    let node = |machine: &usize| NodeLeft {
        whole: room.whole.machines[*machine].amounts,
        free: room.free.machines[*machine].amounts,
        gpus: room.free.machines[*machine].gpus.clone(),
    };
    let shares = Shares::new(state, room.all());
    let running = state.running.iter().map(|running| &running.queue);
    let queues = running.chain(state.queues.keys());
    Left {
        nodes: room.machine.iter().map(node).collect(),
        licences: room.free.licences.0.clone(),
        queues: queues.map(|queue| (queue.clone(), shares.share(queue))).collect(),
    }
}
