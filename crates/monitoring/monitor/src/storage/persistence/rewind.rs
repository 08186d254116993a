//! Accepts samples again after the clock was set back.
//!
//! **Invariant**: no sample is dropped, because it may be the new time that is wrong. The head goes into
//! blocks, and starts again at the clock's time.

use super::{LogWriter, delete_spilled};
use crate::monitor::{FUTURE_MS_MAX, lock_ignoring_poison, now_ms};
use std::path::Path;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Instant;
use std::{fs, io};
use synod_tsdb::{BlockError, BlockSet};

const AHEAD_MS_MAX: i64 = synod_clock::CATCH_UP_MAX_MS as i64;
// The samples that clients may push must not look like a clock that was set back.
const _: () = assert!(FUTURE_MS_MAX < AHEAD_MS_MAX);
/// Shorter gaps end before the next scrape.
const REPORTED_MS_MIN: i64 = 15_000;

impl LogWriter<'_> {
    pub(super) fn follow_clock_back(&mut self) {
        let shared = self.shared;
        let Some(blocks) = shared.storage.blocks.get() else { return };
        let head = shared.head.read().unwrap_or_else(PoisonError::into_inner);
        let ahead_ms = head.newest().max(head.floor()) - now_ms();
        drop(head);

        // Unlike the diagnosis, this also knows of a step that came before the node's start.
        let is_waiting = (REPORTED_MS_MIN..=AHEAD_MS_MAX).contains(&ahead_ms);
        if is_waiting && !self.is_ahead {
            tracing::warn!(
                seconds = ahead_ms / 1_000,
                "stored samples are ahead of the clock; their series refuse new ones until it has caught up"
            );
        }
        self.is_ahead = is_waiting || self.is_ahead && ahead_ms > 0;

        let has_just_failed = lock_ignoring_poison(&shared.storage.blocks_error).is_some()
            && self.failed_at.elapsed() < shared.retry_delay();
        if ahead_ms <= AHEAD_MS_MAX || has_just_failed {
            return;
        }

        let error = self.rewind(blocks).err().map(|e| e.to_string());
        match &error {
            None => tracing::warn!(
                seconds = ahead_ms / 1_000,
                "stored samples are ahead of the clock; kept them, and went on at the clock's time"
            ),
            Some(error) => {
                tracing::error!(error, "cannot put aside the samples that are ahead of the clock");
                self.failed_at = Instant::now();
            }
        }
        *lock_ignoring_poison(&shared.storage.blocks_error) = error;
    }

    /// After a crash or a failure at any step, the head is still ahead, and the steps are repeated.
    fn rewind(&mut self, blocks: &BlockSet) -> Result<(), BlockError> {
        let shared = self.shared;
        let _maintenance = lock_ignoring_poison(&shared.storage.maintenance);
        blocks.flush(&shared.head, now_ms())?;
        delete_spilled(shared, blocks.floor().unwrap_or(i64::MIN));

        let mut head = shared.head.write().unwrap_or_else(PoisonError::into_inner);
        // Only another jump of the clock can have let a sample in.
        if head.newest() >= head.floor() {
            return Ok(());
        }

        self.log = None;
        self.backlog.clear();
        *lock_ignoring_poison(&shared.log_buffer) = Default::default();
        remove_log(&shared.settings.dir)?;

        let floor = head.limits().block_start(now_ms() - AHEAD_MS_MAX);
        blocks.set_floor(floor)?;
        head.rewind(floor);
        shared.storage.persisted_until.store(floor, Ordering::Relaxed);
        drop(head);

        self.reopen();
        Ok(())
    }
}

/// Deletes the log's files, oldest first. The blocks and the head's chunks are in directories.
fn remove_log(dir: &Path) -> io::Result<()> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.sort();

    paths.iter().filter(|path| path.is_file()).try_for_each(fs::remove_file)?;
    fs::File::open(dir)?.sync_all()
}
