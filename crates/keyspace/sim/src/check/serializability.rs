//! Strict serialisability checker. Clients append unique numbers to lists and read lists (Elle's
//! list-append: Kingsbury and Alvaro, VLDB'20). The final lists give the order of writes, and each
//! read falls between two of them. If these dependencies and the real-time order form a cycle, no
//! serial order explains the history.

use std::collections::BTreeMap;

/// A list's ID.
pub type Key = u64;

/// A client transaction.
#[derive(Clone, Debug, Default)]
pub struct Txn {
    /// Invocation time.
    pub start: u64,
    /// Response time, or `None` if the outcome is unknown.
    pub end: Option<u64>,
    /// The lists that it read.
    pub reads: Vec<(Key, Vec<u64>)>,
    /// The values that it appended, with their lists.
    pub appends: Vec<(Key, u64)>,
}

/// Checks a history against the final lists. The error describes the anomaly.
pub fn check(txns: &[Txn], lists: &BTreeMap<Key, Vec<u64>>) -> Result<(), String> {
    let empty = Vec::new();
    let list = |key: &Key| lists.get(key).unwrap_or(&empty);
    let mut writers = BTreeMap::new();
    for (number, txn) in txns.iter().enumerate() {
        writers.extend(txn.appends.iter().map(|append| (*append, number)));
        let applied = txn.appends.iter().filter(|(key, value)| list(key).contains(value)).count();
        if applied != txn.appends.len() && (applied > 0 || txn.end.is_some()) {
            return Err(format!("only {applied} of what it appended is there: {txn:?}"));
        }
    }
    let mut successors: Vec<Vec<usize>> = vec![Vec::new(); txns.len()];
    for (key, values) in lists {
        let writer_of = |value: &u64| {
            let writer = writers.get(&(*key, *value)).copied();
            writer.ok_or_else(|| format!("nobody appended {value} to list {key}"))
        };
        let order = values.iter().map(writer_of).collect::<Result<Vec<usize>, _>>()?;
        for pair in order.windows(2) {
            successors[pair[0]].push(pair[1]);
        }
        for (reader, txn) in txns.iter().enumerate() {
            for (_, seen) in txn.reads.iter().filter(|(read, _)| read == key) {
                if !values.starts_with(seen) {
                    return Err(format!("list {key} became {values:?}, and this saw {txn:?}"));
                }
                if let Some(last) = seen.len().checked_sub(1) {
                    successors[order[last]].push(reader);
                }
                let next = order.get(seen.len()).filter(|next| **next != reader);
                successors[reader].extend(next);
            }
        }
    }
    add_real_time_edges(txns, &mut successors);
    match find_cycle(&successors) {
        None => Ok(()),
        Some(cycle) => {
            let involved: Vec<_> = cycle.iter().filter_map(|number| txns.get(*number)).collect();
            Err(format!(
                "each of these comes before the next, and the last before the first: {involved:#?}"
            ))
        }
    }
}

/// Adds real-time edges: a completed transaction precedes all that start later. The edges pass
/// through a chain of time nodes, because one edge per pair would be too many.
fn add_real_time_edges(txns: &[Txn], successors: &mut Vec<Vec<usize>>) {
    let mut end_times: Vec<(u64, usize)> =
        txns.iter().enumerate().filter_map(|(number, txn)| Some((txn.end?, number))).collect();
    end_times.sort_unstable();
    let first_time_node = successors.len();
    for (place, (_, number)) in end_times.iter().enumerate() {
        successors[*number].push(first_time_node + place);
        let next = first_time_node + place + 1;
        successors.push(if place + 1 < end_times.len() { vec![next] } else { Vec::new() });
    }
    for (number, txn) in txns.iter().enumerate() {
        let before = end_times.partition_point(|(end, _)| *end < txn.start);
        if before > 0 {
            successors[first_time_node + before - 1].push(number);
        }
    }
}

/// Returns the nodes of a cycle, if there is one.
fn find_cycle(successors: &[Vec<usize>]) -> Option<Vec<usize>> {
    #[derive(Clone, Copy, PartialEq)]
    enum VisitState {
        New,
        Open,
        Done,
    }
    let mut states = vec![VisitState::New; successors.len()];
    for start in 0..successors.len() {
        if states[start] != VisitState::New {
            continue;
        }
        states[start] = VisitState::Open;
        // Each node is paired with its next edge to visit.
        let mut path = vec![(start, 0)];
        while let Some((place, edge)) = path.last_mut() {
            let Some(&next) = successors[*place].get(*edge) else {
                states[*place] = VisitState::Done;
                path.pop();
                continue;
            };
            *edge += 1;
            match states[next] {
                VisitState::Done => {}
                VisitState::New => {
                    states[next] = VisitState::Open;
                    path.push((next, 0));
                }
                VisitState::Open => {
                    let cycle_start = path.iter().position(|(place, _)| *place == next)?;
                    return Some(path[cycle_start..].iter().map(|(place, _)| *place).collect());
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(time: (u64, u64), reads: &[(Key, &[u64])], appends: &[(Key, u64)]) -> Txn {
        Txn {
            start: time.0,
            end: Some(time.1).filter(|end| *end > 0),
            reads: reads.iter().map(|(key, seen)| (*key, seen.to_vec())).collect(),
            appends: appends.to_vec(),
        }
    }

    fn lists(entries: &[(Key, &[u64])]) -> BTreeMap<Key, Vec<u64>> {
        entries.iter().map(|(key, values)| (*key, values.to_vec())).collect()
    }

    #[test]
    fn serializable_history_is_accepted() {
        let history = [
            txn((0, 10), &[(1, &[]), (2, &[])], &[(1, 7), (2, 7)]),
            txn((5, 15), &[(1, &[7]), (2, &[7])], &[(1, 8)]),
            txn((6, 9), &[(1, &[]), (2, &[])], &[]),
            // Two transactions without a response: one committed, one did not.
            txn((20, 0), &[(2, &[7])], &[(2, 9)]),
            txn((20, 0), &[(2, &[7])], &[(2, 10)]),
        ];
        assert_eq!(check(&history, &lists(&[(1, &[7, 8]), (2, &[7, 9])])), Ok(()));
    }

    #[test]
    fn non_serializable_histories_are_rejected() {
        let two_key_txn = txn((0, 10), &[(1, &[]), (2, &[])], &[(1, 7), (2, 7)]);
        let end = lists(&[(1, &[7]), (2, &[7])]);
        for (label, more) in [
            ("one half is read", txn((5, 15), &[(1, &[7]), (2, &[])], &[])),
            ("an old state is read after the answer", txn((11, 15), &[(1, &[]), (2, &[])], &[])),
            ("what is not in the list is read", txn((5, 15), &[(1, &[8])], &[])),
            ("an answered append is lost", txn((5, 15), &[], &[(1, 9)])),
            ("half of an append is there", txn((5, 0), &[], &[(1, 7), (2, 9)])),
        ] {
            assert!(check(&[two_key_txn.clone(), more], &end).is_err(), "{label}");
        }
        assert!(check(&[], &end).is_err(), "nobody wrote it");
        // Write skew: each reads a key before the other writes it.
        let skew = [txn((0, 9), &[(1, &[])], &[(2, 1)]), txn((0, 9), &[(2, &[])], &[(1, 2)])];
        assert!(check(&skew, &lists(&[(1, &[2]), (2, &[1])])).is_err());
    }
}
