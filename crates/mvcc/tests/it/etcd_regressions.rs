//! What was found in etcd about watches, compaction, leases and what members make of one log:
//! each as a test of the state here. All such addresses: `docs/internals/known-traps.md`.

use crate::common::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::NodeId;
use synod_mvcc::*;

/// A member as its watches see it: what the doors have between them and the state.
struct Member {
    state: StateMachine<MemStore>,
    recent: RecentRevisions,
    watches: WatchDispatcher<()>,
    told: Told,
}

/// What came to each watch, in numbers of revisions.
struct Told {
    revisions: BTreeMap<WatchKey, Vec<i64>>,
    /// From where on a watch must read history.
    behind: BTreeMap<WatchKey, i64>,
    /// How many revisions the queue of a watch takes.
    room: usize,
}

impl WatchSink<()> for Told {
    fn on_events(&mut self, watch: WatchKey, _: &SyncedWatcher<()>, r: &Revision, _: &[usize]) -> bool {
        let queue = self.revisions.entry(watch).or_default();
        let fits = queue.len() < self.room;
        queue.extend(fits.then_some(r.revision));
        fits
    }

    fn on_lagged(&mut self, watch: WatchKey, _: &SyncedWatcher<()>, next: i64) {
        self.behind.insert(watch, next);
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
        let told = Told { revisions: BTreeMap::new(), behind: BTreeMap::new(), room };
        Member { state: state(), recent: RecentRevisions::new(1, 1 << 20), watches: WatchDispatcher::new(1), told }
    }

    /// Applies a command. Watches hear of it by [`Member::tell`].
    fn run(&mut self, command: &Command) {
        run(&mut self.state, command).expect("allowed");
        self.recent.push(self.state.commit().expect("the store works"));
    }

    fn puts(&mut self, count: usize) {
        (0..count).for_each(|_| self.run(&Command::Put(put("a"))));
    }

    fn tell(&mut self) {
        let since = self.recent.since(self.watches.position());
        self.watches.dispatch(since, self.recent.newest(), &mut self.told);
    }

    /// A watch that has everything before `next`.
    fn watch(&mut self, watch: WatchKey, next: i64) {
        let (range, no) = (everything(), false);
        let follower =
            SyncedWatcher { queue: (), range, next, no_put: no, no_delete: no, prev_kv: false };
        let joined = self.watches.join(watch, follower, |r| self.recent.since(r), &mut self.told);
        assert!(joined.is_ok(), "it is not behind");
    }

    /// The state of another comes in the place of its own.
    fn replace_by(&mut self, other: &Member) {
        self.state = installed(&other.state.reader().published());
        self.recent.reset(self.state.revision());
        self.tell();
    }

    /// Revisions as history has them, and whether each begins with a deletion.
    fn history(&self, from: i64) -> Result<Vec<(i64, bool)>, Error> {
        let published = self.state.reader().published();
        let read = published.history(from, i64::MAX, &everything(), usize::MAX, false);
        let revisions = read.expect("the store works")?.revisions;
        Ok(revisions.iter().map(|r| (r.revision, r.events[0].deleted)).collect())
    }
}

/// etcd #15220: a note of progress says that all up to there was sent. It waits for what was made
/// and not told yet, and for a watch that is behind.
#[test]
fn a_note_of_progress_passes_no_event() {
    let mut member = Member::new(2);
    member.watch(1, 2);
    member.puts(1);
    assert_eq!(member.watches.progress(&[1]), Some(1));
    member.tell();
    assert_eq!(member.watches.progress(&[1]), Some(2));
    member.puts(2);
    member.tell();
    assert_eq!(member.told.revisions[&1], [2, 3], "its queue is full");
    assert_eq!(member.watches.progress(&[1]), None);
}

/// etcd #15271: a member was cut off, and gets another's state. Its watches went back in time.
#[test]
fn a_state_that_is_replaced_sends_no_watch_back() {
    let (mut cut_off, mut leader) = (Member::new(9), Member::new(9));
    cut_off.watch(1, 2);
    cut_off.puts(3);
    cut_off.tell();
    leader.puts(6);
    cut_off.replace_by(&leader);
    assert_eq!(cut_off.told.behind[&1], 5);
    assert_eq!(cut_off.history(5), Ok(vec![(5, false), (6, false), (7, false)]));
    cut_off.watch(1, 8);
    cut_off.puts(1);
    cut_off.tell();
    assert_eq!(cut_off.told.revisions[&1], [2, 3, 4, 8]);
}

/// etcd #17529: a stream that starves lost events, those between its queue and history.
#[test]
fn a_watch_that_starves_misses_nothing() {
    let mut member = Member::new(3);
    member.watch(1, 2);
    for _ in 0..10 {
        member.puts(1);
        member.tell();
    }
    let later = member.history(member.told.behind[&1]).expect("not compacted");
    let later = later.into_iter().map(|(revision, _)| revision);
    let all: Vec<i64> = member.told.revisions[&1].iter().copied().chain(later).collect();
    assert_eq!(all, (2..=11).collect::<Vec<i64>>());
}

/// etcd #17780: a crash within a compaction took the revision back, since it was read off the
/// pairs that were left.
#[test]
fn a_crash_within_a_compaction_does_not_take_the_revision_back() {
    for steps in 0..6 {
        let mut member = Member::new(0);
        member.puts(2);
        member.run(&delete("a"));
        member.run(&Command::Compact { revision: 4 });
        let mut state = member.state;
        for _ in 0..steps {
            state.compact_step(1).expect("the store works");
        }
        state.commit().expect("the store works");
        state.store_mut().sync().expect("the store works");
        state.compact_step(9).expect("the store works");
        state.commit().expect("the store works");
        let mut store = state.into_store();
        store.lose_unsynced();
        let mut state = StateMachine::open(store, StateLimits::default()).expect("it opens");
        assert_eq!((state.revision(), state.compacted()), (4, 4), "after {steps} steps");
        while state.compact_step(1).expect("the store works") {}
        run(&mut state, &Command::Put(put("b"))).expect("allowed");
        assert_eq!(state.revision(), 5);
    }
}

/// etcd #18089, #19179: a deletion at the very revision of a compaction was not told to those
/// who watch from there, whether they were there before it or came later.
#[test]
fn a_deletion_at_the_compacted_revision_is_told() {
    let mut member = Member::new(0);
    member.puts(1);
    member.run(&delete("a"));
    member.puts(1);
    member.run(&Command::Compact { revision: 3 });
    let told = Ok(vec![(3, true), (4, false)]);
    assert_eq!(member.history(3), told);
    while member.state.compact_step(1).expect("the store works") {}
    member.state.commit().expect("the store works");
    assert_eq!(member.history(3), told, "with all removed that may go");
    assert_eq!(member.history(2), Err(Error::Compacted));
}

/// etcd #20221: a watch that begins in the future, as that of a client which comes from a member
/// that is ahead, was sent older events and notes.
#[test]
fn a_watch_of_the_future_hears_of_nothing_before_it() {
    let (mut member, mut other) = (Member::new(9), Member::new(9));
    member.watch(1, 6);
    member.puts(2);
    member.tell();
    assert_eq!(member.watches.progress(&[1]), None);
    other.puts(3);
    member.replace_by(&other);
    assert_eq!(member.told.behind[&1], 6, "not from where the member was");
    assert_eq!(member.history(6), Ok(Vec::new()));
    member.watch(1, 6);
    member.puts(3);
    member.tell();
    assert_eq!(member.told.revisions[&1], [6, 7]);
}

/// etcd #12528, #15247: a leader that was deposed, and does not know it yet, finds a lease due
/// that was renewed at the next one.
#[test]
fn what_a_deposed_leader_finds_due_may_have_been_renewed() {
    let mut state = state();
    run(&mut state, &Command::LeaseGrant { id: 7, ttl: 5, clock: 1_000 }).expect("allowed");
    run(&mut state, &Command::LeaseRenew { ids: vec![7], clock: 5_500 }).expect("allowed");
    let expire = |clock| Command::LeaseExpire { ids: vec![7], clock };
    run(&mut state, &expire(6_000)).expect("allowed");
    assert_eq!(state.next_lease_expiry(), Some(10_500));
    run(&mut state, &expire(10_500)).expect("allowed");
    assert_eq!(state.next_lease_expiry(), None);
}

/// Commands whose outcome hangs on leases, alarms, versions and what is compacted.
fn log() -> Vec<Command> {
    let alarm = |raise| Command::Alarm { raise, member: NodeId(1), kind: AlarmKind::NoSpace };
    let expire = |clock| Command::LeaseExpire { ids: vec![7], clock };
    let first = Compare {
        range: KeyRange { key: Bytes::from_static(b"a"), end: Bytes::new() },
        target: CompareTarget::Version(1),
        result: CompareResult::Equal,
    };
    let past = RangeRequest { range: everything(), revision: 2, ..RangeRequest::default() };
    let (success, failure) = (vec![Op::Put(put("a"))], vec![Op::Range(past)]);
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
    state.commit().expect("the store works");
    state.reader().published().hash().expect("the store works")
}

/// etcd #14571: a member that began with a snapshot did not know all that decides about a
/// command, refused what the others allowed, and had other data from then on.
#[test]
fn a_member_that_begins_with_a_snapshot_decides_as_the_others() {
    let log = log();
    for begun in 0..log.len() {
        let mut old = state();
        log[..begun].iter().for_each(|command| drop(run(&mut old, command)));
        old.commit().expect("the store works");
        let mut new = installed(&old.reader().published());
        for command in &log[begun..] {
            assert_eq!(run(&mut new, command), run(&mut old, command), "{command:?} from {begun}");
        }
        assert_eq!(hash(&mut new), hash(&mut old), "from {begun}");
    }
}

/// etcd #13766, #14685: a crash left data of another moment than the applied index, and entries
/// were applied twice.
#[test]
fn a_crash_leaves_data_and_applied_index_of_one_moment() {
    let log = log();
    let mut whole = state();
    log.iter().for_each(|command| drop(run(&mut whole, command)));
    let whole = hash(&mut whole);
    for durable in 0..log.len() {
        let mut state = state();
        for (done, command) in log.iter().enumerate() {
            if done == durable {
                state.store_mut().sync().expect("the store works");
            }
            let _ = run(&mut state, command);
            state.commit().expect("the store works");
        }
        let mut store = state.into_store();
        store.lose_unsynced();
        let mut state = StateMachine::open(store, StateLimits::default()).expect("it opens");
        assert_eq!(state.applied() as usize, durable);
        log[durable..].iter().for_each(|command| drop(run(&mut state, command)));
        assert_eq!(hash(&mut state), whole, "with {durable} durable");
    }
}
