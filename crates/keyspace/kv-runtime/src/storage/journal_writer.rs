//! The journal thread. It writes all queued records as one batch, syncs, and reports what is
//! durable. Records that arrive during a sync form the next batch (group commit without a timer).

use crate::core_loop::CoreMessage;
use crate::mailbox::Mailbox;
use crate::metrics::MemberMetrics;
use crate::storage::disk::{FileDisk, journal_failure};
use crate::storage::journal_backlog::JournalBacklog;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};
use synod_base::{CellId, NodeId};
use synod_consensus::{Record, WriteSeq};
use synod_wal::{Disk, Journal, JournalError, SegmentRetention};

/// A request from the core to the journal thread.
pub(crate) enum JournalJob {
    /// Append; `last` is the last log index that any record so far may hold.
    Write { cell: CellId, seq: WriteSeq, record: Record, last: u64 },
    /// Records that only concern indexes up to `upto` may be dropped.
    Truncate { upto: u64 },
    /// Retain the entries from this index on for a peer, as far as space allows.
    Keep { from: Option<u64> },
    /// Read entries back for a peer.
    Read { to: NodeId, from: u64, upto: u64 },
}

pub(crate) fn start(
    journal: Journal<FileDisk>,
    spares: SegmentPreallocator,
    backlog: JournalBacklog,
    last: u64,
    mailbox: Arc<Mailbox<CoreMessage>>,
    metrics: Arc<MemberMetrics>,
) -> std::io::Result<(Sender<JournalJob>, std::thread::JoinHandle<()>)> {
    let (tx, rx) = channel();
    let thread = std::thread::Builder::new().name("journal".into()).spawn(move || {
        if let Err(error) = run(journal, spares, backlog, last, &rx, &mailbox, &metrics) {
            mailbox.push(CoreMessage::Fatal(journal_failure(&error)));
        }
    })?;
    Ok((tx, thread))
}

fn run(
    mut journal: Journal<FileDisk>,
    mut spares: SegmentPreallocator,
    mut backlog: JournalBacklog,
    last: u64,
    jobs: &Receiver<JournalJob>,
    mailbox: &Arc<Mailbox<CoreMessage>>,
    metrics: &MemberMetrics,
) -> Result<(), JournalError> {
    let mut retention = SegmentRetention::new(journal.segments(), last);
    let mut records: Vec<(u32, Range<usize>)> = Vec::new();
    let mut spans = Vec::new();
    let mut buffer = Vec::new();
    spares.ensure_spare(&mut journal);
    loop {
        let mut job = match backlog.extra_segments(&journal) {
            0 => match jobs.recv() {
                Ok(job) => Some(job),
                Err(_) => return Ok(()),
            },
            _ => match jobs.recv_timeout(TRIM_INTERVAL) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            },
        };
        // Under CPU contention, let the core thread add records to this batch. Otherwise this
        // returns immediately.
        std::thread::yield_now();
        let mut last_seq: Option<WriteSeq> = None;
        let mut truncate_upto = None;
        let mut last = 0;
        while let Some(next) = job {
            match next {
                JournalJob::Write { cell, seq, record, last: l } => {
                    let from = buffer.len();
                    record.encode(&mut buffer);
                    records.push((cell.0, from..buffer.len()));
                    spans.push(record.span());
                    last_seq = Some(seq);
                    last = last.max(l);
                }
                JournalJob::Truncate { upto } => truncate_upto = Some(upto),
                JournalJob::Keep { from } => backlog.index.keep_from(from),
                JournalJob::Read { to, from, upto } => backlog.read(to, from, upto, mailbox),
            }
            // A batch must fit in one segment and must not delay its first record too long.
            let bytes = buffer.len() + 64 * records.len();
            job = if bytes < BATCH_BYTES_MAX { jobs.try_recv().ok() } else { None };
        }
        if let Some(seq) = last_seq {
            let started = Instant::now();
            metrics.journal_writing.start();
            let encoded = records.iter().map(|(cell, part)| (*cell, &buffer[part.clone()]));
            let segment = journal.append(encoded)?;
            metrics.journal_writing.end();
            metrics.journal_sync.observe_us(started.elapsed().as_micros() as u64);
            metrics.journal_bytes.add((buffer.len() + 64 * records.len()) as u64);
            records.clear();
            buffer.clear();
            buffer.shrink_to(BUFFER_RETAINED_BYTES);
            retention.record_write(segment, last);
            for span in spans.drain(..) {
                backlog.index.register(segment, span);
            }
            mailbox.push(CoreMessage::Persisted(seq));
            spares.ensure_spare(&mut journal);
        }
        if let Some(upto) = truncate_upto {
            backlog.index.release_before(retention.release(upto, journal.segment()));
        }
        backlog.trim(&mut journal)?;
    }
}

/// Preallocates the next segment on a separate thread, because zeroing and syncing it would stall a
/// batch.
pub(crate) struct SegmentPreallocator {
    dir: PathBuf,
    segment_bytes: u64,
    in_progress: Option<Receiver<Option<String>>>,
    failed_at: Option<Instant>,
}

impl SegmentPreallocator {
    pub fn new(dir: PathBuf, segment_bytes: u64) -> SegmentPreallocator {
        SegmentPreallocator { dir, segment_bytes, in_progress: None, failed_at: None }
    }

    fn ensure_spare(&mut self, journal: &mut Journal<FileDisk>) {
        if let Some(receiver) = &self.in_progress {
            match receiver.try_recv() {
                Ok(Some(name)) => journal.add_spare(name),
                // For example, the disk is full. The journal will hit and report the error itself.
                Ok(None) | Err(TryRecvError::Disconnected) => self.failed_at = Some(Instant::now()),
                Err(TryRecvError::Empty) => return,
            }
            self.in_progress = None;
        }

        if self.failed_at.is_some_and(|time| time.elapsed() < SPARE_RETRY_DELAY) {
            return;
        }

        let Some(name) = journal.spare_to_create() else { return };
        let (tx, rx) = channel();
        let dir = self.dir.clone();
        let bytes = self.segment_bytes;
        let thread = std::thread::Builder::new().name("spare".into());
        let started = thread.spawn(move || {
            let result = FileDisk::open(&dir).and_then(|mut disk| {
                let temp_name = format!("{name}.making");
                disk.create(&temp_name, bytes)?;
                disk.rename(&temp_name, &name)
            });
            let _ = tx.send(result.ok().map(|()| name));
        });
        self.in_progress = started.ok().map(|_| rx);
    }
}

/// How often an idle journal checks the segments retained for peers against the free space.
const TRIM_INTERVAL: Duration = Duration::from_millis(100);

/// Each attempt at a spare segment fills a nearly full disk for a moment.
const SPARE_RETRY_DELAY: Duration = Duration::from_secs(5);

const BATCH_BYTES_MAX: usize = 4 << 20;

/// Memory for encoded records that is kept between batches.
const BUFFER_RETAINED_BYTES: usize = 256 << 10;
