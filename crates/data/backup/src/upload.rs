//! Stores chunks on background threads, so that reading, compressing and writing overlap.

use crate::manifest::ChunkId;
use crate::{BackupError, Repository, Result};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

/// The number of chunks in flight: enough to keep the cores busy while some wait for the target.
const UPLOADS_MAX: usize = 8;
/// Their total length. Each needs about twice its length in memory.
const UPLOAD_BYTES_MAX: usize = 12 << 20;
/// The nice value of upload threads, so that compression yields the CPU to a node on the same
/// machine.
const UPLOAD_NICE: i32 = 5;

/// Works on several files at a time. Returns the number of those for which `work` has returned true.
pub(crate) fn in_parallel(
    names: &[String],
    work: &(dyn Fn(&str) -> Result<bool> + Sync),
) -> Result<usize> {
    let count = |share: &[String]| -> Result<usize> {
        share.iter().map(|name| work(name).map(usize::from)).sum()
    };

    std::thread::scope(|scope| {
        let shares = names.chunks(names.len().div_ceil(UPLOADS_MAX).max(1));
        let threads = Vec::from_iter(shares.map(|share| scope.spawn(move || count(share))));

        let mut total = 0;
        for thread in threads {
            total += thread.join().map_err(|_| BackupError::local("a thread panicked"))??;
        }
        Ok(total)
    })
}

/// A chunk that was handed to an [`Uploader`].
#[derive(Clone, Default)]
pub(crate) struct Upload(Arc<OnceLock<(ChunkId, u64)>>);

impl Upload {
    /// Stands for a chunk that the target already has.
    pub fn done(stored: (ChunkId, u64)) -> Upload {
        Upload(Arc::new(stored.into()))
    }

    /// Returns the chunk's ID and the length of its file, once it is stored.
    pub fn stored(&self) -> Option<(ChunkId, u64)> {
        self.0.get().copied()
    }
}

pub(crate) struct Uploader {
    repository: Repository,
    /// The threads, each with the length of its chunk.
    running: VecDeque<(JoinHandle<Result<()>>, usize)>,
}

impl Uploader {
    pub fn new(repository: &Repository) -> Uploader {
        Uploader { repository: repository.clone(), running: VecDeque::new() }
    }

    /// Starts storing a chunk. Fails if an earlier one could not be stored.
    pub fn submit(&mut self, content: Vec<u8>) -> Result<Upload> {
        let length = content.len();
        self.wait_until_at_most(UPLOADS_MAX - 1, UPLOAD_BYTES_MAX.saturating_sub(length))?;

        let repository = self.repository.clone();
        let upload = Upload::default();
        let slot = upload.0.clone();
        let store = move || -> Result<()> {
            // Elsewhere, each call would slow the whole process down.
            if cfg!(target_os = "linux") {
                let _ = rustix::process::nice(UPLOAD_NICE);
            }
            let stored = repository.put_chunk(&content)?;
            slot.get_or_init(|| stored);
            Ok(())
        };
        let thread = std::thread::Builder::new().name("backup-upload".into()).spawn(store);
        self.running.push_back((thread.map_err(BackupError::local)?, length));
        Ok(upload)
    }

    /// Waits until all chunks are stored.
    pub fn wait(&mut self) -> Result<()> {
        self.wait_until_at_most(0, 0)
    }

    /// Waits until all chunks are stored, and returns the IDs of `uploads`.
    pub fn finish(mut self, uploads: &[Upload]) -> Result<Vec<ChunkId>> {
        self.wait()?;
        let ids = uploads.iter().map(|upload| Some(upload.stored()?.0));
        ids.collect::<Option<_>>().ok_or_else(|| BackupError::local("a chunk was not stored"))
    }

    fn wait_until_at_most(&mut self, count: usize, bytes: usize) -> Result<()> {
        while (self.running.len() > count
            || self.running.iter().map(|(_, length)| length).sum::<usize>() > bytes)
            && let Some((thread, _)) = self.running.pop_front()
        {
            thread.join().map_err(|_| BackupError::local("an upload thread panicked"))??;
        }
        Ok(())
    }
}

impl Drop for Uploader {
    /// No write may outlive the backup's lock.
    fn drop(&mut self) {
        for (thread, _) in self.running.drain(..) {
            let _ = thread.join();
        }
    }
}
