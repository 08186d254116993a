//! etcd's semantics, one at a time.

use crate::common::*;
use bytes::Bytes;
use synod_base::NodeId;
use synod_kv_state::*;

fn b(s: &'static str) -> Bytes {
    Bytes::from_static(s.as_bytes())
}

fn single_key(key: &'static str) -> KeyRange {
    KeyRange { key: b(key), end: Bytes::new() }
}

fn span(key: &'static str, end: &'static str) -> KeyRange {
    KeyRange { key: b(key), end: b(end) }
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: b(key), value: b(value), ..PutRequest::default() }
}

fn delete(range: KeyRange) -> DeleteRequest {
    DeleteRequest { range, prev_kv: false }
}

fn then(success: Vec<Op>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

fn get(state: &StateMachine<MemStore>, key: &'static str) -> Option<KeyValue> {
    let req = RangeRequest { range: single_key(key), ..RangeRequest::default() };
    state.range(&req).unwrap().unwrap().kvs.pop()
}

fn ok(state: &mut StateMachine<MemStore>, command: Command) -> Outcome {
    run(state, &command).unwrap()
}

#[test]
fn revisions_and_versions_advance_with_writes() {
    let mut s = state();
    assert_eq!(s.revision(), 1, "empty");
    assert_eq!(ok(&mut s, Command::Delete(delete(single_key("a")))), Outcome::Delete(0, vec![]));
    ok(&mut s, Command::Txn(TxnRequest::default()));
    assert_eq!(s.revision(), 1, "nothing was written");
    ok(&mut s, Command::Put(put("a", "1")));
    ok(&mut s, Command::Txn(then(vec![Op::Put(put("b", "1")), Op::Put(put("c", "1"))])));
    assert_eq!(s.revision(), 3, "one for a transaction");
    ok(&mut s, Command::Put(put("a", "2")));
    let a = get(&s, "a").unwrap();
    assert_eq!((a.create_revision, a.mod_revision, a.version), (2, 4, 2));
    ok(&mut s, Command::Delete(delete(single_key("a"))));
    ok(&mut s, Command::Put(put("a", "3")));
    let a = get(&s, "a").unwrap();
    assert_eq!((a.create_revision, a.mod_revision, a.version), (6, 6, 1));
    assert_eq!(s.applied(), 7, "every command moves the applied index");
}

#[test]
fn refused_transaction_changes_nothing() {
    for (bad, error) in [
        (Op::Put(PutRequest { lease: 9, ..put("z", "") }), Error::LeaseNotFound),
        (Op::Put(PutRequest { ignore_value: true, ..put("z", "") }), Error::KeyNotFound),
        (Op::Range(RangeRequest { revision: 4, ..RangeRequest::default() }), Error::FutureRevision),
        (Op::Range(RangeRequest { revision: 1, ..RangeRequest::default() }), Error::Compacted),
    ] {
        let mut s = state();
        ok(&mut s, Command::Put(put("a", "1")));
        ok(&mut s, Command::Put(put("a", "2")));
        ok(&mut s, Command::Compact { revision: 2 });
        let nested = Op::Txn(then(vec![bad]));
        let txn = then(vec![Op::Put(put("b", "1")), nested]);
        assert_eq!(run(&mut s, &Command::Txn(txn)), Err(error));
        assert_eq!((s.revision(), get(&s, "b")), (3, None));
        let revisions = s.commit().unwrap();
        assert_eq!(revisions.len(), 2);
    }
}

#[test]
fn reads_in_a_transaction_see_its_writes() {
    let mut s = state();
    ok(&mut s, Command::Put(put("a", "1")));
    let read = |revision| {
        Op::Range(RangeRequest { range: span("a", "z"), revision, ..RangeRequest::default() })
    };
    let txn = then(vec![
        Op::Put(put("b", "1")),
        read(0),
        read(2),
        Op::Delete(delete(single_key("a"))),
        read(0),
    ]);
    let Outcome::Txn(result) = ok(&mut s, Command::Txn(txn)) else { panic!("a transaction") };
    let counts: Vec<i64> = result
        .responses
        .iter()
        .filter_map(|r| match r {
            OpResult::Range(r) => Some(r.count),
            _ => None,
        })
        .collect();
    assert_eq!(counts, [2, 1, 1]);
}

#[test]
fn nested_comparisons_are_evaluated_before_any_write() {
    let mut s = state();
    let missing = Compare {
        range: single_key("a"),
        target: CompareTarget::Version(0),
        result: CompareResult::Equal,
    };
    let inner = TxnRequest { compare: vec![missing], ..then(vec![Op::Put(put("b", "1"))]) };
    let txn = then(vec![Op::Put(put("a", "1")), Op::Txn(inner)]);
    ok(&mut s, Command::Txn(txn));
    assert!(get(&s, "b").is_some());
}

#[test]
fn comparisons_match_etcd() {
    use CompareResult::*;
    use CompareTarget::*;
    let mut s = state();
    ok(&mut s, Command::Put(put("a", "m")));
    ok(&mut s, Command::Put(put("b", "n")));
    for (range, target, result, holds) in [
        (single_key("x"), Version(0), Equal, true),
        (single_key("x"), Create(0), Equal, true),
        (single_key("x"), Lease(0), Equal, true),
        (single_key("x"), Value(b("")), Equal, false),
        (single_key("x"), Value(b("q")), NotEqual, false),
        (single_key("a"), Value(b("m")), Equal, true),
        (single_key("a"), Value(b("l")), Greater, true),
        (single_key("a"), Mod(3), Less, true),
        (span("a", "c"), Version(1), Equal, true),
        (span("a", "c"), Mod(2), Equal, false),
        (span("a", "\0"), Mod(1), Greater, true),
    ] {
        let compare = vec![Compare { range, target, result }];
        let txn = TxnRequest { compare: compare.clone(), ..TxnRequest::default() };
        let Outcome::Txn(r) = ok(&mut s, Command::Txn(txn)) else { panic!("a transaction") };
        assert_eq!(r.succeeded, holds, "{compare:?}");
    }
}

#[test]
fn leases_are_granted_renewed_expired_and_revoked() {
    let mut s = state();
    let grant = |id, ttl| Command::LeaseGrant { id, ttl, clock: 1000 };
    assert_eq!(ok(&mut s, grant(7, 1)), Outcome::LeaseGranted(2), "the least is granted");
    assert_eq!(run(&mut s, &grant(7, 5)), Err(Error::LeaseExists));
    assert_eq!(run(&mut s, &grant(8, LEASE_TTL_MAX + 1)), Err(Error::LeaseTtlTooLarge));
    ok(&mut s, grant(8, 10));
    for key in ["a", "b", "c"] {
        ok(&mut s, Command::Put(PutRequest { lease: 7, ..put(key, "1") }));
    }
    ok(&mut s, Command::Put(PutRequest { lease: 8, ..put("b", "2") }));
    ok(&mut s, Command::Put(put("c", "2")));
    assert_eq!((s.expired_leases(3000, 9), s.next_lease_expiry()), (vec![7], Some(3000)));
    let expire = |clock| Command::LeaseExpire { ids: vec![7, 8, 9], clock };
    ok(&mut s, Command::LeaseRenew { ids: vec![7], clock: 2500 });
    ok(&mut s, expire(3000));
    assert!(get(&s, "a").is_some(), "the renewal saved it");
    ok(&mut s, Command::LeaseClock { clock: 100 });
    assert_eq!(s.lease_clock(), 3000, "it never goes back");
    ok(&mut s, expire(4500));
    assert_eq!((get(&s, "a"), get(&s, "b").is_some(), get(&s, "c").is_some()), (None, true, true));
    let renewed = ok(&mut s, Command::LeaseRenew { ids: vec![7, 8], clock: 5000 });
    assert_eq!(renewed, Outcome::LeaseRenewed(vec![(7, 0), (8, 10)]));
    s.commit().unwrap();
    let lease = s.reader().published().lease(8).unwrap().unwrap();
    assert_eq!((lease.granted_ttl, lease.expiry_clock, lease.keys), (10, 15_000, vec![b("b")]));
    assert_eq!(ok(&mut s, Command::LeaseRevoke { id: 8 }), Outcome::Done);
    assert_eq!(run(&mut s, &Command::LeaseRevoke { id: 8 }), Err(Error::LeaseNotFound));
    assert_eq!(get(&s, "b"), None);
}

#[test]
fn alarms_block_writes_until_cleared() {
    let mut s = state();
    let alarm = |raise, kind| Command::Alarm { raise, member: NodeId(1), kind };
    ok(&mut s, Command::Put(put("a", "1")));
    let put_b = Command::Put(put("b", "1"));
    let nested = Command::Txn(then(vec![Op::Txn(TxnRequest {
        failure: vec![Op::Put(put("b", "1"))],
        ..TxnRequest::default()
    })]));
    let grant = Command::LeaseGrant { id: 1, ttl: 5, clock: 0 };
    ok(&mut s, alarm(true, AlarmKind::NoSpace));
    for refused in [&put_b, &nested, &grant] {
        assert_eq!(run(&mut s, refused), Err(Error::NoSpace));
    }
    ok(&mut s, Command::Delete(delete(single_key("a"))));
    ok(&mut s, Command::Compact { revision: 3 });
    ok(&mut s, alarm(true, AlarmKind::Corrupt));
    assert_eq!(run(&mut s, &Command::Delete(delete(single_key("a")))), Err(Error::Corrupt));
    ok(&mut s, alarm(false, AlarmKind::Corrupt));
    ok(&mut s, alarm(false, AlarmKind::NoSpace));
    ok(&mut s, put_b);
    assert!(s.alarms().is_empty());
}

#[test]
fn logical_size_counts_only_readable_versions() {
    let mut s = state();
    ok(&mut s, Command::Put(put("a", "1")));
    let one_pair = s.logical_size();
    for _ in 0..9 {
        ok(&mut s, Command::Put(put("a", "2")));
    }
    assert_eq!(s.logical_size(), 10 * one_pair);
    ok(&mut s, Command::Compact { revision: 10 });
    assert_eq!(s.logical_size(), 2 * one_pair, "at once, before anything is removed");
    ok(&mut s, Command::Compact { revision: 11 });
    assert_eq!(s.logical_size(), one_pair);
    ok(&mut s, Command::Delete(delete(single_key("a"))));
    ok(&mut s, Command::Compact { revision: 12 });
    assert!(s.logical_size() > 0, "a deletion at the compacted revision is readable");
    ok(&mut s, Command::Put(put("b", "1")));
    ok(&mut s, Command::Compact { revision: 13 });
    assert_eq!(s.logical_size(), one_pair);
}

#[test]
fn transaction_validation_matches_etcd() {
    use InvalidTxn::*;
    let p = |key| Op::Put(put(key, ""));
    let d = |range| Op::Delete(delete(range));
    let t = |success, failure| Op::Txn(TxnRequest { compare: vec![], success, failure });
    let put_with_key_len = |bytes| PutRequest { key: vec![b'k'; bytes].into(), ..put("", "v") };
    let conflicting_put = PutRequest { ignore_value: true, ..put("a", "x") };
    let leased = PutRequest { ignore_lease: true, lease: 1, ..put("a", "") };
    for (ops, want) in [
        (vec![p("a"), p("b")], Ok(())),
        (vec![p("a"), p("a")], Err(DuplicateKey)),
        (vec![p("b"), d(span("a", "c"))], Err(DuplicateKey)),
        (vec![p("c"), d(span("a", "c"))], Ok(())),
        (vec![d(single_key("a")), d(single_key("a"))], Ok(())),
        (vec![t(vec![p("a")], vec![p("a")])], Ok(())),
        (vec![t(vec![p("a")], vec![]), p("a")], Err(DuplicateKey)),
        (vec![t(vec![p("a")], vec![]), t(vec![], vec![p("a")])], Err(DuplicateKey)),
        (vec![t(vec![d(single_key("a"))], vec![]), p("a")], Err(DuplicateKey)),
        (vec![p("")], Err(EmptyKey)),
        (vec![Op::Put(put_with_key_len(KEY_BYTES_MAX))], Ok(())),
        (vec![Op::Put(put_with_key_len(KEY_BYTES_MAX + 1))], Err(KeyTooLong)),
        (vec![Op::Range(RangeRequest::default())], Err(EmptyKey)),
        (vec![Op::Put(conflicting_put)], Err(ValueProvided)),
        (vec![Op::Put(leased)], Err(LeaseProvided)),
        (vec![p("a"), p("b"), p("c"), p("d"), p("e")], Err(TooManyOps)),
        (vec![p("a"), p("b"), t(vec![p("c"), p("d")], vec![])], Err(TooManyOps)),
    ] {
        assert_eq!(check_txn(&then(ops.clone()), 4), want, "{ops:?}");
        let failure = TxnRequest { failure: ops, ..TxnRequest::default() };
        assert_eq!(check_txn(&failure, 4), want, "in the other branch");
    }
}

/// However such a key gets into the log, applying the committed entry must not fail.
#[test]
fn too_long_keys_are_refused_and_read_as_absent() {
    let mut s = state();
    let put_with_key_len = |bytes| PutRequest { key: vec![b'k'; bytes].into(), ..put("", "v") };
    assert_eq!(
        run(&mut s, &Command::Put(put_with_key_len(KEY_BYTES_MAX + 1))),
        Err(Error::KeyTooLong)
    );
    let puts = then(vec![Op::Put(put("a", "v")), Op::Put(put_with_key_len(KEY_BYTES_MAX + 1))]);
    assert_eq!(run(&mut s, &Command::Txn(puts)), Err(Error::KeyTooLong));
    let huge = KeyRange { key: vec![b'k'; 100_000].into(), ..single_key("") };
    let Outcome::Delete(deleted, _) = ok(&mut s, Command::Delete(delete(huge))) else {
        panic!("a delete")
    };
    assert_eq!(deleted, 0);
    ok(&mut s, Command::Put(put("a", "v")));
}

/// Expensive commands are applied in the background, so that other work does not wait for them.
#[test]
fn command_cost_counts_keys_scanned() {
    let mut s = state();
    for i in 0..50 {
        let key = format!("queue/{i:02}").into();
        ok(&mut s, Command::Put(PutRequest { key, ..put("", "v") }));
    }
    let queue = || span("queue/", "queue0");
    let compare = |result| Compare { range: queue(), target: CompareTarget::Create(1), result };
    let txn = |result| {
        let success = vec![Op::Put(put("queue/a", "v"))];
        Command::Txn(TxnRequest { compare: vec![compare(result)], success, failure: vec![] })
    };
    let cost = |command, most| s.cost(&command, most).unwrap();
    assert_eq!(cost(Command::Delete(delete(queue())), 50), Some(50));
    assert_eq!(cost(Command::Delete(delete(queue())), 49), None);
    // The first key shows that the queue is not empty.
    assert_eq!(cost(txn(CompareResult::Less), 49), Some(2));
    assert_eq!(cost(txn(CompareResult::Greater), 49), None, "each key is looked at");
}

/// Once the keys have been counted, keys beyond a page cost nothing.
#[test]
fn page_read_does_not_scan_whole_range() {
    let mut s = state();
    for i in 0..1_000 {
        let key = format!("k/{i:04}").into();
        ok(&mut s, Command::Put(PutRequest { key, ..put("", "v") }));
    }
    let count = s.count_keys().expect("nobody has counted yet");
    s.install_key_counts(count.run()).unwrap();
    s.commit().unwrap();
    let page = RangeRequest { range: span("k/", "k0"), limit: 2, ..RangeRequest::default() };
    let count_request = RangeRequest { limit: 0, count_only: true, ..page.clone() };
    let p = s.reader().published();
    for (request, pairs, more) in [(&page, 2, true), (&count_request, 0, false)] {
        let cheap_result = p.range_if_cheap(request, 5, usize::MAX).unwrap();
        let found = cheap_result.expect("the read stays within its limit").unwrap();
        assert_eq!((found.kvs.len(), found.count, found.more), (pairs, 1_000, more));
    }
    // Also in a transaction, which is applied on the thread that sends heartbeats.
    let txn = TxnRequest { success: vec![Op::Range(page)], ..TxnRequest::default() };
    assert!(s.cost(&Command::Txn(txn), 5).unwrap().is_some());
}

/// A member's own update may commit after its removal.
#[test]
fn update_does_not_restore_removed_member() {
    let mut s = state();
    let member = |name: &str| MemberInfo { id: NodeId(3), name: name.into(), ..Default::default() };
    ok(&mut s, Command::MemberSet(member("")));
    ok(&mut s, Command::MemberUpdate(member("n3")));
    assert_eq!(s.members()[&NodeId(3)].name, "n3");
    ok(&mut s, Command::MemberRemove(NodeId(3)));
    ok(&mut s, Command::MemberUpdate(member("n3")));
    assert!(s.members().is_empty());
}

#[test]
fn restored_shard_of_cluster_with_auth_accepts_requests() {
    let mut s = state();
    ok(&mut s, Command::Users(synod_kv_state::AuthChange::SyncRevision(7)));
    assert!(s.commit().is_ok() && s.reader().published().users().enabled);
    s.rebase(REVISION_BUMP, 0, 0, []);
    ok(&mut s, Command::Put(put("a", "1")));
}

#[test]
fn restored_state_continues_at_bumped_revision() {
    let mut s = state();
    ok(&mut s, Command::LeaseGrant { id: 5, ttl: 60, clock: 0 });
    ok(&mut s, Command::Put(PutRequest { lease: 5, ..put("a", "1") }));
    ok(&mut s, Command::Put(put("b", "1")));
    ok(&mut s, Command::Delete(delete(single_key("b"))));
    let member = MemberInfo { id: NodeId(3), name: "n3".into(), ..MemberInfo::default() };
    s.rebase(REVISION_BUMP, 0, 0, [member]);
    s.commit().unwrap();
    assert_eq!((s.applied(), s.revision(), s.compacted()), (0, 1_000_000_004, 1_000_000_004));
    assert_eq!(s.members().len(), 1);
    let p = s.reader().published();
    let read = |revision| {
        let req = RangeRequest { range: single_key("a"), revision, ..RangeRequest::default() };
        p.range(&req).unwrap().map(|r| r.count)
    };
    assert_eq!((read(0), read(1_000_000_004), read(4)), (Ok(1), Ok(1), Err(Error::Compacted)));
    while s.compact_step(2).unwrap() {}
    s.commit().unwrap();
    assert_eq!(s.reader().published().hash().ok(), p.hash().ok());
    ok(&mut s, Command::Put(put("c", "1")));
    assert_eq!(get(&s, "c").map(|kv| kv.mod_revision), Some(1_000_000_005));
}

#[test]
fn compaction_pauses_while_store_is_behind() {
    let mut s = state();
    for value in ["1", "2", "3"] {
        ok(&mut s, Command::Put(put("a", value)));
    }
    ok(&mut s, Command::Compact { revision: 4 });
    assert!(s.is_compaction_due());
    // Client writes have priority, and compaction work would delay them.
    s.store_mut().set_behind(true);
    assert!(!s.is_compaction_due());
    s.store_mut().set_behind(false);
    assert!(s.is_compaction_due());
    while s.compact_step(1).unwrap() {}
    assert!(!s.is_compaction_due());
}

#[test]
fn damaged_snapshots_are_refused() {
    let mut s = state();
    for key in ["a", "b", "c"] {
        ok(&mut s, Command::Put(put(key, "value")));
    }
    s.commit().unwrap();
    let p = s.reader().published();
    let bytes = snapshot(&p, 64).concat();
    let read = |bytes: &[u8]| {
        let mut reader = SnapshotReader::new();
        let mut n = 0;
        for piece in bytes.chunks(17) {
            n += reader.feed(piece)?.len();
        }
        reader.finish().map(|_| n)
    };
    assert!(read(&bytes).expect("the snapshot is intact") > 6);
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x41;
        assert!(read(&damaged).is_err(), "byte {at} damaged");
        assert!(read(&bytes[..at]).is_err(), "cut at {at}");
    }
    let extended = [&bytes[..], b"x"].concat();
    assert!(read(&extended).is_err(), "something behind it");
    let chunks = snapshot(&p, 64);
    let swapped: Vec<Bytes> = [0, 2, 1].iter().map(|i| chunks[*i].clone()).collect();
    assert!(read(&[&swapped.concat()[..], &chunks[3..].concat()].concat()).is_err());
}

/// Found by differential testing against etcd (`crates/synod/tests/cluster/differential.rs`).
#[test]
fn error_precedence_matches_etcd() {
    let mut s = state();
    ok(&mut s, Command::Put(put("a", "1")));
    ok(&mut s, Command::Put(put("a", "2")));
    ok(&mut s, Command::Compact { revision: 3 });
    let conflicting_put = PutRequest { lease: 9, ignore_value: true, ..put("z", "") };
    assert_eq!(run(&mut s, &Command::Put(conflicting_put.clone())), Err(Error::LeaseNotFound));
    let old = |revision| Op::Range(RangeRequest { revision, ..RangeRequest::default() });
    for (ops, error) in [
        (vec![Op::Put(conflicting_put.clone())], Error::KeyNotFound),
        (vec![old(2), Op::Put(conflicting_put)], Error::KeyNotFound),
        (vec![old(-1)], Error::Compacted),
    ] {
        assert_eq!(run(&mut s, &Command::Txn(then(ops))), Err(error));
    }
    let request = RangeRequest { range: single_key("a"), revision: -1, ..RangeRequest::default() };
    assert_eq!(s.range(&request).unwrap().unwrap().count, 1);
}

#[test]
fn sort_target_without_order_sorts_after_limit() {
    let mut s = state();
    for key in ["c", "b", "a"] {
        ok(&mut s, Command::Put(put(key, "")));
    }
    let range = |order| RangeRequest {
        range: span("a", "z"),
        limit: 1,
        target: SortTarget::Create,
        order,
        ..RangeRequest::default()
    };
    // Without an order: the older of the first two keys. With an order: the oldest of all.
    for (order, key) in [(SortOrder::None, "b"), (SortOrder::Ascend, "c")] {
        let found = s.range(&range(order)).unwrap().unwrap();
        assert_eq!((&found.kvs[0].key[..], found.more, found.count), (key.as_bytes(), true, 3));
    }
}

#[test]
fn event_prev_kv_predates_its_revision() {
    let mut s = state();
    ok(&mut s, Command::Put(put("a", "1")));
    ok(
        &mut s,
        Command::Txn(then(vec![Op::Put(put("a", "2")), Op::Delete(delete(single_key("a")))])),
    );
    ok(&mut s, Command::Put(put("a", "3")));
    ok(
        &mut s,
        Command::Txn(then(vec![Op::Delete(delete(single_key("a"))), Op::Put(put("a", "4"))])),
    );
    let committed = s.commit().unwrap();
    let list = |r: &Revision| r.events.iter().map(|e| e.into_owned()).collect::<Vec<_>>();
    let committed: Vec<ListedRevision> =
        committed.iter().map(|r| Revision { revision: r.revision, events: list(r) }).collect();
    let prevs = |revisions: &[ListedRevision]| -> Vec<Option<Bytes>> {
        let events = revisions.iter().flat_map(|r| &r.events);
        events.map(|e| e.prev.as_ref().map(|kv| kv.value.clone())).collect()
    };
    let expected = [None, Some("1"), Some("1"), None, Some("3"), None];
    let expected: Vec<_> = expected.map(|v| v.map(b)).to_vec();
    assert_eq!(prevs(&committed), expected, "as it happens");
    let all_keys = KeyRange { key: b("\0"), end: b("\0") };
    let published = s.reader().published();
    let read = published.history(2, 5, &all_keys, 1 << 20, true);
    let read = read.unwrap().expect("not compacted");
    assert_eq!(prevs(&read.revisions), expected, "as it is read later");
}

#[test]
fn historical_count_excludes_transactions_own_writes() {
    for counted in [false, true] {
        let mut state = state();
        let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
        let run = |state: &mut StateMachine<MemStore>, index, command| {
            let outcome = state.apply(index, 1, &command).unwrap().unwrap();
            state.commit().unwrap();
            outcome
        };
        run(&mut state, 1, Command::Put(put("a")));
        run(&mut state, 2, Command::Put(put("b")));
        if let Some(count) = state.count_keys().filter(|_| counted) {
            state.install_key_counts(count.run()).unwrap();
        }
        let range = KeyRange { key: "a".into(), end: "z".into() };
        let read_at = |revision| {
            let range = range.clone();
            Op::Range(RangeRequest { range, revision, count_only: true, ..RangeRequest::default() })
        };
        let success = vec![Op::Put(put("c")), read_at(2), read_at(3), read_at(0)];
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let Outcome::Txn(done) = run(&mut state, 3, Command::Txn(txn)) else { panic!("a txn") };
        let counts: Vec<i64> = done
            .responses
            .iter()
            .filter_map(
                |one| if let OpResult::Range(found) = one { Some(found.count) } else { None },
            )
            .collect();
        assert_eq!(counts, [1, 2, 3], "counted: {counted}");
    }
}
