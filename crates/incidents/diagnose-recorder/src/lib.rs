//! A flight recorder: a bounded on-disk log of a node's recent past, for diagnosis after the node
//! has died.
//!
//! The log is a ring of two files. Both are preallocated, so recording continues if the disk later
//! fills up. When one file is full, the other is overwritten from its start.
//!
//! Records are not synced. They survive a process crash but not always a power loss, so they must
//! never hold data that anything relies on.
//!
//! **Invariants**
//! - Records have consecutive sequence numbers and fill a file from its start. The first record
//!   with a wrong number or checksum marks the start of stale data.
//! - Reading modifies nothing and works on the files of a running node.
//!
//! **Must not know**: what it records.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use synod_base::crc32c_concat;

/// The file beside the recording that lists the cluster's changes.
pub const TIMELINE_FILE: &str = "changes.json";
/// File names within the recording directory.
const FILES: [&str; 2] = ["0.record", "1.record"];
const MAGIC: u32 = 0x5359_5231;
/// Header size: magic, length, sequence number, timestamp and checksum.
const HEADER_LEN: usize = 4 + 4 + 8 + 8 + 4;
/// Maximum compressed size of a record.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// A decoded record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// Timestamp in Unix milliseconds.
    pub at_ms: u64,
    /// Payload.
    pub bytes: Vec<u8>,
    sequence: u64,
    /// Size on disk, including the header.
    length: usize,
}

/// Appends records to a recording.
pub struct Recorder {
    files: [File; 2],
    /// Size of each file.
    size: u64,
    /// Index of the active file. `end` is the write offset in it.
    active: usize,
    end: u64,
    next_sequence: u64,
}

/// A record header.
struct Header {
    magic: u32,
    length: usize,
    sequence: u64,
    at_ms: u64,
    checksum: u32,
}

impl Header {
    fn parse(bytes: &[u8; HEADER_LEN]) -> Header {
        let read_u32 = |from: usize| u32::from_le_bytes([0, 1, 2, 3].map(|i| bytes[from + i]));
        let read_u64 =
            |from: usize| u64::from(read_u32(from)) | u64::from(read_u32(from + 4)) << 32;
        let magic = read_u32(0);
        let length = read_u32(4) as usize;
        Header {
            magic,
            length,
            sequence: read_u64(8),
            at_ms: read_u64(16),
            checksum: read_u32(HEADER_LEN - 4),
        }
    }
}

/// Reads the record at `offset`, if it is intact.
fn read_record(file: &File, offset: u64) -> io::Result<Option<Record>> {
    let mut bytes = [0; HEADER_LEN];
    if offset + HEADER_LEN as u64 > file.metadata()?.len() {
        return Ok(None);
    }
    file.read_exact_at(&mut bytes, offset)?;
    let header = Header::parse(&bytes);
    if header.magic != MAGIC || header.length > RECORD_BYTES_MAX {
        return Ok(None);
    }
    let mut body = vec![0; header.length];
    match file.read_exact_at(&mut body, offset + HEADER_LEN as u64) {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    if crc32c_concat(&[&bytes[..HEADER_LEN - 4], &body]) != header.checksum {
        return Ok(None);
    }
    let Ok(text) = lz4_flex::decompress_size_prepended(&body) else { return Ok(None) };
    let length = HEADER_LEN + header.length;
    Ok(Some(Record { at_ms: header.at_ms, bytes: text, sequence: header.sequence, length }))
}

/// Yields the records of one file. The caller must stop at an error.
fn records_of(file: &File) -> impl Iterator<Item = io::Result<Record>> {
    let mut offset = 0;
    let mut expected = None;
    let mut next = move || {
        let is_consecutive = |record: &Record| expected.is_none_or(|it| it == record.sequence);
        let record = read_record(file, offset)?.filter(is_consecutive);
        if let Some(record) = &record {
            offset += record.length as u64;
            expected = Some(record.sequence + 1);
        }
        Ok(record)
    };
    std::iter::from_fn(move || next().transpose())
}

/// Returns the records of one file and the offset at which they end.
fn read_file(file: &File) -> io::Result<(Vec<Record>, u64)> {
    let records: Vec<Record> = records_of(file).collect::<io::Result<_>>()?;
    let end = records.iter().map(|record| record.length as u64).sum();
    Ok((records, end))
}

/// Returns all records in a directory, oldest first.
pub fn read(dir: &Path) -> io::Result<Vec<Record>> {
    let mut records = Vec::new();
    for name in FILES {
        match File::open(dir.join(name)) {
            Ok(file) => records.extend(read_file(&file)?.0),
            Err(e) if e.kind() == io::ErrorKind::NotFound && !records.is_empty() => {}
            Err(e) => return Err(e),
        }
    }
    records.sort_by_key(|record| record.sequence);
    Ok(records)
}

/// Returns the newest record at or before `at_ms`, or `None` if there is none.
pub fn find(dir: &Path, at_ms: u64) -> io::Result<Option<Record>> {
    let mut found = None;
    for name in FILES {
        let Ok(file) = File::open(dir.join(name)) else { continue };
        let mut offset = 0;
        let mut header = [0; HEADER_LEN];
        let mut before = None;
        // Scan only the headers, since the file is large.
        while file.read_exact_at(&mut header, offset).is_ok() {
            let header = Header::parse(&header);
            let is_consecutive = before.is_none_or(|before| header.sequence == before + 1);
            if header.magic != MAGIC || !is_consecutive || header.at_ms > at_ms {
                break;
            }
            before = Some(header.sequence);
            if found.as_ref().is_none_or(|(number, _, _)| header.sequence > *number) {
                found = Some((header.sequence, name, offset));
            }
            offset += (HEADER_LEN + header.length) as u64;
        }
    }
    let Some((_, name, offset)) = found else { return Ok(None) };
    read_record(&File::open(dir.join(name))?, offset)
}

impl Recorder {
    /// Resumes the recording in a directory, or creates one with a total size of `bytes`.
    pub fn open(dir: &Path, bytes: u64) -> io::Result<Recorder> {
        std::fs::create_dir_all(dir)?;
        let size = (bytes / 2).max((HEADER_LEN + RECORD_BYTES_MAX) as u64);
        let open = |name: &str| {
            let mut options = OpenOptions::new();
            let file =
                options.read(true).write(true).create(true).truncate(false).open(dir.join(name))?;
            if file.metadata()?.len() != size {
                file.set_len(0)?;
                let _claim = synod_disk::claim(dir, synod_disk::WriteClass::Logs, size)?;
                // Without `fallocate` support the file is sparse, so a full disk can still stop the
                // recording.
                let flags = rustix::fs::FallocateFlags::empty();
                match rustix::fs::fallocate(&file, flags, 0, size) {
                    Ok(()) => {}
                    Err(rustix::io::Errno::OPNOTSUPP) => file.set_len(size)?,
                    Err(e) => {
                        let _ = file.set_len(0);
                        return Err(e.into());
                    }
                }
            }
            Ok::<_, io::Error>(file)
        };
        let files = [open(FILES[0])?, open(FILES[1])?];
        let mut active = 0;
        let mut end = 0;
        let mut next_sequence = 1;
        for (i, file) in files.iter().enumerate() {
            let (records, file_end) = read_file(file)?;
            if let Some(last) = records.last().filter(|last| last.sequence >= next_sequence) {
                (active, end, next_sequence) = (i, file_end, last.sequence + 1);
            }
        }
        Ok(Recorder { files, size, active, end, next_sequence })
    }

    /// Appends a record. When the active file is full, the older half of the records is discarded.
    pub fn write(&mut self, at_ms: u64, bytes: &[u8]) -> io::Result<()> {
        let record = encode(self.next_sequence, at_ms, bytes)?;
        if self.end + record.len() as u64 > self.size {
            (self.active, self.end) = (1 - self.active, 0);
        }
        self.files[self.active].write_all_at(&record, self.end)?;
        self.end += record.len() as u64;
        self.next_sequence += 1;
        Ok(())
    }

    /// Offers each payload to `edit`, which may return a replacement, and wipes the stale data. If a
    /// file's records grow beyond its size, it loses its oldest.
    pub fn rewrite(&mut self, mut edit: impl FnMut(&[u8]) -> Option<Vec<u8>>) -> io::Result<()> {
        for (index, file) in self.files.iter().enumerate() {
            let mut kept = VecDeque::new();
            let mut length = 0;
            for record in records_of(file) {
                let Record { at_ms, bytes, sequence, .. } = record?;
                let encoded = encode(sequence, at_ms, &edit(&bytes).unwrap_or(bytes))?;
                length += encoded.len();
                kept.push_back(encoded);
            }
            while length as u64 > self.size {
                length -= kept.pop_front().map_or(length, |oldest| oldest.len());
            }

            let mut contents = kept.make_contiguous().concat();
            contents.resize(self.size as usize, 0);
            file.write_all_at(&contents, 0)?;
            file.sync_data()?;
            if index == self.active {
                self.end = length as u64;
            }
        }
        Ok(())
    }
}

fn encode(sequence: u64, at_ms: u64, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let body = lz4_flex::compress_prepend_size(bytes);
    if body.len() > RECORD_BYTES_MAX {
        return Err(io::Error::other(format!("a record of {} bytes is too large", body.len())));
    }

    let mut record = Vec::with_capacity(HEADER_LEN + body.len());
    record.extend(MAGIC.to_le_bytes());
    record.extend((body.len() as u32).to_le_bytes());
    record.extend(sequence.to_le_bytes());
    record.extend(at_ms.to_le_bytes());
    record.extend(crc32c_concat(&[&record, &body]).to_le_bytes());
    record.extend(&body);
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewritten_recording_goes_on_without_a_trace_of_the_old_payload() {
        let dir = tempfile::tempdir().unwrap();
        let mut recorder = Recorder::open(dir.path(), 0).unwrap();
        for (at_ms, text) in [(1, "first"), (2, "a private payload"), (3, "third")] {
            recorder.write(at_ms, text.as_bytes()).unwrap();
        }

        recorder.rewrite(|bytes| bytes.starts_with(b"a private").then(|| b"-".into())).unwrap();
        recorder.write(4, b"new").unwrap();

        let payloads = read(dir.path()).unwrap().into_iter().map(|record| record.bytes);
        assert_eq!(Vec::from_iter(payloads), ["first", "-", "third", "new"].map(str::as_bytes));
        let file = std::fs::read(dir.path().join(FILES[0])).unwrap();
        assert!(!String::from_utf8_lossy(&file).contains("private"));
    }

    /// Returns incompressible bytes that differ for each seed.
    fn bytes(n: u64) -> Vec<u8> {
        let mut x = n + 1;
        let next = |_| {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (x >> 56) as u8
        };
        (0..100_000).map(next).collect()
    }

    #[test]
    fn newest_records_survive_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let size = 4 << 20;
        for n in 0..100 {
            // Reopen each time, as a new process would.
            let mut recorder = Recorder::open(dir.path(), size).unwrap();
            recorder.write(n * 1_000, &bytes(n)).unwrap();
        }
        let records = read(dir.path()).unwrap();
        assert!(records.len() >= 20 && records.len() <= 41, "{}", records.len());
        let first = 100 - records.len() as u64;
        for (n, record) in (first..).zip(&records) {
            assert_eq!((record.at_ms, &record.bytes), (n * 1_000, &bytes(n)));
        }
        let used: u64 = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum();
        assert_eq!(used, size);
        let find_at = |ms| find(dir.path(), ms).unwrap().map(|record| record.at_ms);
        assert_eq!(
            (find_at(98_500), find_at(u64::MAX), find_at(1)),
            (Some(98_000), Some(99_000), None)
        );
    }

    #[test]
    fn reading_stops_at_a_torn_record() {
        let dir = tempfile::tempdir().unwrap();
        let mut recorder = Recorder::open(dir.path(), 0).unwrap();
        (0..3).for_each(|n| recorder.write(n, b"some words").unwrap());
        let end = recorder.end;
        recorder.files[0].write_all_at(&[7], end - 3).unwrap();
        let times = |records: Vec<Record>| records.into_iter().map(|r| r.at_ms).collect::<Vec<_>>();
        assert_eq!(times(read(dir.path()).unwrap()), [0, 1]);
        // The next record overwrites the torn one.
        let mut recorder = Recorder::open(dir.path(), 0).unwrap();
        recorder.write(9, b"").unwrap();
        assert_eq!(times(read(dir.path()).unwrap()), [0, 1, 9]);
        assert!(read(&dir.path().join("none")).is_err());
    }
}
