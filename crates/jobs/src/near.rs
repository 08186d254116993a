//! Which nodes have the data that a job's tasks read.

use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The variable in which a task finds the address of its node's objects.
pub const S3_URL: &str = "SYNOD_S3_URL";
/// Nodes that one task would rather run on.
const NODES_MAX: usize = 4;
/// A node that has less than one part in so many of a task's data saves too little.
const PARTS_MAX: u64 = 8;

/// Where a job's data are. Nodes are numbered, so that a job with many tasks stays small.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Near {
    /// The nodes that keep objects: each one's name, and its address if tasks may use that.
    nodes: Vec<(String, String)>,
    /// For each task those with its data, the best first. A single list is that of all tasks.
    tasks: Vec<Vec<usize>>,
}

impl Near {
    /// Of a store with these nodes.
    pub fn new(nodes: &BTreeMap<String, String>) -> Near {
        Near { nodes: nodes.clone().into_iter().collect(), tasks: Vec::new() }
    }

    /// The next task reads so many bytes, of which these nodes have so many. It is near those that have
    /// at least half as much as the best.
    pub fn add<'a>(&mut self, reads: u64, held: impl Iterator<Item = (&'a str, u64)>) {
        let mut bytes: BTreeMap<usize, u64> = BTreeMap::new();
        for (node, has) in held {
            if let Ok(number) = self.nodes.binary_search_by_key(&node, |(name, _)| name) {
                let sum = bytes.entry(number).or_default();
                *sum = sum.saturating_add(has);
            }
        }
        let least = bytes.values().max().map_or(0, |most| most.div_ceil(2)).max(reads / PARTS_MAX);
        let mut best: Vec<usize> = bytes.keys().copied().filter(|n| bytes[n] >= least).collect();
        best.sort_by_key(|number| Reverse(bytes[number]));
        best.truncate(NODES_MAX);
        self.tasks.push(best);
    }

    /// Whether nothing is known.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The nodes with a task's data, the best first.
    pub fn of(&self, task: u32) -> Vec<String> {
        let own = self.tasks.get(if self.tasks.len() == 1 { 0 } else { task as usize });
        let name = |number: &usize| Some(self.nodes.get(*number)?.0.clone());
        own.into_iter().flatten().filter_map(name).collect()
    }

    /// Where a task on this node finds the node's own objects.
    pub(crate) fn url(&self, node: &str) -> Option<&str> {
        let own = self.nodes.iter().find(|(name, url)| name == node && !url.is_empty());
        own.map(|(_, url)| &**url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_near_those_that_have_much_of_its_data() {
        let nodes = [("a", "http://a"), ("b", ""), ("c", "http://c")];
        let mut near = Near::new(&nodes.map(|(name, url)| (name.into(), url.into())).into());
        near.add(100, [("a", 60), ("b", 10), ("c", 60), ("c", 40), ("lost", 100)].into_iter());
        assert_eq!(near.of(7), ["c", "a"], "one list is that of all tasks");
        near.add(100, [("a", 5), ("b", 5)].into_iter());
        assert!(near.of(1).is_empty() && near.of(7).is_empty());
        assert_eq!([near.url("a"), near.url("b"), near.url("w")], [Some("http://a"), None, None]);
    }
}
