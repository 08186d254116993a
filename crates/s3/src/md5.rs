//! MD5, which clients expect as an object's ETag.
//!
//! MD5 dominates the cost of a large upload and is inherently serial. A dedicated thread therefore
//! hashes several uploads at once in SIMD lanes.

use crate::error::{Outcome, Refused};
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use synod_md5::{BLOCK, LANES, Level, Sum, add_many};
use tokio::sync::oneshot;

/// The minimum batch size that justifies waking the thread.
const SOME: usize = 256 << 10;

/// A batch of data to hash.
struct Job {
    sum: Sum,
    data: VecDeque<Bytes>,
    done: oneshot::Sender<Sum>,
}

/// A streaming MD5 hasher.
pub struct Md5 {
    /// `None` while the hashing thread has the state.
    sum: Option<Sum>,
    back: Option<oneshot::Receiver<Sum>>,
    waiting: VecDeque<Bytes>,
    bytes: usize,
}

impl Md5 {
    pub fn new() -> Md5 {
        Md5 { sum: Some(Sum::default()), back: None, waiting: VecDeque::new(), bytes: 0 }
    }

    /// Appends data, and waits if the hashing thread is behind.
    pub async fn take(&mut self, data: &Bytes) -> Outcome<()> {
        self.waiting.push_back(data.clone());
        self.bytes += data.len();
        if self.bytes < SOME {
            return Ok(());
        }
        let (done, back) = oneshot::channel();
        let job = Job { sum: self.sum().await?, data: std::mem::take(&mut self.waiting), done };
        (self.back, self.bytes) = (Some(back), 0);
        // If the thread is gone, the next wait for the state reports the error.
        let _ = thread().send(job);
        Ok(())
    }

    async fn sum(&mut self) -> Outcome<Sum> {
        let sum = match self.back.take() {
            Some(back) => back.await.ok(),
            None => self.sum.take(),
        };
        sum.ok_or_else(|| Refused::internal("MD5 sums are not computed any more"))
    }

    /// Returns the digest.
    pub async fn finish(mut self) -> Outcome<[u8; 16]> {
        let mut sum = self.sum().await?;
        self.waiting.iter().for_each(|data| sum.add(data));
        Ok(sum.finish())
    }
}

/// Returns the queue of the process-wide hashing thread.
fn thread() -> &'static Sender<Job> {
    static THREAD: OnceLock<Sender<Job>> = OnceLock::new();
    THREAD.get_or_init(|| {
        let (jobs, taken) = channel();
        let work = move || work(&taken);
        if let Err(e) = std::thread::Builder::new().name("objects-md5".into()).spawn(work) {
            tracing::warn!(error = %e, "no uploads are taken: their sums cannot be computed");
        }
        jobs
    })
}

impl Job {
    /// Returns the next run of whole blocks, or `None` when the job is done.
    fn blocks(&mut self) -> Option<Bytes> {
        loop {
            let piece = self.data.front_mut()?;
            if piece.is_empty() {
                self.data.pop_front();
            } else if self.sum.odd() > 0 || piece.len() < BLOCK {
                let some = piece.split_to(piece.len().min(BLOCK - self.sum.odd()));
                self.sum.add(&some);
            } else {
                return Some(piece.slice(..piece.len() / BLOCK * BLOCK));
            }
        }
    }
}

fn work(jobs: &Receiver<Job>) {
    let level = Level::new();
    let mut open: Vec<Job> = Vec::new();
    loop {
        if open.is_empty() {
            match jobs.recv() {
                Ok(job) => open.push(job),
                Err(_) => return,
            }
        }
        open.extend(jobs.try_iter().take(LANES - open.len()));
        let (mut next, mut blocks) = (Vec::new(), Vec::new());
        for mut job in open.drain(..) {
            match job.blocks() {
                Some(some) => {
                    blocks.push(some);
                    next.push(job);
                }
                // The upload may have been aborted.
                None => drop(job.done.send(job.sum)),
            }
        }
        open = next;
        let Some(length) = blocks.iter().map(Bytes::len).min() else { continue };
        if let ([job], [all]) = (&mut open[..], &blocks[..]) {
            job.sum.add(all);
        } else {
            // Unused lanes duplicate the first, since using only some lanes would be slower.
            let lane = |at: usize| if at < blocks.len() { at } else { 0 };
            let data = std::array::from_fn(|at| blocks[lane(at)][..length].as_chunks().0);
            let mut sums: [Sum; LANES] = std::array::from_fn(|at| open[lane(at)].sum);
            add_many(level, &mut sums, data);
            open.iter_mut().zip(sums).for_each(|(job, sum)| job.sum = sum);
        }
        for job in &mut open {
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
    async fn sums_of_many_uploads_are_those_of_each() {
        let uploads = (0..20_usize).map(|number| {
            tokio::spawn(async move {
                let byte = |at: usize| (at * (number + 3) / 7) as u8;
                let all: Vec<u8> = (0..number * 170_001).map(byte).collect();
                let (mut sum, mut left) = (Md5::new(), Bytes::from(all.clone()));
                // Pieces of all lengths, some shorter than a block.
                for length in (1..).map(|n| n * n * 37 % 60_000 + 1) {
                    if left.is_empty() {
                        break;
                    }
                    let piece = left.split_to(length.min(left.len()));
                    sum.take(&piece).await.expect("taken");
                }
                assert_eq!(sum.finish().await.expect("a sum"), ::md5::compute(&all).0, "{number}");
            })
        });
        for upload in uploads.collect::<Vec<_>>() {
            upload.await.expect("equal");
        }
    }
}
