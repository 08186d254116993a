//! Low-level access to block files: positional reads, big-endian integers and Go-style varints.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// An error from reading or writing a block.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// An I/O error.
    #[error("{0}")]
    Io(io::Error),
    /// The data is corrupt.
    #[error("{0}")]
    Damaged(String),
    /// A query exceeded its sample limit.
    #[error("query processing would load too many samples into memory in query execution")]
    TooManySamples,
    /// The node is shutting down.
    #[error("cancelled: the node is shutting down")]
    Stopped,
}

impl From<io::Error> for BlockError {
    fn from(e: io::Error) -> BlockError {
        BlockError::Io(e)
    }
}

pub(crate) fn damaged<T>(reason: impl Into<String>) -> Result<T, BlockError> {
    Err(BlockError::Damaged(reason.into()))
}

/// A source that supports positional reads.
pub trait ReadAt: Send + Sync {
    /// Returns the length in bytes.
    fn len(&self) -> u64;

    /// Returns whether the source is empty.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fills `buffer` with the bytes at `offset`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// An immutable file.
#[derive(Debug)]
pub struct FileReader {
    file: File,
    len: u64,
}

impl FileReader {
    /// Opens the file for reading.
    pub fn open(path: &Path) -> io::Result<FileReader> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        Ok(FileReader { file, len })
    }
}

impl ReadAt for FileReader {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }
}

impl ReadAt for Vec<u8> {
    fn len(&self) -> u64 {
        self.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let found = self.get(start..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// Reads `len` bytes at `offset`, checking the bounds before allocating.
pub(crate) fn read(source: &impl ReadAt, offset: u64, len: u64) -> Result<Vec<u8>, BlockError> {
    if offset.checked_add(len).is_none_or(|end| end > source.len()) {
        return damaged(format!("{len} bytes at {offset} are past the end of the file"));
    }
    let mut bytes = vec![0; len as usize];
    source.read_at(offset, &mut bytes)?;
    Ok(bytes)
}

/// A read-ahead buffer that combines sequential reads.
#[derive(Default)]
pub(crate) struct ReadAhead {
    start: u64,
    bytes: Vec<u8>,
    /// Read-ahead size, which grows while reads are sequential.
    size: usize,
}

impl ReadAhead {
    const SIZE_MIN: usize = 4 << 10;
    const SIZE_MAX: usize = 256 << 10;

    /// Returns at least `len` bytes at `offset`, or fewer at the end of the source.
    pub fn get(
        &mut self,
        source: &impl ReadAt,
        offset: u64,
        len: usize,
    ) -> Result<&[u8], BlockError> {
        if offset > source.len() {
            return damaged(format!("{offset} is past the end of the file"));
        }
        let end = offset.saturating_add(len as u64).min(source.len());
        let buffered_end = self.start + self.bytes.len() as u64;
        if offset < self.start || end > buffered_end {
            let is_sequential =
                offset >= self.start && offset <= buffered_end + ReadAhead::SIZE_MIN as u64;
            let wanted_size = if is_sequential { self.size * 2 } else { 0 };
            self.size = wanted_size.clamp(ReadAhead::SIZE_MIN, ReadAhead::SIZE_MAX);
            let end = offset.saturating_add(self.size.max(len) as u64).min(source.len());
            self.bytes.clear();
            self.bytes.resize(end.saturating_sub(offset) as usize, 0);
            self.start = offset;
            source.read_at(offset, &mut self.bytes)?;
        }
        Ok(&self.bytes[(offset - self.start) as usize..])
    }
}

/// Decodes integers and strings from a byte slice.
#[derive(Clone, Copy)]
pub(crate) struct Cursor<'a>(pub &'a [u8]);

impl<'a> Cursor<'a> {
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], BlockError> {
        let Some((taken, rest)) = self.0.split_at_checked(len) else {
            return damaged(format!("expected {len} bytes, but only {} remain", self.0.len()));
        };
        self.0 = rest;
        Ok(taken)
    }

    pub fn u8(&mut self) -> Result<u8, BlockError> {
        Ok(self.take(1)?[0])
    }

    pub fn u32(&mut self) -> Result<u32, BlockError> {
        Ok(self.take(4)?.iter().fold(0, |n, b| n << 8 | u32::from(*b)))
    }

    pub fn u64(&mut self) -> Result<u64, BlockError> {
        Ok(self.take(8)?.iter().fold(0, |n, b| n << 8 | u64::from(*b)))
    }

    pub fn uvarint(&mut self) -> Result<u64, BlockError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        damaged("a varint is longer than ten bytes")
    }

    pub fn varint(&mut self) -> Result<i64, BlockError> {
        let raw = self.uvarint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    pub fn uvarint_u32(&mut self) -> Result<u32, BlockError> {
        let number = self.uvarint()?;
        u32::try_from(number).or_else(|_| damaged(format!("invalid reference {number}")))
    }

    pub fn text(&mut self) -> Result<&'a str, BlockError> {
        let len = self.uvarint()?;
        let bytes = self.take(usize::try_from(len).unwrap_or(usize::MAX))?;
        std::str::from_utf8(bytes).or_else(|_| damaged("a string is not UTF-8"))
    }
}

pub(crate) fn put_uvarint(out: &mut Vec<u8>, value: u64) {
    synod_base::codec::put_varint(out, value);
}

pub(crate) fn put_varint(out: &mut Vec<u8>, value: i64) {
    put_uvarint(out, ((value << 1) ^ (value >> 63)) as u64);
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_uvarint(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}
