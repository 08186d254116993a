//! A conformance suite for [`Store`] implementations.
//!
//! A store's tests pass a [`StoreFixture`] to [`run`], which panics on any violation.

use crate::storage::interface::{Space, Store, StoreBatch, StoreRead};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::Rng;

/// The test fixture for a store.
pub trait StoreFixture {
    type Store: Store;

    /// Creates an empty store, abandoning earlier ones.
    fn create(&mut self) -> Self::Store;

    /// Simulates a crash: drops unsynced data and reopens the store.
    fn crash(&mut self, store: Self::Store) -> Self::Store;
}

type Model = BTreeMap<(Space, Bytes), Bytes>;

/// Runs all checks.
pub fn run(fixture: &mut impl StoreFixture) {
    reads_what_was_committed(fixture);
    handles_oversized_keys(fixture);
    keeps_views(fixture);
    survives_crashes(fixture);
    syncs_concurrently_with_commits(fixture);
    stages_snapshots(fixture);
}

fn key(n: u64) -> Bytes {
    Bytes::from(format!("key{n:05}"))
}

/// Returns a batch of random changes and applies it to the model.
fn random_batch(rng: &mut Rng, model: &mut Model) -> StoreBatch {
    let mut ops = BTreeMap::new();
    for _ in 0..rng.between(1, 20) {
        let space = Space::ALL[rng.below(6) as usize];
        let value = (!rng.one_in(3)).then(|| Bytes::from(vec![rng.next_u64() as u8; 40]));
        ops.insert((space, key(rng.below(200))), value);
    }
    let mut batch = StoreBatch::default();
    for ((space, key), value) in ops {
        match &value {
            Some(value) => model.insert((space, key.clone()), value.clone()),
            None => model.remove(&(space, key.clone())),
        };
        batch.ops.push((space, key, value));
    }
    batch
}

/// Commits a batch of random changes with either `commit` or `commit_sorted`.
fn commit_random(store: &mut impl Store, rng: &mut Rng, model: &mut Model) {
    let batch = random_batch(rng, model);
    let committed = if rng.one_in(16) {
        store.commit_sorted(batch.ops.into_iter())
    } else {
        store.commit(batch)
    };
    committed.expect("commit failed");
}

/// Checks that oversized keys are not found and still work as range bounds.
fn handles_oversized_keys(fixture: &mut impl StoreFixture) {
    let mut store = fixture.create();
    let longest = Bytes::from(vec![b'm'; 2 * crate::KEY_BYTES_MAX + 20]);
    let mut batch = StoreBatch::default();
    for key in [Bytes::from("a"), longest.clone(), Bytes::from("z")] {
        batch.ops.push((Space::Latest, key, Some(Bytes::from("v"))));
    }
    store.commit(batch).expect("committed");
    // From memory, and from disk.
    for _ in 0..2 {
        let view = store.view();
        let scan = |from: &[u8], to: Option<&[u8]>, reverse| {
            let found = view.scan(Space::Latest, from, to, reverse);
            found.map(|item| item.expect("scan failed").0[0]).collect::<Vec<u8>>()
        };
        for len in [65_533, 65_534, 65_535, 65_536, 200_000] {
            let long_key = vec![b'm'; len];
            assert_eq!(view.get(Space::Latest, &long_key), Ok(None), "{len}");
            assert_eq!(scan(&long_key, None, false), b"z");
            assert_eq!(scan(&long_key, Some(b"zz"), true), b"z");
            assert_eq!(scan(b"a", Some(&long_key), false), b"am");
            assert_eq!(scan(b"a", Some(&long_key), true), b"ma");
            assert_eq!(scan(&long_key, Some(&long_key), false), b"");
        }
        assert_eq!(view.get(Space::Latest, &longest), Ok(Some(Bytes::from("v"))));
        drop(view);
        store.sync().expect("synced");
        store = fixture.crash(store);
    }
}

fn content(view: &impl StoreRead) -> Model {
    let mut model = Model::new();
    for space in Space::ALL {
        for item in view.scan(space, &[], None, false) {
            let (key, value) = item.expect("scan failed");
            model.insert((space, key), value);
        }
    }
    model
}

fn check_ranges(view: &impl StoreRead, model: &Model, rng: &mut Rng) {
    for space in Space::ALL {
        let from = key(rng.below(200));
        let to = rng.one_in(2).then(|| key(rng.below(200)));
        let in_range = |k: &Bytes| *k >= from && to.as_ref().is_none_or(|to| k < to);
        let expected = model.iter().filter(|((s, k), _)| *s == space && in_range(k));
        let expected: Vec<_> = expected.map(|((_, k), v)| (k.clone(), v.clone())).collect();
        let scan = |reverse| {
            let items = view.scan(space, &from, to.as_deref(), reverse);
            items.map(|item| item.expect("scan failed")).collect::<Vec<_>>()
        };
        assert_eq!(scan(false), expected, "{space:?} {from:?}..{to:?}");
        let mut backwards = scan(true);
        backwards.reverse();
        assert_eq!(backwards, expected, "{space:?} {from:?}..{to:?} backwards");
        let count = view.count(space, &from, to.as_deref()).expect("count failed");
        assert_eq!(count, expected.len() as u64);
        assert_eq!(
            view.get(space, &from).expect("get failed"),
            model.get(&(space, from.clone())).cloned()
        );
    }
}

fn reads_what_was_committed(fixture: &mut impl StoreFixture) {
    let mut store = fixture.create();
    let mut model = Model::new();
    let mut rng = Rng::new(1);
    for round in 0..200 {
        commit_random(&mut store, &mut rng, &mut model);
        check_ranges(&store.view(), &model, &mut rng);
        if round % 50 == 49 {
            store.sync().expect("sync failed");
        }
    }
    assert_eq!(content(&store.view()), model);
}

fn keeps_views(fixture: &mut impl StoreFixture) {
    let mut store = fixture.create();
    let mut model = Model::new();
    let mut rng = Rng::new(2);
    let mut pinned = Vec::new();
    for round in 0..120 {
        if round % 7 == 0 {
            pinned.push((store.view(), model.clone()));
        }
        if round % 31 == 0 && pinned.len() > 2 {
            pinned.remove(1);
        }
        commit_random(&mut store, &mut rng, &mut model);
        if round % 20 == 0 {
            store.sync().expect("sync failed");
        }
        for (view, expected) in &pinned {
            check_ranges(view, expected, &mut rng);
        }
    }
    let (view, expected) = pinned.swap_remove(0);
    let clone = view.clone();
    drop((view, pinned));
    let reader_thread = std::thread::spawn(move || content(&clone));
    assert_eq!(reader_thread.join().expect("the reader thread panicked"), expected);
}

fn survives_crashes(fixture: &mut impl StoreFixture) {
    let mut store = fixture.create();
    let mut rng = Rng::new(3);
    // The valid contents after a crash: every state since the last sync.
    let mut possible = vec![Model::new()];
    for _ in 0..12 {
        for _ in 0..rng.below(30) {
            let mut model = possible.last().expect("at least one state is possible").clone();
            commit_random(&mut store, &mut rng, &mut model);
            possible.push(model);
            if rng.one_in(12) {
                store.sync().expect("sync failed");
                possible.drain(..possible.len() - 1);
            }
        }
        store = fixture.crash(store);
        let found = content(&store.view());
        assert!(possible.contains(&found), "the content after a crash matches no committed state");
        possible = vec![found];
    }
}

fn syncs_concurrently_with_commits(fixture: &mut impl StoreFixture) {
    let mut store = fixture.create();
    let mut model = Model::new();
    let mut rng = Rng::new(4);
    for _ in 0..20 {
        commit_random(&mut store, &mut rng, &mut model);
    }
    let synced = model.clone();
    let mut possible = vec![synced];
    let sync = std::thread::spawn(store.syncer());
    for _ in 0..20 {
        commit_random(&mut store, &mut rng, &mut model);
        possible.push(model.clone());
    }
    sync.join().expect("the sync thread does not panic").expect("a sync works");
    let store = fixture.crash(store);
    assert!(possible.contains(&content(&store.view())));
}

fn staged_rows(model: &Model) -> Vec<(Space, Bytes, Bytes)> {
    model.iter().map(|((space, key), value)| (*space, key.clone(), value.clone())).collect()
}

fn stages_snapshots(fixture: &mut impl StoreFixture) {
    let mut store = fixture.create();
    let (mut old, mut new, mut rng) = (Model::new(), Model::new(), Rng::new(5));
    for _ in 0..30 {
        store.commit(random_batch(&mut rng, &mut old)).expect("commit failed");
        random_batch(&mut rng, &mut new);
    }
    assert!(store.stage_put(Vec::new()).is_err(), "stage_put succeeded without stage_begin");
    assert!(store.stage_swap().is_err(), "stage_swap succeeded without stage_begin");
    let pinned = store.view();
    // Aborted staging.
    store.stage_begin().expect("stage_begin failed");
    store.stage_put(staged_rows(&new)).expect("stage_put failed");
    store.stage_abort().expect("stage_abort failed");
    assert_eq!(content(&store.view()), old);
    // A crash during staging.
    store.sync().expect("sync failed");
    store.stage_begin().expect("stage_begin failed");
    store.stage_put(staged_rows(&new)).expect("stage_put failed");
    assert_eq!(content(&store.view()), old);
    drop(pinned);
    store = fixture.crash(store);
    assert_eq!(content(&store.view()), old);
    // Completed staging. The swap discards earlier commits.
    let pinned = store.view();
    store.stage_begin().expect("stage_begin failed");
    for piece in staged_rows(&new).chunks(17) {
        store.stage_put(piece.to_vec()).expect("stage_put failed");
        store.commit(random_batch(&mut rng, &mut Model::new())).expect("commit failed");
    }
    store.stage_swap().expect("stage_swap failed");
    assert_eq!(content(&store.view()), new);
    assert_eq!(content(&pinned), old, "the swap changed an existing view");
    drop(pinned);
    store = fixture.crash(store);
    assert_eq!(content(&store.view()), new, "the swap was not durable");
    store.commit(random_batch(&mut rng, &mut new)).expect("commit failed");
    store.sync().expect("sync failed");
    store = fixture.crash(store);
    assert_eq!(content(&store.view()), new);
}
