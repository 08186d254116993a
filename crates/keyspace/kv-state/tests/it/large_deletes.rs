//! Compares a state that packs deletions with one that packs none.

use crate::common::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::Rng;
use synod_kv_state::*;

fn numbered_key(n: u64) -> Bytes {
    Bytes::from(format!("k{n:05}"))
}

fn span(from: u64, to: u64) -> KeyRange {
    KeyRange { key: numbered_key(from), end: numbered_key(to) }
}

fn put(n: u64, lease: i64) -> PutRequest {
    PutRequest { key: numbered_key(n), value: numbered_key(n), lease, ..PutRequest::default() }
}

fn delete(range: KeyRange) -> DeleteRequest {
    DeleteRequest { range, prev_kv: false }
}

/// Returns every record in the store.
fn records(state: &StateMachine<MemStore>) -> Vec<(Space, ScanItem)> {
    let view = state.store().view();
    let of_space = |space| view.scan(space, &[], None, false).map(move |item| (space, item));
    Space::ALL.into_iter().flat_map(of_space).collect()
}

/// Two replicas, of which only the first packs deletions.
struct Replicas {
    packing: StateMachine<MemStore>,
    plain: StateMachine<MemStore>,
    packed_events: usize,
}

impl Replicas {
    fn new(pack_threshold: usize) -> Replicas {
        let mut packing = state();
        let mut plain = state();
        packing.set_pack_threshold(pack_threshold);
        plain.set_pack_threshold(usize::MAX);
        for state in [&mut packing, &mut plain] {
            let counted = state.count_keys().expect("nothing is counted yet").run();
            state.install_key_counts(counted).unwrap();
        }
        Replicas { packing, plain, packed_events: 0 }
    }

    fn run(&mut self, command: Command) {
        assert_eq!(run(&mut self.packing, &command), run(&mut self.plain, &command), "{command:?}");
    }

    /// Commits, and compares the events, the stored records and the key counts.
    fn commit(&mut self) {
        let packed = self.packing.commit().unwrap();
        let plain_revisions = self.plain.commit().unwrap();
        assert_eq!(packed.len(), plain_revisions.len());
        for (packed, plain_revisions) in packed.iter().zip(&plain_revisions) {
            assert_eq!(
                (packed.revision, packed.events.len()),
                (plain_revisions.revision, plain_revisions.events.len())
            );
            for (index, event) in plain_revisions.events.iter().enumerate() {
                let mut event = event.into_owned();
                if packed.events.lacks_prev(index) {
                    self.packed_events += 1;
                    event.prev = None;
                }
                assert_eq!(*packed.events.event_at(index), event);
            }
        }
        assert!(records(&self.packing) == records(&self.plain), "the stored records differ");
        let count = |state: &StateMachine<MemStore>| state.reader().published().key_count();
        assert_eq!(count(&self.packing), count(&self.plain));
    }
}

/// The leases have both signs, because the store orders their IDs as unsigned numbers.
const LEASES: [i64; 3] = [-5, 1, 300];

fn random_op(rng: &mut Rng, revision: i64) -> Op {
    let from = rng.below(60);
    let range = span(from, from + rng.below(25));
    match rng.below(4) {
        0 => Op::Put(put(from, 0)),
        1 => {
            let revision = if rng.one_in(2) { 0 } else { revision - rng.below(4) as i64 };
            let order = if rng.one_in(2) { SortOrder::Descend } else { SortOrder::None };
            let limit = rng.below(4) as i64;
            Op::Range(RangeRequest { range, revision, order, limit, ..RangeRequest::default() })
        }
        _ => Op::Delete(DeleteRequest { range, prev_kv: rng.one_in(2) }),
    }
}

#[test]
fn packing_changes_no_result_and_no_record() {
    let mut packed_events = 0;
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut replicas = Replicas::new(1 + seed as usize % 3);
        for _ in 0..150 {
            let id = LEASES[rng.below(3) as usize];
            let revision = replicas.plain.revision();
            match rng.below(12) {
                0 => replicas.run(Command::LeaseRevoke { id }),
                1 => replicas.run(Command::LeaseExpire { ids: LEASES.to_vec(), clock: u64::MAX }),
                2 => replicas.run(Command::Delete(delete(span(rng.below(30), rng.below(60))))),
                3 | 4 => {
                    let success = (0..5).map(|_| random_op(&mut rng, revision)).collect();
                    replicas.run(Command::Txn(TxnRequest { success, ..TxnRequest::default() }));
                }
                5 => {
                    replicas.run(Command::Compact { revision: revision - rng.below(3) as i64 });
                    for state in [&mut replicas.packing, &mut replicas.plain] {
                        state.compact_step(40).unwrap();
                    }
                }
                6 | 7 => replicas.commit(),
                _ => {
                    replicas.run(Command::LeaseGrant { id, ttl: 10, clock: 0 });
                    for _ in 0..10 {
                        let lease = if rng.one_in(3) { 0 } else { id };
                        replicas.run(Command::Put(put(rng.below(60), lease)));
                    }
                }
            }
        }
        replicas.commit();
        packed_events += replicas.packed_events;
    }
    assert!(packed_events > 5_000, "only {packed_events} events were packed");
}

#[test]
fn packed_deletions_span_chunks() {
    const KEYS: u64 = 9_000;
    let delete_all = delete(span(0, KEYS));
    let txn = TxnRequest { success: vec![Op::Delete(delete_all.clone())], ..TxnRequest::default() };
    for command in [Command::Delete(delete_all), Command::Txn(txn), Command::LeaseRevoke { id: 1 }]
    {
        let mut replicas = Replicas::new(10);
        replicas.run(Command::LeaseGrant { id: 1, ttl: 10, clock: 0 });
        (0..KEYS).for_each(|n| replicas.run(Command::Put(put(n, 1))));
        replicas.commit();
        replicas.run(command);
        replicas.commit();
        assert_eq!(replicas.packed_events, KEYS as usize - 10);
    }
}

#[test]
fn end_of_session_with_packed_znodes_updates_their_parent() {
    let mut replicas = Replicas::new(1);
    replicas.run(Command::LeaseGrant { id: 1, ttl: 10, clock: 0 });
    let key = znode_counts_key(b"/app");
    // The children ever created, and those present.
    let counts = |present: u64| Bytes::from([7u64, present].map(u64::to_be_bytes).concat());
    let value = counts(7);
    replicas.run(Command::Put(PutRequest { key: key.clone(), value, ..PutRequest::default() }));
    for n in 0..5 {
        let key = znode_key(format!("/app/{n}").as_bytes());
        replicas.run(Command::Put(PutRequest { key, lease: 1, ..PutRequest::default() }));
    }
    replicas.run(Command::LeaseRevoke { id: 1 });
    replicas.commit();
    assert_eq!(replicas.packed_events, 4);
    let range = KeyRange { key, end: Bytes::new() };
    let found = replicas
        .packing
        .reader()
        .published()
        .page(&range, 1, usize::MAX)
        .expect("the store is readable");
    assert_eq!(found[0].value, counts(2));
}

/// The number of events that each watch received, and the revisions from which some must read.
#[derive(Default)]
struct Received {
    events: BTreeMap<WatchKey, usize>,
    lagging: BTreeMap<WatchKey, i64>,
}

impl WatchSink<()> for Received {
    fn on_events(
        &mut self,
        watch: WatchKey,
        _: &SyncedWatcher<()>,
        _: &Revision,
        matching: &[usize],
    ) -> bool {
        *self.events.entry(watch).or_default() += matching.len();
        true
    }

    fn on_lagged(&mut self, watch: WatchKey, _: &SyncedWatcher<()>, next: i64) {
        self.lagging.insert(watch, next);
    }
}

#[test]
fn only_watchers_of_previous_pairs_read_packed_deletions_from_history() {
    let mut state = state();
    state.set_pack_threshold(10);
    for n in 0..100 {
        run(&mut state, &Command::Put(put(n, 0))).unwrap();
    }
    state.commit().unwrap();
    let next = state.revision() + 1;
    let watcher = |range, prev_kv| SyncedWatcher {
        queue: (),
        range,
        next,
        no_put: false,
        no_delete: false,
        prev_kv,
    };
    // The buffer is smaller than the deletion, and a write follows before the dispatch.
    let mut recent = RecentRevisions::new(next - 1, 4 << 10);
    let mut watches = WatchDispatcher::new(next - 1);
    let mut got = Received::default();
    for (key, to, prev_kv) in [(1, 100, false), (2, 100, true), (3, 10, true)] {
        let joined = watches.join(key, watcher(span(0, to), prev_kv), |_| None, &mut got);
        assert!(joined.is_ok());
    }
    run(&mut state, &Command::Delete(delete(span(0, 100)))).unwrap();
    run(&mut state, &Command::Put(put(200, 0))).unwrap();
    recent.push(state.commit().unwrap());
    watches.dispatch(recent.since(next - 1), recent.newest(), &mut got);
    assert_eq!(got.events, BTreeMap::from([(1, 100), (3, 10)]));
    assert_eq!(got.lagging, BTreeMap::from([(2, next)]));
    let rejoined = watches.join(2, watcher(span(0, 100), true), |r| recent.since(r), &mut got);
    assert_eq!(rejoined.map_err(|watcher| watcher.next), Err(next));
    let history = state.reader().published().history(next, next, &span(0, 100), 1, true);
    let history = history.unwrap().expect("not compacted");
    let prevs = history.revisions[0].events.iter().map(|e| e.prev.clone().map(|kv| kv.value));
    assert!(prevs.eq((0..100).map(|n| Some(numbered_key(n)))));
}
