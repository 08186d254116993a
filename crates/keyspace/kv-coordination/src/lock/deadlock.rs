//! Deadlock detection: finds cycles in the wait-for graph of sessions.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// A wait-for edge: the awaited session and the lock. Without a lock, the wait is for that session
/// to end.
pub type WaitEdge = (i64, Option<Bytes>);

/// Returns a cycle as sessions with their edges, or an empty list if there is none.
pub fn find_cycle(waits: &BTreeMap<i64, Vec<WaitEdge>>) -> Vec<(i64, WaitEdge)> {
    let mut acyclic = BTreeSet::new();
    for start in waits.keys() {
        // The depth-first path: each session with the index of its next edge.
        let mut path = vec![(*start, 0)];
        while let Some((waiter, next)) = path.last_mut() {
            let waiter = *waiter;
            let wait = waits.get(&waiter).and_then(|edges| edges.get(*next));
            *next += 1;
            let Some((awaited, _)) = wait else {
                acyclic.insert(waiter);
                path.pop();
                continue;
            };
            if let Some(from) = path.iter().position(|(on, _)| on == awaited) {
                let cycle = path[from..].iter();
                return cycle
                    .map(|(waiter, next)| (*waiter, waits[waiter][next - 1].clone()))
                    .collect();
            }
            if !acyclic.contains(awaited) {
                path.push((*awaited, 0));
            }
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cycle_is_found_and_excludes_outside_waiters() {
        let lock = |name: &'static str| Some(Bytes::from_static(name.as_bytes()));
        let mut wait_graph = BTreeMap::from([
            (1, vec![(2, lock("b"))]),
            (2, vec![(5, lock("x")), (3, None)]),
            (3, vec![(4, lock("c"))]),
        ]);
        assert_eq!(find_cycle(&wait_graph), []);
        wait_graph.insert(4, vec![(2, lock("a"))]);
        let found = [(2, (3, None)), (3, (4, lock("c"))), (4, (2, lock("a")))];
        assert_eq!(find_cycle(&wait_graph), found);
        // A session that waits for itself is deadlocked too.
        assert_eq!(find_cycle(&BTreeMap::from([(7, vec![(7, None)])])), [(7, (7, None))]);
    }
}
