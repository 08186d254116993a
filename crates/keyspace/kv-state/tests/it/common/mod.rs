//! Shared helpers for the state tests.

use bytes::Bytes;
use proptest::prelude::*;
use std::sync::Arc;
use synod_kv_state::*;

/// An empty state in memory.
pub fn state() -> StateMachine<MemStore> {
    StateMachine::open(MemStore::new(), StateLimits::default()).expect("the state machine opens")
}

/// Applies a command at the next index.
pub fn run(state: &mut StateMachine<MemStore>, command: &Command) -> Result<Outcome, Error> {
    state.apply(state.applied() + 1, 1, command).unwrap()
}

/// Whether a range contains a key, implemented independently of the code under test.
pub fn range_contains(range: &KeyRange, key: &Bytes) -> bool {
    match &range.end[..] {
        b"" => range.key == key,
        b"\0" => *key >= range.key,
        _ => *key >= range.key && *key < range.end,
    }
}

/// One of few keys, some with zero bytes, some a prefix of others.
pub fn key() -> impl Strategy<Value = Bytes> {
    let keys: [&'static [u8]; 8] = [b"a", b"a\0", b"a\0b", b"aa", b"b", b"b\xff", b"c", b"\0"];
    prop::sample::select(keys.to_vec()).prop_map(Bytes::from_static)
}

/// A range over such keys.
pub fn range() -> impl Strategy<Value = KeyRange> {
    let end = prop_oneof![
        3 => Just(Bytes::new()),
        1 => Just(Bytes::from_static(b"\0")),
        2 => key(),
    ];
    (key(), end).prop_map(|(key, end)| KeyRange { key, end })
}

/// All chunks of a snapshot.
pub fn snapshot(p: &Arc<PublishedState<MemView>>, chunk_bytes: usize) -> Vec<Bytes> {
    let writer = SnapshotWriter::new(Arc::clone(p), chunk_bytes);
    let mut cursor = SnapshotCursor::default();
    let mut chunks = Vec::new();
    while let Some((chunk, next)) = writer.chunk(&cursor).unwrap() {
        assert_eq!(next.offset(), cursor.offset() + chunk.len() as u64);
        chunks.push(chunk);
        cursor = next;
    }
    assert!(cursor.is_end());
    chunks
}

/// Returns a new state restored from a snapshot of the given one.
pub fn restore_from_snapshot(p: &Arc<PublishedState<MemView>>) -> StateMachine<MemStore> {
    let bytes = snapshot(p, 50).concat();
    let mut copy = state();
    let mut reader = SnapshotReader::new();
    copy.store_mut().stage_begin().expect("staging begins");
    for piece in bytes.chunks(33) {
        let pairs = reader.feed(piece).expect("the snapshot is intact");
        copy.store_mut().stage_put(pairs).expect("the pairs are staged");
    }
    let head = reader.finish().expect("the snapshot is intact");
    copy.store_mut().stage_swap().unwrap();
    copy.reload().unwrap();
    assert_eq!((head.revision, head.applied), (copy.revision(), copy.applied()));
    copy
}

/// Returns the published state after a snapshot round trip.
pub fn snapshot_copy(p: &Arc<PublishedState<MemView>>) -> Arc<PublishedState<MemView>> {
    restore_from_snapshot(p).reader().published()
}
