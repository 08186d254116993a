use crate::*;
use proptest::prelude::*;
use std::sync::{Arc, Mutex};
use synod_base::Rng;

const NODE: u64 = 7;

fn small_options() -> JournalOptions {
    JournalOptions { segment_bytes: 4096, spares_max: 1 }
}

fn open(disk: MemDisk) -> Result<(Journal<MemDisk>, Vec<Vec<u8>>), JournalError> {
    let (journal, recovery) = Journal::open(disk, NODE, small_options())?;
    Ok((journal, recovery.records.into_iter().map(|r| r.bytes.to_vec()).collect()))
}

fn payload(i: usize) -> Vec<u8> {
    vec![i as u8; 1 + (i * 37) % 300]
}

fn append(journal: &mut Journal<MemDisk>, items: &[Vec<u8>]) -> u64 {
    journal.append(items.iter().map(|p| (3, p.as_slice()))).unwrap()
}

/// Writes batches of three records until `n` are in.
fn filled_journal(n: usize) -> (Journal<MemDisk>, Vec<Vec<u8>>) {
    let (mut journal, _) = open(MemDisk::default()).unwrap();
    let records: Vec<_> = (0..n).map(payload).collect();
    for batch in records.chunks(3) {
        append(&mut journal, batch);
    }
    (journal, records)
}

#[test]
fn records_are_recovered_across_many_segments() {
    let (journal, all) = filled_journal(100);
    assert!(journal.segments().len() > 3);
    let (mut journal, found) = open(journal.into_disk()).unwrap();
    assert_eq!(found, all);
    append(&mut journal, &[payload(5)]);
    let (_, found) = open(journal.into_disk()).expect("reopen again");
    assert_eq!(found.len(), all.len() + 1);
}

#[test]
fn recycled_segments_do_not_resurrect_old_records() {
    let (mut journal, _) = filled_journal(60);
    let keep = journal.segment();
    journal.drop_before(keep).unwrap();
    for i in 0..200 {
        append(&mut journal, &[payload(i)]);
        let before = journal.segment();
        journal.drop_before(before).unwrap();
    }
    let first = journal.segments()[0];
    assert_eq!(first, journal.segment());
    let (_, found) = open(journal.into_disk()).unwrap();
    assert_eq!(found.last(), Some(&payload(199)));
}

#[test]
fn another_nodes_journal_is_refused() {
    let (journal, _) = filled_journal(3);
    let error = Journal::open(journal.into_disk(), 8, small_options()).err().unwrap();
    assert!(matches!(error, JournalError::Foreign { .. }), "{error}");
}

#[test]
fn journal_survives_format_upgrade_and_downgrade() {
    let mut disk = MemDisk::default();
    let mut all = Vec::new();
    for life in 0..6 {
        let version = [VERSION, VERSION_OLDEST][life / 2 % 2];
        let (mut journal, found) = open(disk).unwrap();
        assert_eq!(found, all);
        journal.set_version(version);
        let before = journal.segment();
        all.push(payload(life));
        append(&mut journal, &all[life..]);
        // A new segment starts only if the previous run wrote a different version.
        let ended = life > 0 && life % 2 == 0;
        assert_eq!(journal.segment(), before + u64::from(ended), "{life}");
        disk = journal.into_disk();
        let name = segment_name(before + u64::from(ended));
        let scan = scan_segment(&disk.read(&name).expect("the file is readable"))
            .expect("the segment is valid");
        let writer = if version >= 3 { env!("CARGO_PKG_VERSION") } else { "" };
        assert_eq!(scan.format(), Some((version, writer.to_owned())));
    }
}

#[test]
fn unknown_version_error_names_the_writer() {
    let (journal, _) = filled_journal(3);
    let mut disk = journal.into_disk();
    let name = segment_name(1);
    let bytes = disk.bytes_mut(&name).unwrap();
    bytes[8] = 99;
    bytes[40..46].copy_from_slice(b"9.9.9\0");
    let sum = synod_base::crc32c_concat(&[&bytes[..60]]);
    bytes[60..64].copy_from_slice(&sum.to_le_bytes());
    let error = open(disk).err().unwrap().to_string();
    assert!(
        error.contains("version 99, written by synod 9.9.9; this version reads versions 2 to 3"),
        "{error}"
    );
}

#[test]
fn missing_middle_segment_is_corruption() {
    let (journal, _) = filled_journal(100);
    let middle = journal.segments()[1];
    let mut disk = journal.into_disk();
    disk.remove(&segment_name(middle)).unwrap();
    assert!(matches!(open(disk), Err(JournalError::Corrupt { .. })));
}

/// Flips each bit of the last batch, which no later batch follows. The length fields matter most:
/// the check for a torn write must not trust them.
#[test]
fn bit_flip_is_never_mistaken_for_torn_batch() {
    let (journal, all) = filled_journal(9);
    let name = segment_name(journal.segment());
    let mut disk = journal.into_disk();
    let file = disk.read(&name).expect("the file is readable");
    let last =
        scan_segment(&file).expect("the segment is valid").batches.pop().unwrap().offset as usize;
    for bit in last * 8..file.len().min(last + 2_048) * 8 {
        let mut disk = disk.clone();
        disk.bytes_mut(&name).unwrap()[bit / 8] ^= 1 << (bit % 8);
        match open(disk) {
            Ok((_, found)) => assert_eq!(found.len(), all.len(), "bit {bit}, batch at {last}"),
            Err(JournalError::Corrupt { .. }) => {}
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn missing_mark_file_is_recreated() {
    for n in [0, 3, 100] {
        let (journal, all) = filled_journal(n);
        let last = journal.segment();
        let mut disk = journal.into_disk();
        disk.remove(MARK_FILE).expect("the file is removed");
        let (journal, found) = open(disk).unwrap();
        assert_eq!(found, all);
        let mut disk = journal.into_disk();
        let mark = SegmentMark::decode(&disk.read(MARK_FILE).expect("the file is readable"), NODE)
            .unwrap();
        let first = u64::from(n > 0);
        assert_eq!(mark, SegmentMark { node: NODE, first, reached: first * last });
    }
}

#[test]
fn damaged_mark_file_is_corruption() {
    let (journal, _) = filled_journal(3);
    let mut disk = journal.into_disk();
    disk.bytes_mut(MARK_FILE).unwrap()[25] ^= 1;
    assert!(matches!(open(disk), Err(JournalError::Corrupt { .. })));
}

#[test]
fn spare_segments_of_another_size_are_not_reused() {
    let (mut journal, _) = filled_journal(60);
    journal.drop_before(journal.segment()).unwrap();
    let large_options = JournalOptions { segment_bytes: 8192, ..small_options() };
    let (mut journal, _) = Journal::open(journal.into_disk(), NODE, large_options).unwrap();
    for i in 0..60 {
        append(&mut journal, &[payload(i)]);
    }
    let last = segment_name(journal.segment());
    assert_eq!(journal.into_disk().len(&last).unwrap(), 8192);
}

#[test]
fn failed_batch_closes_the_journal() {
    let (mut journal, _) = filled_journal(3);
    let big = vec![0u8; 5000];
    assert!(journal.append([(1u32, big.as_slice())].into_iter()).is_err());
    let error = journal.append([(1u32, &b"x"[..])].into_iter()).expect_err("append fails");
    assert!(matches!(error, JournalError::Closed));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// A crash during an append keeps any subset of its sectors. Acknowledged records must survive,
    /// and the torn batch must be complete or absent.
    #[test]
    fn a_crash_during_an_append(before in 0usize..40, items in 1usize..8, seed: u64) {
        let (journal, all) = filled_journal(before);
        let mut disk = journal.into_disk();
        let last: Vec<_> = (0..items).map(|i| vec![0xee; 200 + i]).collect();
        let mut unsynced = NoSync(disk.clone());
        let torn = {
            let (mut journal, _) = Journal::open(unsynced, NODE, small_options()).unwrap();
            journal.append(last.iter().map(|p| (3, p.as_slice()))).unwrap();
            journal.into_disk()
        };
        unsynced = torn;
        let mut rng = Rng::new(seed);
        disk = unsynced.0;
        disk.crash(|_, _| rng.one_in(2));
        match open(disk) {
            Ok((_, found)) => {
                prop_assert_eq!(&found[..all.len()], &all[..]);
                let extra = &found[all.len()..];
                prop_assert!(extra.is_empty() || extra == &last[..]);
            }
            Err(other) => prop_assert!(false, "{}", other),
        }
    }

    /// A flipped bit never loses acknowledged data silently: it either hits padding, a stamp or
    /// unused space, or it is reported.
    #[test]
    fn a_flipped_bit(seed: u64) {
        let (journal, all) = filled_journal(60);
        let mut rng = Rng::new(seed);
        let segments = journal.segments().to_vec();
        let mut disk = journal.into_disk();
        let name = segment_name(segments[rng.below(segments.len() as u64) as usize]);
        let bytes = disk.bytes_mut(&name).unwrap();
        let offset = rng.below(bytes.len() as u64) as usize;
        bytes[offset] ^= 1 << rng.below(8);
        match open(disk) {
            Ok((_, found)) => prop_assert!(found == all, "lost {}", all.len() - found.len()),
            Err(JournalError::Corrupt { .. }) => {}
            Err(other) => prop_assert!(false, "{}", other),
        }
    }

    /// A file system may lose a file, truncate it or fill it with zeros.
    #[test]
    fn a_lost_file(batches in 1usize..40, seed: u64, kind in 0..3) {
        let (mut journal, all) = filled_journal(batches * 3);
        let mut rng = Rng::new(seed);
        let expected = match rng.below(2) {
            0 => all,
            _ => {
                let first = journal.segment().saturating_sub(rng.below(3)).max(1);
                journal.drop_before(first).unwrap();
                let (again, found) = open(journal.into_disk()).unwrap();
                journal = again;
                found
            }
        };
        let segments = journal.segments().to_vec();
        let mut disk = journal.into_disk();
        let name = segment_name(segments[rng.below(segments.len() as u64) as usize]);
        match kind {
            0 => disk.remove(&name).expect("the file is removed"),
            1 => {
                let bytes = disk.bytes_mut(&name).unwrap();
                bytes.truncate(rng.below(bytes.len() as u64) as usize);
            }
            _ => disk.bytes_mut(&name).unwrap().fill(0),
        }
        match open(disk) {
            // The last segment may have been preallocated and still empty.
            Ok((_, found)) => prop_assert!(found == expected, "lost {}", expected.len() - found.len()),
            Err(JournalError::Corrupt { .. }) => {}
            Err(other) => prop_assert!(false, "{}", other),
        }
    }

    #[test]
    fn any_bytes_never_panic(bytes: Vec<u8>, header: bool) {
        let mut contents = Vec::new();
        if header {
            let (journal, _) = filled_journal(1);
            let mut disk = journal.into_disk();
            contents = disk.bytes_mut(&segment_name(1)).unwrap()[..SEGMENT_HEADER_LEN].to_vec();
        }
        contents.extend(bytes);
        let _ = scan_segment(&contents);
    }
}

/// A disk whose syncs do nothing, so that a crash can tear the last append.
#[derive(Clone, Default)]
struct NoSync(MemDisk);

impl Disk for NoSync {
    fn list(&mut self) -> std::io::Result<Vec<String>> {
        self.0.list()
    }
    fn read(&mut self, name: &str) -> std::io::Result<Vec<u8>> {
        self.0.read(name)
    }
    fn len(&mut self, name: &str) -> std::io::Result<u64> {
        self.0.len(name)
    }
    fn create(&mut self, name: &str, len: u64) -> std::io::Result<()> {
        self.0.create(name, len)
    }
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> std::io::Result<()> {
        if name == MARK_FILE {
            return Ok(()); // Written behind a sync that does not come.
        }
        self.0.write_at(name, offset, bytes)
    }
    fn sync(&mut self, _: &str) -> std::io::Result<()> {
        Ok(())
    }
    fn rename(&mut self, from: &str, to: &str) -> std::io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&mut self, name: &str) -> std::io::Result<()> {
        self.0.remove(name)
    }
}

/// A process is killed between writing and syncing a batch. The next process reads that batch, and
/// may act on it before writing anything itself.
#[test]
fn recovered_records_are_durable() {
    let (journal, all) = filled_journal(6);
    let (mut journal, _) =
        Journal::open(NoSync(journal.into_disk()), NODE, small_options()).unwrap();
    let extra_record = payload(50);
    journal.append([(3, &extra_record[..])].into_iter()).unwrap();
    let (journal, found) = open(journal.into_disk().0).unwrap();
    assert_eq!(found.len(), all.len() + 1);
    let mut disk = journal.into_disk();
    disk.crash(|_, _| false);
    let (_, after) = open(disk).expect("after the loss of power");
    assert_eq!(after, found);
}

proptest! {
    /// Consecutive torn batches share a number. Remains of the first must not be mistaken for part
    /// of the second.
    #[test]
    fn batches_torn_one_after_another_are_cut(
        n in 1usize..9,
        sizes in proptest::collection::vec(1usize..1200, 2..5),
        seed: u64,
    ) {
        let (journal, all) = filled_journal(n);
        let mut disk = journal.into_disk();
        let mut rng = Rng::new(seed);
        for size in sizes {
            // Wiping the torn tail is synced, but the next append is not.
            let (journal, found) = open(disk).map_err(|e| TestCaseError::fail(e.to_string()))?;
            prop_assert!(found.len() >= all.len());
            let disk_now = NoSync(journal.into_disk());
            let (mut journal, _) = Journal::open(disk_now, NODE, small_options()).unwrap();
            let record = vec![size as u8; size];
            journal.append([(3, &record[..])].into_iter()).unwrap();
            disk = journal.into_disk().0;
            let share = rng.below(4);
            disk.crash(|_, _| rng.below(4) < share);
        }
        prop_assert!(open(disk).is_ok());
    }
}

/// A disk that outlives its journals, with injectable sync failures.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<(MemDisk, Option<u64>)>>);

impl Shared {
    fn with<T>(&self, f: impl FnOnce(&mut MemDisk) -> T) -> T {
        f(&mut self.0.lock().unwrap().0)
    }

    /// Makes a sync fail after the given number of successful ones.
    fn fail_after(&self, syncs: Option<u64>) {
        self.0.lock().unwrap().1 = syncs;
    }
}

impl Disk for Shared {
    fn list(&mut self) -> std::io::Result<Vec<String>> {
        self.with(Disk::list)
    }
    fn read(&mut self, name: &str) -> std::io::Result<Vec<u8>> {
        self.with(|d| d.read(name))
    }
    fn len(&mut self, name: &str) -> std::io::Result<u64> {
        self.with(|d| d.len(name))
    }
    fn create(&mut self, name: &str, len: u64) -> std::io::Result<()> {
        self.with(|d| d.create(name, len))
    }
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> std::io::Result<()> {
        self.with(|d| d.write_at(name, offset, bytes))
    }
    fn sync(&mut self, name: &str) -> std::io::Result<()> {
        let mut inner = self.0.lock().unwrap();
        let fails = inner.1 == Some(0);
        inner.1 = inner.1.and_then(|n| n.checked_sub(1));
        if fails {
            inner.0.fail_sync(name);
            return Err(std::io::Error::other("the sync fails"));
        }
        inner.0.sync(name)
    }
    fn rename(&mut self, from: &str, to: &str) -> std::io::Result<()> {
        self.with(|d| d.rename(from, to))
    }
    fn remove(&mut self, name: &str) -> std::io::Result<()> {
        self.with(|d| d.remove(name))
    }
}

/// After a failed sync, the pages still read as written, but no later sync flushes them and a power
/// loss drops them. The next process must rewrite them.
#[test]
fn data_from_failed_sync_is_rewritten() {
    let disk = Shared::default();
    let (mut journal, _) = Journal::open(disk.clone(), NODE, small_options()).unwrap();
    for i in 0..3 {
        journal.append([(3, &payload(i)[..])].into_iter()).unwrap();
    }
    disk.fail_after(Some(0));
    assert!(journal.append([(3, &payload(3)[..])].into_iter()).is_err());
    let (mut journal, found) = Journal::open(disk.clone(), NODE, small_options()).unwrap();
    assert_eq!(found.records.len(), 4);
    journal.append([(3, &payload(4)[..])].into_iter()).unwrap();
    disk.with(|d| d.crash(|_, _| false));
    let (_, found) = Journal::open(disk, NODE, small_options()).expect("after the loss of power");
    assert_eq!(found.records.len(), 5);
}

proptest! {
    /// Syncs fail at random, including at startup and while wiping a torn tail, and power is lost.
    /// Acknowledged records must survive, and no corruption may be reported.
    #[test]
    fn syncs_fail_over_many_lives(seed: u64) {
        let mut rng = Rng::new(seed);
        let disk = Shared::default();
        let mut acked = Vec::new();
        let mut next = 0u64;
        for _ in 0..12 {
            disk.fail_after(rng.one_in(2).then(|| rng.below(6)));
            let opened = Journal::open(disk.clone(), NODE, small_options());
            match opened {
                Ok((mut journal, found)) => {
                    let found: Vec<_> = found.records.iter().map(|r| r.bytes.to_vec()).collect();
                    prop_assert!(found.starts_with(&acked), "{} of {}", found.len(), acked.len());
                    acked = found;
                    let mut failed = false;
                    for _ in 0..rng.below(12) {
                        next += 1;
                        let bytes = vec![next as u8; rng.between(1, 900) as usize];
                        if journal.append([(3, &bytes[..])].into_iter()).is_err() {
                            failed = true;
                            break;
                        }
                        acked.push(bytes);
                    }
                    // A batch that is in flight when power is lost.
                    if !failed && rng.one_in(2) {
                        let mut torn = NoSync(disk.with(|d| d.clone()));
                        let now = Journal::open(torn, NODE, small_options());
                        torn = now.map(|(mut journal, _)| {
                            let bytes = vec![0xee; rng.between(1, 900) as usize];
                            let _ = journal.append([(3, &bytes[..])].into_iter());
                            journal.into_disk()
                        }).map_err(|e| TestCaseError::fail(e.to_string()))?;
                        disk.with(|d| *d = torn.0);
                    }
                }
                Err(JournalError::Io { .. }) => {}
                Err(other) => prop_assert!(false, "{}", other),
            }
            if rng.one_in(2) {
                let share = rng.below(4);
                disk.with(|d| d.crash(|_, _| rng.below(4) < share));
            }
        }
    }
}
