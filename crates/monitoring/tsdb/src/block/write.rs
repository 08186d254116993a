//! Writes a block into a temporary directory, which is renamed once everything is durable.

use super::bytes::{BlockError, put_text, put_uvarint, put_varint};
use super::chunks;
use super::index::{self, ChunkRef};
use super::meta::{BlockId, BlockMeta, BlockStats, Compaction, PACKED_SUFFIX};
use super::packed;
use super::tombstones::Tombstones;
use crate::chunk;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_base::{crc32c, crc32c_concat};

/// Directory suffix of a block that is being written.
pub(crate) const CREATING_SUFFIX: &str = ".tmp-for-creation";
/// Directory suffix of a block that is being deleted.
pub(crate) const DELETING_SUFFIX: &str = ".tmp-for-deletion";
/// Maximum size of a chunk file.
const FILE_BYTES_MAX: u64 = 512 << 20;
/// Size of the write buffer.
const BUFFER_BYTES: usize = 256 << 10;

/// File system write operations. Tests implement this trait to inject disk failures.
pub trait FileSystem: Send + Sync {
    fn create(&self, path: &Path) -> io::Result<Box<dyn WritableFile>>;

    /// Renames `from` to `to` durably.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
}

/// A file open for writing.
pub trait WritableFile: Write {
    /// Syncs the written data to disk.
    fn sync(&mut self) -> io::Result<()>;
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsFileSystem;

impl FileSystem for OsFileSystem {
    fn create(&self, path: &Path) -> io::Result<Box<dyn WritableFile>> {
        Ok(Box::new(File::create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        // Sync the directory's entries first, so that they exist once the rename is durable.
        File::open(from)?.sync_all()?;
        std::fs::rename(from, to)?;
        File::open(to.parent().unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl WritableFile for File {
    fn sync(&mut self) -> io::Result<()> {
        self.sync_all()
    }
}

/// An encoded chunk to write to a block.
#[derive(Clone, Debug)]
pub struct ChunkData {
    /// Timestamp of the first sample.
    pub min: i64,
    /// Timestamp of the last sample.
    pub max: i64,
    pub encoding: u8,
    /// See [`crate::Chunk`].
    pub data: Box<[u8]>,
}

/// A buffered writer that tracks its offset.
pub(crate) struct OffsetWriter {
    file: BufWriter<Box<dyn WritableFile>>,
    pub offset: u64,
}

impl OffsetWriter {
    pub fn create(files: &dyn FileSystem, path: &Path) -> io::Result<OffsetWriter> {
        Ok(OffsetWriter {
            file: BufWriter::with_capacity(BUFFER_BYTES, files.create(path)?),
            offset: 0,
        })
    }

    pub fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.offset += bytes.len() as u64;
        self.file.write_all(bytes)
    }

    fn pad(&mut self, alignment: u64) -> io::Result<()> {
        let padding = self.offset.next_multiple_of(alignment) - self.offset;
        self.put(&[0; 16][..padding as usize])
    }

    /// Writes a section with a length prefix and a trailing checksum.
    fn put_section(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = u32::try_from(bytes.len())
            .map_err(|_| io::Error::other("an index table exceeds 4 GiB"))?;
        self.put(&len.to_be_bytes())?;
        self.put(bytes)?;
        self.put(&crc32c(bytes).to_be_bytes())
    }

    /// Writes a chunk in the chunk file format.
    pub fn put_chunk(&mut self, encoding: u8, data: &[u8]) -> io::Result<()> {
        let mut head = Vec::with_capacity(8);
        put_uvarint(&mut head, data.len() as u64);
        head.push(encoding);
        self.put(&head)?;
        self.put(data)?;
        self.put(&crc32c_concat(&[&[encoding], data]).to_be_bytes())
    }

    /// Flushes and syncs the file, and returns its length.
    pub fn finish(mut self) -> io::Result<u64> {
        self.file.flush()?;
        self.file.get_mut().sync()?;
        Ok(self.offset)
    }
}

/// Destination and options of a new block.
pub(crate) struct BlockDest<'a> {
    pub files: Arc<dyn FileSystem>,
    pub dir: &'a Path,
    pub id: BlockId,
    /// Set to abort the write.
    pub stopping: &'a AtomicBool,
    /// Whether to pack the chunks, if possible, before the final rename.
    pub pack: bool,
}

/// Writes one block. Dropping an unfinished writer deletes its files.
pub(crate) struct BlockWriter<'a> {
    dest: BlockDest<'a>,
    temp_dir: PathBuf,
    done: bool,
    symbols: Vec<Arc<str>>,
    index: OffsetWriter,
    chunks: Option<OffsetWriter>,
    chunk_files: u32,
    series: Vec<u32>,
    postings: BTreeMap<(u32, u32), Vec<u32>>,
    symbols_offset: u64,
    stats: BlockStats,
    buffer: Vec<u8>,
}

impl Drop for BlockWriter<'_> {
    fn drop(&mut self) {
        if !self.done {
            // Any leftovers are deleted at the next startup.
            let _ = std::fs::remove_dir_all(&self.temp_dir);
        }
    }
}

impl<'a> BlockWriter<'a> {
    /// Starts a block. `symbols` must contain all label names and values of its series, sorted and
    /// deduplicated.
    pub fn create(dest: BlockDest<'a>, symbols: Vec<Arc<str>>) -> io::Result<BlockWriter<'a>> {
        let temp_dir = dest.dir.join(format!("{}{CREATING_SUFFIX}", dest.id));
        std::fs::create_dir_all(temp_dir.join("chunks"))?;
        let index = match OffsetWriter::create(&*dest.files, &temp_dir.join("index")) {
            Ok(index) => index,
            Err(e) => {
                let _ = std::fs::remove_dir_all(&temp_dir);
                return Err(e);
            }
        };
        let mut writer = BlockWriter {
            dest,
            temp_dir,
            done: false,
            symbols,
            index,
            chunks: None,
            chunk_files: 0,
            series: Vec::new(),
            postings: BTreeMap::new(),
            symbols_offset: 0,
            stats: BlockStats::default(),
            buffer: Vec::new(),
        };
        writer.put_symbols()?;
        Ok(writer)
    }

    fn put_symbols(&mut self) -> io::Result<()> {
        self.index.put(&index::MAGIC.to_be_bytes())?;
        self.index.put(&[index::VERSION])?;
        self.symbols_offset = self.index.offset;
        let mut table = (self.symbols.len() as u32).to_be_bytes().to_vec();
        for symbol in &self.symbols {
            put_text(&mut table, symbol);
        }
        self.index.put_section(&table)
    }

    /// Adds a series. Series must be added in label order. `labels` are symbol references sorted by
    /// name, and `chunks` are in time order.
    pub fn add(&mut self, labels: &[(u32, u32)], chunks: &[ChunkData]) -> Result<(), BlockError> {
        if self.dest.stopping.load(Ordering::Relaxed) {
            return Err(BlockError::Stopped);
        }
        if chunks.is_empty() {
            return Ok(());
        }
        let mut entry = std::mem::take(&mut self.buffer);
        entry.clear();
        put_uvarint(&mut entry, labels.len() as u64);
        for (name, value) in labels {
            put_uvarint(&mut entry, u64::from(*name));
            put_uvarint(&mut entry, u64::from(*value));
        }
        put_uvarint(&mut entry, chunks.len() as u64);
        let mut last: Option<ChunkRef> = None;
        for chunk in chunks {
            let chunk_ref = self.put_chunk(chunk)?;
            match last {
                None => {
                    put_varint(&mut entry, chunk.min);
                    put_uvarint(&mut entry, chunk.max.wrapping_sub(chunk.min) as u64);
                    put_uvarint(&mut entry, chunk_ref);
                }
                Some(last) => {
                    put_uvarint(&mut entry, chunk.min.wrapping_sub(last.max) as u64);
                    put_uvarint(&mut entry, chunk.max.wrapping_sub(chunk.min) as u64);
                    put_varint(&mut entry, chunk_ref.wrapping_sub(last.position) as i64);
                }
            }
            last = Some(ChunkRef { min: chunk.min, max: chunk.max, position: chunk_ref });
        }
        self.index.pad(16)?;
        let number = u32::try_from(self.index.offset / 16)
            .map_err(|_| io::Error::other("the index exceeds 64 GiB"))?;
        let mut len = Vec::new();
        put_uvarint(&mut len, entry.len() as u64);
        self.index.put(&len)?;
        self.index.put(&entry)?;
        self.index.put(&crc32c(&entry).to_be_bytes())?;
        self.series.push(number);
        for pair in labels {
            self.postings.entry(*pair).or_default().push(number);
        }
        self.stats.series += 1;
        self.buffer = entry;
        Ok(())
    }

    fn put_chunk(&mut self, chunk: &ChunkData) -> io::Result<u64> {
        let size = chunks::size_of_chunk(chunk.data.len() as u64);
        if self.chunks.as_ref().is_some_and(|out| out.offset + size > FILE_BYTES_MAX)
            && let Some(full) = self.chunks.take()
        {
            full.finish()?;
        }
        let out = match &mut self.chunks {
            Some(out) => out,
            None => {
                self.chunk_files += 1;
                let path = self.temp_dir.join("chunks").join(chunks::file_name(self.chunk_files));
                let mut out = OffsetWriter::create(&*self.dest.files, &path)?;
                out.put(&chunks::header())?;
                self.chunks.insert(out)
            }
        };
        let chunk_ref = u64::from(self.chunk_files - 1) << 32 | out.offset;
        out.put_chunk(chunk.encoding, &chunk.data)?;
        self.stats.chunks += 1;
        self.stats.samples += chunk::count(&chunk.data) as u64;
        Ok(chunk_ref)
    }

    /// Syncs the block, renames it into place and returns its directory. Returns `None`, and
    /// creates no block, if no series were added.
    pub fn finish(
        mut self,
        (min_time, max_time): (i64, i64),
        mut compaction: Compaction,
    ) -> Result<Option<PathBuf>, BlockError> {
        if self.series.is_empty() {
            return Ok(None);
        }
        self.put_postings()?;
        if let Some(chunks) = self.chunks.take() {
            chunks.finish()?;
        }
        let mut name = self.dest.id.to_string();
        if compaction.sources.is_empty() {
            compaction.sources.push(name.clone());
        }
        let meta = BlockMeta {
            ulid: name.clone(),
            min_time,
            max_time,
            stats: self.stats,
            compaction,
            version: 1,
        };
        let meta = serde_json::to_vec_pretty(&meta).map_err(io::Error::other)?;
        for (file, bytes) in [("meta.json", meta), ("tombstones", Tombstones::empty_file())] {
            let mut out = OffsetWriter::create(&*self.dest.files, &self.temp_dir.join(file))?;
            out.put(&bytes)?;
            out.finish()?;
        }
        File::open(self.temp_dir.join("chunks"))?.sync_all()?;
        if self.dest.pack && self.pack()? {
            name.push_str(PACKED_SUFFIX);
        }
        let path = self.dest.dir.join(name);
        self.dest.files.rename(&self.temp_dir, &path)?;
        self.done = true;
        Ok(Some(path))
    }

    /// Replaces the chunk files with a `packed` file. Returns whether packing was possible.
    fn pack(&self) -> Result<bool, BlockError> {
        let dir = self.temp_dir.join("chunks");
        let dest = &self.dest;
        let written =
            packed::write(&self.temp_dir, &chunks::open(&dir)?, &*dest.files, dest.stopping);
        match written {
            Ok(()) => std::fs::remove_dir_all(dir)?,
            // A chunk cannot be packed, so keep Prometheus's format.
            Err(BlockError::Damaged(_)) => {
                std::fs::remove_file(self.temp_dir.join(packed::FILE_NAME))?
            }
            Err(error) => return Err(error),
        }
        Ok(written.is_ok())
    }

    /// Writes the postings, the postings offset table and the table of contents.
    fn put_postings(&mut self) -> io::Result<()> {
        self.index.pad(16)?;
        let postings_offset = self.index.offset;
        let postings = std::mem::take(&mut self.postings);
        let mut table = (postings.len() as u32 + 1).to_be_bytes().to_vec();
        let all_series = (("", ""), std::mem::take(&mut self.series));
        let symbols = std::mem::take(&mut self.symbols);
        let text = |symbol: u32| symbols.get(symbol as usize).map_or("", |text| &**text);
        let lists = postings.into_iter().map(|((n, v), list)| ((text(n), text(v)), list));
        for ((name, value), list) in std::iter::once(all_series).chain(lists) {
            self.index.pad(4)?;
            table.push(2);
            put_text(&mut table, name);
            put_text(&mut table, value);
            put_uvarint(&mut table, self.index.offset);
            let mut bytes = (list.len() as u32).to_be_bytes().to_vec();
            list.iter().for_each(|number| bytes.extend_from_slice(&number.to_be_bytes()));
            self.index.put_section(&bytes)?;
        }
        let table_offset = self.index.offset;
        self.index.put_section(&table)?;
        // Zero marks an absent section. Label indices are obsolete.
        let contents = [self.symbols_offset, 0, 0, 0, postings_offset, table_offset];
        let toc: Vec<u8> = contents.iter().flat_map(|offset| offset.to_be_bytes()).collect();
        self.index.put(&toc)?;
        self.index.put(&crc32c(&toc).to_be_bytes())?;
        self.index.file.flush()?;
        self.index.file.get_mut().sync()
    }
}
