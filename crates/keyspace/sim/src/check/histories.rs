//! Known good and bad histories. Each checker must accept the good ones and reject the bad ones
//! under its own rule.

use crate::clients::watch::Watcher;
use crate::invariants::auth::own_key;
use crate::invariants::locks::LockChecker;
use crate::invariants::logs::LogChecker;
use crate::invariants::model::Model;
use crate::invariants::oracle::{Oracle, RuleViolation};
use bytes::Bytes;
use synod_base::NodeId;
use synod_consensus::{Entry, EntryKind, Record, RecordView, paxos, raft};
use synod_kv_coordination::{Mode, Sequencer};
use synod_kv_replica::ObservedEntry;
use synod_kv_state::{AuthChange, Command, HashKv, KeyRange, ListedRevision, Outcome, PutRequest};

fn violated_rule(result: Result<(), RuleViolation>) -> &'static str {
    result.err().map_or("none", |(rule, _)| rule)
}

fn put(key: &'static str, value: &'static str) -> Command {
    let key = Bytes::from_static(key.as_bytes());
    let value = Bytes::from_static(value.as_bytes());
    Command::Put(PutRequest { key, value, ..Default::default() })
}

/// A model with revisions 2 to 5, on keys a, b, a, b.
fn model() -> Model {
    let mut model = Model::new(1, 0);
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3"), ("b", "4")] {
        model.apply(&put(key, value)).expect("a put");
    }
    model
}

fn watch(end: &'static [u8]) -> Watcher {
    let key = if end.is_empty() { &b"a"[..] } else { &b"\0"[..] };
    Watcher::new(0, KeyRange { key: Bytes::from_static(key), end: Bytes::from_static(end) }, false)
}

/// Delivers these revisions to a watch in order.
fn deliver(mut watch: Watcher, revisions: &[ListedRevision], model: &Model) -> (&'static str, u64) {
    let mut iter = revisions.iter();
    let result = iter.try_for_each(|r| watch.check_events(r.revision, &r.events, false, model));
    (violated_rule(result), watch.received)
}

#[test]
fn watches() {
    let model = model();
    let revisions = model.revisions.clone();
    assert_eq!(deliver(watch(b"\0"), &revisions, &model), ("none", 4));
    // For a single-key watch, changes to other keys are not a gap.
    let of_a = [revisions[0].clone(), revisions[2].clone()];
    assert_eq!(deliver(watch(b""), &of_a, &model), ("none", 2));

    // Gaps at the start and in the middle, wrong order, and a duplicate.
    assert_eq!(deliver(watch(b"\0"), &revisions[1..], &model).0, "watch");
    assert_eq!(deliver(watch(b"\0"), &of_a, &model).0, "watch");
    assert_eq!(deliver(watch(b""), &of_a[1..], &model).0, "watch");
    let reordered = [revisions[1].clone(), revisions[0].clone()];
    assert_eq!(deliver(watch(b"\0"), &reordered, &model).0, "watch");
    let duplicated = [revisions[0].clone(), revisions[0].clone()];
    assert_eq!(deliver(watch(b"\0"), &duplicated, &model).0, "watch");
    // A missing, altered or invented event.
    let mut missing = revisions.clone();
    missing[1].events.clear();
    assert_eq!(deliver(watch(b"\0"), &missing, &model).0, "watch");
    let mut changed = revisions.clone();
    changed[3].events[0].kv.value = Bytes::from_static(b"5");
    assert_eq!(deliver(watch(b"\0"), &changed, &model).0, "watch");
    let mut invented = revisions.clone();
    invented.push(ListedRevision { revision: 6, ..revisions[3].clone() });
    assert_eq!(deliver(watch(b"\0"), &invented, &model).0, "watch");
    // A progress notification that skips an event.
    assert_eq!(violated_rule(watch(b"\0").check_progress(3, &model)), "watch");
    assert_eq!(violated_rule(watch(b"").check_progress(2, &model)), "none");
}

fn sequencer(token: i64, mode: Mode) -> Sequencer {
    Sequencer { name: b"lock".to_vec(), token, mode, session: token }
}

#[test]
fn locks() {
    let x = Mode::Exclusive;
    let s = Mode::Shared;
    // Successive holders, and concurrent shared holders.
    let mut checker = LockChecker::default();
    assert_eq!(violated_rule(checker.on_hold(&sequencer(5, x), 1, 0, (100, 150))), "none");
    assert_eq!(violated_rule(checker.on_hold(&sequencer(7, s), 2, 150, (300, 300))), "none");
    assert_eq!(violated_rule(checker.on_hold(&sequencer(8, s), 3, 160, (300, 300))), "none");
    checker.on_release(b"lock", 2, false);
    checker.on_release(b"lock", 3, false);
    assert_eq!(violated_rule(checker.on_hold(&sequencer(9, x), 4, 170, (300, 300))), "none");
    // The holder may renew, and different locks are independent.
    assert_eq!(violated_rule(checker.on_hold(&sequencer(9, x), 4, 200, (400, 400))), "none");
    let other = Sequencer { name: b"other".to_vec(), ..sequencer(10, x) };
    assert_eq!(violated_rule(checker.on_hold(&other, 5, 200, (400, 400))), "none");

    let holding = |first: Mode| {
        let mut locks = LockChecker::default();
        locks.on_hold(&sequencer(5, first), 1, 0, (100, 150)).expect("the first holder");
        locks
    };
    assert_eq!(violated_rule(holding(x).on_hold(&sequencer(6, x), 2, 99, (200, 200))), "lock");
    assert_eq!(violated_rule(holding(x).on_hold(&sequencer(6, s), 2, 99, (200, 200))), "lock");
    assert_eq!(violated_rule(holding(s).on_hold(&sequencer(6, x), 2, 99, (200, 200))), "lock");
    assert_eq!(
        violated_rule(holding(x).on_hold(&sequencer(6, x), 2, 149, (200, 200))),
        "lock-delay"
    );
    assert_eq!(
        violated_rule(holding(x).on_hold(&sequencer(5, x), 2, 150, (200, 200))),
        "fencing token"
    );
    let mut lost = holding(x);
    lost.on_release(b"lock", 1, true);
    assert_eq!(violated_rule(lost.on_hold(&sequencer(6, x), 2, 149, (200, 200))), "lock-delay");
    // A clock jump shortens guarantees.
    let mut jumped = holding(x);
    jumped.jump(60);
    assert_eq!(violated_rule(jumped.on_hold(&sequencer(6, x), 2, 90, (200, 200))), "none");
}

#[test]
fn fences() {
    let x = Mode::Exclusive;
    let s = Mode::Shared;
    let after = |first: (i64, Mode), second: (i64, Mode), revisions: (i64, i64)| {
        let mut locks = LockChecker::default();
        locks.on_write(&sequencer(first.0, first.1), revisions.0).expect("the first write");
        violated_rule(locks.on_write(&sequencer(second.0, second.1), revisions.1))
    };
    assert_eq!(after((5, x), (5, x), (10, 11)), "none");
    assert_eq!(after((5, x), (6, x), (10, 11)), "none");
    assert_eq!(after((6, s), (5, s), (10, 11)), "none");
    assert_eq!(after((6, x), (5, x), (10, 11)), "fence");
    assert_eq!(after((6, s), (5, x), (10, 11)), "fence");
    // The order of reporting does not matter.
    assert_eq!(after((6, x), (5, x), (11, 10)), "none");
    assert_eq!(after((5, x), (6, x), (11, 10)), "fence");
}

fn entry(index: u64, term: u64, ticket: u64, command: &Command) -> ObservedEntry {
    let origin = NodeId(1);
    let commands = vec![command.encode()];
    ObservedEntry { index, term, origin, ticket, commands }
}

#[test]
fn leases() {
    // Lease 9 has run out by the leader's clock and is expired at `now`, in µs.
    let expire_at = |now: u64, jump: u64| {
        let mut oracle = Oracle::new(1, 0);
        let grant = Command::LeaseGrant { id: 9, ttl: 2, clock: 0 };
        oracle.check_applied(NodeId(1), entry(2, 1, 1, &grant), 0).expect("granted");
        oracle.record_lease_guarantee(9, 1_000_000);
        oracle.record_lease_guarantee(9, 2_000_000);
        oracle.jump(jump);
        let expire = Command::LeaseExpire { ids: vec![9], clock: 60_000 };
        violated_rule(oracle.check_applied(NodeId(1), entry(3, 1, 2, &expire), now))
    };
    assert_eq!(expire_at(2_000_000, 0), "none");
    assert_eq!(expire_at(1_999_999, 0), "lease");
    assert_eq!(expire_at(0, 0), "lease");
    assert_eq!(expire_at(1_500_000, 500_000), "none");
    assert_eq!(expire_at(1_400_000, 500_000), "lease");
}

#[test]
fn write_after_permission_is_revoked_is_detected() {
    // One writer, authorized at auth revision 8, loses the permission between two writes.
    let mut oracle = Oracle::new(1, 1);
    let checked = |command| Command::Checked { revision: 8, command: Box::new(command) };
    let revoke = Command::Users(AuthChange::RevokePermission("w0".into(), own_key("w0")));
    for (n, command) in [(1, put("own-w0", "1")), (2, revoke), (3, put("own-w0", "2"))] {
        let agreed = entry(n + 1, 1, n, &checked(command));
        oracle.check_applied(NodeId(1), agreed, 0).expect("the invariant holds");
    }
    let revisions = oracle.model.revisions.clone();
    assert_eq!((revisions.len(), oracle.revoked_writes()), (1, 1));
    assert_eq!(violated_rule(oracle.check_revisions(NodeId(1), &revisions)), "none");
    let mut late_write = revisions[0].clone();
    (late_write.revision, late_write.events[0].kv.value) = (3, Bytes::from_static(b"2"));
    assert_eq!(violated_rule(oracle.check_revisions(NodeId(1), &[late_write])), "rights");
}

/// Returns an oracle that has seen three entries in ballot 2: puts from node 1, tickets 1 to 3.
fn oracle() -> Oracle {
    let mut oracle = Oracle::new(1, 0);
    for (n, value) in [(1, "1"), (2, "2"), (3, "3")] {
        oracle
            .check_applied(NodeId(1), entry(n + 1, 2, n, &put("a", value)), 0)
            .expect("the invariant holds");
    }
    oracle
}

#[test]
fn conflicting_applied_entries_and_leaders_are_detected() {
    let one = NodeId(1);
    let two = NodeId(2);
    let valid_entry = entry(3, 2, 2, &put("a", "2"));
    assert_eq!(violated_rule(oracle().check_applied(two, valid_entry, 0)), "none");
    let rules = [
        (entry(3, 2, 2, &put("a", "9")), "state machine safety"),
        (entry(3, 1, 2, &put("a", "2")), "state machine safety"),
        (entry(6, 2, 4, &put("a", "4")), "state machine safety"),
        (entry(5, 1, 4, &put("a", "4")), "ballots in order"),
        (entry(5, 2, 3, &put("a", "3")), "exactly once"),
        (entry(5, 3, 4, &put("a", "4")), "none"),
    ];
    for (entry, expected) in rules {
        let description = format!("{entry:?}");
        assert_eq!(violated_rule(oracle().check_applied(two, entry, 0)), expected, "{description}");
    }
    let mut leaders = oracle();
    assert_eq!(violated_rule(leaders.check_leader(one, 2)), "none");
    assert_eq!(violated_rule(leaders.check_leader(two, 3)), "none");
    assert_eq!(violated_rule(leaders.check_leader(two, 2)), "one leader a ballot");
}

#[test]
fn responses_must_match_the_applied_results() {
    let node = NodeId(1);
    let answer = |revision| Ok((Outcome::Put(None), revision));
    // The second put created revision 3. Index 2 had been observed when it began.
    let answered = |ticket, frontier, revision| {
        violated_rule(oracle().check_response((node, ticket), frontier, &answer(revision)))
    };
    assert_eq!(answered(2, 2, 3), "none");
    assert_eq!(answered(2, 2, 4), "answers");
    assert_eq!(answered(7, 2, 3), "answers");
    assert_eq!(answered(2, 3, 3), "linearizability");
    // A refused request must not take effect, either before or after the refusal.
    assert_eq!(violated_rule(oracle().check_rejected((node, 7))), "none");
    assert_eq!(violated_rule(oracle().check_rejected((node, 2))), "refused means nothing changed");
    let mut refused = oracle();
    refused.check_rejected((node, 4)).expect("the invariant holds");
    let late_result = refused.check_applied(node, entry(5, 2, 4, &put("a", "4")), 0);
    assert_eq!(violated_rule(late_result), "refused means nothing changed");
    // A read must be at least as new as the latest observed index.
    assert_eq!(violated_rule(oracle().check_read(4, 4)), "none");
    assert_eq!(violated_rule(oracle().check_read(3, 4)), "linearizability");
}

#[test]
fn member_histories_are_compared() {
    let node = NodeId(1);
    let revisions = oracle().model.revisions.clone();
    assert_eq!(violated_rule(oracle().check_revisions(node, &revisions)), "none");
    let mut other = revisions.clone();
    other[1].events[0].kv.value = Bytes::from_static(b"9");
    assert_eq!(violated_rule(oracle().check_revisions(node, &other)), "revisions");
    let hash = |hash, compact_revision| HashKv { hash, compact_revision, hash_revision: 16 };
    let mut oracle = oracle();
    assert_eq!(violated_rule(oracle.check_hash(node, hash(1, 0))), "none");
    assert_eq!(violated_rule(oracle.check_hash(NodeId(2), hash(1, 0))), "none");
    assert_eq!(violated_rule(oracle.check_hash(NodeId(2), hash(2, 5))), "none");
    assert_eq!(violated_rule(oracle.check_hash(NodeId(3), hash(2, 0))), "equal hashes");
}

fn log_entry(index: u64, term: u64, data: &'static str) -> Entry {
    Entry { index, term, kind: EntryKind::Command, data: Bytes::from_static(data.as_bytes()) }
}

/// Builds a Raft record with entries at these indices and ballots.
fn record(entries: &[(u64, u64)], data: &'static str) -> RecordView {
    let log_entries: Vec<Entry> = entries.iter().map(|(i, t)| log_entry(*i, *t, data)).collect();
    let hard = raft::HardState::default();
    let first = entries[0].0;
    Record::Raft(raft::Record { hard, boundary: None, first, entries: log_entries.into() }).view()
}

#[test]
fn log_matching_violations_are_detected() {
    let one = NodeId(1);
    let two = NodeId(2);
    // The first member wrote three entries; the second writes `records`.
    let second = |records: &[RecordView]| {
        let mut logs = LogChecker::default();
        logs.on_write(one, &record(&[(2, 1), (3, 1), (4, 2)], "a")).expect("the invariant holds");
        violated_rule(records.iter().try_for_each(|record| logs.on_write(two, record)))
    };
    assert_eq!(second(&[record(&[(2, 1), (3, 1), (4, 2)], "a")]), "none");
    assert_eq!(second(&[record(&[(4, 2), (5, 2)], "a")]), "none");
    // Entries from different ballots may conflict; one of them will be truncated.
    assert_eq!(second(&[record(&[(2, 1), (3, 3)], "a"), record(&[(3, 1)], "a")]), "none");

    assert_eq!(second(&[record(&[(4, 2)], "b")]), "log matching");
    assert_eq!(second(&[record(&[(3, 2), (4, 2)], "a")]), "log matching");
    assert_eq!(second(&[record(&[(3, 2)], "a"), record(&[(4, 2)], "a")]), "log matching");
    // Entries lost in a crash are no longer in the log.
    let mut logs = LogChecker::default();
    logs.on_write(one, &record(&[(3, 1), (4, 2)], "a")).expect("the invariant holds");
    logs.on_write(two, &record(&[(3, 2)], "a")).expect("the invariant holds");
    logs.on_start(two, 0, &[]).expect("the invariant holds");
    assert_eq!(violated_rule(logs.on_write(two, &record(&[(4, 2)], "a"))), "none");
}

/// Returns logs with three committed entries, the last from ballot 2.
fn committed_logs() -> LogChecker {
    let mut logs = LogChecker::default();
    for (index, term) in [(2, 1), (3, 1), (4, 2)] {
        logs.on_commit(index, term, term);
    }
    logs
}

#[test]
fn leader_completeness_violations_are_detected() {
    let node = NodeId(1);
    let check_leader = |entries: &[(u64, u64)], term, applied| {
        let mut logs = committed_logs();
        logs.on_write(node, &record(entries, "a")).expect("the invariant holds");
        violated_rule(logs.on_elected(node, term, entries[entries.len() - 1].0 + 1, applied))
    };
    assert_eq!(check_leader(&[(2, 1), (3, 1), (4, 2)], 3, 0), "none");
    assert_eq!(check_leader(&[(2, 1), (3, 1), (4, 2), (5, 2)], 3, 0), "none");
    // A leader need not have entries committed in its own ballot or later.
    assert_eq!(check_leader(&[(2, 1), (3, 1)], 2, 0), "none");
    assert_eq!(check_leader(&[(2, 1), (3, 1)], 3, 0), "leader completeness");
    assert_eq!(check_leader(&[(2, 1), (3, 1), (4, 1), (5, 1)], 3, 0), "leader completeness");
    // Its state came from a snapshot that covers the entry.
    assert_eq!(check_leader(&[(2, 1), (3, 1), (4, 1), (5, 1)], 3, 4), "none");
    assert_eq!(
        violated_rule(committed_logs().on_write(node, &record(&[(4, 3)], "a"))),
        "leader completeness"
    );

    // Multi-Paxos: later ballots must accept the chosen value; earlier ones may differ.
    let accepts = |ballot, term| {
        let accepted = vec![(ballot, log_entry(4, term, "a").into())];
        let record =
            paxos::Record { round: 9, promised: None, commit: 0, boundary: None, accepted };
        violated_rule(committed_logs().on_write(node, &Record::Paxos(record).view()))
    };
    assert_eq!((accepts(3, 2), accepts(1, 1)), ("none", "none"));
    assert_eq!((accepts(3, 3), accepts(3, 1)), ("leader completeness", "leader completeness"));
}
