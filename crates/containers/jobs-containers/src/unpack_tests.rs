use super::*;
use flate2::write::GzEncoder;
use std::os::unix::fs::MetadataExt;
use synod_testkit::require_root;
use synod_volume_archive::tar_reader::PATH_MAX;
use tar::{Builder, Header};

/// The modification time of every entry.
const MODIFIED: u64 = 1_600_000_000;

/// Builds a layer from entries of path, type, and content or link target.
pub(crate) fn archive_of(files: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (path, kind, content) in files {
        let mut header = Header::new_gnu();
        let name = path.as_bytes();
        // Write the name directly to bypass validation, as a malicious layer would.
        header.as_old_mut().name[..name.len()].copy_from_slice(name);
        header.set_entry_type(*kind);
        header.set_mode(0o750);
        header.set_uid(33);
        header.set_gid(34);
        header.set_mtime(MODIFIED);
        let is_link = [EntryType::Link, EntryType::Symlink].contains(kind);
        header.set_size(if is_link { 0 } else { content.len() as u64 });
        if is_link {
            header.as_old_mut().linkname[..content.len()].copy_from_slice(content.as_bytes());
        }
        header.set_cksum();
        let content = if is_link { "" } else { content };
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

pub(crate) fn descriptor(file: &[u8]) -> Descriptor {
    let mut sum = Context::new(&SHA256);
    sum.update(file);
    let digest = Digest::from_sha256(sum.finish().as_ref());
    let size = file.len() as u64;
    Descriptor { media_type: String::new(), digest, size, platform: None, urls: Vec::new() }
}

fn unpack(root: &Path, file: &[u8]) -> io::Result<()> {
    apply_layer(Target::dir(root), &descriptor(file), file, &mut 1_000_000)
}

/// Returns whether the test runs as root, which `chown` requires.
fn is_root() -> bool {
    std::fs::metadata("/proc/self").is_ok_and(|about| about.uid() == 0)
}

use EntryType::{Directory, Link, Regular, Symlink};

#[test]
fn upper_layers_override_lower_layers() {
    require_root("give files to their owners");
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let text = |name: &str| std::fs::read_to_string(path(name)).ok();
    let lowest = archive_of(&[
        ("./", Directory, ""),
        ("usr/lib/a", Regular, "a"),
        ("usr/lib/b", Regular, "b"),
        ("lib", Symlink, "usr/lib"),
        ("all/x/y", Regular, "y"),
        ("all/z", Regular, "z"),
        ("was/folder", Regular, "f"),
        ("hard", Link, "/usr/lib/a"),
    ]);
    unpack(root.path(), &lowest).unwrap();
    let metadata = std::fs::metadata(path("usr/lib/a")).unwrap();
    assert_eq!((metadata.mode() & 0o7777, metadata.uid(), metadata.gid()), (0o750, 33, 34));
    assert_eq!(metadata.nlink(), 2);
    let next = archive_of(&[
        // Through a symlink from the lower layer.
        ("lib/c", Regular, "c"),
        ("usr/lib/.wh.b", Regular, ""),
        ("all/x/new", Regular, "new"),
        ("all/.wh..wh..opq", Regular, ""),
        ("was", Regular, "now a file"),
        ("none/.wh.x", Regular, ""),
    ]);
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    io::Write::write_all(&mut packed, &next).unwrap();
    unpack(root.path(), &packed.finish().unwrap()).unwrap();
    assert_eq!(text("usr/lib/c").as_deref(), Some("c"));
    assert_eq!((text("usr/lib/b"), text("all/x/y"), text("all/z")), (None, None, None));
    assert_eq!(text("all/x/new").as_deref(), Some("new"));
    assert_eq!(text("was").as_deref(), Some("now a file"));
    assert_eq!(text("hard").as_deref(), Some("a"));
    assert!(!path("none").exists());
}

#[test]
fn unpacking_never_writes_outside_the_root() {
    require_root("give files to their owners");
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path().join("image");
    let outside = temp_dir.path().join("outside");
    std::fs::create_dir_all(&outside).unwrap();
    std::fs::write(outside.join("file"), "mine").unwrap();
    let to = outside.display().to_string();
    for (layer, refused) in [
        (archive_of(&[("../outside/file", Regular, "x")]), true),
        (archive_of(&[("a/../../outside/file", Regular, "x")]), true),
        (archive_of(&[("hard", Link, "../outside/file")]), true),
        (archive_of(&[("hard", Link, &format!("{to}/file"))]), true),
        // These resolve inside the image, where the target is another directory or does not exist.
        (archive_of(&[("l", Symlink, &to), ("l/file", Regular, "x")]), true),
        (archive_of(&[("l", Symlink, "../outside"), ("l/.wh.file", Regular, "")]), false),
        (archive_of(&[("l", Symlink, "../outside"), ("l/.wh..wh..opq", Regular, "")]), false),
        (archive_of(&[("l", Symlink, &format!("{to}/file")), ("l", Regular, "x")]), false),
        (archive_of(&[("d/.wh...", Regular, "")]), false),
        (archive_of(&[("/outside/file", Regular, "x")]), false),
    ] {
        std::fs::create_dir_all(&root).unwrap();
        let done = unpack(&root, &layer);
        assert_eq!(done.is_err(), refused, "{done:?}");
        let file = std::fs::read_to_string(outside.join("file"));
        assert_eq!(file.ok().as_deref(), Some("mine"));
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 1);
        std::fs::remove_dir_all(&root).expect("the directory is removed");
    }
}

#[test]
fn corrupt_oversized_or_truncated_layers_are_rejected() {
    require_root("give files to their owners");
    let root = tempfile::tempdir().unwrap();
    let file = archive_of(&[("a", Regular, "12345")]);
    let mut other = descriptor(&file);
    other.digest = Digest::from_sha256(&[0; 32]);
    let error =
        apply_layer(Target::dir(root.path()), &other, &*file, &mut 100).expect_err("other bytes");
    assert!(error.to_string().contains("digest mismatch"), "{error}");
    let error = apply_layer(Target::dir(root.path()), &descriptor(&file), &*file, &mut 4)
        .expect_err("too large");
    assert!(error.to_string().contains("GiB"), "{error}");
    let truncated = &file[..514];
    assert!(unpack(root.path(), truncated).is_err());
}

#[test]
fn oversized_names_are_refused_with_a_short_error() {
    for (kind, length, limit) in [
        (EntryType::GNULongName, PATH_MAX + 1, "4096 bytes"),
        (EntryType::GNULongLink, PATH_MAX + 1, "4096 bytes"),
        (EntryType::GNULongName, 2 << 20, "1 MiB"),
        (EntryType::XHeader, 2 << 20, "1 MiB"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let name = "x".repeat(length);
        let file = archive_of(&[("././@LongLink", kind, name.as_str()), ("a", Symlink, "b")]);
        let error = unpack(root.path(), &file).expect_err("too long").to_string();
        assert!(error.contains(limit) && error.len() < 100, "{kind:?}: {error:.200}");
    }
}

#[test]
fn file_contents_do_not_count_as_headers() {
    let root = tempfile::tempdir().unwrap();
    let content = "x".repeat(2 << 20);
    let file = archive_of(&[("a", Regular, content.as_str()), ("b", Regular, "b")]);
    let done = apply_layer(Target::dir(root.path()), &descriptor(&file), &*file, &mut (4 << 20));
    // Only root can give the file to its owner, which happens after it is written.
    assert_eq!(done.is_ok(), is_root(), "{done:?}");
    assert_eq!(std::fs::metadata(root.path().join("a")).unwrap().len(), 2 << 20);
}

#[test]
fn files_links_fifos_and_directories_keep_their_times() {
    require_root("give files to their owners");
    let root = tempfile::tempdir().unwrap();
    // The FIFO's device numbers are blank.
    let entries = [
        ("d", Directory, ""),
        ("d/file", Regular, "x"),
        ("d/link", Symlink, "missing"),
        ("d/fifo", EntryType::Fifo, ""),
    ];
    unpack(root.path(), &archive_of(&entries)).unwrap();
    for (path, ..) in entries {
        let metadata = std::fs::symlink_metadata(root.path().join(path)).unwrap();
        assert_eq!(metadata.mtime(), MODIFIED as i64, "{path}");
    }
}

#[test]
fn whiteouts_spare_their_own_layer() {
    require_root("give files to their owners");
    let root = tempfile::tempdir().unwrap();
    unpack(root.path(), &archive_of(&[("d/old", Regular, "")])).unwrap();
    let upper = archive_of(&[
        ("file", Regular, ""),
        (".wh.file", Regular, ""),
        ("d/new", Regular, ""),
        (".wh.d", Regular, ""),
    ]);
    unpack(root.path(), &upper).unwrap();
    let exists = ["file", "d/new", "d/old"].map(|path| root.path().join(path).exists());
    assert_eq!(exists, [true, true, false]);
}
