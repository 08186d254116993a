//! Tells the files that a dump has loaded from those that the service writes by itself. It is pure.
//!
//! A census is taken before the load, after it, and again after the service was left alone for a while.

use super::census::Effect;
use flate2::read::MultiGzDecoder;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

/// Prints the size of each directory on its input, and then the hash of each file. A running service may
/// delete files meanwhile, so errors do not count.
pub(super) const SCRIPT: &str = r#"for tool in du find md5sum; do command -v $tool >/dev/null || exit 77; done
set --; while IFS= read -r dir; do set -- "$@" "$dir"; done
du -sk "$@"; find "$@" -type f -size +0c -exec md5sum {} +; exit 0"#;
/// This much counts as data wherever it is, because some programs keep their data in logs.
pub(super) const BULK_BYTES: u64 = 256 << 10;
/// How much faster than usual a service's own files may grow during a load.
const GROWTH_FACTOR: u64 = 4;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

#[derive(Default)]
struct Census<'a> {
    bytes: u64,
    /// The hashes by path, without those of logs.
    files: BTreeMap<&'a str, &'a str>,
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Returns whether a file is named like a log, a lock or a PID file. LevelDB and Kafka have their data in
/// numbered files such as `000003.log`.
fn is_log(path: &str) -> bool {
    let name = split(path).1.trim_end_matches(|c: char| c.is_ascii_digit() || ".-".contains(c));
    let (stem, extension) = name.rsplit_once('.').unwrap_or(("", name));
    ["log", "lock", "pid"].iter().any(|one| extension.eq_ignore_ascii_case(one))
        && stem.parse::<u64>().is_err()
}

fn parse(text: &str) -> Census<'_> {
    let mut census = Census::default();
    for line in text.lines() {
        if let Some(kib) = line.split_once('\t').and_then(|(kib, _)| kib.parse::<u64>().ok()) {
            census.bytes = census.bytes.saturating_add(kib.saturating_mul(1_024));
        } else if let Some((hash, path)) = line.split_once("  ")
            && !is_log(path)
        {
            census.files.insert(path, hash);
        }
    }
    census
}

pub(super) fn compare(before: &str, after: &str, later: &str) -> Effect {
    let [before, after, later] = [before, after, later].map(parse);
    let own_growth = later.bytes.saturating_sub(after.bytes).saturating_mul(GROWTH_FACTOR);
    if after.bytes.saturating_sub(before.bytes).saturating_sub(own_growth) >= BULK_BYTES {
        return Effect::Data;
    }
    let created = later.files.keys().filter(|path| !after.files.contains_key(*path));
    let busy_dirs = BTreeSet::from_iter(created.map(|path| split(path).0));
    let mut effect = Effect::Nothing;
    for (path, hash) in &after.files {
        let old = before.files.get(path);
        if old == Some(hash) {
            continue;
        }
        let is_one_of_many = old.is_none() && busy_dirs.contains(split(path).0);
        if later.files.get(path) == Some(hash) && !is_one_of_many {
            return Effect::Data;
        }
        effect = Effect::OnlyBusyFiles;
    }
    effect
}

/// Returns whether a dump is a small tar archive, with or without gzip, that has no data except logs.
pub(super) fn is_empty_archive(dump: &[u8]) -> bool {
    let mut plain = Vec::new();
    let read = match dump.starts_with(&GZIP_MAGIC) {
        true => MultiGzDecoder::new(dump).take(BULK_BYTES).read_to_end(&mut plain),
        false => Read::take(dump, BULK_BYTES).read_to_end(&mut plain),
    };
    if !read.is_ok_and(|bytes| (bytes as u64) < BULK_BYTES) {
        return false;
    }
    let mut archive = tar::Archive::new(&plain[..]);
    // Other data may follow the end of the archive.
    archive.set_ignore_zeros(true);
    let Ok(mut entries) = archive.entries() else { return false };
    entries.all(|entry| {
        entry
            .is_ok_and(|one| one.size() == 0 || is_log(&String::from_utf8_lossy(&one.path_bytes())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_writes_of_a_service_do_not_count_as_loaded() {
        for (before, after, later, effect) in [
            ("a  /d/app.log", "b  /d/app.log.1", "b  /d/app.log.1", Effect::Nothing),
            ("a  /d/seed", "a  /d/seed", "b  /d/seed", Effect::Nothing),
            ("a  /d/beat", "b  /d/beat", "c  /d/beat", Effect::OnlyBusyFiles),
            ("", "a  /d/1", "a  /d/1\na  /d/2", Effect::OnlyBusyFiles),
            ("4\t/d", "900\t/d\nb  /d/log", "1800\t/d\nc  /d/log", Effect::Nothing),
            ("a  /d/beat", "b  /d/beat\nr  /d/rows", "c  /d/beat\nr  /d/rows", Effect::Data),
            ("4\t/d\na  /d/db", "900\t/d\nb  /d/db", "904\t/d\nc  /d/db", Effect::Data),
            ("", "a  /d/000003.log", "a  /d/000003.log", Effect::Data),
        ] {
            assert_eq!(compare(before, after, later), effect, "{after}");
        }
    }

    #[test]
    fn archive_with_only_a_log_is_empty() {
        let pack = |name: &str| {
            let mut builder = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_size(4);
            builder.append_data(&mut header, name, &b"text"[..]).unwrap();
            builder.into_inner().unwrap()
        };
        let log = pack("app.log");
        let rows = pack("rows");
        let mut zipped = Vec::new();
        let level = flate2::Compression::fast();
        flate2::read::GzEncoder::new(&log[..], level).read_to_end(&mut zipped).unwrap();
        assert!(is_empty_archive(&log) && is_empty_archive(&zipped));
        assert!(is_empty_archive(&[0; 10_240]));
        assert!(!is_empty_archive(&rows) && !is_empty_archive(b"INSERT INTO t VALUES (1)"));
        assert!(!is_empty_archive(&[log, rows].concat()));
    }
}
