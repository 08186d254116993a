//! The journal thread. It writes all queued records as one batch, syncs, and reports what is
//! durable. Records that arrive during a sync form the next batch (group commit without a timer).

use crate::backlog::Backlog;
use crate::core_loop::ToCore;
use crate::disk::FileDisk;
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};
use synod_base::{CellId, NodeId};
use synod_consensus::{Record, WriteSeq};
use synod_wal::{Disk, Journal, JournalError, Retention};

/// A request from the core to the journal thread.
pub(crate) enum JournalJob {
    /// Append; `last` is the last log index that any record so far may hold.
    Write { cell: CellId, seq: WriteSeq, record: Record, last: u64 },
    /// Records that only concern indexes up to `upto` may be dropped.
    Forget { upto: u64 },
    /// Retain the entries from this index on for a peer, as far as space allows.
    Keep { from: Option<u64> },
    /// Read entries back for a peer.
    Read { to: NodeId, from: u64, upto: u64 },
}

pub(crate) fn start(
    journal: Journal<FileDisk>,
    spares: SpareMaker,
    backlog: Backlog,
    last: u64,
    mailbox: Arc<Mailbox<ToCore>>,
    metrics: Arc<Metrics>,
) -> std::io::Result<(Sender<JournalJob>, std::thread::JoinHandle<()>)> {
    let (tx, rx) = channel();
    let thread = std::thread::Builder::new().name("journal".into()).spawn(move || {
        if let Err(error) = run(journal, spares, backlog, last, &rx, &mailbox, &metrics) {
            mailbox.push(ToCore::Fatal(error.to_string()));
        }
    })?;
    Ok((tx, thread))
}

fn run(
    mut journal: Journal<FileDisk>,
    mut spares: SpareMaker,
    mut backlog: Backlog,
    last: u64,
    jobs: &Receiver<JournalJob>,
    mailbox: &Arc<Mailbox<ToCore>>,
    metrics: &Metrics,
) -> Result<(), JournalError> {
    let mut retention = Retention::new(journal.segments(), last);
    let mut records: Vec<(u32, Range<usize>)> = Vec::new();
    let mut spans = Vec::new();
    let mut buffer = Vec::new();
    spares.keep_one(&mut journal);
    loop {
        let mut job = match backlog.extra_segments(&journal) {
            0 => match jobs.recv() {
                Ok(job) => Some(job),
                Err(_) => return Ok(()),
            },
            _ => match jobs.recv_timeout(TRIM_EVERY) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            },
        };
        // Under CPU contention, let the core thread add records to this batch. Otherwise this
        // returns immediately.
        std::thread::yield_now();
        let mut done: Option<WriteSeq> = None;
        let mut forget = None;
        let mut last = 0;
        while let Some(next) = job {
            match next {
                JournalJob::Write { cell, seq, record, last: l } => {
                    let from = buffer.len();
                    record.encode(&mut buffer);
                    records.push((cell.0, from..buffer.len()));
                    spans.push(record.span());
                    done = Some(seq);
                    last = last.max(l);
                }
                JournalJob::Forget { upto } => forget = Some(upto),
                JournalJob::Keep { from } => backlog.index.keep_from(from),
                JournalJob::Read { to, from, upto } => backlog.read(to, from, upto, mailbox),
            }
            // A batch must fit in one segment and must not delay its first record too long.
            let bytes = buffer.len() + 64 * records.len();
            job = if bytes < BATCH_BYTES_MAX { jobs.try_recv().ok() } else { None };
        }
        if let Some(seq) = done {
            let begun = Instant::now();
            metrics.journal_writing.begin();
            let encoded = records.iter().map(|(cell, part)| (*cell, &buffer[part.clone()]));
            let segment = journal.append(encoded)?;
            metrics.journal_writing.end();
            metrics.journal_sync.observe_us(begun.elapsed().as_micros() as u64);
            metrics.journal_bytes.add((buffer.len() + 64 * records.len()) as u64);
            records.clear();
            buffer.clear();
            buffer.shrink_to(BUFFER_KEPT);
            retention.wrote(segment, last);
            for span in spans.drain(..) {
                backlog.index.note(segment, span);
            }
            mailbox.push(ToCore::Persisted(seq));
            spares.keep_one(&mut journal);
        }
        if let Some(upto) = forget {
            backlog.index.release_before(retention.forget(upto, journal.segment()));
        }
        backlog.trim(&mut journal)?;
    }
}

/// Preallocates the next segment on a separate thread, because zeroing and syncing it would stall a
/// batch.
pub(crate) struct SpareMaker {
    dir: PathBuf,
    segment_bytes: u64,
    making: Option<Receiver<Option<String>>>,
}

impl SpareMaker {
    pub fn new(dir: PathBuf, segment_bytes: u64) -> SpareMaker {
        SpareMaker { dir, segment_bytes, making: None }
    }

    fn keep_one(&mut self, journal: &mut Journal<FileDisk>) {
        if let Some(made) = &self.making {
            match made.try_recv() {
                Ok(Some(name)) => journal.add_spare(name),
                // For example, the disk is full. The journal will hit and report the error itself.
                Ok(None) | Err(TryRecvError::Disconnected) => {}
                Err(TryRecvError::Empty) => return,
            }
            self.making = None;
        }
        let Some(name) = journal.wants_spare() else { return };
        let (tx, rx) = channel();
        let (dir, bytes) = (self.dir.clone(), self.segment_bytes);
        let thread = std::thread::Builder::new().name("spare".into());
        let started = thread.spawn(move || {
            let made = FileDisk::open(&dir).and_then(|mut disk| {
                let making = format!("{name}.making");
                disk.create(&making, bytes)?;
                disk.rename(&making, &name)
            });
            let _ = tx.send(made.ok().map(|()| name));
        });
        self.making = started.ok().map(|_| rx);
    }
}

/// How often an idle journal checks the segments retained for peers against the free space.
const TRIM_EVERY: Duration = Duration::from_millis(100);

const BATCH_BYTES_MAX: usize = 4 << 20;

/// Memory for encoded records that is kept between batches.
const BUFFER_KEPT: usize = 256 << 10;
