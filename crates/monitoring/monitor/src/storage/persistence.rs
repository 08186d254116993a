//! Persistence of series: the threads that write the log and the blocks.

mod rewind;

use crate::monitor::{Monitor, Shared, lock_ignoring_poison, now_ms};
use crate::storage::disk_guard::IngestLevel;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use synod_kv_runtime::FileDisk;
use synod_promql::{Labels, Matcher, Series};
use synod_tsdb::{
    BlockError, BlockEvent, BlockSet, ChunkSpiller, ExemplarStore, Head, Limits, LogBatch,
    OsFileSystem, SeriesLog, trim,
};
use synod_wal::{JournalError, JournalOptions};

/// Size of a log segment.
const SEGMENT_BYTES: u64 = 4 << 20;
/// Interval between checks for block cutting and retention.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// Retry delay after a write failure, most likely a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// Maximum bytes buffered while the log is unwritable.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// Capacity of the exemplar store.
const EXEMPLARS_MAX: usize = 10_000;
/// In-memory retention in milliseconds while blocks are unavailable.
const MEMORY_RETENTION_MS: i64 = 3 * 3_600_000;

/// A monitor's storage other than the head.
pub(crate) struct Storage {
    /// Unset until the blocks have been opened. Opening is retried.
    blocks: OnceLock<BlockSet>,
    /// Samples older than this are in blocks, so the log may discard them.
    persisted_until: AtomicI64,
    pub exemplars: Mutex<ExemplarStore>,
    /// Files for the head's full chunks. With `None`, the chunks stay in memory.
    spill: Mutex<Option<ChunkSpiller>>,
    /// The error that currently prevents writing blocks.
    blocks_error: Mutex<Option<String>>,
    /// Held while blocks are cut, and while the head is rewound.
    maintenance: Mutex<()>,
}

impl Default for Storage {
    fn default() -> Storage {
        Storage {
            blocks: OnceLock::new(),
            persisted_until: AtomicI64::new(i64::MIN),
            spill: Mutex::default(),
            exemplars: Mutex::new(ExemplarStore::new(EXEMPLARS_MAX)),
            blocks_error: Mutex::default(),
            maintenance: Mutex::default(),
        }
    }
}

fn log_options() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT_BYTES, spares_max: 1 }
}

impl Monitor {
    pub(crate) fn blocks(&self) -> Option<&BlockSet> {
        self.0.storage.blocks.get()
    }

    /// Returns the limits from the settings, overridden by the configuration file.
    pub(crate) fn limits(&self) -> Limits {
        self.0.limits()
    }

    /// Returns the error that currently prevents writing blocks, if any.
    pub fn blocks_failure(&self) -> Option<String> {
        lock_ignoring_poison(&self.0.storage.blocks_error).clone()
    }

    /// Returns a query warning if the blocks could not be opened.
    pub(crate) fn blocks_warning(&self) -> Option<String> {
        let reason = self.blocks_failure().filter(|_| self.blocks().is_none())?;
        Some(format!(
            "this node's metrics blocks cannot be opened, so older samples are missing: {reason}"
        ))
    }

    /// Selects series from the head and the blocks.
    pub(crate) fn select_stored(
        &self,
        matchers: &[Matcher],
        from: i64,
        to: i64,
    ) -> Result<Vec<Series>, String> {
        let max = self.0.settings.query.samples;
        synod_tsdb::select_all(&self.0.head, self.blocks(), matchers, from, to, max)
            .map_err(String::from)
    }

    /// Adds the matching label sets of the head and the blocks to `found`. See [`Head::labels_of`].
    pub(crate) fn labels_of(
        &self,
        sets: &[Vec<Matcher>],
        from: i64,
        to: i64,
        found: &mut impl Extend<Labels>,
    ) -> Result<(), String> {
        let recent = self.head().labels_of(sets, from, to);
        found.extend(recent);
        self.blocks().map_or(Ok(()), |blocks| blocks.labels_of(sets, from, to, found))
    }

    /// Adds all label names, or all values of the label `name`, of the head and of every block that
    /// overlaps the range. Individual series are not checked against the range.
    pub(crate) fn label_strings(
        &self,
        name: Option<&str>,
        from: i64,
        to: i64,
        strings: &mut impl Extend<String>,
    ) -> Result<(), String> {
        let recent = match name {
            None => self.head().label_names(),
            Some(name) => self.head().label_values(name),
        };
        strings.extend(recent);
        self.blocks().map_or(Ok(()), |blocks| blocks.label_strings(name, from, to, strings))
    }
}

impl Shared {
    pub(crate) fn limits(&self) -> Limits {
        self.settings.limits_with(&self.config())
    }

    /// Returns the limits by which samples are deleted. They keep all while the retention is unknown.
    fn expiry_limits(&self) -> Limits {
        // The lock keeps the answer and the limits together.
        let sources = lock_ignoring_poison(&self.sources);
        match sources.stored.retention {
            Some(_) => self.limits(),
            None => Limits { retention: i64::MAX / 4, retention_bytes: 0, ..self.limits() },
        }
    }

    fn record_log_error(&self, reason: &str) {
        tracing::error!(
            file = %self.settings.dir.display(),
            error = reason,
            "cannot write the series WAL; new samples are in memory only until it recovers"
        );
        *lock_ignoring_poison(&self.log_error) = Some(reason.to_owned());
    }

    fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Returns the retry delay. It scales with the sync interval to keep tests fast.
    fn retry_delay(&self) -> Duration {
        RETRY_DELAY.min(self.settings.sync_interval * 20)
    }

    fn blocks_dir(&self) -> PathBuf {
        self.settings.dir.join("blocks")
    }
}

fn log_block_event(event: BlockEvent) {
    use BlockEvent::*;
    let (file, error) = match &event {
        Opened(_) | Compacted(_, None) => (None, None),
        Unfinished(file) | Cut(file) | Compacted(_, Some(file)) => (Some(file), None),
        Packed(file, ..) | Expired(file) | UnknownChunks(file) => (Some(file), None),
        Evicted(file, _) | DuplicateDeleted(file) => (Some(file), None),
        Quarantined { block: file, reason, .. } => (Some(file), Some(reason)),
        Unreadable(file, reason) | DeleteFailed(file, reason) => (Some(file), Some(reason)),
        Unpackable(file, reason) | PackFailed(file, reason) => (Some(file), Some(reason)),
        RevertedToPlain(file, reason) => (Some(file), Some(reason)),
    };
    let file = file.map(|file| tracing::field::display(file.display()));
    if event.is_error() {
        tracing::error!(file, error, "{event}");
    } else if event.is_warning() {
        tracing::warn!(file, error, "{event}");
    } else {
        tracing::info!(file, error, "{event}");
    }
}

/// Opens the blocks and the log, and replays the log into the head. If the log cannot be opened,
/// logs the error and returns `None`; series are then kept in memory only.
pub(crate) fn recover(shared: &Shared) -> Option<SeriesLog<FileDisk>> {
    open_blocks(shared);
    // Replay without the series limit, since everything in the log was already accepted. Nothing
    // expires here, because the newest sample may have its time from a wrong clock.
    let limits = Limits { series: usize::MAX, retention: i64::MAX / 4, ..shared.limits() };
    let mut head = Head::new(limits);
    if let Some(end) = shared.storage.blocks.get().and_then(BlockSet::floor) {
        head.raise_floor(end);
        shared.storage.persisted_until.store(end, Ordering::Relaxed);
    }
    let mut spill = ChunkSpiller::open(&shared.settings.dir.join("head"));
    for damage in spill.iter().flat_map(ChunkSpiller::damage) {
        tracing::warn!(error = %damage, "a chunk file is corrupt; restoring its samples from the WAL");
    }
    let log = open_log(shared, &mut head, spill.as_mut().ok());
    match spill {
        Ok(spill) => *lock_ignoring_poison(&shared.storage.spill) = Some(spill),
        Err(e) => {
            tracing::error!(error = %e, "cannot write chunk files; keeping completed chunks of samples in memory")
        }
    }
    apply_limits(shared, &mut head);
    *shared.head.write().unwrap_or_else(PoisonError::into_inner) = head;
    log.map_err(|reason| shared.record_log_error(&reason)).ok()
}

fn open_blocks(shared: &Shared) {
    let dir = shared.blocks_dir();
    let seed = RandomState::new().hash_one(now_ms());
    match BlockSet::open(&dir, Arc::new(OsFileSystem), seed, Box::new(log_block_event)) {
        Ok(blocks) => {
            *lock_ignoring_poison(&shared.storage.blocks_error) = None;
            // Cannot fail: after the call at startup, only the block thread retries, and only while
            // this is unset.
            let _ = shared.storage.blocks.set(blocks);
        }
        Err(e) => {
            let file = dir.display();
            tracing::error!(%file, error = %e, "cannot open the block directory; samples are kept for three hours only");
            *lock_ignoring_poison(&shared.storage.blocks_error) = Some(e.to_string());
        }
    }
}

/// Applies the limits after replay. Existing series above the limit are kept with a warning; only
/// new ones are rejected.
fn apply_limits(shared: &Shared, head: &mut Head) {
    let limits = shared.limits();
    head.set_limits(limits);
    let count = head.stats().series;
    let limit = limits.series;
    if count > limit {
        tracing::warn!(
            count,
            limit,
            "more series were restored from disk than the series limit allows; refusing new series until the count is below the limit"
        );
    }
}

/// Opens and replays the log. A corrupt log is moved aside, so that monitoring continues while
/// someone investigates.
fn open_log(
    shared: &Shared,
    head: &mut Head,
    spill: Option<&mut ChunkSpiller>,
) -> Result<SeriesLog<FileDisk>, String> {
    let dir = &*shared.settings.dir;
    let disk = || FileDisk::open(dir).map_err(|e| e.to_string());
    let limits = head.limits();
    let floor = head.floor();
    match SeriesLog::open_spilling(disk()?, log_options(), head, spill) {
        Ok((log, recovered)) => {
            let samples = recovered.samples;
            let skipped = recovered.skipped;
            if samples > 0 || skipped > 0 {
                let in_files = recovered.from_spill;
                tracing::info!(samples, skipped, in_files, "replayed the series WAL");
            }
            if skipped > 0 {
                shared.record_skipped(skipped);
                tracing::warn!(skipped, "skipped invalid samples while replaying the series WAL");
            }
            Ok(log)
        }
        Err(reason @ JournalError::Corrupt { .. }) => {
            let quarantine_dir = dir.with_extension(format!("damaged-{}", now_ms() / 1_000));
            quarantine(dir, &quarantine_dir)
                .map_err(|e| format!("{reason}; moving it aside also failed: {e}"))?;
            tracing::error!(
                error = %reason,
                aside = %quarantine_dir.display(),
                "the series WAL is corrupt; moved it aside and started a new one"
            );
            *head = Head::new(limits);
            head.raise_floor(floor);
            let opened = SeriesLog::open(disk()?, log_options(), head);
            opened.map(|(log, _)| log).map_err(|e| e.to_string())
        }
        Err(reason) => Err(reason.to_string()),
    }
}

/// Moves the log files to another directory, leaving the blocks in place.
fn quarantine(dir: &Path, quarantine_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(quarantine_dir)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::rename(entry.path(), quarantine_dir.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// The log, with the batches buffered while it is unwritable.
struct LogWriter<'a> {
    shared: &'a Shared,
    log: Option<SeriesLog<FileDisk>>,
    backlog: Vec<LogBatch>,
    failed_at: Instant,
    /// Whether samples ahead of the clock have been reported.
    is_ahead: bool,
}

/// Writes gathered samples to the log until `stop` is closed.
pub(crate) fn write_loop(shared: &Shared, log: Option<SeriesLog<FileDisk>>, stop: &Receiver<()>) {
    let mut writer =
        LogWriter { shared, log, backlog: Vec::new(), failed_at: Instant::now(), is_ahead: false };
    let mut started = Instant::now();
    loop {
        // A crash may lose at most one interval, so the write time counts towards it.
        let remaining = shared.settings.sync_interval.saturating_sub(started.elapsed());
        let is_stopping = stop.recv_timeout(remaining) == Err(RecvTimeoutError::Disconnected);
        started = Instant::now();
        shared.disk_guard.check();
        let batch = lock_ignoring_poison(&shared.log_buffer).take();
        if !batch.is_empty() {
            writer.backlog.push(batch);
        }
        writer.write(is_stopping);
        if is_stopping {
            return;
        }
        writer.follow_clock_back();
    }
}

impl LogWriter<'_> {
    fn write(&mut self, is_stopping: bool) {
        if self.log.is_none()
            && (is_stopping || self.failed_at.elapsed() >= self.shared.retry_delay())
        {
            self.reopen();
        }
        while let (Some(log), Some(batch)) = (&mut self.log, self.backlog.first()) {
            match log.write(batch, self.shared.storage.persisted_until.load(Ordering::Relaxed)) {
                Ok(()) => drop(self.backlog.remove(0)),
                Err(e) => self.fail(&describe_log_error(&e)),
            }
        }
        if self.backlog.iter().map(LogBatch::bytes).sum::<usize>() > BACKLOG_BYTES_MAX {
            tracing::error!(
                "the series WAL backlog is full; a crash would lose the unwritten samples"
            );
            self.backlog.clear();
            // The dropped batches may have contained series definitions.
            lock_ignoring_poison(&self.shared.log_buffer).redefine_all();
        }
    }

    fn fail(&mut self, reason: &str) {
        self.shared.record_log_error(reason);
        self.log = None;
        self.failed_at = Instant::now();
    }

    fn reopen(&mut self) {
        let newest = self.shared.newest();
        let disk = FileDisk::open(&self.shared.settings.dir).map_err(|e| e.to_string());
        let opened = disk.and_then(|disk| {
            SeriesLog::reopen(disk, log_options(), newest).map_err(|e| e.to_string())
        });
        match opened {
            Ok(log) => {
                tracing::info!("reopened the series WAL");
                self.log = Some(log);
                *lock_ignoring_poison(&self.shared.log_error) = None;
            }
            Err(reason) => self.fail(&reason),
        }
    }
}

/// Formats a log error. The journal's own I/O error message is worded for the keyspace.
fn describe_log_error(e: &JournalError) -> String {
    match e {
        JournalError::Io { operation, file, source } => format!(
            "{operation} {file}: {source}; retrying, and new samples are in memory only until a retry succeeds"
        ),
        other => other.to_string(),
    }
}

/// Cuts, compacts and expires blocks until `stop` is closed.
pub(crate) fn block_loop(shared: &Shared, stop: &Receiver<()>) {
    let mut failed_at: Option<Instant> = None;
    let interval = MAINTENANCE_INTERVAL.min(shared.settings.sync_interval);
    while stop.recv_timeout(interval) != Err(RecvTimeoutError::Disconnected) {
        if !shared.is_ready() {
            continue;
        }
        let _maintenance = lock_ignoring_poison(&shared.storage.maintenance);
        shared.disk_guard.check();
        spill(shared);
        let in_backoff = failed_at.is_some_and(|time| time.elapsed() < shared.retry_delay());
        let Some(blocks) = shared.storage.blocks.get() else {
            trim_without_blocks(shared);
            if !in_backoff {
                open_blocks(shared);
                failed_at = Some(Instant::now());
            }
            continue;
        };
        apply_retention(shared, blocks);
        if in_backoff {
            continue;
        }
        match maintain_blocks(shared, blocks) {
            Ok(()) => {
                if failed_at.take().is_some() {
                    tracing::info!("metrics blocks can be written to disk again");
                    *lock_ignoring_poison(&shared.storage.blocks_error) = None;
                }
            }
            Err(BlockError::Stopped) => return,
            Err(reason) => {
                tracing::error!(error = %reason, "block maintenance failed; no data is lost, retrying");
                *lock_ignoring_poison(&shared.storage.blocks_error) = Some(reason.to_string());
                failed_at = Some(Instant::now());
            }
        }
    }
}

/// Drops old samples from the head and the log while blocks are unavailable.
fn trim_without_blocks(shared: &Shared) {
    let retention = shared.limits().retention.min(MEMORY_RETENTION_MS);
    let oldest = shared.newest().min(expiry_time(retention)).saturating_sub(retention);
    trim(&shared.head, oldest, false);
    shared.storage.persisted_until.store(oldest, Ordering::Relaxed);
    delete_spilled(shared, oldest);
}

/// Moves full chunks to files. Chunks that cannot be written stay in memory, and the next block
/// write reports the error.
fn spill(shared: &Shared) {
    // Spilled chunks duplicate the log until it is truncated, so they need spare disk space.
    if shared.disk_guard.level() == IngestLevel::All
        && let Some(spill) = &mut *lock_ignoring_poison(&shared.storage.spill)
        && let Err(e) = spill.run(&shared.head)
    {
        tracing::debug!(error = %e, "cannot write chunk files; keeping completed chunks of samples in memory");
    }
}

/// Deletes spilled chunks before `oldest`, which the head no longer references.
fn delete_spilled(shared: &Shared, oldest: i64) {
    if let Some(spill) = &mut *lock_ignoring_poison(&shared.storage.spill) {
        spill.delete_before(oldest, shared.limits().block_range);
    }
}

fn maintain_blocks(shared: &Shared, blocks: &BlockSet) -> Result<(), BlockError> {
    // A block is smaller than the log it replaces, but both exist briefly.
    while shared.disk_guard.has_space_for(log_bytes(shared))
        && let Some(until) = blocks.cut(&shared.head, now_ms())?
    {
        shared.storage.persisted_until.store(until, Ordering::Relaxed);
        delete_spilled(shared, until);
    }
    let limits = shared.limits();
    while shared.disk_guard.has_space_for(blocks.compaction_bytes(&limits))
        && blocks.compact(&limits, now_ms())?
    {}
    // Pack only one block, so that cutting the next one from the head is not delayed.
    let newest = shared.newest();
    if shared.disk_guard.has_space_for(blocks.bytes_to_pack(&limits, newest)) {
        blocks.pack(&limits, newest)?;
    }
    Ok(())
}

/// Returns the total size of the log files.
fn log_bytes(shared: &Shared) -> u64 {
    let log = fs::read_dir(&shared.settings.dir).into_iter().flatten().flatten();
    let log = log.filter_map(|entry| entry.metadata().ok().filter(|m| m.is_file()));
    log.map(|m| m.len()).sum()
}

fn expiry_time(retention: i64) -> i64 {
    synod_clock::expiry_time_ms(retention.unsigned_abs()) as i64
}

fn apply_retention(shared: &Shared, blocks: &BlockSet) {
    let mut limits = shared.expiry_limits();
    let is_short = limits.retention < limits.block_range * 2;

    // The retention counts back from the newest sample, which may have its time from a wrong clock.
    let newest = shared.newest();
    let ahead = blocks.end().unwrap_or(newest).max(newest) - expiry_time(limits.retention);
    limits.retention = limits.retention.saturating_add(ahead.max(0));

    blocks.apply_retention(&limits, newest, log_bytes(shared));
    let bytes = blocks.bytes();
    let shortfall = shared.disk_guard.take_shortfall(bytes);
    if shortfall > 0 {
        tracing::warn!(
            bytes = shortfall,
            "the disk is nearly full: dropping the oldest metrics blocks"
        );
        let mut tighter = limits;
        // A limit of 0 would mean no limit.
        tighter.retention_bytes = (bytes - shortfall).max(1);
        blocks.apply_retention(&tighter, newest, 0);
    }
    if is_short {
        // With such a short retention, samples can expire before they reach a block.
        trim(&shared.head, newest.saturating_sub(limits.retention), false);
    }
}
