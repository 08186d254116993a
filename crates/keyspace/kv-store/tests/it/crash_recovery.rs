//! Runs the state on the disk store. After a crash at any point, replaying the log from the applied
//! index must match the in-memory store.

use bytes::Bytes;
use synod_base::Rng;
use synod_kv_state::{
    Command, DeleteRequest, Event, KeyRange, MemStore, PutRequest, RangeRequest, Revision,
    SnapshotCursor, SnapshotReader, SnapshotWriter, Space, StateLimits, StateMachine, Store,
    StoreBatch, StoreRead,
};
use synod_kv_store::{DiskOptions, DiskStore};

fn key(rng: &mut Rng) -> Bytes {
    Bytes::from(format!("key{:03}", rng.below(150)))
}

fn command(rng: &mut Rng, revision: i64) -> Command {
    match rng.below(20) {
        0 => Command::Compact { revision: revision - rng.below(30) as i64 },
        1 => Command::LeaseGrant { id: rng.between(1, 9) as i64, ttl: 3, clock: 0 },
        2 => Command::LeaseRevoke { id: rng.between(1, 9) as i64 },
        3..5 => {
            let (key, end) = (key(rng), key(rng));
            Command::Delete(DeleteRequest { range: KeyRange { key, end }, prev_kv: false })
        }
        n => Command::Put(PutRequest {
            key: key(rng),
            value: Bytes::from(vec![n as u8; rng.below(300) as usize]),
            lease: if n < 8 { rng.between(1, 9) as i64 } else { 0 },
            ..PutRequest::default()
        }),
    }
}

fn open(dir: &std::path::Path, pack_threshold: usize) -> StateMachine<DiskStore> {
    let options = DiskOptions { memtable_bytes: 32 << 10, ..DiskOptions::default() };
    let store = DiskStore::open(dir, options).unwrap();
    let mut state =
        StateMachine::open(store, StateLimits::default()).expect("the state machine opens");
    state.set_pack_threshold(pack_threshold);
    state
}

fn hash<S: Store>(state: &StateMachine<S>) -> u32 {
    state.reader().published().hash().expect("the state is hashed")
}

#[test]
fn replay_after_crash_matches_memory_store() {
    replays(usize::MAX);
}

/// The disk state writes deletions straight to tables, and the in-memory state packs none.
#[test]
fn replay_with_packed_deletions_matches_memory_store() {
    replays(2);
}

/// Returns the events of all revisions, without the previous pairs unless `prev` is set.
fn events(revisions: Vec<Revision>, prev: bool) -> Vec<Event> {
    let events = revisions.iter().flat_map(|r| r.events.iter()).map(|event| event.into_owned());
    events.map(|event| Event { prev: event.prev.filter(|_| prev), ..event }).collect()
}

fn replays(pack_threshold: usize) {
    let prev = pack_threshold == usize::MAX;
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(11);
    let mut memory = StateMachine::open(MemStore::new(), StateLimits::default())
        .expect("the state machine opens");
    let mut disk = open(dir.path(), pack_threshold);
    let mut log: Vec<Command> = Vec::new();
    for round in 0..60 {
        for _ in 0..rng.below(60) {
            let command = command(&mut rng, memory.revision());
            log.push(command.clone());
            let index = log.len() as u64;
            let expected = memory.apply(index, 1, &command).expect("the command is applied");
            assert_eq!(disk.apply(index, 1, &command).expect("the command is applied"), expected);
        }
        let expected = events(memory.commit().unwrap(), prev);
        assert_eq!(events(disk.commit().unwrap(), prev), expected);
        if rng.one_in(2) {
            disk.compact_step(20).expect("compaction makes a step");
        }
        if rng.one_in(4) {
            disk.store_mut().sync().unwrap();
        }
        if round % 6 == 5 {
            drop(disk);
            disk = open(dir.path(), pack_threshold);
            for index in disk.applied() + 1..=log.len() as u64 {
                let command = &log[index as usize - 1];
                let _ = disk.apply(index, 1, command).expect("the command is applied");
            }
            disk.commit().unwrap();
        }
    }
    assert_eq!(hash(&disk), hash(&memory));
    while disk.compact_step(50).expect("compaction makes a step") {
        disk.commit().unwrap();
    }
    disk.commit().unwrap();
    assert_eq!(hash(&disk), hash(&memory));
    installs(&memory, &mut disk);
}

/// Installs a snapshot of the in-memory state into the disk state.
fn installs(memory: &StateMachine<MemStore>, disk: &mut StateMachine<DiskStore>) {
    let writer = SnapshotWriter::new(memory.reader().published(), 4 << 10);
    let mut reader = SnapshotReader::new();
    let mut cursor = SnapshotCursor::default();
    disk.store_mut().stage_begin().expect("staging begins");
    while let Some((chunk, next)) = writer.chunk(&cursor).expect("the snapshot is readable") {
        let pairs = reader.feed(&chunk).expect("the snapshot is intact");
        disk.store_mut().stage_put(pairs).expect("the pairs are staged");
        cursor = next;
    }
    reader.finish().expect("the snapshot is intact");
    disk.store_mut().stage_swap().expect("the staged state is installed");
    disk.reload().unwrap();
    assert_eq!(hash(disk), hash(memory));
}

/// After a large deletion, many tombstones precede the next key until they are compacted.
#[test]
fn bounded_reads_do_not_scan_all_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
    let mut state =
        StateMachine::open(store, StateLimits::default()).expect("the state machine opens");
    let mut index = 0;
    let mut apply = |state: &mut StateMachine<DiskStore>, command: Command| {
        index += 1;
        state
            .apply(index, 1, &command)
            .expect("the command is applied")
            .expect("the request is valid");
        state.commit().unwrap();
    };
    let put = |key: String| Command::Put(PutRequest { key: key.into(), ..PutRequest::default() });
    for n in 0..20_000 {
        apply(&mut state, put(format!("a{n}")));
    }
    apply(&mut state, put("b".into()));
    let range = KeyRange { key: "a".into(), end: "b".into() };
    let delete = Command::Delete(DeleteRequest { range, prev_kv: false });
    apply(&mut state, delete.clone());
    let read_range = KeyRange { key: "a".into(), end: "c".into() };
    let request = RangeRequest { range: read_range, ..RangeRequest::default() };
    for _ in 0..2 {
        let reader = state.reader().published();
        let cheap_result =
            reader.range_if_cheap(&request, 10, usize::MAX).expect("the store is readable");
        assert_eq!(cheap_result, None);
        let found =
            reader.range(&request).expect("the store is readable").expect("the request is valid");
        assert_eq!(found.count, 1);
        assert_eq!(state.cost(&delete, 1_000).expect("the store is readable"), None);
        // Repeat with the tombstones flushed to tables.
        state.store_mut().sync().unwrap();
    }
}

/// Bytes that this thread has read from files.
fn bytes_read() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.split_whitespace().nth(1).and_then(|n| n.parse().ok()).unwrap()
}

#[test]
fn cache_keeps_no_blocks_of_merged_tables() {
    const KEYS: u64 = 200;
    const STORED_BYTES: u64 = KEYS * 500;
    let dir = tempfile::tempdir().unwrap();
    // Stores share a cache only if they ask for the same size.
    let options = DiskOptions { cache_bytes: 77 << 20, ..DiskOptions::default() };
    let mut store = DiskStore::open(dir.path(), options).unwrap();

    for _ in 0..40 {
        let mut batch = StoreBatch::default();
        (0..KEYS).for_each(|n| batch.put(Space::Latest, format!("{n:08}"), vec![b'v'; 500]));
        store.commit(batch).unwrap();
        store.sync().unwrap();
        while store.size().backlog.runs > 3 {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        assert_eq!(store.view().count(Space::Latest, b"", None).unwrap(), KEYS);
    }

    let in_memory = store.size().in_memory;
    assert!((STORED_BYTES..16 * STORED_BYTES).contains(&in_memory), "{in_memory} bytes");
}

#[test]
fn lookup_reads_few_blocks_when_indexes_exceed_cache() {
    const KEYS: u64 = 100_000;
    const LOOKUPS: u64 = 200;
    let dir = tempfile::tempdir().unwrap();
    let options = DiskOptions { cache_bytes: 64 << 10, ..DiskOptions::default() };
    let mut store = DiskStore::open(dir.path(), options).unwrap();
    for turn in 0..5 {
        let mut batch = StoreBatch::default();
        for n in (turn..KEYS).step_by(5) {
            batch.put(Space::Latest, format!("{n:08}"), vec![b'v'; 100]);
        }
        store.commit(batch).unwrap();
        store.sync().unwrap();
    }
    while store.size().backlog.runs > 1 {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    drop(store);
    let view = DiskStore::open(dir.path(), options).unwrap().view();
    let mut rng = Rng::new(5);
    let before = bytes_read();
    for _ in 0..LOOKUPS {
        let key = format!("{:08}", rng.below(KEYS));
        assert!(view.get(Space::Latest, key.as_bytes()).expect("the store is readable").is_some());
    }
    let bytes_per_lookup = (bytes_read() - before) / LOOKUPS;
    assert!(bytes_per_lookup < 20 << 10, "{bytes_per_lookup} bytes a lookup");
}
