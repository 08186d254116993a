//! The `packed` file, which replaces a block's `chunks/*`. It holds the same chunks in the same
//! order, in checksummed groups, and mostly in columnar encoding.
//!
//! | part | bytes |
//! |---|---|
//! | header | magic (4), version (1), zeros (3) |
//! | groups | consecutive chunks, then a checksum (4) |
//! | table | two varints per group: its first chunk reference as a delta from the previous group's, and its size |
//! | footer | table size (8), and the checksum of the table and its size (4) |
//!
//! A chunk consists of its encoding (1), its data length as a varint, and its data. Encoding 0
//! means columns: the length is then that of the original chunk, and the length of the columns
//! follows it. Integers are big-endian. Chunk references match the index, so the index is
//! unchanged.

use super::bytes::{BlockError, Cursor, FileReader, ReadAt, damaged, put_uvarint, read};
use super::chunks::{CHUNK_BYTES_MAX, ChunkReader, HEADER_LEN, XOR, size_of_chunk};
use super::columns::{self, ColumnDecoder};
use super::write::{FileSystem, OffsetWriter};
use crate::chunk::CorruptChunk;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_base::{crc32c, crc32c_concat};

/// File name within the block directory.
pub(crate) const FILE_NAME: &str = "packed";
const MAGIC: u32 = 0x5359_5061;
const VERSION: u8 = 1;
/// Encoding number of columnar chunks. Prometheus does not use it.
const COLUMNS: u8 = 0;
/// A group is closed once it reaches this size. Reading one chunk reads its whole group.
const GROUP_BYTES: usize = 16 << 10;
/// Maximum size of a group, allowing for one very large chunk.
const GROUP_BYTES_MAX: u64 = CHUNK_BYTES_MAX + 2 * GROUP_BYTES as u64;
/// Size of the footer.
const FOOTER_LEN: u64 = 12;

/// A chunk as stored in a group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StoredChunk<'a> {
    /// Encoding and data in Prometheus's format.
    Plain(u8, &'a [u8]),
    /// Columnar data; see [`ColumnDecoder`].
    Columns(&'a [u8]),
}

/// Reads the next chunk of a group. Also returns its size in a plain chunk file.
fn next_chunk<'a>(cursor: &mut Cursor<'a>) -> Result<(StoredChunk<'a>, u64), BlockError> {
    let encoding = cursor.u8()?;
    let len = cursor.uvarint()?;
    if len > CHUNK_BYTES_MAX {
        return damaged(format!("a packed chunk has an invalid length of {len} bytes"));
    }
    let stored = match encoding {
        COLUMNS => {
            let packed_len = cursor.uvarint()?;
            StoredChunk::Columns(cursor.take(usize::try_from(packed_len).unwrap_or(usize::MAX))?)
        }
        _ => StoredChunk::Plain(encoding, cursor.take(len as usize)?),
    };
    Ok((stored, size_of_chunk(len)))
}

/// Converts a stored chunk to its encoding and data in Prometheus's format.
fn restore<'a>(
    stored: StoredChunk<'a>,
    columns: &mut ColumnDecoder,
    buffer: &'a mut Box<[u8]>,
) -> Result<(u8, &'a [u8]), CorruptChunk> {
    match stored {
        StoredChunk::Plain(encoding, data) => Ok((encoding, data)),
        StoredChunk::Columns(data) => {
            *buffer = columns.decode_xor_chunk(data)?;
            Ok((XOR, buffer))
        }
    }
}

/// Calls `visit` for each chunk in a group's bytes (without the checksum), passing whether it is
/// stored unpacked, its encoding and its data.
pub fn decode_group(
    bytes: &[u8],
    mut visit: impl FnMut(bool, u8, &[u8]),
) -> Result<(), BlockError> {
    let mut cursor = Cursor(bytes);
    let mut columns = ColumnDecoder::default();
    while !cursor.0.is_empty() {
        let (stored, _) = next_chunk(&mut cursor)?;
        let mut buffer = Box::default();
        let (encoding, data) =
            restore(stored, &mut columns, &mut buffer).or_else(invalid_columns)?;
        visit(matches!(stored, StoredChunk::Plain(..)), encoding, data);
    }
    Ok(())
}

pub(crate) fn invalid_columns<T>(_: CorruptChunk) -> Result<T, BlockError> {
    damaged("a packed chunk has invalid columns")
}

/// A group of chunks.
#[derive(Clone, Copy, Debug)]
struct Group {
    /// The reference of its first chunk.
    first_ref: u64,
    /// File offset of the group.
    offset: u64,
}

/// A reader for the `packed` file.
#[derive(Debug)]
pub struct PackedFile<R> {
    source: R,
    /// Groups in file order.
    groups: Vec<Group>,
    /// File offset of the end of the last group.
    end: u64,
}

impl<R: ReadAt> PackedFile<R> {
    /// Opens the file and reads its group table.
    pub fn open(source: R) -> Result<PackedFile<R>, BlockError> {
        let head = read(&source, 0, HEADER_LEN as u64)?;
        let magic = Cursor(&head).u32()?;
        let version = head[4];
        if magic != MAGIC || version != VERSION {
            return damaged(format!("invalid packed file: magic {magic:x}, version {version}"));
        }
        let footer_offset = source.len().saturating_sub(FOOTER_LEN);
        let len = Cursor(&read(&source, footer_offset, FOOTER_LEN)?).u64()?;
        let Some(end) = footer_offset.checked_sub(len).filter(|end| *end >= HEADER_LEN as u64)
        else {
            return damaged(format!("the packed chunk table has an invalid length of {len} bytes"));
        };
        let bytes = read(&source, end, len + FOOTER_LEN)?;
        let (summed, sum) = bytes.split_at(bytes.len() - 4);
        if crc32c(summed) != Cursor(sum).u32()? {
            return damaged("checksum mismatch in the packed chunk table");
        }
        let mut cursor = Cursor(&bytes[..len as usize]);
        let mut groups = Vec::new();
        let mut next = Group { first_ref: 0, offset: HEADER_LEN as u64 };
        while !cursor.0.is_empty() {
            next.first_ref = next.first_ref.saturating_add(cursor.uvarint()?);
            groups.push(next);
            next.offset = next.offset.saturating_add(cursor.uvarint()?);
        }
        if next.offset != end || !groups.is_sorted_by(|a, b| a.first_ref < b.first_ref) {
            return damaged("the packed chunk table is invalid");
        }
        Ok(PackedFile { source, groups, end })
    }

    /// Reads and verifies a group, and returns it without the checksum.
    fn group(&self, number: usize) -> Result<Vec<u8>, BlockError> {
        let offset = self.groups[number].offset;
        let len = self.groups.get(number + 1).map_or(self.end, |next| next.offset) - offset;
        if !(4..=GROUP_BYTES_MAX).contains(&len) {
            return damaged(format!(
                "the packed chunks at {offset} have an invalid length of {len} bytes"
            ));
        }
        let mut bytes = read(&self.source, offset, len)?;
        let checksum = Cursor(&bytes[bytes.len() - 4..]).u32()?;
        bytes.truncate(bytes.len() - 4);
        if crc32c(&bytes) != checksum {
            return damaged(format!("checksum mismatch in the packed chunks at {offset}"));
        }
        Ok(bytes)
    }

    /// Calls `visit` with the reference, encoding and data of each chunk, in order.
    pub fn for_each_chunk(
        &self,
        mut visit: impl FnMut(u64, u8, &[u8]) -> Result<(), BlockError>,
    ) -> Result<(), BlockError> {
        let mut columns = ColumnDecoder::default();
        let mut buffer = Box::default();
        for (number, group) in self.groups.iter().enumerate() {
            let bytes = self.group(number)?;
            let mut chunk_ref = group.first_ref;
            let mut cursor = Cursor(&bytes);
            while !cursor.0.is_empty() {
                let (stored, size) = next_chunk(&mut cursor)?;
                let chunk = restore(stored, &mut columns, &mut buffer).or_else(invalid_columns)?;
                visit(chunk_ref, chunk.0, chunk.1)?;
                chunk_ref = chunk_ref.saturating_add(size);
            }
        }
        Ok(())
    }
}

impl<R: ReadAt> PackedFile<R> {
    /// Returns the size of the packed file.
    pub fn bytes(&self) -> u64 {
        self.source.len()
    }

    /// Returns the total size of the chunk files that this file replaces.
    pub fn plain_bytes(&self) -> Result<u64, BlockError> {
        let file = |group: &Group| group.first_ref >> 32;
        let mut bytes = 0;
        for (number, group) in self.groups.iter().enumerate() {
            if self.groups.get(number + 1).is_some_and(|next| file(next) == file(group)) {
                continue;
            }
            // This is the last group of a chunk file, which ends with the group's last chunk.
            let group_bytes = self.group(number)?;
            let mut cursor = Cursor(&group_bytes);
            bytes += group.first_ref & u64::from(u32::MAX);
            while !cursor.0.is_empty() {
                bytes += next_chunk(&mut cursor)?.1;
            }
        }
        Ok(bytes)
    }
}

/// Locates packed chunks. Sequential lookups continue from the previous position.
struct ChunkLocator<'a, R> {
    packed: &'a PackedFile<R>,
    /// Index of the group in `bytes`.
    number: usize,
    bytes: Vec<u8>,
    /// Reference of the next chunk. `offset` is its offset in the group.
    next_ref: u64,
    offset: usize,
}

impl<R: ReadAt> ChunkLocator<'_, R> {
    fn get(&mut self, chunk_ref: u64) -> Result<StoredChunk<'_>, BlockError> {
        let upper_bound = self.packed.groups.partition_point(|group| group.first_ref <= chunk_ref);
        let Some(number) = upper_bound.checked_sub(1) else {
            return damaged(format!("packed chunk {chunk_ref} does not exist"));
        };
        if self.number != number || self.next_ref > chunk_ref {
            if self.number != number {
                (self.bytes, self.number) = (self.packed.group(number)?, number);
            }
            (self.next_ref, self.offset) = (self.packed.groups[number].first_ref, 0);
        }
        loop {
            let mut cursor = Cursor(&self.bytes[self.offset..]);
            let (stored, size) = next_chunk(&mut cursor)?;
            let found = self.next_ref;
            self.next_ref = self.next_ref.saturating_add(size);
            self.offset = self.bytes.len() - cursor.0.len();
            if found == chunk_ref {
                return Ok(stored);
            }
            if found > chunk_ref {
                return damaged(format!("packed chunk {chunk_ref} does not exist"));
            }
        }
    }
}

/// Reads packed chunks.
pub(crate) struct PackedReader<'a, R> {
    locator: ChunkLocator<'a, R>,
    columns: ColumnDecoder,
    buffer: Box<[u8]>,
}

impl<'a, R: ReadAt> PackedReader<'a, R> {
    pub fn new(packed: &'a PackedFile<R>) -> PackedReader<'a, R> {
        let locator =
            ChunkLocator { packed, number: usize::MAX, bytes: Vec::new(), next_ref: 0, offset: 0 };
        PackedReader { locator, columns: ColumnDecoder::default(), buffer: Box::default() }
    }

    /// Returns the chunk at `chunk_ref` as stored, with a column decoder.
    pub fn stored_chunk(
        &mut self,
        chunk_ref: u64,
    ) -> Result<(StoredChunk<'_>, &mut ColumnDecoder), BlockError> {
        Ok((self.locator.get(chunk_ref)?, &mut self.columns))
    }

    /// Returns the chunk at `chunk_ref` in Prometheus's format: encoding and data.
    pub fn get(&mut self, chunk_ref: u64) -> Result<(u8, &[u8]), BlockError> {
        let stored = self.locator.get(chunk_ref)?;
        restore(stored, &mut self.columns, &mut self.buffer).or_else(invalid_columns)
    }
}

/// Writes the `packed` file into a block's directory from the block's chunk files.
pub(crate) fn write(
    dir: &Path,
    chunks: &[FileReader],
    files: &dyn FileSystem,
    stopping: &AtomicBool,
) -> Result<(), BlockError> {
    let mut out = OffsetWriter::create(files, &dir.join(FILE_NAME))?;
    let mut header = [0; HEADER_LEN];
    header[..4].copy_from_slice(&MAGIC.to_be_bytes());
    header[4] = VERSION;
    out.put(&header)?;
    let mut table = Vec::new();
    let mut group = Vec::new();
    let mut first = 0;
    let mut before = 0;
    let mut end_group =
        |group: &mut Vec<u8>, first: u64, out: &mut OffsetWriter| -> Result<(), BlockError> {
            if !group.is_empty() {
                group.extend_from_slice(&crc32c(group).to_be_bytes());
                put_uvarint(&mut table, first - before);
                put_uvarint(&mut table, group.len() as u64);
                out.put(group)?;
                group.clear();
                before = first;
            }
            Ok(())
        };
    let mut reader = ChunkReader::new(chunks);
    for (number, file) in chunks.iter().enumerate() {
        let mut file_offset = HEADER_LEN as u64;
        let end = file.len();
        while file_offset < end {
            if stopping.load(Ordering::Relaxed) {
                return Err(BlockError::Stopped);
            }
            let reference = (number as u64) << 32 | file_offset;
            if group.is_empty() {
                first = reference;
            }
            let (encoding, data) = reader.get(reference)?;
            file_offset += size_of_chunk(data.len() as u64);
            add_to_group(&mut group, encoding, data)?;
            if group.len() >= GROUP_BYTES || file_offset == end {
                end_group(&mut group, first, &mut out)?;
            }
        }
        if file_offset != end || end == HEADER_LEN as u64 {
            return damaged(format!("chunk file {} has trailing data", number + 1));
        }
    }
    let len = (table.len() as u64).to_be_bytes();
    out.put(&table)?;
    out.put(&len)?;
    out.put(&crc32c_concat(&[&table, &len]).to_be_bytes())?;
    out.finish()?;
    Ok(())
}

/// Adds a chunk to a group.
fn add_to_group(group: &mut Vec<u8>, encoding: u8, data: &[u8]) -> Result<(), BlockError> {
    if encoding == COLUMNS {
        return damaged("a chunk has the invalid encoding 0");
    }
    let packed = if encoding == XOR { columns::pack(data) } else { None };
    group.push(if packed.is_some() { COLUMNS } else { encoding });
    put_uvarint(group, data.len() as u64);
    if let Some(packed) = &packed {
        put_uvarint(group, packed.len() as u64);
    }
    group.extend_from_slice(packed.as_deref().unwrap_or(data));
    Ok(())
}
