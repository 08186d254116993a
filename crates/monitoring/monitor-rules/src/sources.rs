//! Tells when a rule's result lacks the data of a node that does not answer.
//!
//! **Invariant**: a node counts as missing only if it alone had a series that the rule has read. So a
//! dead node holds up no rule whose series the other nodes have too.

use std::collections::{BTreeMap, BTreeSet};

/// Where the data of one evaluation came from. A series is known by the hash of its labels.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The series that this node has.
    pub local: BTreeSet<u64>,
    /// The series of each other node that has answered.
    pub remote: BTreeMap<String, BTreeSet<u64>>,
    /// The nodes that were asked for series, and have not answered.
    pub silent: BTreeSet<String>,
    /// The nodes whose events may be missing. No other node can tell what those were.
    pub lacks_events_of: BTreeSet<String>,
}

/// The series of a rule that only other nodes have, by node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources(BTreeMap<String, BTreeSet<u64>>);

impl Sources {
    /// Takes an evaluation, and returns the nodes whose data it lacks.
    pub fn update(&mut self, reading: Reading) -> BTreeSet<String> {
        let Reading { local, remote, silent, lacks_events_of } = reading;
        let is_read = |id: &u64| local.contains(id) || remote.values().any(|ids| ids.contains(id));

        self.0.retain(|node, ids| {
            ids.retain(|id| !is_read(id));
            silent.contains(node) && !ids.is_empty()
        });
        let missing = self.0.keys().cloned().chain(lacks_events_of).collect();

        for (node, ids) in remote {
            self.0.entry(node).or_default().extend(ids.difference(&local));
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads this node's series, and those of `b` and `c`, of which `None` is silent.
    fn missing(sources: &mut Sources, local: &[u64], others: [Option<&[u64]>; 2]) -> String {
        let mut reading = Reading { local: local.iter().copied().collect(), ..Reading::default() };
        for (node, ids) in ["b", "c"].into_iter().zip(others) {
            match ids {
                Some(ids) => reading.remote.entry(node.into()).or_default().extend(ids),
                None => reading.silent.extend([node.to_owned()]),
            }
        }
        String::from_iter(sources.update(reading))
    }

    #[test]
    fn silent_node_is_missing_only_while_nobody_else_has_its_series() {
        let sources = &mut Sources::default();
        assert_eq!(missing(sources, &[1], [Some(&[1, 2]), Some(&[1])]), "");

        assert_eq!(missing(sources, &[1], [Some(&[1, 2]), None]), "");
        assert_eq!(missing(sources, &[1], [None, Some(&[1])]), "b");
        assert_eq!(missing(sources, &[], [None, None]), "b");

        // The sender has moved to another node.
        assert_eq!(missing(sources, &[1], [None, Some(&[2])]), "");
        assert_eq!(missing(sources, &[1], [None, Some(&[])]), "");
    }

    #[test]
    fn removed_member_is_not_missed() {
        let sources = &mut Sources::default();
        missing(sources, &[], [Some(&[2]), None]);

        assert!(sources.update(Reading::default()).is_empty());
    }
}
