//! Tests that packed blocks return the same results and unpack to the same bytes.

use crate::common;

use common::{Model, Store, copy, files, part};
use std::path::Path;
use synod_base::{Rng, crc32c};
use synod_promql::{Histogram, Labels};
use synod_tsdb::{FileReader, Limits, PackedFile, unpack};

/// A block range of 100 seconds.
const RANGE: i64 = 100_000;

fn limits() -> Limits {
    Limits { block_range: RANGE, ..Limits::default() }
}

/// Returns a store whose blocks contain decimals, arbitrary floats and histograms.
fn filled_store(dir: &Path) -> Store {
    let store = Store::real(dir, limits());
    let mut rng = Rng::new(3);
    for round in 0..500 {
        for n in 0..40 {
            let labels = Labels::new([("__name__", "m"), ("n", &*n.to_string())]);
            let timestamp_ms = round * 2_000 + rng.below(3) as i64;
            if n % 5 == 4 {
                let value = Histogram { count: round as f64, sum: 1.5, ..Histogram::default() };
                let mut head = store.head.write().expect("the lock is not poisoned");
                let id = head.series(&labels).expect("within the limit");
                head.append_histogram(id, timestamp_ms, &value.into())
                    .expect("the histogram is accepted");
                continue;
            }
            let value = match n % 5 {
                0 => round as f64 / 10.0,
                1 => f64::from_bits(rng.next_u64()),
                2 if rng.below(20) == 0 => f64::NAN,
                _ => rng.below(1_000) as f64,
            };
            store.append(&labels, timestamp_ms, value).expect("the sample is accepted");
        }
    }
    assert_eq!(store.cut().expect("the head is cut into blocks"), 9);
    store
}

/// Returns the samples up to the end of the last block.
fn in_blocks(store: &Store) -> Model {
    let end = store.blocks.end().unwrap();
    part(&store.select_all(), &[], i64::MIN, end - 1)
}

/// Asserts that two directories contain identical files.
fn same_files(a: &Path, b: &Path) {
    let read_files = |directory: &Path| -> Vec<_> {
        let relative_path = |f: &std::path::PathBuf| f.strip_prefix(directory).unwrap().to_owned();
        files(directory).iter().map(|f| (relative_path(f), std::fs::read(f).unwrap())).collect()
    };
    let a = read_files(a);
    let b = read_files(b);
    assert!(a.len() >= 4 && a == b, "{:?}", a.iter().map(|(name, _)| name).collect::<Vec<_>>());
}

#[test]
fn unpacking_restores_the_original_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    // Add a second chunk file, as large blocks have. No series refers to it.
    let first = store.blocks.all()[0].dir().join("chunks");
    std::fs::copy(first.join("000001"), first.join("000002")).unwrap();
    drop(store);
    let store = Store::real(dir.path(), limits());
    let before = other.path().join("before");
    let all = store.blocks.all();
    let model = in_blocks(&store);
    copy(dir.path(), &before);
    let bytes = store.blocks.bytes();
    assert_eq!(store.pack().expect("the blocks are packed"), 9);
    assert!(store.blocks.bytes() < bytes * 9 / 10, "{} of {bytes}", store.blocks.bytes());
    assert!(in_blocks(&store) == model);
    // Readers that opened the blocks before packing still work.
    assert!(all.iter().all(|b| b.label_values("n").is_ok_and(|all| all.len() == 40)));
    for (block, old) in store.blocks.all().iter().zip(all.iter()) {
        assert!(block.is_packed() && !old.dir().exists());
        let unpacked_dir = unpack(block.dir(), other.path()).expect("the block is unpacked");
        same_files(&unpacked_dir, &before.join(&block.meta().ulid));
        assert!(unpack(block.dir(), other.path()).is_err(), "it is there");
        // Unpacking a plain block copies it.
        let copied =
            unpack(&unpacked_dir, &other.path().join("copied")).expect("the block is unpacked");
        same_files(&unpacked_dir, &copied);
    }
    drop(store);
    let store = Store::real(dir.path(), limits());
    assert_eq!((store.blocks.all().len(), store.events()), (9, vec!["opened 9 blocks".into()]));
    assert!(in_blocks(&store) == model);
}

#[test]
fn blocks_unpacked_in_place_allow_downgrade() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    store.pack().expect("the blocks are packed");
    let all = store.blocks.all();
    let model = in_blocks(&store);
    drop(store);
    all.iter().for_each(|b| drop(unpack(b.dir(), dir.path()).expect("the block is unpacked")));
    let other = tempfile::tempdir().unwrap();
    copy(dir.path(), other.path());
    all.iter().for_each(|b| std::fs::remove_dir_all(b.dir()).expect("the directory is removed"));
    let store = Store::real(dir.path(), limits());
    let plain_count = store.blocks.all().iter().filter(|b| !b.is_packed()).count();
    assert!(plain_count == 9 && in_blocks(&store) == model);
    // If the packed blocks are not deleted, no block is loaded twice.
    let damaged = other.path().join(all[0].dir().file_name().unwrap()).join("packed");
    std::fs::write(&damaged, b"nothing").unwrap();
    let store = Store::real(other.path(), limits());
    let packed: Vec<bool> = store.blocks.all().iter().map(|b| b.is_packed()).collect();
    assert!(packed.len() == 9 && !packed[0] && packed[1..].iter().all(|packed| *packed));
    assert!(in_blocks(&store) == model);
}

#[test]
fn compacted_packed_blocks_stay_packed() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    let blocks = store.blocks.all();
    store.pack().expect("the blocks are packed");
    let model = in_blocks(&store);
    let bytes = store.blocks.bytes();
    let end = store.blocks.end();
    // Compaction waits until the whole result is old enough to pack, because it would use more
    // space until then.
    for pack_after in [0, 8 * RANGE] {
        let limits = Limits { pack_after, ..limits() };
        assert_eq!(store.blocks.compaction_bytes(&limits), 0);
        assert!(!store.blocks.compact(&limits, 1).expect("the blocks are compacted"));
    }
    let limits = Limits { pack_after: 3 * RANGE, retention_bytes: bytes, ..limits() };
    let due = store.blocks.compaction_bytes(&limits);
    let first_three_bytes = |blocks: &[std::sync::Arc<synod_tsdb::Block>]| -> u64 {
        blocks[..3].iter().map(|b| b.bytes()).sum()
    };
    assert_eq!(
        due,
        first_three_bytes(&blocks) + first_three_bytes(&store.blocks.all()),
        "both forms, for a while"
    );
    while store.blocks.compact(&limits, 1).expect("the blocks are compacted") {
        store.blocks.apply_retention(&limits, end.unwrap(), 0);
    }
    let now = store.blocks.all();
    assert!(now.len() < 9 && now.iter().all(|b| b.is_packed()));
    assert!(store.blocks.bytes() < bytes);
    assert!(in_blocks(&store) == model, "nothing was dropped");
    drop(store);
    let store = Store::real(dir.path(), limits);
    assert!(in_blocks(&store) == model);
}

#[test]
fn blocks_are_packed_when_they_are_old_enough() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    let end = store.blocks.end().unwrap();
    let no_packing = Limits { pack_after: 0, ..limits() };
    assert_eq!(store.blocks.bytes_to_pack(&no_packing, i64::MAX), 0);
    assert!(!store.blocks.pack(&no_packing, i64::MAX).expect("the blocks are packed"));
    let after = Limits { pack_after: 3 * RANGE, ..limits() };
    while store.blocks.pack(&after, end).expect("the blocks are packed") {}
    let packed: Vec<bool> = store.blocks.all().iter().map(|b| b.is_packed()).collect();
    assert_eq!(packed, [true, true, true, true, true, true, false, false, false]);
}

#[test]
fn crash_during_packing_leaves_one_valid_form() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    copy(dir.path(), other.path());
    store.pack().expect("the blocks are packed");
    let all = store.blocks.all();
    let model = in_blocks(&store);
    drop(store);
    // The first block was not renamed yet. The second block's old files were not deleted.
    let first = &all[0];
    let second = &all[1];
    let old = |name: &str| other.path().join(name);
    let plain_dir = dir.path().join(&first.meta().ulid);
    copy(&old(&first.meta().ulid), &plain_dir);
    std::fs::write(plain_dir.join("packed"), b"half").unwrap();
    std::fs::remove_dir_all(first.dir()).expect("the directory is removed");
    copy(&old(&second.meta().ulid).join("chunks"), &second.dir().join("chunks"));
    let store = Store::real(dir.path(), limits());
    assert_eq!(store.blocks.all().len(), 9);
    assert!(!plain_dir.join("packed").exists() && !second.dir().join("chunks").exists());
    assert!(in_blocks(&store) == model);
    assert_eq!(store.pack().expect("the blocks are packed"), 1);
    assert!(in_blocks(&store) == model);
}

#[test]
fn plain_files_are_deleted_only_if_packed_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    copy(dir.path(), other.path());
    store.pack().expect("the blocks are packed");
    let all = store.blocks.all();
    let model = in_blocks(&store);
    drop(store);
    let zeros = &all[0];
    let bit = &all[1];
    let both = &all[2];
    for block in [zeros, bit, both] {
        let old = other.path().join(&block.meta().ulid).join("chunks");
        copy(&old, &block.dir().join("chunks"));
        let file = block.dir().join("packed");
        let mut bytes = std::fs::read(&file).unwrap();
        if std::sync::Arc::ptr_eq(block, bit) {
            bytes[100] ^= 1
        } else {
            bytes.fill(0)
        }
        std::fs::write(&file, bytes).unwrap();
    }
    std::fs::write(both.dir().join("chunks/000001"), b"nothing").unwrap();
    let store = Store::real(dir.path(), limits());
    let message = store.events();
    let now = store.blocks.all();
    assert_eq!(message.iter().filter(|e| e.contains("using the unpacked copy")).count(), 2);
    let ulids = |all: &[std::sync::Arc<synod_tsdb::Block>]| -> Vec<String> {
        all.iter().map(|b| b.meta().ulid.clone()).collect()
    };
    assert_eq!(ulids(&now), [&ulids(&all)[..2], &ulids(&all)[3..]].concat(), "{message:?}");
    assert!(!now[0].is_packed() && !now[1].is_packed() && now[2].is_packed());
    assert!(!now[0].dir().join("packed").exists());
    let quarantine_dir = dir.path().join(format!("damaged-{}.packed", both.meta().ulid));
    assert!(quarantine_dir.join("packed").exists() && quarantine_dir.join("chunks").exists());
    let from = both.meta().min_time;
    let to = both.meta().max_time;
    let got = in_blocks(&store);
    let mut wanted = model;
    wanted.values_mut().for_each(|samples| samples.retain(|at, _| !(from..to).contains(at)));
    assert!(got == wanted);
}

#[test]
fn unpackable_or_unreadable_block_does_not_block_others() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    let blocks = store.blocks.all();
    // The first block is not writable, and the fifth is truncated.
    let first = blocks[0].dir();
    let fifth = blocks[4].dir();
    std::fs::create_dir(first.join("packed")).unwrap();
    let chunks = std::fs::File::options().write(true).open(fifth.join("chunks/000001"));
    chunks.and_then(|file| file.set_len(5_000)).unwrap();
    assert_eq!(
        (
            store.pack().expect("the blocks are packed"),
            store.pack().expect("the blocks are packed")
        ),
        (9, 0)
    );
    let packed = store.blocks.all().iter().filter(|b| b.is_packed()).count();
    assert_eq!(packed, 7);
    let message = store.events();
    for path in [first, fifth] {
        let expected = format!("the block {} cannot be packed", path.display());
        assert_eq!(message.iter().filter(|e| e.starts_with(&expected)).count(), 1, "{message:?}");
    }
    assert!(store.compact().expect("the blocks are compacted") > 1);
    let expected = format!("the block {} cannot be read", fifth.display());
    assert_eq!(store.events().iter().filter(|e| e.starts_with(&expected)).count(), 1);
    assert!(!first.exists() && fifth.exists() && store.blocks.all().len() < 9);
}

#[test]
fn unpackable_block_is_kept_and_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    let block = store.blocks.all()[2].clone();
    let model = in_blocks(&store);
    let file = block.dir().join("chunks/000001");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes.extend_from_slice(&[0; 100]);
    std::fs::write(&file, bytes).unwrap();
    drop(store);
    let store = Store::real(dir.path(), limits());
    assert_eq!(
        (
            store.pack().expect("the blocks are packed"),
            store.pack().expect("the blocks are packed")
        ),
        (9, 0)
    );
    let message = store.events();
    let message: Vec<_> = message.iter().filter(|e| e.contains("cannot be packed")).collect();
    assert!(
        message.len() == 1 && message[0].contains("is left unpacked"),
        "no damage: {message:?}"
    );
    assert!(in_blocks(&store) == model);
    assert!(!block.dir().join("packed").exists());
}

#[test]
fn corruption_with_valid_checksums_never_panics() {
    let dir = tempfile::tempdir().unwrap();
    let store = filled_store(dir.path());
    store.pack().expect("the blocks are packed");
    let file = store.blocks.all()[0].dir().join("packed");
    let packed = PackedFile::open(FileReader::open(&file).unwrap()).expect("the stored data opens");
    assert!(packed.for_each_chunk(|_, _, _| Ok(())).is_ok());
    let bytes = std::fs::read(&file).unwrap();
    let mut rng = Rng::new(5);
    let table = u64::from_be_bytes(*bytes[..bytes.len() - 4].last_chunk().unwrap());
    let table = bytes.len() - 12 - table as usize;
    let mut whole = 0;
    let mut refused = 0;
    for _ in 0..2_000 {
        let mut mutant = bytes.clone();
        let part = if rng.below(2) == 0 { 8..table - 4 } else { table..bytes.len() - 4 };
        let offset = part.start + rng.below(part.len() as u64) as usize;
        mutant[offset] = rng.next_u64() as u8;
        // Recompute the checksums. The first group's is valid again if it is the only group.
        for part in [8..table, table..bytes.len()] {
            let sum = crc32c(&mutant[part.start..part.end - 4]).to_be_bytes();
            mutant[part.end - 4..part.end].copy_from_slice(&sum);
        }
        let read =
            PackedFile::open(mutant).and_then(|packed| packed.for_each_chunk(|_, _, _| Ok(())));
        *(if read.is_ok() { &mut whole } else { &mut refused }) += 1;
    }
    assert!(whole > 100 && refused > 100, "{whole} read, {refused} refused");
}
