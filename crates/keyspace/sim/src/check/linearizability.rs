//! Linearizability checker for histories over a few keys (Wing and Gong's search with Lowe's
//! memoization of visited states). Times are arbitrary increasing numbers. An operation without an
//! end may take effect at any time after its start.

use std::collections::BTreeSet;

/// A client operation.
#[derive(Clone, Debug)]
pub struct Op {
    /// Invocation time.
    pub start: u64,
    /// Response time, or `None` if the outcome is unknown.
    pub end: Option<u64>,
    /// The action on each key (numbered from 0). All take effect atomically, as in a transaction.
    pub parts: Vec<(usize, KeyAction)>,
}

/// An action, completed or attempted, on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAction {
    /// Wrote this value (values are unique; 0 is the state before any write).
    Write(u64),
    /// Read this value.
    Read(u64),
    /// Compare-and-swap from the first value to the second. If the outcome is unknown, the
    /// comparison may have failed, and then no key was written.
    Swap(u64, u64),
}

/// Returns whether some sequential order explains the history.
pub fn is_linearizable(history: &[Op]) -> bool {
    // An unanswered read carries no information, and an unanswered write that nobody read can
    // always be ordered last.
    let is_observed = |key: usize, v: u64| {
        history.iter().any(|o| {
            let read = o.end.is_some() && o.parts.contains(&(key, KeyAction::Read(v)));
            let swaps_from =
                |p: &(usize, KeyAction)| matches!(*p, (k, KeyAction::Swap(f, _)) if (k, f) == (key, v));
            read || o.parts.iter().any(swaps_from)
        })
    };
    let is_relevant = |o: &&Op| {
        let is_observed_write = |p: &(usize, KeyAction)| match *p {
            (key, KeyAction::Write(v) | KeyAction::Swap(_, v)) => is_observed(key, v),
            (_, KeyAction::Read(_)) => false,
        };
        o.end.is_some() || o.parts.iter().any(is_observed_write)
    };
    let mut ops: Vec<&Op> = history.iter().filter(is_relevant).collect();
    ops.sort_by_key(|o| o.start);
    let keys = ops.iter().flat_map(|o| &o.parts).map(|(key, _)| key + 1).max().unwrap_or(0);
    let mut done = vec![false; ops.len()];
    search(&ops, &mut done, vec![0; keys], &mut BTreeSet::new())
}

/// Returns the keys' values after `op`, or `None` if `op` observed different values.
fn apply_op(op: &Op, values: &[u64]) -> Option<Vec<u64>> {
    let mut next = values.to_vec();
    for (key, kind) in &op.parts {
        next[*key] = match *kind {
            KeyAction::Write(v) => v,
            KeyAction::Read(v) if v == values[*key] => v,
            KeyAction::Swap(from, to) if from == values[*key] => to,
            KeyAction::Read(_) | KeyAction::Swap(..) => return None,
        };
    }
    Some(next)
}

fn search(
    ops: &[&Op],
    done: &mut Vec<bool>,
    values: Vec<u64>,
    seen: &mut BTreeSet<(Vec<u64>, Vec<u64>)>,
) -> bool {
    if ops.iter().zip(done.iter()).all(|(o, d)| *d || o.end.is_none()) {
        return true;
    }
    // The positions where `done` changes identify it, and are few even in a long history.
    let edges = (0..done.len()).filter(|&i| done[i] != (i == 0 || done[i - 1]));
    if !seen.insert((edges.map(|i| i as u64).collect(), values.clone())) {
        return false;
    }
    // The next operation must start before any remaining operation ends.
    let first_end =
        ops.iter().zip(done.iter()).filter(|(_, d)| !**d).filter_map(|(o, _)| o.end).min();
    for i in 0..ops.len() {
        if done[i] || first_end.is_some_and(|end| ops[i].start > end) {
            continue;
        }
        let unknown = ops[i].end.is_none();
        let next = apply_op(ops[i], &values).or_else(|| unknown.then(|| values.clone()));
        let Some(next) = next else { continue };
        done[i] = true;
        if search(ops, done, next, seen) {
            return true;
        }
        done[i] = false;
    }
    false
}

#[test]
fn accepts_only_linearizable_single_key_histories() {
    let op = |start, end, kind| Op { start, end: Some(end), parts: vec![(0, kind)] };
    let unknown = |kind| Op { start: 1, end: None, parts: vec![(0, kind)] };
    let w = KeyAction::Write;
    let r = KeyAction::Read;
    assert!(is_linearizable(&[op(1, 2, w(1)), op(3, 4, r(1))]));
    // Overlapping: either order.
    assert!(is_linearizable(&[op(1, 5, w(1)), op(2, 6, w(2)), op(7, 8, r(1))]));
    assert!(is_linearizable(&[op(1, 5, w(1)), op(2, 3, r(0)), op(4, 6, r(1))]));
    // A stale read, a lost write, a value never written, and an old value that reappears.
    assert!(!is_linearizable(&[op(1, 2, w(1)), op(3, 4, w(2)), op(5, 6, r(1))]));
    assert!(!is_linearizable(&[op(1, 2, w(1)), op(3, 4, r(0))]));
    assert!(!is_linearizable(&[op(1, 2, w(1)), op(3, 4, r(9))]));
    assert!(!is_linearizable(&[op(1, 9, w(1)), op(2, 3, r(1)), op(4, 5, r(0))]));
    // An indeterminate write may take effect late, or never.
    assert!(is_linearizable(&[unknown(w(1)), op(2, 3, r(0)), op(4, 5, r(1))]));
    assert!(!is_linearizable(&[unknown(w(1)), op(2, 3, r(1)), op(4, 5, r(0))]));
    // Only one of two swaps from the same value succeeds, and none from an overwritten value.
    let s = KeyAction::Swap;
    assert!(is_linearizable(&[op(1, 2, w(1)), op(3, 4, s(1, 2)), op(5, 6, r(2))]));
    assert!(!is_linearizable(&[op(1, 2, w(1)), op(3, 4, s(1, 2)), op(5, 6, s(1, 3))]));
    assert!(!is_linearizable(&[op(1, 2, w(1)), op(3, 4, s(7, 2))]));
    assert!(is_linearizable(&[unknown(s(0, 4)), op(2, 3, w(1)), op(4, 5, r(1))]));
    assert!(is_linearizable(&[unknown(s(0, 4)), op(2, 3, r(4)), op(4, 5, w(1))]));
    assert!(!is_linearizable(&[unknown(s(0, 4)), op(2, 3, w(1)), op(4, 5, r(4))]));
}

/// Each of the two keys would be linearizable alone in all of these histories.
#[test]
fn accepts_only_linearizable_transactions() {
    use KeyAction::{Read, Swap, Write};
    let txn = |start, end, a, b| Op { start, end: Some(end), parts: vec![(0, a), (1, b)] };
    let a = |start, end, kind| Op { start, end: Some(end), parts: vec![(0, kind)] };
    let b = |start, end, kind| Op { start, end: Some(end), parts: vec![(1, kind)] };
    let write_one = txn(1, 9, Write(1), Write(1));
    assert!(is_linearizable(&[write_one.clone(), a(2, 3, Read(0)), b(4, 5, Read(1))]));
    assert!(is_linearizable(&[write_one.clone(), txn(2, 3, Read(1), Read(1)), b(4, 5, Read(1))]));
    // Half of the transaction is visible, to two reads or to one.
    assert!(!is_linearizable(&[write_one.clone(), a(2, 3, Read(1)), b(4, 5, Read(0))]));
    assert!(!is_linearizable(&[write_one.clone(), txn(2, 3, Read(1), Read(0))]));
    // Concurrent transactions have the same order on both keys.
    let write_two = txn(1, 9, Write(2), Write(2));
    let after =
        |x, y| [write_one.clone(), write_two.clone(), a(10, 11, Read(x)), b(12, 13, Read(y))];
    assert!(is_linearizable(&after(1, 1)) && is_linearizable(&after(2, 2)));
    assert!(!is_linearizable(&after(1, 2)));
    // Write skew: each overwrites what the other read, but one must have come first.
    assert!(is_linearizable(&[txn(1, 9, Read(0), Write(1)), txn(1, 9, Write(1), Read(1))]));
    assert!(!is_linearizable(&[txn(1, 9, Read(0), Write(1)), txn(1, 9, Write(1), Read(0))]));
    // An indeterminate transaction took effect entirely or not at all.
    let unknown = Op { end: None, ..write_one };
    assert!(is_linearizable(&[unknown.clone(), b(2, 3, Read(0)), a(4, 5, Read(1))]));
    assert!(!is_linearizable(&[unknown, a(2, 3, Read(1)), b(4, 5, Read(0))]));
    let refused = Op { end: None, ..txn(1, 9, Swap(7, 1), Write(1)) };
    assert!(is_linearizable(&[refused.clone(), b(2, 3, Read(0))]));
    assert!(!is_linearizable(&[refused, b(2, 3, Read(1))]));
}
