//! Regression tests for known etcd bugs in watches, compaction, leases and replica divergence.
//! `docs/internals/known-traps.md` has the full list.

use crate::common::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::NodeId;
use synod_kv_state::*;

/// A member's state plus the watch layer that the APIs use.
struct Member {
    state: StateMachine<MemStore>,
    recent: RecentRevisions,
    watches: WatchDispatcher<()>,
    delivered: Delivered,
}

/// The revisions delivered to each watch.
struct Delivered {
    revisions: BTreeMap<WatchKey, Vec<i64>>,
    /// The revision from which each lagging watch must read history.
    lagging: BTreeMap<WatchKey, i64>,
    /// The capacity of each watch's queue, in revisions.
    room: usize,
}

impl WatchSink<()> for Delivered {
    fn on_events(
        &mut self,
        watch: WatchKey,
        _: &SyncedWatcher<()>,
        r: &Revision,
        _: &[usize],
    ) -> bool {
        let queue = self.revisions.entry(watch).or_default();
        let has_room = queue.len() < self.room;
        queue.extend(has_room.then_some(r.revision));
        has_room
    }

    fn on_lagged(&mut self, watch: WatchKey, _: &SyncedWatcher<()>, next: i64) {
        self.lagging.insert(watch, next);
    }
}

fn everything() -> KeyRange {
    KeyRange { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: Bytes::from_static(key.as_bytes()), ..PutRequest::default() }
}

fn delete(key: &'static str) -> Command {
    let range = KeyRange { key: Bytes::from_static(key.as_bytes()), end: Bytes::new() };
    Command::Delete(DeleteRequest { range, prev_kv: false })
}

impl Member {
    fn new(room: usize) -> Member {
        let delivered = Delivered { revisions: BTreeMap::new(), lagging: BTreeMap::new(), room };
        Member {
            state: state(),
            recent: RecentRevisions::new(1, 1 << 20),
            watches: WatchDispatcher::new(1),
            delivered,
        }
    }

    /// Applies a command without notifying the watches.
    fn run(&mut self, command: &Command) {
        run(&mut self.state, command).unwrap();
        self.recent.push(self.state.commit().unwrap());
    }

    fn puts(&mut self, count: usize) {
        (0..count).for_each(|_| self.run(&Command::Put(put("a"))));
    }

    fn tell(&mut self) {
        let since = self.recent.since(self.watches.position());
        self.watches.dispatch(since, self.recent.newest(), &mut self.delivered);
    }

    /// Adds a watch that starts at the given revision.
    fn watch(&mut self, watch: WatchKey, next: i64) {
        let range = everything();
        let no = false;
        let follower =
            SyncedWatcher { queue: (), range, next, no_put: no, no_delete: no, prev_kv: false };
        let joined =
            self.watches.join(watch, follower, |r| self.recent.since(r), &mut self.delivered);
        assert!(joined.is_ok(), "it is not behind");
    }

    /// Replaces this member's state with a snapshot of another's.
    fn replace_by(&mut self, other: &Member) {
        self.state = restore_from_snapshot(&other.state.reader().published());
        self.recent.reset(self.state.revision());
        self.tell();
    }

    /// Returns the revisions in history, and whether each starts with a deletion.
    fn history(&self, from: i64) -> Result<Vec<(i64, bool)>, Error> {
        let published = self.state.reader().published();
        let read = published.history(from, i64::MAX, &everything(), usize::MAX, false);
        let revisions = read.unwrap()?.revisions;
        Ok(revisions.iter().map(|r| (r.revision, r.events[0].deleted)).collect())
    }
}

/// etcd #15220: a progress notification promises that all earlier events were sent. It must wait
/// for undelivered events and lagging watches.
#[test]
fn progress_notification_never_overtakes_events() {
    let mut member = Member::new(2);
    member.watch(1, 2);
    member.puts(1);
    assert_eq!(member.watches.progress(&[1]), Some(1));
    member.tell();
    assert_eq!(member.watches.progress(&[1]), Some(2));
    member.puts(2);
    member.tell();
    assert_eq!(member.delivered.revisions[&1], [2, 3], "its queue is full");
    assert_eq!(member.watches.progress(&[1]), None);
}

/// etcd #15271: watches went back in time after a partitioned member installed a snapshot.
#[test]
fn snapshot_install_does_not_rewind_watches() {
    let mut cut_off = Member::new(9);
    let mut leader = Member::new(9);
    cut_off.watch(1, 2);
    cut_off.puts(3);
    cut_off.tell();
    leader.puts(6);
    cut_off.replace_by(&leader);
    assert_eq!(cut_off.delivered.lagging[&1], 5);
    assert_eq!(cut_off.history(5), Ok(vec![(5, false), (6, false), (7, false)]));
    cut_off.watch(1, 8);
    cut_off.puts(1);
    cut_off.tell();
    assert_eq!(cut_off.delivered.revisions[&1], [2, 3, 4, 8]);
}

/// etcd #17529: a starved stream lost the events between its queue and history.
#[test]
fn starved_watch_misses_no_events() {
    let mut member = Member::new(3);
    member.watch(1, 2);
    for _ in 0..10 {
        member.puts(1);
        member.tell();
    }
    let missed = member.history(member.delivered.lagging[&1]).expect("not compacted");
    let missed = missed.into_iter().map(|(revision, _)| revision);
    let revisions: Vec<i64> =
        member.delivered.revisions[&1].iter().copied().chain(missed).collect();
    assert_eq!(revisions, (2..=11).collect::<Vec<i64>>());
}

/// etcd #17780: a crash during compaction lowered the revision, because it was derived from the
/// remaining keys.
#[test]
fn crash_during_compaction_preserves_revision() {
    for steps in 0..6 {
        let mut member = Member::new(0);
        member.puts(2);
        member.run(&delete("a"));
        member.run(&Command::Compact { revision: 4 });
        let mut state = member.state;
        for _ in 0..steps {
            state.compact_step(1).unwrap();
        }
        state.commit().unwrap();
        state.store_mut().sync().unwrap();
        state.compact_step(9).unwrap();
        state.commit().unwrap();
        let mut store = state.into_store();
        store.lose_unsynced();
        let mut state =
            StateMachine::open(store, StateLimits::default()).expect("the state machine opens");
        assert_eq!((state.revision(), state.compacted()), (4, 4), "after {steps} steps");
        while state.compact_step(1).unwrap() {}
        run(&mut state, &Command::Put(put("b"))).unwrap();
        assert_eq!(state.revision(), 5);
    }
}

/// etcd #18089, #19179: a deletion exactly at the compacted revision was not delivered to watches
/// from that revision, whether they started before or after the compaction.
#[test]
fn deletion_at_compacted_revision_is_delivered() {
    let mut member = Member::new(0);
    member.puts(1);
    member.run(&delete("a"));
    member.puts(1);
    member.run(&Command::Compact { revision: 3 });
    let delivered = Ok(vec![(3, true), (4, false)]);
    assert_eq!(member.history(3), delivered);
    while member.state.compact_step(1).unwrap() {}
    member.state.commit().unwrap();
    assert_eq!(member.history(3), delivered, "with all removed that may go");
    assert_eq!(member.history(2), Err(Error::Compacted));
}

/// etcd #20221: a watch from a future revision (such as from a client of a member that is further
/// ahead) received older events and progress notifications.
#[test]
fn future_watch_receives_no_earlier_events() {
    let mut member = Member::new(9);
    let mut other = Member::new(9);
    member.watch(1, 6);
    member.puts(2);
    member.tell();
    assert_eq!(member.watches.progress(&[1]), None);
    other.puts(3);
    member.replace_by(&other);
    assert_eq!(member.delivered.lagging[&1], 6, "not from where the member was");
    assert_eq!(member.history(6), Ok(Vec::new()));
    member.watch(1, 6);
    member.puts(3);
    member.tell();
    assert_eq!(member.delivered.revisions[&1], [6, 7]);
}

/// etcd #12528, #15247: a deposed leader that has not yet noticed tries to expire a lease that the
/// new leader renewed.
#[test]
fn deposed_leader_cannot_expire_renewed_lease() {
    let mut state = state();
    run(&mut state, &Command::LeaseGrant { id: 7, ttl: 5, clock: 1_000 }).unwrap();
    run(&mut state, &Command::LeaseRenew { ids: vec![7], clock: 5_500 }).unwrap();
    let expire = |clock| Command::LeaseExpire { ids: vec![7], clock };
    run(&mut state, &expire(6_000)).unwrap();
    assert_eq!(state.next_lease_expiry(), Some(10_500));
    run(&mut state, &expire(10_500)).unwrap();
    assert_eq!(state.next_lease_expiry(), None);
}

/// Commands whose outcomes depend on leases, alarms, versions and compaction.
fn log() -> Vec<Command> {
    let alarm = |raise| Command::Alarm { raise, member: NodeId(1), kind: AlarmKind::NoSpace };
    let expire = |clock| Command::LeaseExpire { ids: vec![7], clock };
    let first = Compare {
        range: KeyRange { key: Bytes::from_static(b"a"), end: Bytes::new() },
        target: CompareTarget::Version(1),
        result: CompareResult::Equal,
    };
    let old_read = RangeRequest { range: everything(), revision: 2, ..RangeRequest::default() };
    let success = vec![Op::Put(put("a"))];
    let failure = vec![Op::Range(old_read)];
    let txn = Command::Txn(TxnRequest { compare: vec![first], success, failure });
    vec![
        Command::LeaseGrant { id: 7, ttl: 5, clock: 1_000 },
        Command::Put(PutRequest { lease: 7, ..put("a") }),
        Command::Put(put("b")),
        alarm(true),
        Command::Put(put("c")),
        Command::LeaseGrant { id: 8, ttl: 5, clock: 1_500 },
        delete("b"),
        alarm(false),
        txn.clone(),
        txn.clone(),
        Command::Compact { revision: 3 },
        txn,
        Command::Put(PutRequest { lease: 7, ..put("c") }),
        expire(5_999),
        expire(6_000),
        Command::Put(PutRequest { lease: 7, ..put("d") }),
    ]
}

fn hash(state: &mut StateMachine<MemStore>) -> u32 {
    state.commit().unwrap();
    state.reader().published().hash().unwrap()
}

/// etcd #14571: a member restored from a snapshot lacked some state, refused commands that the
/// others accepted, and diverged.
#[test]
fn member_restored_from_snapshot_does_not_diverge() {
    let log = log();
    for begun in 0..log.len() {
        let mut old = state();
        log[..begun].iter().for_each(|command| drop(run(&mut old, command)));
        old.commit().unwrap();
        let mut new = restore_from_snapshot(&old.reader().published());
        for command in &log[begun..] {
            assert_eq!(run(&mut new, command), run(&mut old, command), "{command:?} from {begun}");
        }
        assert_eq!(hash(&mut new), hash(&mut old), "from {begun}");
    }
}

/// etcd #13766, #14685: a crash left the data inconsistent with the applied index, so entries were
/// applied twice.
#[test]
fn crash_keeps_data_consistent_with_applied_index() {
    let log = log();
    let mut reference = state();
    log.iter().for_each(|command| drop(run(&mut reference, command)));
    let expected_hash = hash(&mut reference);
    for durable in 0..log.len() {
        let mut state = state();
        for (done, command) in log.iter().enumerate() {
            if done == durable {
                state.store_mut().sync().unwrap();
            }
            let _ = run(&mut state, command);
            state.commit().unwrap();
        }
        let mut store = state.into_store();
        store.lose_unsynced();
        let mut state =
            StateMachine::open(store, StateLimits::default()).expect("the state machine opens");
        assert_eq!(state.applied() as usize, durable);
        log[durable..].iter().for_each(|command| drop(run(&mut state, command)));
        assert_eq!(hash(&mut state), expected_hash, "with {durable} durable");
    }
}
