//! Copies that begin with the index of an earlier one. With `TMPDIR` on XFS or btrfs they use clones, and
//! as root the kernel's reports.

use super::*;
use crate::export::{SECOND_NS, TICK_MARGIN_NS};
use crate::{Catalog, Effort, Index, PackStore, Unpacker, Watch, kernel};
use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::time::{Duration, UNIX_EPOCH};

impl PackStore for Vec<Vec<u8>> {
    fn add(&mut self, pack: Vec<u8>) -> io::Result<()> {
        self.push(pack);
        Ok(())
    }

    fn get(&mut self, position: usize) -> io::Result<Vec<u8>> {
        Ok(self[position].clone())
    }
}

/// The latest copy, without anything that only earlier ones need.
#[derive(Default)]
struct Stored {
    catalog: Option<Vec<u8>>,
    packs: Vec<Vec<u8>>,
}

impl Stored {
    fn catalog(&mut self) -> Catalog {
        let bytes = self.catalog.get_or_insert_with(|| encoded(&Catalog::empty()));
        Catalog::read(&mut &bytes[..]).unwrap()
    }

    fn begin(&mut self, root: &Path) -> Exporter {
        Exporter::since(self.catalog().index, [("data".into(), root.into())])
    }

    fn commit(&mut self, mut exporter: Exporter, mut stream: Vec<u8>) -> io::Result<()> {
        exporter.send_clones(&mut stream, &mut || Ok(()))?;
        exporter.finish(&mut stream)?.write(&mut stream)?;
        self.apply(&stream)
    }

    fn apply(&mut self, mut stream: &[u8]) -> io::Result<()> {
        let (catalog, kept) = self.catalog().update(&mut stream, &mut self.packs, |_| Ok(()))?;
        self.packs = kept.iter().map(|at| std::mem::take(&mut self.packs[*at])).collect();
        self.catalog = Some(encoded(&catalog));
        Ok(())
    }

    /// Copies a quiet directory, checks the result, and returns the number of bytes that were read.
    fn copy(&mut self, root: &Path, pass: Pass) -> u64 {
        let mut exporter = self.begin(root);
        let mut stream = Vec::new();
        exporter.pass(&mut stream, &Pass { is_last: true, ..pass }).unwrap();
        let read_bytes = exporter.effort().read_bytes;
        self.commit(exporter, stream).unwrap();
        assert_eq!(listing(self.restore().path()), listing(root));
        read_bytes
    }

    fn restore(&mut self) -> TempDir {
        let mut unpacker = Unpacker::new(self.catalog()).unwrap();
        let mut stream = Vec::new();
        let mut unread = BTreeMap::from_iter(self.packs.iter().cloned().enumerate());
        let mut read_once = |at| Ok(unread.remove(&at).expect("each pack is read once"));
        while let Some(piece) = unpacker.next_piece(&mut read_once).unwrap() {
            stream.extend(piece);
        }
        extracted(&stream).unwrap()
    }
}

fn encoded(catalog: &Catalog) -> Vec<u8> {
    let mut bytes = Vec::new();
    catalog.write(&mut bytes).unwrap();
    bytes
}

/// Returns a pass that trusts all times before the file system's current tick.
fn now() -> Pass {
    let tick = tempfile::tempfile().unwrap().metadata().unwrap().modified().unwrap();
    Pass { began: tick + Duration::from_nanos(TICK_MARGIN_NS as u64), ..Pass::default() }
}

/// Returns a pass that trusts the times of all changes so far.
pub(super) fn next_tick() -> Pass {
    let before = now().began;
    std::iter::repeat_with(now).find(|pass| pass.began > before).unwrap()
}

/// A shared mapping of a file's first byte. It outlives its descriptor.
struct Mapping {
    byte: *mut u8,
    number: u64,
}

#[allow(unsafe_code)]
impl Mapping {
    fn new(path: &Path) -> Mapping {
        let mut options = File::options();
        let file = options.create(true).truncate(false).read(true).write(true).open(path).unwrap();
        if file.metadata().unwrap().len() == 0 {
            file.set_len(2 * BLOCK_BYTES as u64).unwrap();
        }
        let anywhere = std::ptr::null_mut();
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses an unused address.
        let byte =
            unsafe { libc::mmap(anywhere, 1, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(byte, libc::MAP_FAILED);
        Mapping { byte: byte.cast(), number: file.metadata().unwrap().ino() }
    }

    fn write(&self, value: u8) {
        // SAFETY: the byte is mapped, and no test truncates its file.
        unsafe { self.byte.write_volatile(value) }
    }
}

#[allow(unsafe_code)]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: nothing else refers to the mapping.
        unsafe { libc::munmap(self.byte.cast(), 1) };
    }
}

/// Makes a few random changes, and returns the pass that could follow them.
fn work(root: &Path, rng: &mut Rng, mapping: &mut Option<Mapping>) -> Pass {
    let count = [0, 3, 40][rng.below(3) as usize];
    (0..count).for_each(|_| drop(change(root, rng)));
    if rng.below(3) == 0 {
        let mapping = mapping.get_or_insert_with(|| Mapping::new(&root.join("mapped")));
        mapping.write(rng.below(256) as u8);
    }
    mapping.take_if(|_| rng.below(3) == 0);
    let pass = if rng.below(4) == 0 { next_tick() } else { now() };
    Pass { mapped: mapping.iter().map(|mapping| mapping.number).collect(), ..pass }
}

#[test]
fn every_copy_equals_the_directory_at_its_last_pass() {
    synod_testkit::require_program("rsync", "apt-get install rsync");
    for seed in 0..std::env::var("SEEDS").map_or(8, |count| count.parse().unwrap()) {
        let mut source = tempdir().unwrap();
        let rng = &mut Rng::new(seed);
        let mut stored = Stored::default();
        let mut mapping = None;
        for round in 0..8 {
            let root = source.path();
            let mut exporter = stored.begin(root);
            let mut stream = Vec::new();
            exporter.postpone_busy_files(File::open(std::env::temp_dir()).unwrap());
            if rng.below(4) > 0 {
                exporter.watch();
            }
            for _ in 0..rng.below(4) {
                let pass = work(root, rng, &mut mapping);
                exporter.pass(&mut Interfering { stream: &mut stream, root, rng }, &pass).unwrap();
            }
            let last = Pass { is_last: true, ..work(root, rng, &mut mapping) };
            exporter.pass(&mut stream, &last).unwrap();
            let expected = listing(root);
            if round < 7 {
                work(root, rng, &mut mapping);
            }
            stored.commit(exporter, stream).unwrap();
            let copy = stored.restore();
            assert_eq!(listing(copy.path()), expected, "seed {seed}, round {round}");
            if round == 7 {
                assert_eq!(differences(root, copy.path()), "", "seed {seed}");
            } else if rng.below(8) == 0 {
                (mapping, source) = (None, copy);
            }
        }
    }
}

/// Returns a directory with 100 files of 10 bytes in `dir`.
fn hundred_files() -> TempDir {
    let source = tempdir().unwrap();
    fs::create_dir(source.path().join("dir")).unwrap();
    for number in 0..100 {
        fs::write(source.path().join(format!("dir/{number}")), format!("{number:10}")).unwrap();
    }
    source
}

#[test]
fn files_are_read_only_if_their_times_do_not_prove_them_unchanged() {
    let source = hundred_files();
    let mut stored = Stored::default();
    let root = source.path();
    let is_reliable = kernel::has_reliable_times(&File::open(root).unwrap());
    let only = |bytes: u64| if is_reliable { bytes } else { 1_000 };
    assert_eq!(stored.copy(root, next_tick()), 1_000);
    assert_eq!(stored.copy(root, next_tick()), only(0));

    fs::rename(root.join("dir"), root.join("renamed")).unwrap();
    let file = File::options().write(true).open(root.join("renamed/7")).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"same time", 0).and_then(|()| file.set_modified(modified)).unwrap();
    assert_eq!(stored.copy(root, next_tick()), only(10));

    // Only the first write to a page sets the file's times.
    let mapping = Mapping::new(&root.join("renamed/8"));
    mapping.write(1);
    stored.copy(root, Pass { mapped: [mapping.number].into(), ..next_tick() });
    mapping.write(2);
    drop(mapping);
    assert_eq!(stored.copy(root, next_tick()), only(10));

    let set_back: fn(&mut crate::index::Tree) = |tree| tree.clock_offset_ns += 60 * SECOND_NS;
    for event in [set_back, |tree| tree.origin = "another boot".into()] {
        let mut catalog = stored.catalog();
        let packs = stored.packs.clone();
        catalog.index.trees.values_mut().for_each(event);
        stored.catalog = Some(encoded(&catalog));
        assert_eq!(stored.copy(root, next_tick()), 1_000);
        assert_eq!(stored.packs, packs);
    }
}

#[test]
fn time_is_trusted_only_when_no_write_can_still_have_it() {
    let pass = Pass {
        began: UNIX_EPOCH + Duration::from_secs(100),
        open: [1].into(),
        protected: [2].into(),
        mapped: [3].into(),
        ..Pass::default()
    };
    let least_ages = |pass: &Pass, is_watched| {
        let settles = |number, age: i64| pass.settles(number, (100 - age) * SECOND_NS, is_watched);
        [0, 1, 2, 3].map(|number| (-100..100).find(|age| settles(number, *age)))
    };
    assert_eq!(least_ages(&pass, true), [Some(3), Some(3), Some(61), None]);
    assert_eq!(least_ages(&pass, false), [Some(3), Some(11), Some(61), None]);
    let ring = Pass { is_async: true, has_unlisted: true, ..pass };
    assert_eq!(least_ages(&ring, true), [Some(11), Some(11), Some(61), None]);
}

/// Runs `change` before the last pass of a watched copy, and checks the copy. Returns that pass's effort
/// if the kernel reports changes.
fn effort_after<T>(change: impl FnOnce(&Path, &mut Pass) -> T) -> Option<Effort> {
    let source = hundred_files();
    let mut stream = Vec::new();
    let mut exporter = Exporter::new([("data".into(), source.path().into())]);
    let is_watched = exporter.watch();
    exporter.pass(&mut stream, &next_tick()).unwrap();
    let mut last = Pass { is_last: true, ..now() };
    let _open = change(&source.path().join("dir"), &mut last);
    exporter.pass(&mut stream, &last).unwrap();
    let effort = exporter.effort().clone();
    exporter.finish(&mut stream).unwrap();
    assert_eq!(listing(extracted(&stream).unwrap().path()), listing(source.path()));
    is_watched.then_some(effort)
}

#[test]
fn last_pass_visits_only_what_may_have_changed() {
    // Other programs on the file system can spoil the reports of several attempts in a row. A pass
    // then visits all hundred files.
    fn least_effort<T>(change: impl Fn(&Path, &mut Pass) -> T) -> Option<Effort> {
        let mut attempts = (0..30).map_while(|_| effort_after(&change));
        attempts.find(|effort| effort.entries < 100).or_else(|| effort_after(&change))
    }
    let through_a_passing_link = least_effort(|dir, _| {
        fs::hard_link(dir.join("1"), dir.join("link")).unwrap();
        fs::write(dir.join("link"), "other data").unwrap();
        fs::remove_file(dir.join("link")).unwrap();
    });
    let unreported = least_effort(|dir, pass| {
        let mapping = Mapping::new(&dir.join("1"));
        mapping.write(1);
        pass.open.insert(mapping.number);
        mapping
    });
    for effort in [through_a_passing_link, unreported].into_iter().flatten() {
        assert_eq!((effort.entries, effort.read_bytes), (3, 10));
    }
    // The report of the last write does not fit into the kernel's queue.
    effort_after(|dir, _| {
        let path = |number: u32| dir.join(number.to_string());
        (99..20_000).for_each(|number| fs::rename(path(number), path(number + 1)).unwrap());
        fs::write(path(1), "other data").unwrap();
    });
}

/// A copy whose streams resume each other, and that discards those without changes.
#[derive(Default)]
struct Resumed {
    stored: Stored,
    suspended: Option<(Index, Watch)>,
}

impl Resumed {
    /// Updates and checks the copy. Returns whether it has changed, and the visited entries if it is watched.
    fn update(&mut self, root: &Path, pass: Pass, in_use: &[u64]) -> (bool, Option<u64>) {
        let in_use = Some(BTreeSet::from_iter(in_use.iter().copied()));
        let mut exporter = match self.suspended.take() {
            Some(suspended) => Exporter::resume(suspended, [("data".into(), root.into())], in_use),
            None => self.stored.begin(root),
        };
        let is_watched = exporter.is_watched() || exporter.watch();
        let mut stream = Vec::new();
        exporter.pass(&mut stream, &Pass { is_last: true, ..pass }).unwrap();
        let has_changes = exporter.has_changes();
        let entries = exporter.effort().entries;
        let (index, _) = self.suspended.insert(exporter.suspend(&mut stream).unwrap());
        if has_changes {
            index.write(&mut stream).unwrap();
            self.stored.apply(&stream).unwrap();
        }
        assert_eq!(listing(self.stored.restore().path()), listing(root));
        (has_changes, is_watched.then_some(entries))
    }
}

#[test]
fn resumed_streams_miss_no_change() {
    for seed in 0..std::env::var("SEEDS").map_or(2, |count| count.parse().unwrap()) {
        let source = tempdir().unwrap();
        let rng = &mut Rng::new(seed);
        let mut copy = Resumed::default();
        let mut mapping = None;
        for _ in 0..12 {
            copy.update(source.path(), work(source.path(), rng, &mut mapping), &[]);
            copy.suspended.take_if(|_| rng.below(6) == 0);
        }
    }
}

#[test]
fn resumed_stream_skips_an_idle_volume_and_finds_unreported_writes() {
    let source = hundred_files();
    let mut copy = Resumed::default();
    let root = &source.path().join("dir");
    copy.update(root, next_tick(), &[]);
    // Other programs on the file system can spoil the reports of one attempt.
    let idle = (0..3).map(|_| copy.update(root, next_tick(), &[])).min().unwrap();
    assert!(matches!(idle, (false, Some(1)) | (_, None)), "{idle:?}");

    Mapping::new(&root.join("1")).write(1);
    assert!(copy.update(root, next_tick(), &[]).0);
    let mapping = Mapping::new(&root.join("2"));
    mapping.write(1);
    assert!(copy.update(root, next_tick(), &[mapping.number]).0);
    let mapped = || Pass { mapped: [mapping.number].into(), ..next_tick() };
    mapping.write(2);
    assert!(copy.update(root, mapped(), &[]).0);
    assert!(matches!(copy.update(root, mapped(), &[]), (false, _) | (_, None)));

    fs::rename(root, source.path().join("replaced")).unwrap();
    fs::create_dir(root).unwrap();
    assert!(copy.update(root, next_tick(), &[]).0);
}

#[test]
fn cost_of_a_restore_does_not_grow_with_the_number_of_copies() {
    let source = tempdir().unwrap();
    let mut stored = Stored::default();
    let rng = &mut Rng::new(1);
    let mut write = |number: u64, count: u64| {
        let content = rng.below(u64::MAX).to_le_bytes().repeat(1_000);
        fs::write(source.path().join((number + rng.below(count)).to_string()), content).unwrap();
    };
    (0..50).for_each(|number| write(number, 1));
    for _ in 0..60 {
        write(0, 50);
        let mut exporter = stored.begin(source.path());
        let mut stream = Vec::new();
        exporter.pass(&mut stream, &now()).unwrap();
        stored.commit(exporter, stream).unwrap();
        assert!(stored.packs.len() <= 10 && stored.catalog().pack_bytes() <= 500_000);
    }
    assert_eq!(listing(stored.restore().path()), listing(source.path()));
}

#[test]
fn copy_that_lacks_a_block_is_refused() {
    let source = hundred_files();
    let mut stored = Stored::default();
    stored.copy(source.path(), now());
    let mut unpacker = Unpacker::new(stored.catalog()).unwrap();
    assert!(unpacker.next_piece(&mut |_| Ok(vec![1; 1_000])).is_err());
    stored.catalog = Some(encoded(&Catalog { packs: Vec::new(), ..stored.catalog() }));
    let mut exporter = stored.begin(source.path());
    let mut stream = Vec::new();
    exporter.pass(&mut stream, &now()).unwrap();
    assert!(stored.commit(exporter, stream).unwrap_err().to_string().contains("block is missing"));
}
