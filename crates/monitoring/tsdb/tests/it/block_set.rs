//! Tests that blocks preserve samples through compaction, crashes, corruption and full disks.

use crate::common;

use common::{Model, SmallDisk, Store, copy, files, part};
use proptest::prelude::*;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_promql::{Labels, Matcher};
use synod_tsdb::{AppendError, AppendOutcome, Block, Limits};

/// A block range of 100 seconds.
const RANGE: i64 = 100_000;

fn limits() -> Limits {
    Limits { block_range: RANGE, ..Limits::default() }
}

fn labels(n: u64) -> Labels {
    let job = format!("j{}", n % 3);
    let instance = format!("host-{n}");
    Labels::new([("__name__", "m"), ("job", &*job), ("instance", &*instance)])
}

/// Appends random samples, mostly in order and some late, while cutting and compacting blocks.
fn run(store: &Store, seed: u64, series: u64, rounds: i64) -> Model {
    run_with(store, seed, series, rounds, true)
}

fn run_with(store: &Store, seed: u64, series: u64, rounds: i64, compacts: bool) -> Model {
    let mut rng = Rng::new(seed);
    let mut model = Model::new();
    for round in 0..rounds {
        for n in 0..series {
            let is_late = rng.below(10) == 0;
            let timestamp_ms = round * 5_000 + rng.below(5_000) as i64;
            let timestamp_ms = if is_late {
                timestamp_ms - rng.below(3 * RANGE as u64) as i64
            } else {
                timestamp_ms
            };
            let value = match n % 3 {
                0 => round as f64,
                1 => 1.0,
                _ => f64::from_bits(rng.next_u64()),
            };
            let times = model.entry(labels(n)).or_default();
            match store.append(&labels(n), timestamp_ms, value) {
                // The first sample for a timestamp wins. It is either detected as a duplicate, or
                // is in a block where a late append cannot see it.
                Ok(AppendOutcome::InOrder) => {
                    assert_eq!(times.insert(timestamp_ms, value.to_bits()), None, "twice in order");
                }
                Ok(AppendOutcome::OutOfOrder) if times.contains_key(&timestamp_ms) => {}
                Ok(AppendOutcome::OutOfOrder) => drop(times.insert(timestamp_ms, value.to_bits())),
                Ok(AppendOutcome::Duplicate) | Err(_) => {}
            }
        }
        if rng.below(5) == 0 {
            store.spill();
        }
        if rng.below(15) == 0 {
            store.cut().expect("the head is cut into blocks");
        }
        if compacts && rng.below(40) == 0 {
            store.compact().expect("the blocks are compacted");
        }
        if compacts && rng.below(60) == 0 {
            store.pack().expect("the blocks are packed");
        }
    }
    model.retain(|_, samples| !samples.is_empty());
    model
}

fn matcher(name: &str, op: &str, value: &str) -> Matcher {
    Matcher::new(name, op, value).unwrap()
}

/// Asserts that two models have the same series and samples.
fn assert_same(got: &Model, expected: &Model) {
    assert_eq!(got.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (labels, samples) in expected {
        assert_eq!(&got[labels], samples, "{labels}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, ..ProptestConfig::default() })]

    #[test]
    fn what_was_taken_is_there_in_head_and_blocks(
        seed in any::<u64>(),
        window in prop_oneof![Just(0i64), Just(RANGE / 2), Just(4 * RANGE)],
    ) {
        let dir = tempfile::tempdir().unwrap();
        let limits = Limits { out_of_order: window, ..limits() };
        let store = Store::real(dir.path(), limits);
        let model = run(&store, seed, 40, 400);
        assert_same(&store.select_all(), &model);
        prop_assert!(store.blocks.all().len() > 2);
        let mut rng = Rng::new(seed);
        for matchers in [
            vec![matcher("job", "=", "j1")],
            vec![matcher("instance", "=~", "host-1.*"), matcher("job", "!=", "j0")],
            vec![matcher("instance", "!~", "host-.")],
            vec![matcher("job", "=~", "j0|j2"), matcher("instance", "!=", "")],
            vec![matcher("none", "=", "x")],
        ] {
            let from = rng.below(2_000_000) as i64;
            let to = from + rng.below(500_000) as i64;
            let got = store.select(&matchers, from, to).expect("the series are readable");
            assert_same(&got, &part(&model, &matchers, from, to));
        }
        // The same blocks exist after a restart.
        let blocks = store.blocks.all().len();
        let floor = store.head.read().expect("the lock is not poisoned").floor();
        drop(store);
        let reopened = Store::real(dir.path(), limits);
        prop_assert_eq!(reopened.blocks.all().len(), blocks);
        if window == 0 {
            assert_same(&reopened.select_all(), &part(&model, &[], i64::MIN, floor - 1));
        }
    }
}

#[test]
fn first_late_sample_wins_for_duplicate_timestamp() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::real(dir.path(), Limits { out_of_order: 20 * RANGE, ..limits() });
    let append =
        |time: i64, value: f64| store.append(&labels(0), time, value).expect("in the window");
    for round in 0..4 {
        append((1 + 3 * round) * RANGE, 0.0);
        // The second time, another late sample precedes the duplicate.
        let late_samples: &[(i64, f64)] = match round {
            0 => &[],
            1 => &[(500, 1.0)],
            _ => &[(400, 2.0), (500, 2.0)],
        };
        for (time, value) in late_samples {
            append(*time, *value);
        }
        store.cut().expect("the head is cut into blocks");
    }
    let values =
        || store.select(&[], 0, 1_000).expect("the series are readable")[&labels(0)].clone();
    let expected = [(400, 2f64.to_bits()), (500, 1f64.to_bits())].into();
    assert_eq!(values(), expected);
    assert!(store.compact().expect("the blocks are compacted") > 0);
    assert_eq!(values(), expected);
}

/// Returns a store with several uncompacted blocks.
fn filled_store(dir: &Path) -> (Store, Model) {
    let store = Store::real(dir, limits());
    let model = run_with(&store, 3, 50, 300, false);
    store.cut().expect("the head is cut into blocks");
    (store, model)
}

#[test]
fn compaction_merges_blocks_and_deletes_the_sources() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::real(dir.path(), limits());
    let mut model = Model::new();
    for round in 0..500 {
        for n in 0..20 {
            store.append(&labels(n), round * 5_000, round as f64).expect("the sample is accepted");
            let times = model.entry(labels(n)).or_default();
            times.insert(round * 5_000, (round as f64).to_bits());
        }
    }
    let cut_count = store.cut().expect("the head is cut into blocks");
    assert_eq!((cut_count, store.blocks.all().len()), (24, 24));
    let before = store.blocks.bytes();
    assert!(store.compact().expect("the blocks are compacted") > 0);
    let spans = |store: &Store| -> Vec<i64> {
        let blocks = store.blocks.all();
        blocks.iter().map(|b| (b.meta().max_time - b.meta().min_time) / RANGE).collect()
    };
    assert_eq!(spans(&store), [9, 9, 3, 1, 1, 1]);
    assert!(store.blocks.bytes() < before * 2 / 3, "{} of {before}", store.blocks.bytes());
    let first = &store.blocks.all()[0];
    let compaction = &first.meta().compaction;
    assert_eq!((compaction.level, compaction.sources.len(), compaction.parents.len()), (3, 9, 3));
    let samples = first.meta().stats.samples;
    assert_eq!((samples, first.meta().stats.series), (20 * 180, 20));
    assert_same(&store.select_all(), &model);
    let dirs = std::fs::read_dir(dir.path()).expect("the directory is readable").count();
    assert_eq!(dirs, 6 + 1, "compacted blocks are deleted");
}

#[test]
fn full_chunks_spill_to_files_and_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::real(dir.path(), Limits::default());
    let mut model = Model::new();
    for round in 0..1_000 {
        for n in 0..20 {
            let value = (round * n) as f64;
            store.append(&labels(n as u64), round * 5_000, value).expect("the sample is accepted");
            model.entry(labels(n as u64)).or_default().insert(round * 5_000, value.to_bits());
        }
    }
    // Each series has four full chunks of 240 samples. None is spilled twice.
    assert_eq!((store.spill(), store.spill()), (80, 0));
    let bytes = store.spill.lock().expect("the lock is not poisoned").bytes();
    let stats = store.head.read().expect("the lock is not poisoned").stats();
    assert!(bytes > 2 * stats.chunk_bytes as u64, "{bytes} bytes in files, {stats:?}");
    assert_eq!(stats.chunks, 100);
    assert_same(&store.select_all(), &model);
    let selection = store.select(&[matcher("instance", "=", "host-7")], 1_000_000, 2_000_000);
    assert_same(
        &selection.expect("the data is intact"),
        &part(&model, &[matcher("instance", "=", "host-7")], 1_000_000, 2_000_000),
    );
    let over_limit = synod_tsdb::select(&store.head, &[], 0, i64::MAX, 19_999);
    assert!(over_limit.is_err_and(|fault| fault.to_string().contains("too many samples")));
    store.append(&labels(0), 12_000_000, 1.0).expect("the sample is accepted");
    assert_eq!(store.cut().expect("the head is cut into blocks"), 1);
    model.entry(labels(0)).or_default().insert(12_000_000, 1f64.to_bits());
    assert_same(&store.select_all(), &model);
    assert_eq!(
        store.spill.lock().expect("the lock is not poisoned").bytes(),
        0,
        "their block has them"
    );
}

#[test]
fn retention_drops_blocks_by_age_and_size() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled_store(dir.path());
    let count = store.blocks.all().len();
    let end = store.blocks.end().unwrap();
    store.blocks.apply_retention(&Limits { retention: 5 * RANGE, ..limits() }, end, 0);
    assert!(store.blocks.all().len() < count);
    assert!(store.blocks.all().iter().all(|b| b.meta().max_time > end - 5 * RANGE));
    let message = store.events();
    assert!(
        message.iter().any(|e| e.ends_with(": it is older than the retention period")),
        "{message:?}"
    );
    assert_eq!(store.blocks.evicted(), 0);
    let count = store.blocks.all().len();
    let bytes = store.blocks.bytes();
    store.blocks.apply_retention(&Limits { retention_bytes: bytes / 2, ..limits() }, end, 0);
    assert!(store.blocks.bytes() <= bytes / 2 && !store.blocks.all().is_empty());
    assert_eq!(store.blocks.end(), Some(end), "the newest stay");
    let message = store.events();
    let gone = count - store.blocks.all().len();
    let reason = format!(
        "before its retention period ended: stored metrics exceed the limit of {} bytes",
        bytes / 2
    );
    assert!(message.len() == gone && message.iter().all(|e| e.ends_with(&reason)), "{message:?}");
    assert_eq!(store.blocks.evicted(), gone as u64);
    store.blocks.apply_retention(&Limits { retention_bytes: 1 << 40, ..limits() }, end, 1 << 40);
    assert!(store.blocks.all().is_empty(), "the log counts too");
}

#[test]
fn full_disk_loses_no_data_and_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let free_bytes = Arc::new(AtomicI64::new(1 << 40));
    let store = Store::open(dir.path(), limits(), Arc::new(SmallDisk(free_bytes.clone())));
    let mut model = run(&store, 5, 50, 100);
    store.cut().expect("the head is cut into blocks");
    let block_count = store.blocks.all().len();
    let mut failed = 0;
    for round in 100..200 {
        // The disk has a little more space in each round.
        free_bytes.store((round - 100) * 700, Ordering::Relaxed);
        for n in 0..50 {
            store.append(&labels(n), round * 5_000, 1.0).expect("the sample is accepted");
            model.entry(labels(n)).or_default().insert(round * 5_000, 1f64.to_bits());
        }
        failed += usize::from(store.cut().is_err());
        failed += usize::from(store.compact().is_err());
        failed += usize::from(store.pack().is_err());
    }
    assert!(failed > 5, "{failed}");
    let entries = || std::fs::read_dir(dir.path()).expect("the directory is readable").count();
    assert_eq!(entries(), store.blocks.all().len() + 1, "nothing half-written stays");
    assert_same(&store.select_all(), &model);
    free_bytes.store(1 << 40, Ordering::Relaxed);
    store.cut().expect("the head is cut into blocks");
    store.compact().expect("the blocks are compacted");
    assert!(store.blocks.all().len() > block_count);
    assert_same(&store.select_all(), &model);
}

#[test]
fn crash_leftovers_are_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let (store, model) = filled_store(dir.path());
    let blocks = store.blocks.all();
    let first = blocks[0].dir().to_owned();
    let second = blocks[1].dir().to_owned();
    let floor = store.head.read().expect("the lock is not poisoned").floor();
    drop(store);
    // Leave a half-written block, a half-deleted block, and compacted blocks whose parents still
    // exist.
    let other = |suffix: &str| -> PathBuf {
        let name = first.file_name().unwrap().to_string_lossy();
        dir.path().join(format!("{name}{suffix}"))
    };
    std::fs::create_dir_all(other(".tmp-for-creation").join("chunks")).unwrap();
    std::fs::write(other(".tmp-for-creation").join("index"), b"half").unwrap();
    copy(&second, &other(".tmp-for-deletion"));
    let before: Vec<(PathBuf, PathBuf)> = blocks
        .iter()
        .map(|b| (b.dir().to_owned(), dir.path().join("kept").join(b.dir().file_name().unwrap())))
        .collect();
    before.iter().for_each(|(from, to)| copy(from, to));
    let store = Store::real(dir.path(), limits());
    assert!(store.compact().expect("the blocks are compacted") > 0);
    let left = store.blocks.all().len();
    drop(store);
    before.iter().for_each(|(to, from)| copy(from, to));
    let store = Store::real(dir.path(), limits());
    assert_eq!(store.blocks.all().len(), left, "{:?}", store.events());
    assert!(!other(".tmp-for-creation").exists() && !other(".tmp-for-deletion").exists());
    assert_same(&store.select_all(), &part(&model, &[], i64::MIN, floor - 1));
}

#[test]
fn undeletable_leftover_does_not_hide_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let (store, model) = filled_store(dir.path());
    let (count, floor) =
        (store.blocks.all().len(), store.head.read().expect("the lock is not poisoned").floor());
    assert!(store.pack().expect("the blocks are packed") > 2);
    let packed = store.blocks.all()[0].dir().to_owned();
    drop(store);
    // These are files, so deleting them as directories fails for any user.
    let leftovers = [dir.path().join("x.tmp-for-deletion"), packed.join("chunks")];
    leftovers.iter().for_each(|path| std::fs::write(path, b"stays").unwrap());
    let store = Store::real(dir.path(), limits());
    assert_eq!(store.blocks.all().len(), count);
    assert_same(&store.select_all(), &part(&model, &[], i64::MIN, floor - 1));
    let message = store.events();
    for path in leftovers {
        let expected = format!("{} cannot be deleted", path.display());
        assert!(message.iter().any(|e| e.starts_with(&expected)), "{message:?}");
    }
}

#[test]
fn corrupt_block_is_quarantined_and_others_stay_readable() {
    damaged_blocks(false);
}

#[test]
fn corrupt_packed_block_is_quarantined() {
    damaged_blocks(true);
}

fn damaged_blocks(packed: bool) {
    let template_dir = tempfile::tempdir().unwrap();
    let (store, model) = filled_store(template_dir.path());
    if packed {
        assert!(store.pack().expect("the blocks are packed") > 10);
    }
    let floor = store.head.read().expect("the lock is not poisoned").floor();
    let model = part(&model, &[], i64::MIN, floor - 1);
    drop(store);
    let mut rng = Rng::new(11);
    let mut at_start = 0;
    let mut at_query = 0;
    let mut unaffected = 0;
    for _ in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        copy(template_dir.path(), dir.path());
        let paths = files(dir.path());
        let file = &paths[rng.below(paths.len() as u64) as usize];
        let mut bytes = std::fs::read(file).unwrap();
        let offset = rng.below(bytes.len() as u64) as usize;
        match rng.below(3) {
            0 => bytes.truncate(offset),
            1 => bytes[offset] ^= 1 << rng.below(8),
            _ => bytes.splice(offset..offset, [7]).for_each(drop),
        }
        std::fs::write(file, bytes).unwrap();
        let store = Store::real(dir.path(), limits());
        at_start += usize::from(store.events().iter().any(|e| e.contains("is damaged")));
        let first = store.select(&[], i64::MIN, i64::MAX);
        at_query += usize::from(store.events().iter().any(|e| e.contains("is damaged")));
        if first.is_ok_and(|got| got == model) {
            unaffected += 1;
            // The corruption hit meta.json, padding, or data that only compaction reads.
            let _ = store.compact();
            continue;
        }
        // The next query skips that block and returns correct samples.
        let got = store.select(&[], i64::MIN, i64::MAX).expect("the others are whole");
        for (labels, samples) in &got {
            let mismatch =
                samples.iter().find(|(offset, value)| model[labels].get(offset) != Some(value));
            assert_eq!(mismatch, None, "{labels} after damage to {}", file.display());
        }
        assert!(
            dir.path()
                .read_dir()
                .expect("the directory is readable")
                .any(|e| { e.unwrap().file_name().to_string_lossy().starts_with("damaged-") })
        );
        let _ = store.compact();
    }
    println!("{at_start} found at the start, {at_query} when asked, {unaffected} unharmed");
    assert!(at_start > 4 && at_query > 1 && unaffected < 20);
}

#[test]
fn truncated_block_fails_only_one_query() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled_store(dir.path());
    let chunks = store.blocks.all()[0].dir().join("chunks/000001");
    let file = std::fs::File::options().write(true).open(chunks).expect("the stored data opens");
    file.set_len(10).expect("the file is resized");
    assert!(store.select(&[], i64::MIN, i64::MAX).is_err(), "an incomplete block");
    store.select(&[], i64::MIN, i64::MAX).expect("the others are whole");
}

#[test]
fn blocks_serve_label_names_and_values() {
    let dir = tempfile::tempdir().unwrap();
    let (store, model) = filled_store(dir.path());
    let blocks = store.blocks.all();
    let block = Block::open(blocks[3].dir()).expect("the stored data opens");
    assert_eq!(block.label_names().collect::<Vec<_>>(), ["__name__", "instance", "job"]);
    assert_eq!(block.label_values("job").expect("the index is readable"), ["j0", "j1", "j2"]);
    assert_eq!(block.label_values("instance").expect("the index is readable").len(), 50);
    assert!(block.label_values("none").expect("the index is readable").is_empty());
    let mut found = std::collections::BTreeSet::new();
    store.blocks.labels_of(&[], i64::MIN, i64::MAX, &mut found).expect("the index is readable");
    assert!(found.iter().eq(model.keys()));
    found.clear();
    let sets = [vec![matcher("job", "=", "j1")], vec![matcher("instance", "=", "host-3")]];
    store.blocks.labels_of(&sets, 0, RANGE, &mut found).expect("the index is readable");
    assert!(found.iter().all(|l| l.get("job") == "j1" || l.get("instance") == "host-3"));
    assert_eq!(found.len(), 18);
    // Exceed the query's sample limit.
    let error = store.blocks.select(&[], i64::MIN, i64::MAX, 100).expect_err("too many");
    assert_eq!(error, synod_tsdb::SelectError::TooManySamples);
    let refused = store.append(&labels(0), 0, 1.0);
    assert_eq!(refused, Err(AppendError::OutOfBounds));
}

#[test]
fn block_selection_agrees_with_all_matcher_types() {
    let dir = tempfile::tempdir().unwrap();
    let (store, model) = filled_store(dir.path());
    let values = ["", "j1", "host-3", "host-1.*", "host-3|host-44|x", ".+", ".*", "[hj].*[02]"];
    let matchers_for = |name: &'static str| {
        let ops = ["=", "!=", "=~", "!~"];
        ops.into_iter().flat_map(move |op| values.map(|value| matcher(name, op, value)))
    };
    let singles: Vec<Matcher> =
        ["job", "instance", "none"].into_iter().flat_map(matchers_for).collect();
    for (i, first) in singles.iter().enumerate() {
        // Test the matcher alone, with an equality matcher, and with matchers of every type.
        let extra_matchers = [matcher("job", "=", "j1"), singles[i * 7 % singles.len()].clone()];
        let sets = [
            vec![],
            vec![extra_matchers[0].clone()],
            vec![extra_matchers[1].clone()],
            extra_matchers.to_vec(),
        ];
        for mut set in sets {
            set.push(first.clone());
            let mut found = std::collections::BTreeSet::new();
            let selectors = std::slice::from_ref(&set);
            store
                .blocks
                .labels_of(selectors, i64::MIN, i64::MAX, &mut found)
                .expect("the index is readable");
            let expected = model.keys().filter(|labels| synod_promql::all_match(&set, labels));
            assert!(found.iter().eq(expected), "{set:?}: {found:?}");
        }
    }
}

/// Sets the encoding of a block's first chunk to an unknown value.
fn change_kind(block: &Path) {
    let file = block.join("chunks/000001");
    let mut bytes = std::fs::read(&file).unwrap();
    // After the header come a length of one or two bytes, the encoding, the data and a checksum.
    let (len, kind) = match bytes[8] {
        low @ 0..0x80 => (usize::from(low), 9),
        low => (usize::from(low & 0x7f) | usize::from(bytes[9]) << 7, 10),
    };
    assert_eq!(bytes[kind], 1);
    bytes[kind] = 99;
    let end = kind + 1 + len;
    let sum = synod_base::crc32c(&bytes[kind..end]).to_be_bytes();
    bytes[end..end + 4].copy_from_slice(&sum);
    std::fs::write(file, bytes).unwrap();
}

#[test]
fn unknown_chunk_encoding_is_skipped_reported_and_preserved() {
    let dir = tempfile::tempdir().unwrap();
    let (store, model) = filled_store(dir.path());
    let floor = store.head.read().expect("the lock is not poisoned").floor();
    let mut expected = part(&model, &[], i64::MIN, floor - 1);
    let directory = store.blocks.all()[4].dir().to_owned();
    let span = store.blocks.all()[4].meta().clone();
    drop(store);
    change_kind(&directory);
    // The first series then has no samples in that block's range.
    let first = expected.values_mut().next().unwrap();
    first.retain(|at, _| !(span.min_time..span.max_time).contains(at));
    let store = Store::real(dir.path(), limits());
    for _ in 0..2 {
        assert_same(&store.select_all(), &expected);
    }
    let message = |store: &Store| {
        let events = store.events();
        events.iter().filter(|e| e.contains("an unknown encoding")).count()
    };
    assert_eq!(message(&store), 1);
    assert_eq!(store.pack().expect("the blocks are packed"), store.blocks.all().len());
    assert_same(&store.select_all(), &expected);
    assert_eq!(message(&store), 1, "under its new name");
    assert!(store.compact().expect("the blocks are compacted") > 0);
    assert_same(&store.select_all(), &expected);
    let compacted = store.blocks.all();
    let total_samples: u64 = compacted.iter().map(|b| b.meta().stats.samples).sum();
    let known: usize = expected.values().map(|samples| samples.len()).sum();
    assert!(total_samples > known as u64, "the chunk is still there");
    assert_eq!(message(&store), 1, "of the new block");
}

#[test]
fn queries_miss_nothing_during_cuts_and_compaction() {
    let dir = tempfile::tempdir().unwrap();
    // Use short blocks, so that many operations overlap.
    let limits = Limits { block_range: 20_000, ..Limits::default() };
    let store = Store::real(dir.path(), limits);
    let appended = AtomicI64::new(0);
    let done = AtomicBool::new(false);
    let query_count = std::thread::scope(|scope| {
        scope.spawn(|| {
            let started = Instant::now();
            while started.elapsed() < Duration::from_secs(4) {
                let round = appended.load(Ordering::Acquire);
                for n in 0..10 {
                    store
                        .append(&labels(n), round * 1_000, round as f64)
                        .expect("the sample is accepted");
                }
                appended.store(round + 1, Ordering::Release);
                // Slow down, so that the data does not all stay in the head.
                std::thread::sleep(Duration::from_micros(500));
            }
            done.store(true, Ordering::Release);
        });
        scope.spawn(|| {
            while !done.load(Ordering::Acquire) {
                store.spill();
                store.cut().expect("the head is cut into blocks");
                store.compact().expect("the blocks are compacted");
                store.pack().expect("the blocks are packed");
            }
        });
        let asking = scope.spawn(|| {
            let mut query_count = 0;
            while !done.load(Ordering::Acquire) {
                let before = appended.load(Ordering::Acquire);
                let third = [matcher("instance", "=", "host-3")];
                let found = store.select(&third, 0, i64::MAX).expect("the series are readable");
                let times = found.values().next().into_iter().flat_map(|s| s.keys());
                let times: Vec<i64> = times.map(|at| at / 1_000).collect();
                assert!(times.len() as i64 >= before, "{} of {before}", times.len());
                assert!(times.iter().zip(0..).all(|(at, n)| *at == n), "a hole: {times:?}");
                query_count += 1;
            }
            query_count
        });
        asking.join().expect("the task does not panic")
    });
    let rounds = appended.load(Ordering::Acquire);
    let blocks = store.blocks.all().len();
    println!("{query_count} questions about {rounds} rounds, {blocks} blocks in the end");
    assert!(query_count > 20 && blocks > 1, "{query_count} questions, {blocks} blocks");
}
