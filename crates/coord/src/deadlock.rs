//! Deadlock detection: finds cycles in the wait-for graph of sessions.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// A wait-for edge: the awaited session and the lock. Without a lock, the wait is for that session
/// to end.
pub type Wait = (i64, Option<Bytes>);

/// Returns a cycle as sessions with their edges, or an empty list if there is none.
pub fn circle(waits: &BTreeMap<i64, Vec<Wait>>) -> Vec<(i64, Wait)> {
    let mut free = BTreeSet::new();
    for start in waits.keys() {
        // The depth-first path: each session with the index of its next edge.
        let mut path = vec![(*start, 0)];
        while let Some((who, next)) = path.last_mut() {
            let who = *who;
            let wait = waits.get(&who).and_then(|all| all.get(*next));
            *next += 1;
            let Some((whom, _)) = wait else {
                free.insert(who);
                path.pop();
                continue;
            };
            if let Some(from) = path.iter().position(|(on, _)| on == whom) {
                let taken = path[from..].iter();
                return taken.map(|(who, next)| (*who, waits[who][next - 1].clone())).collect();
            }
            if !free.contains(whom) {
                path.push((*whom, 0));
            }
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_circle_is_found_and_who_only_waits_is_not_in_it() {
        let lock = |name: &'static str| Some(Bytes::from_static(name.as_bytes()));
        let mut waits = BTreeMap::from([
            (1, vec![(2, lock("b"))]),
            (2, vec![(5, lock("x")), (3, None)]),
            (3, vec![(4, lock("c"))]),
        ]);
        assert_eq!(circle(&waits), []);
        waits.insert(4, vec![(2, lock("a"))]);
        let found = [(2, (3, None)), (3, (4, lock("c"))), (4, (2, lock("a")))];
        assert_eq!(circle(&waits), found);
        // Who waits for itself does so for ever, too.
        assert_eq!(circle(&BTreeMap::from([(7, vec![(7, None)])])), [(7, (7, None))]);
    }
}
