//! A block's chunk segment files.

use super::bytes::{BlockError, Cursor, FileReader, ReadAhead, ReadAt, damaged};
use std::path::Path;
use synod_base::crc32c;

const MAGIC: u32 = 0x85bd_40dd;
const VERSION: u8 = 1;
/// Length of the file header.
pub(crate) const HEADER_LEN: usize = 8;
/// Maximum size of a chunk.
pub(crate) const CHUNK_BYTES_MAX: u64 = 16 << 20;

/// The encoding of [`crate::Chunk`].
pub(crate) const XOR: u8 = 1;

/// Returns the on-disk size of a chunk with `data_len` payload bytes: length prefix, encoding,
/// payload and checksum.
pub(crate) fn size_of_chunk(data_len: u64) -> u64 {
    let bits = u64::from(data_len.max(1).ilog2()) + 1;
    bits.div_ceil(7) + 1 + data_len + 4
}

/// Returns the name of the file with this 1-based number.
pub(crate) fn file_name(number: u32) -> String {
    format!("{number:06}")
}

pub(crate) fn header() -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[..4].copy_from_slice(&MAGIC.to_be_bytes());
    header[4] = VERSION;
    header
}

/// Opens the chunk files in a directory.
pub(crate) fn open(dir: &Path) -> Result<Vec<FileReader>, BlockError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        names.extend(name.to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    names.sort_unstable();
    let mut files = Vec::new();
    for (number, found) in (1..).zip(names) {
        if number != found {
            return damaged(format!("chunk file {number} is missing"));
        }
        let file = FileReader::open(&dir.join(file_name(number)))?;
        check_header(&file)?;
        files.push(file);
    }
    Ok(files)
}

/// Validates the header of a chunk file.
pub fn check_header(file: &impl ReadAt) -> Result<(), BlockError> {
    let bytes = super::bytes::read(file, 0, HEADER_LEN as u64)?;
    let mut cursor = Cursor(&bytes);
    let magic = cursor.u32()?;
    let version = cursor.u8()?;
    if magic != MAGIC || version != VERSION {
        return damaged(format!("invalid chunk file: magic {magic:x}, version {version}"));
    }
    Ok(())
}

/// Reads chunks through a read-ahead buffer.
pub(crate) struct ChunkReader<'a, R> {
    files: &'a [R],
    window: ReadAhead,
    /// Index of the file that `window` buffers.
    file: u64,
}

impl<'a, R: ReadAt> ChunkReader<'a, R> {
    pub fn new(files: &'a [R]) -> ChunkReader<'a, R> {
        ChunkReader { files, window: ReadAhead::default(), file: 0 }
    }

    /// Returns the encoding and data of the chunk at `chunk_ref`.
    pub fn get(&mut self, chunk_ref: u64) -> Result<(u8, &[u8]), BlockError> {
        let number = chunk_ref >> 32;
        let offset = chunk_ref & u64::from(u32::MAX);
        let Some(file) = self.files.get(number as usize) else {
            return damaged(format!("chunk file {} does not exist", number + 1));
        };
        if self.file != number {
            (self.file, self.window) = (number, ReadAhead::default());
        }
        let mut header = Cursor(self.window.get(file, offset, 10)?);
        let available = header.0.len();
        let len = header.uvarint()?;
        let prefix_len = available - header.0.len();
        if len > CHUNK_BYTES_MAX {
            return damaged(format!("the chunk at {offset} has an invalid length of {len} bytes"));
        }
        let record = self.window.get(file, offset, prefix_len + len as usize + 5)?;
        let mut cursor = Cursor(&record[prefix_len..]);
        let checksummed = cursor.take(len as usize + 1)?;
        if crc32c(checksummed) != cursor.u32()? {
            return damaged(format!(
                "checksum mismatch in the chunk at {offset} of file {}",
                number + 1
            ));
        }
        Ok((checksummed[0], &checksummed[1..]))
    }
}
