//! Standbys whose streams are cut off, and whose node dies while it applies them.

use super::{change, listing};
use crate::format::BLOCK_BYTES;
use crate::{Exporter, Index, Pass, Scrub, StandbyDir, is_damage};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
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
    StandbyDir::open(&site.join("standby"))?.seal(&|name| Ok(site.join("sealed").join(name)))
}

/// Takes the smallest step of the verification, as a new process would. Returns whether a round has ended.
fn scrub_step(site: &Path) -> io::Result<bool> {
    let standby = StandbyDir::open(&site.join("standby"))?;
    let mut scrub = standby.last_scrub()?;
    standby.scrub(&mut scrub, 7, &mut |_| false)?;
    Ok(scrub.ended_ms.is_some())
}

/// Finishes a round, and returns the number of its steps.
fn scrub_round(site: &Path) -> io::Result<usize> {
    for steps in 1..1_000 {
        if scrub_step(site)? {
            return Ok(steps);
        }
    }

    panic!("the round does not end")
}

fn repair(site: &Path) {
    let standby = StandbyDir::open_for_repair(&site.join("standby"), &names()).unwrap();
    let (_, mut base) = standby.state().unwrap().unwrap();
    assert!(standby.verify(&mut base, &mut || Ok(())).unwrap());
    drop(standby);

    let mut exporter =
        Exporter::since(base, VOLUMES.map(|name| (name.to_owned(), site.join(name))));
    let mut stream = Vec::<u8>::new();
    exporter.pass(&mut stream, &Pass { is_last: true, ..Pass::default() }).unwrap();
    exporter.finish(&mut stream).unwrap().write(&mut stream).unwrap();
    receive(site, &stream, 2, u64::MAX).unwrap();

    assert!(seal(site).is_err(), "the flag outlasts a stream");
    open(site).clear_flag().unwrap();
}

fn overwrite(path: &Path, offset: usize) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all_at(b"rot", offset as u64)
}

/// Returns a site with a copy. Its `table` has a hole, three whole blocks and a short one.
fn copied_site() -> TempDir {
    let dir = site();
    let rows = dir.path().join("rows");
    let table = File::create(rows.join("table")).unwrap();
    table.write_all_at(&vec![1; 3 * BLOCK_BYTES + 9], BLOCK_BYTES as u64).unwrap();
    fs::hard_link(rows.join("table"), rows.join("twin")).unwrap();
    symlink("table", rows.join("latest")).unwrap();
    fs::create_dir(rows.join("log")).unwrap();

    receive(dir.path(), &delta(dir.path(), || {}), 1, u64::MAX).unwrap();
    dir
}

#[test]
fn damage_is_found_and_blocks_the_seal_until_it_is_repaired() {
    type Harm = fn(&Path) -> io::Result<()>;
    let cases: [(&str, Harm); 10] = [
        ("a block", |copy| overwrite(&copy.join("table"), 2 * BLOCK_BYTES)),
        ("the short block", |copy| overwrite(&copy.join("table"), 4 * BLOCK_BYTES)),
        ("data in a hole", |copy| overwrite(&copy.join("table"), 0)),
        ("holes for data", |copy| {
            File::create(copy.join("table"))?.set_len(4 * BLOCK_BYTES as u64 + 9)
        }),
        ("a stray", |copy| fs::write(copy.join("log/stray"), "")),
        ("a lost volume", |copy| fs::remove_dir_all(copy)),
        ("the index", |copy| overwrite(&copy.join("../../state"), 24)),
        ("a lost index", |copy| fs::remove_file(copy.join("../../state"))),
        ("a symbolic link", |copy| {
            fs::remove_file(copy.join("latest"))?;
            symlink("other", copy.join("latest"))
        }),
        ("a hard link", |copy| {
            fs::remove_file(copy.join("twin"))?;
            fs::copy(copy.join("table"), copy.join("twin")).map(drop)
        }),
    ];

    for (name, harm) in cases {
        let dir = copied_site();
        let site = dir.path();
        assert_eq!(open(site).last_scrub().unwrap().verified_ms, None);
        assert!(scrub_round(site).unwrap() > 8, "a step ends at each block and each entry");
        assert_eq!(open(site).last_scrub().unwrap().verified_ms, Some(7));

        harm(&site.join("standby/trees/1")).unwrap();
        assert!(is_damage(&scrub_round(site).expect_err(name)), "{name}");
        assert!(seal(site).is_err() && !site.join("sealed").exists(), "{name}");

        repair(site);
        scrub_round(site).expect(name);
        assert_eq!(seal(site).expect(name), Some(2));
        assert_eq!(listing(&site.join("sealed/rows")), listing(&site.join("rows")), "{name}");
    }
}

#[test]
fn damaged_copy_can_be_salvaged() {
    let dir = copied_site();
    let site = dir.path();
    fs::remove_dir(site.join("standby/trees/1/log")).unwrap();
    assert!(seal(site).is_err());

    open(site).salvage(&|name| Ok(site.join("sealed").join(name))).unwrap();
    assert!(site.join("sealed/rows/table").exists());
    assert!(seal(site).is_err());
}

#[test]
fn standby_has_the_last_whole_stream_wherever_it_is_cut() {
    let mut crashes = 0;
    for seed in 0..30 {
        let dir = site();
        let rng = &mut Rng::new(seed);
        let mut expected = None;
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

            // Neither a round that spans streams nor one after a crash raises an alarm.
            for _ in 0..3 {
                scrub_step(site).unwrap();
            }
            if time % 3 == 2 {
                open(site).scrub(&mut Scrub::default(), 7, &mut |_| true).unwrap();
            }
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
        let site = dir.path();
        let rows = dir.path().join("rows");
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
    let site = dir.path();
    let file = File::create(dir.path().join("rows/table")).unwrap();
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
    let site = dir.path();
    let mut unchanged = Vec::new();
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
    let dir = site();
    let source = tempfile::tempdir().unwrap();
    let site = dir.path();
    let rows = source.path();
    let block = BLOCK_BYTES as u64;
    let copy = site.join("standby/trees/1");
    let table = File::create(rows.join("table")).unwrap();
    table.write_all_at(&vec![1; 4 * BLOCK_BYTES], block).unwrap();
    fs::hard_link(rows.join("table"), rows.join("link")).unwrap();
    let update = || -> io::Result<(bool, usize)> {
        let mut base = open(site).state()?.map_or_else(Index::empty, |(_, index)| index);
        let is_damaged = open(site).verify(&mut base, &mut || Ok(()))?;
        let dirs = names().into_iter().zip([site.join("files"), rows.to_owned()]);
        let mut exporter = Exporter::since(base, dirs);
        let mut stream = Vec::<u8>::new();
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
    assert_eq!(update().unwrap(), (true, 0));
    assert!(!copy.join("stray").exists());
}

#[test]
fn next_stream_repairs_a_damaged_copy() {
    let dir = site();
    let site = dir.path();
    let rows = dir.path().join("rows");
    let copy = dir.path().join("standby/trees/1");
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
