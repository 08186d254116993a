//! MD5, which clients expect as an object's ETag.
//!
//! MD5 dominates the cost of a large upload and is inherently serial. A dedicated thread therefore
//! hashes several uploads at once in SIMD lanes.

use crate::error::{S3Error, S3Result};
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use synod_s3_md5::{BLOCK_BYTES, LANES, Level, Md5State, update_lanes};
use tokio::sync::oneshot;

/// The minimum batch size that justifies waking the thread.
const BATCH_BYTES: usize = 256 << 10;

/// A batch of data to hash.
struct HashJob {
    state: Md5State,
    data: VecDeque<Bytes>,
    done: oneshot::Sender<Md5State>,
}

/// A streaming MD5 hasher.
pub struct EtagHasher {
    /// `None` while the hashing thread has the state.
    state: Option<Md5State>,
    pending: Option<oneshot::Receiver<Md5State>>,
    queued: VecDeque<Bytes>,
    queued_bytes: usize,
}

impl EtagHasher {
    pub fn new() -> EtagHasher {
        EtagHasher {
            state: Some(Md5State::default()),
            pending: None,
            queued: VecDeque::new(),
            queued_bytes: 0,
        }
    }

    /// Appends data, and waits if the hashing thread is behind.
    pub async fn update(&mut self, data: &Bytes) -> S3Result<()> {
        self.queued.push_back(data.clone());
        self.queued_bytes += data.len();
        if self.queued_bytes < BATCH_BYTES {
            return Ok(());
        }
        let (done, pending) = oneshot::channel();
        let job = HashJob {
            state: self.take_state().await?,
            data: std::mem::take(&mut self.queued),
            done,
        };
        (self.pending, self.queued_bytes) = (Some(pending), 0);
        // If the thread is gone, the next wait for the state reports the error.
        let _ = hash_queue().send(job);
        Ok(())
    }

    async fn take_state(&mut self) -> S3Result<Md5State> {
        let sum = match self.pending.take() {
            Some(pending) => pending.await.ok(),
            None => self.state.take(),
        };
        sum.ok_or_else(|| S3Error::internal("the MD5 thread has stopped"))
    }

    /// Returns the digest.
    pub async fn finish(mut self) -> S3Result<[u8; 16]> {
        let mut sum = self.take_state().await?;
        self.queued.iter().for_each(|data| sum.update(data));
        Ok(sum.finish())
    }
}

/// Returns the queue of the process-wide hashing thread.
fn hash_queue() -> &'static Sender<HashJob> {
    static THREAD: OnceLock<Sender<HashJob>> = OnceLock::new();
    THREAD.get_or_init(|| {
        let (jobs, taken) = channel();
        let work = move || run_hasher(&taken);
        if let Err(e) = std::thread::Builder::new().name("objects-md5".into()).spawn(work) {
            tracing::warn!(error = %e, "cannot start the MD5 thread: uploads will fail");
        }
        jobs
    })
}

impl HashJob {
    /// Returns the next run of whole blocks, or `None` when the job is done.
    fn next_blocks(&mut self) -> Option<Bytes> {
        loop {
            let piece = self.data.front_mut()?;
            if piece.is_empty() {
                self.data.pop_front();
            } else if self.state.buffered_len() > 0 || piece.len() < BLOCK_BYTES {
                let batch =
                    piece.split_to(piece.len().min(BLOCK_BYTES - self.state.buffered_len()));
                self.state.update(&batch);
            } else {
                return Some(piece.slice(..piece.len() / BLOCK_BYTES * BLOCK_BYTES));
            }
        }
    }
}

fn run_hasher(jobs: &Receiver<HashJob>) {
    let level = Level::new();
    let mut active: Vec<HashJob> = Vec::new();
    loop {
        if active.is_empty() {
            match jobs.recv() {
                Ok(job) => active.push(job),
                Err(_) => return,
            }
        }
        active.extend(jobs.try_iter().take(LANES - active.len()));
        let mut next = Vec::new();
        let mut blocks = Vec::new();
        for mut job in active.drain(..) {
            match job.next_blocks() {
                Some(batch) => {
                    blocks.push(batch);
                    next.push(job);
                }
                // The upload may have been aborted.
                None => drop(job.done.send(job.state)),
            }
        }
        active = next;
        let Some(length) = blocks.iter().map(Bytes::len).min() else { continue };
        if let ([job], [all]) = (&mut active[..], &blocks[..]) {
            job.state.update(all);
        } else {
            // Unused lanes duplicate the first, since using only some lanes would be slower.
            let lane = |i: usize| if i < blocks.len() { i } else { 0 };
            let data = std::array::from_fn(|i| blocks[lane(i)][..length].as_chunks().0);
            let mut sums: [Md5State; LANES] = std::array::from_fn(|i| active[lane(i)].state);
            update_lanes(level, &mut sums, data);
            active.iter_mut().zip(sums).for_each(|(job, sum)| job.state = sum);
        }
        for job in &mut active {
            if let Some(piece) = job.data.front_mut() {
                piece.advance(length);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_uploads_get_correct_digests() {
        let uploads = (0..20_usize).map(|number| {
            synod_task::spawn(async move {
                let byte = |i: usize| (i * (number + 3) / 7) as u8;
                let data: Vec<u8> = (0..number * 170_001).map(byte).collect();
                let mut sum = EtagHasher::new();
                let mut left = Bytes::from(data.clone());
                // Pieces of all lengths, some shorter than a block.
                for length in (1..).map(|n| n * n * 37 % 60_000 + 1) {
                    if left.is_empty() {
                        break;
                    }
                    let piece = left.split_to(length.min(left.len()));
                    sum.update(&piece).await.unwrap();
                }
                assert_eq!(sum.finish().await.unwrap(), ::md5::compute(&data).0, "{number}");
            })
        });
        for upload in uploads.collect::<Vec<_>>() {
            upload.await.unwrap();
        }
    }
}
