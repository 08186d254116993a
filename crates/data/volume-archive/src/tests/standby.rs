//! Standbys whose streams are cut off, and whose node dies while it applies them.

use super::{change, listing};
use crate::format::BLOCK_BYTES;
use crate::{Exporter, Index, Pass, StandbyDir};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, SystemTime};
use synod_base::Rng;
use tempfile::TempDir;

const VOLUMES: [&str; 2] = ["files", "rows"];

fn names() -> BTreeSet<String> {
    VOLUMES.map(String::from).into()
}

/// Returns a directory with the volumes. It is in memory if possible, since each commit syncs its file system.
fn site() -> TempDir {
    let site = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    VOLUMES.iter().for_each(|name| fs::create_dir(site.path().join(name)).unwrap());
    site
}

fn open(site: &Path) -> StandbyDir {
    StandbyDir::open(&site.join("standby")).unwrap()
}

/// Returns a stream of two passes and its index. `write` runs before each pass.
fn delta(site: &Path, mut write: impl FnMut()) -> Vec<u8> {
    let mut base = open(site).state().unwrap().map_or_else(Index::empty, |(_, index)| index);
    open(site).mark_damage(&mut base).unwrap();
    let mut exporter =
        Exporter::since(base, VOLUMES.map(|name| (name.to_owned(), site.join(name))));
    let mut stream = Vec::new();
    for is_last in [false, true] {
        write();
        exporter.pass(&mut stream, &Pass { is_last, ..Pass::default() }).unwrap();
    }
    let index = exporter.finish(&mut stream).unwrap();
    index.write(&mut stream).unwrap();
    stream
}

/// Stages and commits a stream, and dies after this many steps of applying it.
fn receive(site: &Path, mut stream: &[u8], time: u64, mut steps: u64) -> io::Result<()> {
    let standby = open(site);
    let (index, _) = standby.stage_if_changed(&mut stream, &names())?;
    let Some(index) = index else { return standby.confirm(time) };
    standby.commit(time, &index, &mut || {
        steps = steps.checked_sub(1).ok_or(io::ErrorKind::ConnectionAborted)?;
        Ok(())
    })
}

fn seal(site: &Path) -> io::Result<Option<u64>> {
    open(site).seal(&|name| Ok(site.join("sealed").join(name)))
}

#[test]
fn standby_has_the_last_whole_stream_wherever_it_is_cut() {
    let mut crashes = 0;
    for seed in 0..30 {
        let (dir, rng, mut expected) = (site(), &mut Rng::new(seed), None);
        let site = dir.path();
        for time in 0..6 {
            let stream = delta(site, || {
                for name in VOLUMES.repeat(25) {
                    let _ = change(&site.join(name), rng);
                }
            });
            if rng.below(4) == 0 {
                let cut = rng.below(stream.len() as u64) as usize;
                assert!(receive(site, &stream[..cut], time, u64::MAX).is_err(), "seed {seed}");
                continue;
            }
            if let Err(e) = receive(site, &stream, time, rng.below(70)) {
                assert_eq!(e.kind(), io::ErrorKind::ConnectionAborted, "seed {seed}: {e}");
                crashes += 1;
            }
            expected = Some((time, VOLUMES.map(|name| listing(&site.join(name)))));
        }
        for _ in 0..2 {
            let copies =
                |time| (time, VOLUMES.map(|name| listing(&site.join("sealed").join(name))));
            assert_eq!(seal(site).unwrap().map(copies), expected, "seed {seed}");
        }
    }
    assert!(crashes > 10, "{crashes}");
}

#[test]
fn rotation_survives_a_crash_at_every_step() {
    for steps in 0.. {
        let dir = site();
        let (site, rows) = (dir.path(), dir.path().join("rows"));
        fs::create_dir(rows.join("log")).unwrap();
        fs::write(rows.join("log/1"), "old").unwrap();
        receive(site, &delta(site, || {}), 1, u64::MAX).unwrap();
        fs::rename(rows.join("log"), rows.join("archive")).unwrap();
        fs::write(rows.join("log"), "new").unwrap();
        let received = receive(site, &delta(site, || {}), 2, steps);
        assert_eq!(seal(site).unwrap(), Some(2));
        assert_eq!(listing(&site.join("sealed/rows")), listing(&rows), "{steps}");
        if received.is_ok() {
            assert!(receive(site, &delta(site, || {}), 3, u64::MAX).is_err());
            break;
        }
    }
}

#[test]
fn delta_has_only_changed_blocks_and_a_damaged_copy_is_not_used() {
    let dir = site();
    let (site, file) = (dir.path(), File::create(dir.path().join("rows/table")).unwrap());
    file.write_all_at(&vec![1; 8 * BLOCK_BYTES], 0).unwrap();
    receive(site, &delta(site, || {}), 1, u64::MAX).unwrap();
    assert_eq!(Vec::from_iter(open(site).state().unwrap().unwrap().1.empty_volumes()), ["files"]);
    file.write_all_at(b"row", 3 * BLOCK_BYTES as u64).unwrap();
    let stream = delta(site, || {});
    assert_eq!(stream.len() / BLOCK_BYTES, 1);
    fs::write(site.join("standby/trees/1/table"), "").unwrap();
    assert!(receive(site, &stream, 2, u64::MAX).is_err());
    fs::remove_file(site.join("standby/trees/1/table")).unwrap();
    assert!(receive(site, &stream, 2, u64::MAX).is_err());
    assert!(seal(site).is_err() && !site.join("sealed").exists());
}

#[test]
fn stream_without_changes_only_advances_the_time_of_an_existing_copy() {
    let dir = site();
    let (site, mut unchanged) = (dir.path(), Vec::new());
    Exporter::new([]).finish(&mut unchanged).unwrap().write(&mut unchanged).unwrap();
    assert!(receive(site, &unchanged, 1, u64::MAX).is_err());
    fs::write(site.join("rows/table"), "row").unwrap();
    receive(site, &delta(site, || {}), 2, u64::MAX).unwrap();
    receive(site, &unchanged, 3, u64::MAX).unwrap();
    assert_eq!(seal(site).unwrap(), Some(3));
    assert_eq!(listing(&site.join("sealed/rows")), listing(&site.join("rows")));
    assert!(receive(site, &unchanged, 4, u64::MAX).is_err());
    assert_eq!(open(site).time().unwrap(), Some(3));
}

#[test]
fn verified_stream_repairs_blocks_and_holes_of_unchanged_files() {
    // The source needs a file system whose times are trusted.
    let (dir, source) = (site(), tempfile::tempdir().unwrap());
    let (site, rows) = (dir.path(), source.path());
    let (block, copy) = (BLOCK_BYTES as u64, site.join("standby/trees/1"));
    let table = File::create(rows.join("table")).unwrap();
    table.write_all_at(&vec![1; 4 * BLOCK_BYTES], block).unwrap();
    fs::hard_link(rows.join("table"), rows.join("link")).unwrap();
    let update = || -> io::Result<(bool, usize)> {
        let mut base = open(site).state()?.map_or_else(Index::empty, |(_, index)| index);
        let is_damaged = open(site).verify(&mut base, &mut || Ok(()))?;
        let dirs = names().into_iter().zip([site.join("files"), rows.to_owned()]);
        let (mut exporter, mut stream) = (Exporter::since(base, dirs), Vec::<u8>::new());
        let began = SystemTime::now() + Duration::from_secs(60);
        exporter.pass(&mut stream, &Pass { began, is_last: true, ..Pass::default() })?;
        exporter.finish(&mut stream)?.write(&mut stream)?;
        receive(site, &stream, 1, u64::MAX).map(|()| (is_damaged, stream.len() / BLOCK_BYTES))
    };
    assert_eq!(update().unwrap(), (false, 4));
    let damaged = File::options().write(true).open(copy.join("table")).unwrap();
    for offset in [0, 2 * block] {
        damaged.write_all_at(b"rot", offset).unwrap();
    }
    assert_eq!([update().unwrap(), update().unwrap()], [(true, 2), (false, 0)]);
    assert!(fs::read(copy.join("link")).unwrap() == fs::read(rows.join("link")).unwrap());
    fs::write(copy.join("stray"), "").unwrap();
    assert!(update().is_err());
}

#[test]
fn next_stream_repairs_a_damaged_copy() {
    let dir = site();
    let (site, rows, copy) =
        (dir.path(), dir.path().join("rows"), dir.path().join("standby/trees/1"));
    fs::create_dir(rows.join("log")).unwrap();
    for name in ["log/1", "table", "dropped"] {
        fs::write(rows.join(name), name).unwrap();
    }
    receive(site, &delta(site, || {}), 1, u64::MAX).unwrap();
    let is_damaged = || {
        let standby = open(site);
        let (_, mut index) = standby.state().unwrap().unwrap();
        standby.mark_damage(&mut index).unwrap()
    };
    assert!(!is_damaged());
    fs::remove_dir_all(copy.join("log")).unwrap();
    for name in ["table", "dropped"] {
        fs::write(copy.join(name), "").unwrap();
    }
    fs::remove_file(rows.join("dropped")).unwrap();
    assert!(is_damaged());
    receive(site, &delta(site, || {}), 2, u64::MAX).unwrap();
    assert_eq!(seal(site).unwrap(), Some(2));
    assert_eq!(listing(&site.join("sealed/rows")), listing(&rows));
}
