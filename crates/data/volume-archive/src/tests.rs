//! Whole streams, from one directory to another.

mod incremental;
mod standby;

use crate::format::{Attributes, BLOCK_BYTES, Encoder, Record};
use crate::{Exporter, Pass, Spooled, extract, from_tar};
use rustix::fs::{CWD, FileType, Mode, XattrFlags, lremovexattr, lsetxattr, mknodat};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_base::Rng;
use tempfile::{TempDir, tempdir};

/// Describes everything that a copy must preserve.
fn listing(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut first_paths = BTreeMap::new();
    let mut waiting = std::collections::BTreeSet::from([PathBuf::new()]);
    while let Some(path) = waiting.pop_first() {
        let real = root.join(&path);
        let file = real.symlink_metadata().unwrap();
        if file.is_dir() {
            waiting.extend(fs::read_dir(&real).unwrap().map(|e| path.join(e.unwrap().file_name())));
        }
        let content = file.is_file().then(|| {
            let first = first_paths.entry(file.ino()).or_insert(path.clone()).clone();
            (first, xxhash_rust::xxh3::xxh3_64(&fs::read(&real).unwrap()))
        });
        let time = file.modified().unwrap();
        let target = fs::read_link(&real).ok();
        found.insert(
            path,
            format!("{:o} {} {time:?} {target:?} {content:?}", file.mode(), file.uid()),
        );
    }
    found
}

fn extracted(stream: &[u8]) -> io::Result<TempDir> {
    let copy = tempdir()?;
    extract(stream, &[("data".into(), copy.path().into())].into(), &mut || Ok(())).map(|()| copy)
}

/// Returns an ACL that lets one more user read, in the kernel's format.
fn acl(user: u32) -> Vec<u8> {
    let entries = [(0x01, 7, 0), (0x02, 4, user), (0x04, 5, 0), (0x10, 5, 0), (0x20, 0, 0)];
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
    [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect()
}

fn output(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Returns what rsync would change in a copy. It ignores fractions of seconds, which tar lacks.
fn differences(source: &Path, copy: &Path) -> String {
    let mut rsync = Command::new("rsync");
    rsync.args(["-naHAXci", "--delete", "--numeric-ids"]).args([source.join(""), copy.join("")]);
    String::from_utf8_lossy(&output(&mut rsync)).into_owned()
}

fn gnu_tar(dir: &Path, args: &[&str]) -> Vec<u8> {
    output(Command::new("tar").args(args).current_dir(dir))
}

fn imported(archive: &[u8]) -> io::Result<TempDir> {
    let mut stream = Vec::new();
    from_tar(archive, "data", 0, &mut stream).and_then(|()| extracted(&stream))
}

/// Makes a random change. Many fail, because their paths have the wrong type.
fn change(root: &Path, rng: &mut Rng) -> io::Result<()> {
    let mut path = || {
        let names: [&[u8]; 3] = [b"a", b".wh.b", b"\xff\n"];
        (0..=rng.below(3)).fold(root.to_owned(), |path, _| {
            path.join(OsStr::from_bytes(names[rng.below(3) as usize]))
        })
    };
    let (path, other) = (path(), path());
    let offset = rng.below(3 * BLOCK_BYTES as u64);
    // Opening a FIFO only for writing would block.
    let open = || File::options().create(true).truncate(false).read(true).write(true).open(&path);
    let set = |name: &str, value: &[u8]| Ok(lsetxattr(&path, name, value, XattrFlags::empty())?);
    let name = ["user.type", "user.a=b%3D"][rng.below(2) as usize];
    let id = rng.below(3) as u32 * 5_000_005;
    match rng.below(20) {
        0..3 => open()?.write_all_at(&rng.below(u64::MAX).to_le_bytes(), offset),
        3 => open()?.set_len(offset),
        4 => open()?.write_all_at(&vec![0; 2 * BLOCK_BYTES], 0),
        5 | 6 => fs::create_dir_all(path),
        7 => fs::rename(path, other),
        8 => fs::hard_link(other, path),
        9 => symlink("missing/target", path),
        10 => {
            fs::set_permissions(path, PermissionsExt::from_mode(0o700 | rng.below(0o10_000) as u32))
        }
        11 | 12 => set(name, &b"two\nlines\0"[..rng.below(11) as usize]),
        13 => Ok(lremovexattr(&path, name)?),
        14 => set("system.posix_acl_access", &acl(id)),
        15 => set("system.posix_acl_default", &acl(id)),
        // Version 2, with CAP_NET_BIND_SERVICE.
        16 if path.is_file() => set(
            "security.capability",
            [2 << 24, 1 << 10, 0, 0, 0].map(u32::to_le_bytes).as_flattened(),
        ),
        17 => lchown(path, Some(id), Some(id + 1)),
        18 => Ok(mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0)?),
        _ => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(path)),
    }
}

/// Changes the directory while a pass reads it.
struct Interfering<'a> {
    stream: &'a mut Vec<u8>,
    root: &'a Path,
    rng: &'a mut Rng,
}

impl io::Write for Interfering<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = change(self.root, self.rng);
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn copy_equals_the_directory_at_the_last_pass() {
    synod_testkit::require_program("rsync", "apt-get install rsync");
    let seeds = if std::env::var_os("TEST_SHORT").is_some() { 15 } else { 60 };
    for seed in 0..seeds {
        let source = tempdir().unwrap();
        let rng = &mut Rng::new(seed);
        let mut stream = Vec::new();
        let root = source.path();
        let mut exporter = Exporter::new([("data".into(), source.path().into())]);
        if seed % 2 == 0 {
            exporter.watch();
        }
        for _ in 0..3 {
            (0..60).for_each(|_| drop(change(root, rng)));
            exporter
                .pass(&mut Interfering { stream: &mut stream, root, rng }, &Pass::default())
                .unwrap();
        }
        exporter.pass(&mut stream, &Pass { is_last: true, ..Pass::default() }).unwrap();
        exporter.finish(&mut stream).unwrap();
        let copy = extracted(&stream).unwrap();
        assert_eq!(listing(copy.path()), listing(root), "seed {seed}");
        assert_eq!(differences(root, copy.path()), "", "seed {seed}");
        let gnu_archive = gnu_tar(root, &["-c", "--xattrs", "--sparse", "."]);
        for archive in [to_tar(&stream), gnu_archive] {
            assert_eq!(differences(root, imported(&archive).unwrap().path()), "", "seed {seed}");
        }
    }
}

#[test]
fn acls_and_attributes_pass_through_gnu_tar() {
    synod_testkit::require_program("rsync", "apt-get install rsync");
    let [source, copy, scratch] = [(); 3].map(|()| tempdir().unwrap());
    let file = source.path().join("long name ".repeat(20));
    fs::write(&file, "row").unwrap();
    for (name, value) in [("user.type", b"a\nb".to_vec()), ("system.posix_acl_access", acl(10))] {
        lsetxattr(&file, name, &value, XattrFlags::empty()).unwrap();
    }
    let mut exporter = Exporter::new([("data".into(), source.path().into())]);
    let mut stream = Vec::new();
    exporter.pass(&mut stream, &Pass::default()).unwrap();
    exporter.finish(&mut stream).unwrap();
    let archive = scratch.path().join("data.tar");
    fs::write(&archive, to_tar(&stream)).unwrap();
    gnu_tar(copy.path(), &["-xpf", archive.to_str().unwrap(), "--xattrs", "--xattrs-include=*"]);
    assert_eq!(differences(source.path(), copy.path()), "");
    let error = imported(&gnu_tar(source.path(), &["-c", "--acls", "."])).unwrap_err();
    assert!(error.to_string().contains("tar --xattrs"), "{error}");
}

#[test]
fn holes_take_neither_space_nor_time() {
    let source = tempdir().unwrap();
    File::create(source.path().join("disk")).unwrap().write_all_at(b"end", 1 << 40).unwrap();
    let copy = imported(&gnu_tar(source.path(), &["-c", "--sparse", "."])).unwrap();
    let file = copy.path().join("disk").metadata().unwrap();
    assert!(file.len() == (1 << 40) + 3 && file.blocks() < 4_096, "{file:?}");
}

fn to_tar(stream: &[u8]) -> Vec<u8> {
    let mut archive = Vec::new();
    Spooled::read(stream, tempfile::tempfile().unwrap()).unwrap().write_tar(&mut archive).unwrap();
    archive
}

#[test]
fn archive_that_is_cut_off_or_leaves_the_volume_is_refused() {
    let import = |archive: &[u8]| from_tar(archive, "data", 0, &mut Vec::new());
    let file = Record::Entry(b"ab/file".into(), with_mode(0o100_600));
    let archive = to_tar(&stream_of([file, Record::Data(0, vec![1; 600]), Record::Close(600)]));
    import(&archive).unwrap();
    for length in (0..=archive.len() - 1_024).step_by(256) {
        assert!(import(&archive[..length]).is_err(), "{length}");
    }
    let mut header = tar::Header::from_byte_slice(&archive[512..1_024]).clone();
    header.as_old_mut().name[..2].copy_from_slice(b"..");
    header.set_cksum();
    let error = import(&[header.as_bytes(), &archive[1_024..]].concat()).unwrap_err();
    assert!(error.to_string().contains("leaves the volume"), "{error}");
}

#[test]
fn later_pass_sends_only_changed_blocks_and_rereads_mapped_files() {
    let source = tempdir().unwrap();
    let file = File::create(source.path().join("table")).unwrap();
    file.write_all_at(&vec![1; 8 * BLOCK_BYTES], 0).unwrap();
    file.set_len(1 << 40).unwrap();
    let mut exporter = Exporter::new([("data".into(), source.path().into())]);
    let mut bytes_of = |pass: Pass| {
        let mut stream = Vec::new();
        exporter
            .pass(&mut stream, &Pass { began: incremental::next_tick().began, ..pass })
            .unwrap();
        stream.len()
    };
    assert_eq!(bytes_of(Pass::default()) / BLOCK_BYTES, 8);
    let unchanged = bytes_of(Pass::default());
    let mapped = || Pass { mapped: [file.metadata().unwrap().ino()].into(), ..Pass::default() };
    assert!((unchanged + 1..1_000).contains(&bytes_of(mapped())));
    file.write_all_at(b"row", 3 * BLOCK_BYTES as u64).unwrap();
    assert_eq!(bytes_of(mapped()) / BLOCK_BYTES, 1);
    let late = Pass { deadline: Some(std::time::Instant::now()), ..mapped() };
    assert_eq!(exporter.pass(&mut Vec::new(), &late).unwrap_err().kind(), io::ErrorKind::TimedOut);
}

fn stream_of(records: impl IntoIterator<Item = Record>) -> Vec<u8> {
    let mut encoder = Encoder::default();
    let mut stream = Vec::new();
    let head = [Record::Volume("data".into()), Record::Entry(Vec::new(), with_mode(0o040_700))];
    for record in head.into_iter().chain(records).chain([Record::End]) {
        encoder.write(&mut stream, &record).unwrap();
    }
    stream
}

fn with_mode(mode: u32) -> Attributes {
    Attributes { mode, ..Attributes::default() }
}

#[test]
fn damaged_stream_is_refused() {
    let file = Record::Entry("a".into(), with_mode(0o100_600));
    let stream = stream_of([file, Record::Data(0, "row".into()), Record::Close(3)]);
    assert_eq!(fs::read(extracted(&stream).unwrap().path().join("a")).unwrap(), b"row");
    for length in 0..stream.len() {
        assert!(extracted(&stream[..length]).is_err(), "cut at {length}");
    }
    let position = stream.windows(3).position(|bytes| bytes == b"row").unwrap();
    let altered = [&stream[..position], b"wor", &stream[position + 3..]].concat();
    assert!(extracted(&altered).unwrap_err().to_string().contains("wrong checksum"));
}

#[test]
fn links_lead_neither_side_out_of_the_volume() {
    let outside = tempdir().unwrap();
    let source = tempdir().unwrap();
    fs::write(outside.path().join("secret"), "private").unwrap();
    let before = listing(outside.path());
    let link = |name: &str, target: PathBuf| {
        let target = target.as_os_str().as_bytes().into();
        Record::Entry(name.into(), Attributes { target, ..with_mode(0o120_777) })
    };
    let links = [link("dir", outside.path().into()), link("file", outside.path().join("secret"))];
    for record in [
        Record::Entry("dir/new".into(), with_mode(0o100_600)),
        Record::Entry("../new".into(), with_mode(0o100_600)),
        Record::Patch("file".into(), with_mode(0o100_600)),
        Record::Link("stolen".into(), "dir/secret".into()),
    ] {
        assert!(extracted(&stream_of(links.iter().cloned().chain([record]))).is_err());
    }
    extracted(&stream_of(links.into_iter().chain([Record::Remove("dir/secret".into())]))).unwrap();
    assert_eq!(listing(outside.path()), before);

    symlink(outside.path(), source.path().join("dir")).unwrap();
    let mut stream = Vec::new();
    Exporter::new([("data".into(), source.path().into())])
        .pass(&mut stream, &Pass::default())
        .unwrap();
    assert!(!stream.windows(6).any(|bytes| bytes == b"secret"));
}
