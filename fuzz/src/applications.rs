//! The entry points for what users bring with an application: archives, copies of volumes, and
//! Compose files.

use std::io::Cursor;
use synod_compose::{Input, PathKind};
use synod_volume_archive::{Spooled, extract, from_tar};

/// Imports the bytes as a tar archive, whose reader also unpacks images. Headers get valid checksums
/// first, so that mutations reach their fields.
pub fn tar(data: &[u8]) -> bool {
    let mut archive = data.to_vec();
    let mut stream = Vec::new();
    for header in archive.chunks_exact_mut(512).filter(|block| block[257..].starts_with(b"ustar")) {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    }
    let is_read = from_tar(&archive[..], "data", 0, &mut stream).is_ok();
    let is_whole = apply(&stream);
    assert!(is_read || !is_whole, "a refused archive has filled a volume");
    is_whole
}

/// Applies the bytes as a volume's stream, with a valid checksum.
pub fn volume(data: &[u8]) -> bool {
    let records = &data[..data.len().saturating_sub(8)];
    apply(&[records, &xxhash_rust::xxh3::xxh3_64(records).to_le_bytes()].concat())
}

/// Exports a stream as an archive, and extracts it. Nothing may appear beside the volume.
fn apply(stream: &[u8]) -> bool {
    if let Ok(spooled) = Spooled::read(stream, tempfile::tempfile().expect("a spool")) {
        // The archive may not fit, because it spells out holes.
        let _ = spooled.write_tar(Cursor::new(&mut [0; 1 << 16][..]));
    }
    // An extraction ends by syncing its file system, which is quick in memory.
    let parent =
        tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory");
    let dir = parent.path().join("volume");
    std::fs::create_dir(&dir).expect("a directory");
    let result = extract(stream, &[("data".into(), dir)].into(), &mut || Ok(()));
    assert_eq!(parent.path().read_dir().expect("a listing").count(), 1, "a path left the volume");
    result.is_ok()
}

/// Reads the bytes as a Compose file. After a NUL byte comes `.env`, and after another the text of
/// every file that it includes or extends.
pub fn compose(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let mut parts = text.split('\0').map(str::to_owned);
    let file = parts.next();
    let env = parts.next();
    let other = parts.next();
    let project = synod_compose::read(&Input {
        files: &[("compose.yaml".into(), file.unwrap_or_default())],
        directory: "/shop",
        project_name: None,
        profiles: &[],
        environment: &Default::default(),
        env_files: &[(".env".into(), env.unwrap_or_default())],
        read_file: &|path| Ok(other.clone().filter(|_| !path.ends_with(".env"))),
        path_kind: &|path| if path.contains('.') { PathKind::File } else { PathKind::Directory },
    });
    project.findings.refused.is_empty()
}
