//! Finds where the write-ahead log ends in a copy of PostgreSQL's files.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;
use synod_backup::wal_archive::Mark;

const PAGE_BYTES: usize = 8_192;
/// The length of a page's header, and of that of a segment's first page, which has this flag.
const PAGE_HEADER_BYTES: usize = 24;
const LONG_HEADER_BYTES: usize = 40;
const LONG_HEADER_FLAG: u64 = 2;
const RECORD_HEADER_BYTES: usize = 24;
/// How far below a volume's root a data directory may be.
const DEPTH_MAX: usize = 3;

/// A place in the log. A later timeline replaces whatever an earlier one has after their fork.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct WalPosition {
    timeline: u32,
    lsn: u64,
}

impl From<Mark> for WalPosition {
    fn from(mark: Mark) -> WalPosition {
        WalPosition { timeline: mark.timeline, lsn: mark.lsn }
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns the position after a page's last whole record. In a recycled segment, old bytes follow it.
fn end_of_page(page: &[u8; PAGE_BYTES]) -> u64 {
    let is_long = little_endian(&page[2..4]) & LONG_HEADER_FLAG != 0;
    let address = little_endian(&page[8..16]);
    let continued = little_endian(&page[16..20]) as usize;
    let header = if is_long { LONG_HEADER_BYTES } else { PAGE_HEADER_BYTES };
    let mut at = (header + continued).next_multiple_of(8).min(PAGE_BYTES);
    let mut previous = None;
    while let Some(head) = page.get(at..at + RECORD_HEADER_BYTES)
        && let end = at + little_endian(&head[..4]) as usize
        && let Some(body) = page.get(at + RECORD_HEADER_BYTES..end)
        && previous.is_none_or(|lsn| lsn == little_endian(&head[8..16]))
        && u64::from(synod_base::crc32c_concat(&[body, &head[..20]])) == little_endian(&head[20..])
    {
        (previous, at) = (Some(address.saturating_add(at as u64)), end.next_multiple_of(8));
    }
    address.saturating_add(at as u64)
}

/// Returns the end of a segment, or `None` if the file is none, or only waits to be reused.
fn end_of_segment(path: &Path) -> io::Result<Option<WalPosition>> {
    let name = path.file_name().and_then(|name| name.to_str()).filter(|name| name.len() == 24);
    let Some(name) = name.and_then(|name| u128::from_str_radix(name, 16).ok()) else {
        return Ok(None);
    };
    let timeline = (name >> 64) as u32;
    let high = (name >> 32) as u32;
    let low = name as u32;
    let file = File::open(path)?;
    let mut address = u64::from(high) << 32 | u64::from(low).wrapping_mul(file.metadata()?.len());
    let mut file = BufReader::new(file);
    let mut page = [0; PAGE_BYTES];
    let mut last = None;
    loop {
        match file.read_exact(&mut page) {
            Ok(()) if little_endian(&page[8..16]) == address => last = Some(page),
            Err(e) if e.kind() != ErrorKind::UnexpectedEof => return Err(e),
            _ => return Ok(last.map(|page| WalPosition { timeline, lsn: end_of_page(&page) })),
        }
        address = address.wrapping_add(PAGE_BYTES as u64);
    }
}

fn search(dir: &Path, depth: usize) -> io::Result<Option<WalPosition>> {
    // A standby that is being copied or rewound has the newest log, but not all data.
    let is_whole =
        dir.join("global/pg_control").try_exists()? && !dir.join("backup_label").try_exists()?;
    let mut end = None;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            continue;
        }
        if is_whole && entry.file_name() == "pg_wal" {
            for segment in fs::read_dir(entry.path())? {
                let segment = segment?;
                if segment.file_type()?.is_file() {
                    end = end.max(end_of_segment(&segment.path())?);
                }
            }
        } else if !is_whole && depth < DEPTH_MAX {
            end = end.max(search(&entry.path(), depth + 1)?);
        }
    }
    Ok(end)
}

/// Returns the end of the log in a volume, or `None` if it has no complete data directory.
pub(super) fn end_of_wal(volume: &Path) -> io::Result<Option<WalPosition>> {
    search(volume, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a segment of one page, with records of 32 bytes.
    fn segment(address: u64, records: u64) -> Vec<u8> {
        let mut page = [[0; 8], address.to_le_bytes(), [0; 8]].concat();
        for number in 0..records {
            let previous = address + number * 32 - 8;
            let head = [&32_u64.to_le_bytes()[..], &previous.to_le_bytes(), &[0; 4]].concat();
            let checksum = synod_base::crc32c_concat(&[&[7; 8], &head]);
            page.extend([&head[..], &checksum.to_le_bytes(), &[7; 8]].concat());
        }
        page.resize(PAGE_BYTES, 1);
        page
    }

    #[test]
    fn log_ends_after_the_last_record_of_the_last_timeline() {
        let volume = tempfile::tempdir().unwrap();
        let end_with = |name: &str, bytes: Vec<u8>| {
            let path = volume.path().join("pgdata").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
            end_of_wal(volume.path()).unwrap().map(|end| (end.timeline, end.lsn))
        };
        assert_eq!(end_with("pg_wal/000000010000000000000002", segment(0x4000, 3)), None);
        assert_eq!(end_with("global/pg_control", Vec::new()), Some((1, 0x4078)));
        let recycled = segment(0x2000, 9);
        assert_eq!(end_with("pg_wal/000000020000000000000003", recycled), Some((1, 0x4078)));
        assert_eq!(
            end_with("pg_wal/000000020000000000000002", segment(0x4000, 2)),
            Some((2, 0x4058))
        );
        assert_eq!(end_with("backup_label", Vec::new()), None);
    }
}
