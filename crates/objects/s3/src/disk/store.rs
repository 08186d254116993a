//! Local storage of replicas and erasure shards, one file each.
//!
//! **Invariants**: a file gets its final name only once it is fully durable; space is always left
//! for the keyspace, which shares the disk; a file is replaced only by the same replica or shard.

use crate::disk::blob_id::{BlobId, random};
use crate::disk::format::{self, BlobLabel, FOOTER_BYTES, FRAME_BYTES, HEADER_PREFIX_BYTES};
use crate::disk::frame_pool::FrameBuffer;
use crate::disk::write_buffer::{LARGE_BLOCK_BYTES, MAX_LARGE_BLOCKS, WriteBuffer};
use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{ReadWriteFlags, preadv2};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use synod_disk::{DiskSpace, SpaceClaim, WriteClass};
use tokio::sync::Semaphore;

/// Bytes written between syncs. Files sync one at a time, because a journal sync waits for all
/// earlier writes to the disk.
const SYNC_INTERVAL_BYTES: usize = LARGE_BLOCK_BYTES;
/// Syncs up to this size run concurrently, since they do not delay the journal.
const SMALL_SYNC_BYTES: usize = 256 << 10;
/// Frames per read.
pub const READ_FRAMES: u64 = 4;

/// The directory of blob files.
#[derive(Clone)]
pub struct BlobStore {
    dir: Arc<PathBuf>,
    usage: Arc<DirUsage>,
    /// Serializes large syncs.
    sync_lock: Arc<Mutex<()>>,
    large_blocks: Arc<Semaphore>,
}

/// The file and byte counts of each of the 256 subdirectories, once counted.
struct DirUsage([Mutex<Option<(u64, u64)>>; 256]);

impl DirUsage {
    /// Runs a file operation and updates the subdirectory's counts.
    fn track(
        &self,
        path: &Path,
        dir: u8,
        change: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut dir_usage = self.0[usize::from(dir)].lock().unwrap_or_else(PoisonError::into_inner);
        let length = || std::fs::metadata(path).ok().map(|file| file.len());
        let before = dir_usage.and_then(|_| length());
        let result = change();
        if let Some((files, bytes)) = &mut *dir_usage {
            let after = length();
            *files = *files + u64::from(after.is_some()) - u64::from(before.is_some());
            *bytes = *bytes + after.unwrap_or(0) - before.unwrap_or(0);
        }
        result
    }
}

impl BlobStore {
    /// Opens or creates the store, and removes unfinished files.
    pub fn open(dir: &Path) -> io::Result<BlobStore> {
        let usage = Arc::new(DirUsage(std::array::from_fn(|_| Mutex::new(None))));
        let sync_lock = Arc::default();
        let large_blocks = Arc::new(Semaphore::new(MAX_LARGE_BLOCKS));
        let store = BlobStore { dir: Arc::new(dir.to_owned()), usage, sync_lock, large_blocks };
        match std::fs::remove_dir_all(store.temp_dir()) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        std::fs::create_dir_all(store.temp_dir())?;
        Ok(store)
    }

    /// Returns the directory of unfinished files.
    pub fn temp_dir(&self) -> PathBuf {
        self.dir.join("unfinished")
    }

    /// Returns one of the 256 subdirectories.
    fn subdir(&self, number: u8) -> PathBuf {
        self.dir.join(format!("{number:02x}"))
    }

    /// Returns the path of a blob's file.
    pub fn path(&self, blob: BlobId) -> PathBuf {
        self.subdir(blob.0[15]).join(blob.to_string())
    }

    /// Lists the blobs in one subdirectory.
    pub fn list(&self, dir: u8) -> io::Result<Vec<BlobId>> {
        let entries = match std::fs::read_dir(self.subdir(dir)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().parse().ok()));
        Ok(names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    /// Counts all files and bytes. Slow on a large store.
    pub fn scan_usage(&self) -> io::Result<()> {
        for number in 0..=u8::MAX {
            let mut dir_usage =
                self.usage.0[usize::from(number)].lock().unwrap_or_else(PoisonError::into_inner);
            let blobs = self.list(number)?;
            let bytes = blobs.iter().filter_map(|blob| std::fs::metadata(self.path(*blob)).ok());
            *dir_usage = Some((blobs.len() as u64, bytes.map(|file| file.len()).sum()));
        }
        Ok(())
    }

    /// Returns the number of files and bytes counted so far.
    pub fn usage(&self) -> (u64, u64) {
        let per_dir =
            self.usage.0.iter().map(|item| *item.lock().unwrap_or_else(PoisonError::into_inner));
        per_dir.flatten().fold((0, 0), |total, item| (total.0 + item.0, total.1 + item.1))
    }

    /// Returns the bytes available to objects and the disk's total size.
    pub fn disk_space(&self) -> io::Result<(u64, u64)> {
        let space = DiskSpace::measure(&self.dir)?;
        Ok((space.available(WriteClass::Bulk), space.total))
    }

    fn reserve(&self, bytes: usize) -> io::Result<SpaceClaim> {
        synod_disk::claim(&self.dir, WriteClass::Bulk, bytes as u64)
    }

    /// Starts writing a blob file.
    pub fn create(&self, blob: BlobId) -> io::Result<BlobFileWriter> {
        self.reserve(0)?;
        let unique = u64::from_le_bytes(random());
        let path = self.temp_dir().join(format!("{blob}-{unique:016x}"));
        let file = File::options().write(true).create_new(true).open(&path)?;
        let store = self.clone();
        let block = WriteBuffer::new();
        Ok(BlobFileWriter {
            store,
            blob,
            file: Some(file),
            path,
            block,
            unsynced: 0,
            is_direct: false,
        })
    }

    /// Reads a file's label, even if its data is corrupt.
    pub fn label(&self, blob: BlobId) -> io::Result<BlobLabel> {
        let path = self.path(blob);
        read_label(&path, &File::open(&path)?, blob).map(|(label, _)| label)
    }

    /// Opens a blob file. Fails with [`ErrorKind::InvalidData`] if it is corrupt.
    pub fn read(&self, blob: BlobId) -> io::Result<BlobFileReader> {
        let path = self.path(blob);
        let file = File::open(&path)?;
        let (label, head) = read_label(&path, &file, blob)?;
        let length = file.metadata()?.len();
        let mut footer = [0; FOOTER_BYTES];
        let footer_offset = length.saturating_sub(FOOTER_BYTES as u64);
        file.read_exact_at(&mut footer, footer_offset).map_err(|e| map_truncated(&path, e))?;
        let size =
            format::parse_footer(blob, &footer).map_err(|reason| corrupt_error(&path, reason))?;
        let frames = format::frames(size);
        if length != (head + FOOTER_BYTES) as u64 + size + 4 * frames {
            return Err(corrupt_error(
                &path,
                format!(
                    "the footer declares {size} bytes of data, which does not match the file length {length}"
                ),
            ));
        }
        let data_offset = head as u64;
        Ok(BlobFileReader {
            file: Arc::new(file),
            path,
            blob,
            label: Arc::new(label),
            data_offset,
            size,
            length,
        })
    }

    /// Opens a blob file and checks that it holds shard `shard`, or a full replica for `None`.
    pub fn read_shard(&self, blob: BlobId, shard: Option<usize>) -> io::Result<BlobFileReader> {
        let reader = self.read(blob)?;
        let stored_shard = reader.label.part.map(|[shard, ..]| shard);
        if stored_shard == shard {
            return Ok(reader);
        }
        let message = format!("{}: the file holds a different shard", reader.path.display());
        Err(io::Error::new(ErrorKind::InvalidData, message))
    }

    /// Verifies every byte of a replica or shard, and returns its data length.
    pub fn verify(&self, blob: BlobId, shard: Option<usize>) -> io::Result<u64> {
        let reader = self.read_shard(blob, shard)?;
        let mut from = 0;
        while from < format::frames(reader.size) {
            from += reader.frames(from, READ_FRAMES)?.len() as u64;
        }
        Ok(reader.size)
    }

    /// Removes a blob file if it exists. Open readers are unaffected.
    pub fn remove(&self, blob: BlobId) -> io::Result<()> {
        let path = self.path(blob);
        self.usage.track(&path, blob.0[15], || match std::fs::remove_file(&path) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        })
    }
}

fn corrupt_error(path: &Path, reason: impl Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{}: {reason}", path.display()))
}

fn map_truncated(path: &Path, e: io::Error) -> io::Error {
    if e.kind() == ErrorKind::UnexpectedEof {
        corrupt_error(path, "the file is truncated")
    } else {
        e
    }
}

/// Returns the label and the offset of the data.
fn read_label(path: &Path, file: &File, blob: BlobId) -> io::Result<(BlobLabel, usize)> {
    let mut prefix = [0; HEADER_PREFIX_BYTES];
    file.read_exact_at(&mut prefix, 0).map_err(|e| map_truncated(path, e))?;
    let mut head =
        vec![0; format::header_length(&prefix).map_err(|reason| corrupt_error(path, reason))?];
    file.read_exact_at(&mut head, 0).map_err(|e| map_truncated(path, e))?;
    let label = format::parse_header(&head).map_err(|reason| corrupt_error(path, reason))?;
    if label.blob == blob {
        Ok((label, head.len()))
    } else {
        Err(corrupt_error(path, "the file holds a different blob"))
    }
}

/// A blob file being written. Dropping it without [`BlobFileWriter::finish`] deletes the file.
pub struct BlobFileWriter {
    store: BlobStore,
    blob: BlobId,
    file: Option<File>,
    path: PathBuf,
    block: WriteBuffer,
    unsynced: usize,
    /// Whether the file uses direct I/O.
    is_direct: bool,
}

impl BlobFileWriter {
    /// Appends encoded bytes. Each full block is written on a blocking thread.
    pub async fn write(mut self, pieces: &[Bytes]) -> io::Result<BlobFileWriter> {
        for piece in pieces {
            let mut rest = self.block.append(piece, &self.store.large_blocks);
            while !rest.is_empty() {
                self = run_blocking(move || self.write_block(true).map(|()| self)).await?;
                rest = self.block.append(rest, &self.store.large_blocks);
            }
        }
        Ok(self)
    }

    /// Flushes the block, which is either full or the last one.
    fn write_block(&mut self, is_full: bool) -> io::Result<()> {
        let mut file = self.file.as_ref().ok_or(ErrorKind::NotFound)?;
        self.unsynced += self.block.bytes().len();
        let should_sync = !is_full || self.unsynced >= SYNC_INTERVAL_BYTES;
        let sync_lock = &self.store.sync_lock;
        let _guard = (should_sync && self.unsynced > SMALL_SYNC_BYTES)
            .then(|| sync_lock.lock().unwrap_or_else(PoisonError::into_inner));
        let _claim = self.store.reserve(self.block.bytes().len())?;
        if is_full && !self.is_direct {
            // Some file systems do not support direct I/O.
            self.is_direct = fcntl_setfl(file, OFlags::DIRECT).is_ok();
        }
        let mut bytes = self.block.bytes();
        if is_full && self.is_direct {
            match file.write(bytes) {
                Ok(written) => bytes = &bytes[written..],
                // Some file systems reject direct I/O only on write.
                Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::Interrupted) => {}
                Err(e) => return Err(e),
            }
        }
        if !bytes.is_empty() && std::mem::take(&mut self.is_direct) {
            fcntl_setfl(file, OFlags::empty())?;
        }
        file.write_all(bytes)?;
        self.block.clear();
        if should_sync {
            self.unsynced = 0;
            file.sync_data()?;
        }
        Ok(())
    }

    /// Syncs the file and renames it into place.
    pub fn finish(mut self) -> io::Result<()> {
        self.write_block(false)?;
        self.rename_into_place()?;
        // Keep `drop` from deleting the file.
        self.file = None;
        Ok(())
    }

    fn rename_into_place(&self) -> io::Result<()> {
        let dir = self.store.subdir(self.blob.0[15]);
        if !dir.exists() {
            std::fs::create_dir_all(&dir)?;
            File::open(&*self.store.dir)?.sync_all()?;
        }
        let path = self.store.path(self.blob);
        let rename_file = || {
            // A node has one file per blob, and the existing one may be the only copy of its shard.
            if let Ok(old) = self.store.label(self.blob)
                && old.part != read_label(&self.path, &File::open(&self.path)?, self.blob)?.0.part
            {
                let message = format!("{} holds a different shard", path.display());
                return Err(io::Error::new(ErrorKind::AlreadyExists, message));
            }
            std::fs::rename(&self.path, &path)
        };
        self.store.usage.track(&path, self.blob.0[15], rename_file)?;
        File::open(dir)?.sync_all()
    }
}

impl Drop for BlobFileWriter {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// A blob file open for reading.
#[derive(Clone)]
pub struct BlobFileReader {
    file: Arc<File>,
    path: PathBuf,
    blob: BlobId,
    /// The label from the file's header.
    pub label: Arc<BlobLabel>,
    data_offset: u64,
    /// The data length in bytes.
    pub size: u64,
    /// The file length in bytes.
    pub length: u64,
}

impl BlobFileReader {
    /// Reads and verifies up to `count` frames, starting at `from`.
    pub fn frames(&self, from: u64, count: u64) -> io::Result<Vec<Bytes>> {
        let to = (from + count).min(format::frames(self.size));
        let frames = (from..to).map(|index| {
            let mut frame = FrameBuffer::new(format::frame_length(self.size, index));
            self.file.read_exact_at(&mut frame, self.frame_offset(index))?;
            self.verify_frame(index, frame)
        });
        frames.collect()
    }

    /// Reads and verifies frames from async code. A frame in the page cache is read inline, which
    /// is cheaper than switching threads.
    pub async fn read_frames(&self, from: u64, count: u64) -> io::Result<Vec<Bytes>> {
        if count > 0 && from < format::frames(self.size) {
            let mut frame = FrameBuffer::new(format::frame_length(self.size, from));
            let frame_len = frame.len();
            let buffers = &mut [IoSliceMut::new(&mut frame)];
            let read =
                preadv2(&self.file, buffers, self.frame_offset(from), ReadWriteFlags::NOWAIT);
            if read == Ok(frame_len) {
                return self.verify_frame(from, frame).map(|frame| vec![frame]);
            }
        }
        let reader = self.clone();
        run_blocking(move || reader.frames(from, count)).await
    }

    fn frame_offset(&self, frame: u64) -> u64 {
        self.data_offset + frame * FRAME_BYTES as u64
    }

    fn verify_frame(&self, index: u64, frame: FrameBuffer) -> io::Result<Bytes> {
        match format::check_frame(self.blob, index, &frame) {
            Ok(()) => Ok(frame.freeze()),
            Err(reason) => {
                let message = format!("{}: {reason}", self.path.display());
                Err(io::Error::new(ErrorKind::InvalidData, message))
            }
        }
    }

    /// Reads up to `limit` raw bytes at offset `from`. The caller must verify them.
    pub fn read_raw(&self, from: u64, limit: usize) -> io::Result<Bytes> {
        let left = usize::try_from(self.length.saturating_sub(from)).unwrap_or(limit);
        let mut bytes = vec![0; left.min(limit)];
        self.file.read_exact_at(&mut bytes, from)?;
        Ok(bytes.into())
    }
}

/// Returns whether the error means a missing or corrupt file that needs repair, rather than a
/// transient failure.
pub fn is_lost(e: &io::Error) -> bool {
    matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}

/// Runs blocking disk I/O on the blocking thread pool.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match synod_task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(e) => Err(io::Error::other(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::format::FRAME_DATA_BYTES;

    async fn store_blob(store: &BlobStore, size: usize) -> (BlobId, Vec<u8>) {
        let blob = BlobId::new(1);
        let (image, data) = format::tests::image(blob, size);
        let writer = store.create(blob).unwrap();
        let writer = writer.write(&[image.into()]).await.unwrap();
        writer.finish().unwrap();
        (blob, data)
    }

    #[tokio::test]
    async fn finished_writes_are_readable_and_unfinished_ones_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let (blob, data) = store_blob(&store, 5 * FRAME_DATA_BYTES + 7).await;
        let reader = store.read(blob).unwrap();
        let frames = reader.frames(4, 10).unwrap();
        let read: Vec<u8> = frames.iter().flat_map(|f| f[..f.len() - 4].to_vec()).collect();
        assert_eq!(read, data[4 * FRAME_DATA_BYTES..]);
        assert_eq!(store.verify(blob, None).unwrap(), data.len() as u64);
        assert_eq!(store.list(blob.0[15]).unwrap(), [blob]);

        let left = store.create(BlobId::new(2)).unwrap();
        drop(left.write(&[Bytes::from_static(b"x")]).await.unwrap());
        assert_eq!(std::fs::read_dir(store.temp_dir()).unwrap().count(), 0);
        store.remove(blob).unwrap();
        assert_eq!(store.usage(), (0, 0), "nothing was counted");
        store.scan_usage().unwrap();
        store.remove(blob).expect("removing a missing blob is not an error");
        let (_, data) = store_blob(&store, 1_000).await;
        let (files, bytes) = store.usage();
        assert!(files == 1 && bytes > data.len() as u64);
        assert_eq!(reader.frames(0, 1).expect("an open reader survives the removal").len(), 1);
        assert!(is_lost(&store.verify(blob, None).expect_err("gone")));
    }

    #[tokio::test]
    async fn multi_block_files_verify_with_any_block_size() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        for size in [LARGE_BLOCK_BYTES - 300, 2 * LARGE_BLOCK_BYTES + 1] {
            for taken in [0, MAX_LARGE_BLOCKS as u32] {
                let _others =
                    store.large_blocks.try_acquire_many(taken).expect("all permits are returned");
                let (blob, _) = store_blob(&store, size).await;
                assert_eq!(store.verify(blob, None).unwrap(), size as u64);
            }
        }
    }

    #[tokio::test]
    async fn corruption_and_truncation_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let (blob, _) = store_blob(&store, FRAME_DATA_BYTES + 100).await;
        let original = std::fs::read(store.path(blob)).unwrap();
        for pos in
            [0, 9, 20, 100, 40_000, original.len() - 30, original.len() - 16, original.len() - 1]
        {
            let mut corrupt = original.clone();
            corrupt[pos] ^= 0x40;
            for corrupt in [&corrupt[..], &original[..pos]] {
                std::fs::write(store.path(blob), corrupt).unwrap();
                let found = store.verify(blob, None).expect_err("damage");
                assert!(is_lost(&found), "{pos}: {found}");
            }
        }
        std::fs::write(store.path(blob), [&original[..], b"more"].concat()).unwrap();
        assert!(store.verify(blob, None).is_err());
        std::fs::write(store.path(blob), &original).unwrap();
        assert!(store.verify(blob, None).is_ok());
    }
}
