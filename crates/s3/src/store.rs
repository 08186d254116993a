//! Local storage of replicas and erasure shards, one file each.
//!
//! **Invariants**: a file gets its final name only once it is fully durable; space is always left
//! for the keyspace, which shares the disk; a file is replaced only by the same replica or shard.

use crate::blob_id::{BlobId, random};
use crate::block::{Block, LARGE, LARGE_MAX};
use crate::buffers::Buffer;
use crate::image::{self, FOOT, FRAME, HEAD_BEGIN, Label};
use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{ReadWriteFlags, preadv2};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use synod_disk::{Claim, Class, Space};
use tokio::sync::Semaphore;

/// Bytes written between syncs. Files sync one at a time, because a journal sync waits for all
/// earlier writes to the disk.
const SYNC_EVERY: usize = LARGE;
/// Syncs up to this size run concurrently, since they do not delay the journal.
const LITTLE: usize = 256 << 10;
/// Frames per read.
pub const READ_FRAMES: u64 = 4;

/// The directory of blob files.
#[derive(Clone)]
pub struct Store {
    dir: Arc<PathBuf>,
    held: Arc<Held>,
    /// Serializes large syncs.
    syncing: Arc<Mutex<()>>,
    large_blocks: Arc<Semaphore>,
}

/// The file and byte counts of each of the 256 subdirectories, once counted.
struct Held([Mutex<Option<(u64, u64)>>; 256]);

impl Held {
    /// Runs a file operation and updates the subdirectory's counts.
    fn change(
        &self,
        path: &Path,
        folder: u8,
        change: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut known = self.0[usize::from(folder)].lock().unwrap_or_else(PoisonError::into_inner);
        let length = || std::fs::metadata(path).ok().map(|file| file.len());
        let before = known.and_then(|_| length());
        let done = change();
        if let Some((files, bytes)) = &mut *known {
            let after = length();
            *files = *files + u64::from(after.is_some()) - u64::from(before.is_some());
            *bytes = *bytes + after.unwrap_or(0) - before.unwrap_or(0);
        }
        done
    }
}

impl Store {
    /// Opens or creates the store, and removes unfinished files.
    pub fn open(dir: &Path) -> io::Result<Store> {
        let held = Arc::new(Held(std::array::from_fn(|_| Mutex::new(None))));
        let (syncing, large_blocks) = (Arc::default(), Arc::new(Semaphore::new(LARGE_MAX)));
        let store = Store { dir: Arc::new(dir.to_owned()), held, syncing, large_blocks };
        match std::fs::remove_dir_all(store.unfinished()) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        std::fs::create_dir_all(store.unfinished())?;
        Ok(store)
    }

    fn unfinished(&self) -> PathBuf {
        self.dir.join("unfinished")
    }

    /// Returns one of the 256 subdirectories.
    fn folder(&self, number: u8) -> PathBuf {
        self.dir.join(format!("{number:02x}"))
    }

    /// Returns the path of a blob's file.
    pub fn path(&self, blob: BlobId) -> PathBuf {
        self.folder(blob.0[15]).join(blob.to_string())
    }

    /// Lists the blobs in one subdirectory.
    pub fn list(&self, folder: u8) -> io::Result<Vec<BlobId>> {
        let entries = match std::fs::read_dir(self.folder(folder)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().parse().ok()));
        Ok(names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
    }

    /// Counts all files and bytes. Slow on a large store.
    pub fn count(&self) -> io::Result<()> {
        for number in 0..=u8::MAX {
            let mut known =
                self.held.0[usize::from(number)].lock().unwrap_or_else(PoisonError::into_inner);
            let blobs = self.list(number)?;
            let bytes = blobs.iter().filter_map(|blob| std::fs::metadata(self.path(*blob)).ok());
            *known = Some((blobs.len() as u64, bytes.map(|file| file.len()).sum()));
        }
        Ok(())
    }

    /// Returns the number of files and bytes counted so far.
    pub fn held(&self) -> (u64, u64) {
        let known =
            self.held.0.iter().map(|one| *one.lock().unwrap_or_else(PoisonError::into_inner));
        known.flatten().fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1))
    }

    /// Returns the bytes available to objects and the disk's total size.
    pub fn room(&self) -> io::Result<(u64, u64)> {
        let space = Space::of(&self.dir)?;
        Ok((space.available(Class::Bulk), space.total))
    }

    fn claim(&self, bytes: usize) -> io::Result<Claim> {
        synod_disk::claim(&self.dir, Class::Bulk, bytes as u64)
    }

    /// Starts writing a blob file.
    pub fn begin(&self, blob: BlobId) -> io::Result<Writing> {
        self.claim(0)?;
        let unique = u64::from_le_bytes(random());
        let path = self.unfinished().join(format!("{blob}-{unique:016x}"));
        let file = File::options().write(true).create_new(true).open(&path)?;
        let (store, block) = (self.clone(), Block::new());
        Ok(Writing { store, blob, file: Some(file), path, block, unsynced: 0, is_direct: false })
    }

    /// Reads a file's label, even if its data is corrupt.
    pub fn label(&self, blob: BlobId) -> io::Result<Label> {
        let path = self.path(blob);
        read_label(&path, &File::open(&path)?, blob).map(|(label, _)| label)
    }

    /// Opens a blob file. Fails with [`ErrorKind::InvalidData`] if it is corrupt.
    pub fn read(&self, blob: BlobId) -> io::Result<Reading> {
        let path = self.path(blob);
        let file = File::open(&path)?;
        let (label, head) = read_label(&path, &file, blob)?;
        let (length, mut foot) = (file.metadata()?.len(), [0; FOOT]);
        let foot_at = length.saturating_sub(FOOT as u64);
        file.read_exact_at(&mut foot, foot_at).map_err(|e| cut(&path, e))?;
        let size = image::size(blob, &foot).map_err(|why| damaged(&path, why))?;
        let frames = image::frames(size);
        if length != (head + FOOT) as u64 + size + 4 * frames {
            return Err(damaged(
                &path,
                format!("{size} bytes of data do not make {length} in all"),
            ));
        }
        let data_at = head as u64;
        Ok(Reading {
            file: Arc::new(file),
            path,
            blob,
            label: Arc::new(label),
            data_at,
            size,
            length,
        })
    }

    /// Opens a blob file and checks that it holds shard `part`, or a full replica for `None`.
    pub fn read_part(&self, blob: BlobId, part: Option<usize>) -> io::Result<Reading> {
        let reading = self.read(blob)?;
        let own = reading.label.part.map(|[part, ..]| part);
        if own == part {
            return Ok(reading);
        }
        let message = format!("{}: it is another part", reading.path.display());
        Err(io::Error::new(ErrorKind::InvalidData, message))
    }

    /// Verifies every byte of a replica or shard, and returns its data length.
    pub fn verify(&self, blob: BlobId, part: Option<usize>) -> io::Result<u64> {
        let reading = self.read_part(blob, part)?;
        let mut from = 0;
        while from < image::frames(reading.size) {
            from += reading.frames(from, READ_FRAMES)?.len() as u64;
        }
        Ok(reading.size)
    }

    /// Removes a blob file if it exists. Open readers are unaffected.
    pub fn remove(&self, blob: BlobId) -> io::Result<()> {
        let path = self.path(blob);
        self.held.change(&path, blob.0[15], || match std::fs::remove_file(&path) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        })
    }
}

fn damaged(path: &Path, why: impl Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

fn cut(path: &Path, e: io::Error) -> io::Error {
    if e.kind() == ErrorKind::UnexpectedEof { damaged(path, "it was cut") } else { e }
}

/// Returns the label and the offset of the data.
fn read_label(path: &Path, file: &File, blob: BlobId) -> io::Result<(Label, usize)> {
    let mut begin = [0; HEAD_BEGIN];
    file.read_exact_at(&mut begin, 0).map_err(|e| cut(path, e))?;
    let mut head = vec![0; image::head_length(&begin).map_err(|why| damaged(path, why))?];
    file.read_exact_at(&mut head, 0).map_err(|e| cut(path, e))?;
    let label = image::label(&head).map_err(|why| damaged(path, why))?;
    match label.blob == blob {
        true => Ok((label, head.len())),
        false => Err(damaged(path, "it is another blob")),
    }
}

/// A blob file being written. Dropping it without [`Writing::finish`] deletes the file.
pub struct Writing {
    store: Store,
    blob: BlobId,
    file: Option<File>,
    path: PathBuf,
    block: Block,
    unsynced: usize,
    /// Whether the file uses direct I/O.
    is_direct: bool,
}

impl Writing {
    /// Appends encoded bytes. Each full block is written on a blocking thread.
    pub async fn write(mut self, pieces: &[Bytes]) -> io::Result<Writing> {
        for piece in pieces {
            let mut rest = self.block.take(piece, &self.store.large_blocks);
            while !rest.is_empty() {
                self = beside(move || self.write_block(true).map(|()| self)).await?;
                rest = self.block.take(rest, &self.store.large_blocks);
            }
        }
        Ok(self)
    }

    /// Flushes the block, which is either full or the last one.
    fn write_block(&mut self, is_full: bool) -> io::Result<()> {
        let mut file = self.file.as_ref().ok_or(ErrorKind::NotFound)?;
        self.unsynced += self.block.bytes().len();
        let syncs = !is_full || self.unsynced >= SYNC_EVERY;
        let syncing = &self.store.syncing;
        let _alone = (syncs && self.unsynced > LITTLE)
            .then(|| syncing.lock().unwrap_or_else(PoisonError::into_inner));
        let _claim = self.store.claim(self.block.bytes().len())?;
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
        if syncs {
            self.unsynced = 0;
            file.sync_data()?;
        }
        Ok(())
    }

    /// Syncs the file and renames it into place.
    pub fn finish(mut self) -> io::Result<()> {
        self.write_block(false)?;
        self.name()?;
        // Keep `drop` from deleting the file.
        self.file = None;
        Ok(())
    }

    fn name(&self) -> io::Result<()> {
        let folder = self.store.folder(self.blob.0[15]);
        if !folder.exists() {
            std::fs::create_dir_all(&folder)?;
            File::open(&*self.store.dir)?.sync_all()?;
        }
        let path = self.store.path(self.blob);
        let named = || {
            // A node has one file per blob, and the existing one may be the only copy of its shard.
            if let Ok(old) = self.store.label(self.blob)
                && old.part != read_label(&self.path, &File::open(&self.path)?, self.blob)?.0.part
            {
                let message = format!("{} holds another part", path.display());
                return Err(io::Error::new(ErrorKind::AlreadyExists, message));
            }
            std::fs::rename(&self.path, &path)
        };
        self.store.held.change(&path, self.blob.0[15], named)?;
        File::open(folder)?.sync_all()
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// A blob file open for reading.
#[derive(Clone)]
pub struct Reading {
    file: Arc<File>,
    path: PathBuf,
    blob: BlobId,
    /// The label from the file's header.
    pub label: Arc<Label>,
    data_at: u64,
    /// The data length in bytes.
    pub size: u64,
    /// The file length in bytes.
    pub length: u64,
}

impl Reading {
    /// Reads and verifies up to `count` frames, starting at `from`.
    pub fn frames(&self, from: u64, count: u64) -> io::Result<Vec<Bytes>> {
        let to = (from + count).min(image::frames(self.size));
        let frames = (from..to).map(|index| {
            let mut frame = Buffer::new(image::frame_length(self.size, index));
            self.file.read_exact_at(&mut frame, self.place(index))?;
            self.checked(index, frame)
        });
        frames.collect()
    }

    /// Reads and verifies frames from async code. A frame in the page cache is read inline, which
    /// is cheaper than switching threads.
    pub async fn next(&self, from: u64, count: u64) -> io::Result<Vec<Bytes>> {
        if count > 0 && from < image::frames(self.size) {
            let mut frame = Buffer::new(image::frame_length(self.size, from));
            let wanted = frame.len();
            let some = &mut [IoSliceMut::new(&mut frame)];
            let read = preadv2(&self.file, some, self.place(from), ReadWriteFlags::NOWAIT);
            if read == Ok(wanted) {
                return self.checked(from, frame).map(|frame| vec![frame]);
            }
        }
        let reading = self.clone();
        beside(move || reading.frames(from, count)).await
    }

    fn place(&self, frame: u64) -> u64 {
        self.data_at + frame * FRAME as u64
    }

    fn checked(&self, index: u64, frame: Buffer) -> io::Result<Bytes> {
        match image::check_frame(self.blob, index, &frame) {
            Ok(()) => Ok(frame.freeze()),
            Err(why) => {
                let message = format!("{}: {why}", self.path.display());
                Err(io::Error::new(ErrorKind::InvalidData, message))
            }
        }
    }

    /// Reads up to `most` raw bytes at offset `from`. The caller must verify them.
    pub fn raw(&self, from: u64, most: usize) -> io::Result<Bytes> {
        let left = usize::try_from(self.length.saturating_sub(from)).unwrap_or(most);
        let mut bytes = vec![0; left.min(most)];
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
pub async fn beside<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(e) => Err(io::Error::other(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::FRAME_DATA;

    async fn stored(store: &Store, size: usize) -> (BlobId, Vec<u8>) {
        let blob = BlobId::new(1);
        let (image, data) = image::tests::image(blob, size);
        let writing = store.begin(blob).expect("a file");
        let writing = writing.write(&[image.into()]).await.expect("room");
        writing.finish().expect("durable");
        (blob, data)
    }

    #[tokio::test]
    async fn what_was_written_is_read_and_what_was_not_finished_is_gone() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(dir.path()).expect("a store");
        let (blob, data) = stored(&store, 5 * FRAME_DATA + 7).await;
        let reading = store.read(blob).expect("it");
        let frames = reading.frames(4, 10).expect("the last two");
        let read: Vec<u8> = frames.iter().flat_map(|f| f[..f.len() - 4].to_vec()).collect();
        assert_eq!(read, data[4 * FRAME_DATA..]);
        assert_eq!(store.verify(blob, None).expect("whole"), data.len() as u64);
        assert_eq!(store.list(blob.0[15]).expect("a folder"), [blob]);

        let left = store.begin(BlobId::new(2)).expect("a file");
        drop(left.write(&[Bytes::from_static(b"x")]).await.expect("room"));
        assert_eq!(std::fs::read_dir(store.unfinished()).expect("it").count(), 0);
        store.remove(blob).expect("removed");
        assert_eq!(store.held(), (0, 0), "nothing was counted");
        store.count().expect("counted");
        store.remove(blob).expect("it is gone already");
        let (_, data) = stored(&store, 1_000).await;
        let (files, bytes) = store.held();
        assert!(files == 1 && bytes > data.len() as u64);
        assert_eq!(reading.frames(0, 1).expect("whoever reads it reads on").len(), 1);
        assert!(is_lost(&store.verify(blob, None).expect_err("gone")));
    }

    #[tokio::test]
    async fn files_of_several_blocks_are_whole_with_large_ones_and_without() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(dir.path()).expect("a store");
        for size in [LARGE - 300, 2 * LARGE + 1] {
            for taken in [0, LARGE_MAX as u32] {
                let _others = store.large_blocks.try_acquire_many(taken).expect("all are back");
                let (blob, _) = stored(&store, size).await;
                assert_eq!(store.verify(blob, None).expect("whole"), size as u64);
            }
        }
    }

    #[tokio::test]
    async fn flipped_and_cut_bytes_are_found() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(dir.path()).expect("a store");
        let (blob, _) = stored(&store, FRAME_DATA + 100).await;
        let whole = std::fs::read(store.path(blob)).expect("the file");
        for at in [0, 9, 20, 100, 40_000, whole.len() - 30, whole.len() - 16, whole.len() - 1] {
            let mut bad = whole.clone();
            bad[at] ^= 0x40;
            for bad in [&bad[..], &whole[..at]] {
                std::fs::write(store.path(blob), bad).expect("damage");
                let found = store.verify(blob, None).expect_err("damage");
                assert!(is_lost(&found), "{at}: {found}");
            }
        }
        std::fs::write(store.path(blob), [&whole[..], b"more"].concat()).expect("damage");
        assert!(store.verify(blob, None).is_err());
        std::fs::write(store.path(blob), &whole).expect("mended");
        assert!(store.verify(blob, None).is_ok());
    }
}
