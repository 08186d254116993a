//! Copies volumes as they were at one moment, for which their tasks are paused.

use super::{CLAIM_STEP, SHORT_PASS, Transfer, WithinReserve, inspect};
use crate::adopt::{permitted_pause, shims_with};
use crate::volumes::DATA_DIR;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};
use synod_disk::WriteClass;
use synod_jobs::exec::{
    FRAME_BYTES_MAX, INCREMENTAL_GREETING, PauseReport, StandbyPause, VOLUMES_DIR,
};
use synod_process::Pause;
use synod_volume_archive::{Effort, Exporter, Index, PAUSE_MAX, Pass};

/// Replaces [`SHORT_PASS`] if the kernel reports changes, because another pass then costs little.
const SHORT_WATCHED_PASS: Duration = Duration::from_millis(50);
/// How long the volumes must be quiet before the requests in a paused task's io_uring count as done.
const RING_QUIET_TIME: Duration = Duration::from_millis(20);
/// The file that holds the last pass. It is unlinked at once.
const SPOOL_FILE: &str = "spool";

fn create_spool(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("{SPOOL_FILE}.{:?}", std::thread::current().id()));
    let mut options = File::options();
    let spool =
        options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| spool)
}

impl Transfer {
    /// Serves a request that [is incremental](synod_jobs::exec::VolumeRequest::is_incremental).
    pub(super) fn update(&self, input: &mut dyn Read, output: &mut dyn Write) -> io::Result<()> {
        output.write_all(INCREMENTAL_GREETING)?;
        output.flush()?;
        let mut input = BufReader::with_capacity(FRAME_BYTES_MAX, input);
        let earlier = Index::read(&mut input)?;
        io::copy(&mut input, &mut io::sink())?;
        let (index, report) = self.snapshot(earlier, output)?;
        index.write(output)?;
        Ok(serde_json::to_writer(output, &report)?)
    }

    /// Sends what differs from an earlier copy.
    pub(super) fn snapshot(
        &self,
        earlier: Index,
        output: &mut dyn Write,
    ) -> io::Result<(Index, PauseReport)> {
        let mut exporter = Exporter::since(earlier, self.entries(DATA_DIR));
        let report = self.run_passes(&mut exporter, output)?;
        Ok((exporter.finish(output)?, report))
    }

    /// Sends all of a stream but its end.
    pub(super) fn run_passes(
        &self,
        exporter: &mut Exporter,
        output: &mut dyn Write,
    ) -> io::Result<PauseReport> {
        let dir = self.jobs_dir.join(VOLUMES_DIR);
        exporter.postpone_busy_files(File::open(&dir)?);
        let mut spool = create_spool(&dir)?;
        let is_watched = exporter.is_watched() || exporter.watch();
        let short_pass = if is_watched { SHORT_WATCHED_PASS } else { SHORT_PASS };
        self.copy_live(exporter, short_pass, output)?;
        // Nothing is paused for a client that has hung up.
        output.flush()?;
        let report =
            self.copy_paused(exporter, &mut BufWriter::new(WithinReserve::new(&spool, &dir)))?;
        spool.rewind()?;
        io::copy(&mut spool, output)?;
        drop(spool);
        exporter.send_clones(output, &mut || {
            drop(synod_disk::claim(&dir, WriteClass::Bulk, CLAIM_STEP as u64)?);
            Ok(())
        })?;
        Ok(report)
    }

    /// Waits until no other copy pauses the volumes' tasks, since the end of one pause would end both.
    fn lock_pauses(&self) -> io::Result<Vec<File>> {
        let lock = |dir| File::open(dir).and_then(|dir| dir.lock().map(|()| dir));
        BTreeSet::from_iter(self.dirs()).into_iter().map(lock).collect()
    }

    /// Runs the last pass.
    fn copy_paused(
        &self,
        exporter: &mut Exporter,
        spool: &mut dyn Write,
    ) -> io::Result<PauseReport> {
        let _turn = self.lock_pauses()?;
        let at_ms = synod_jobs::now_ms();
        let shims = shims_with(&self.jobs_dir, &self.volumes)?;
        let started = Instant::now();
        let permitted = permitted_pause(&self.jobs_dir, &shims)?.filter(|_| !self.is_for_standby);
        let limit = permitted.unwrap_or_default().max(PAUSE_MAX);
        let remedy = match self.is_for_standby {
            true => "",
            false => {
                ". A service without a primary can permit a longer pause (SYNOD_BACKUP_PAUSE_S)"
            }
        };

        let deadline = started + PAUSE_MAX;
        let mut effort = Effort::default();
        let copied = Pause::new(&shims, deadline).and_then(|pause| {
            let (pass, has_ring) = inspect(&shims)?;
            while has_ring && exporter.has_new_writes() && Instant::now() < deadline {
                std::thread::sleep(RING_QUIET_TIME);
            }
            let deadline = (!shims.is_empty()).then_some(started + limit);
            let passed = exporter.pass(spool, &Pass { is_last: true, deadline, ..pass });
            effort = exporter.effort().clone();
            passed?;
            let disturbance = if has_ring && exporter.has_new_writes() {
                "a task's io_uring wrote to it"
            } else if !pause.covers(&shims_with(&self.jobs_dir, &self.volumes)?) {
                "a task or a command started or stopped in it"
            } else {
                return Ok(());
            };
            Err(io::Error::other(format!("{disturbance} during the pause: try again")))
        });
        let took = if shims.is_empty() { Duration::ZERO } else { started.elapsed() };
        let took_ms = took.as_millis() as u64;
        self.pause.set(StandbyPause { at_ms, took_ms });
        if !self.is_for_standby {
            tracing::info!(file = %self.dirs().next().unwrap_or_default().display(), took_ms, "paused the tasks of a volume for a backup");
        }
        copied.map_err(|e| match e.kind() {
            ErrorKind::TimedOut => io::Error::other(format!(
                "too much of it changes to be copied within a pause of {} s. {}{remedy}",
                limit.min(took).as_secs(),
                effort.advice()
            )),
            _ => e,
        })?;
        spool.flush().map(|()| PauseReport { warning: effort.warning(took, limit) })
    }
}
