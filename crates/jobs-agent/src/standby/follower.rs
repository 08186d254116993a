//! Brings one standby up to date, again and again.

use super::{RETRY_DELAY, Site, dir_of, on_thread, source};
use crate::volume_transfer::WithinReserve;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_disk::WriteClass;
use synod_jobs::exec::StandbyPause;
use synod_jobs::model::volumes::standby::{PAUSE_FACTOR, StandbyRecord, StandbyReport};
use synod_jobs::volume_label;
use synod_volume_archive::{Index, StandbyDir};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Maximum length of an error in the node's offer. The log has all of it.
const ERROR_CHARACTERS_MAX: usize = 500;
/// Maximum length of a [`StandbyPause`].
const PAUSE_BYTES_MAX: u64 = 1 << 10;

pub(super) struct Follower {
    site: Arc<Site>,
    dir: PathBuf,
    record: StandbyRecord,
    report: StandbyReport,
    /// The pause of the current pass, once the source has named it.
    pause: Duration,
}

impl Follower {
    pub fn new(site: Arc<Site>, id: u64, record: StandbyRecord) -> Follower {
        let report = StandbyReport {
            id,
            application: record.application.clone(),
            ..StandbyReport::default()
        };
        Follower {
            dir: dir_of(&site.agent.settings.dir, id),
            site,
            record,
            report,
            pause: Duration::ZERO,
        }
    }

    pub async fn run(mut self) {
        let (interval, mut retry_delay) =
            (Duration::from_millis(self.record.interval_ms), RETRY_DELAY);
        // A recovery needs the report while the source is down.
        let _ = self.open().await;
        self.site.publish(&self.report);
        loop {
            let started = Instant::now();
            let delay = match self.pass().await {
                Ok(()) => {
                    (self.report.error, retry_delay) = (None, RETRY_DELAY);
                    self.rest().max(interval.saturating_sub(started.elapsed()))
                }
                Err(e) => {
                    let error: String = e.to_string().chars().take(ERROR_CHARACTERS_MAX).collect();
                    if self.report.error.as_ref() != Some(&error) {
                        tracing::warn!(file = %self.dir.display(), error = %e, "cannot update a standby; retrying");
                    }
                    self.report.error = Some(error);
                    // This frees the space of what was staged, and finds out which copy is left.
                    let _ = self.open().await;
                    retry_delay = (2 * retry_delay).min(interval).min(RETRY_DELAY_MAX);
                    retry_delay.max(self.rest())
                }
            };
            self.site.publish(&self.report);
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns the time for which the programs must run after this pass's pause.
    fn rest(&mut self) -> Duration {
        std::mem::take(&mut self.pause).saturating_mul(PAUSE_FACTOR)
    }

    /// Opens the copy, and describes it in the report. Also returns its encoded index, and whether it
    /// exists. A damaged copy is not reported until a pass has repaired it.
    async fn open(&mut self) -> io::Result<(StandbyDir, Vec<u8>, bool)> {
        self.report.copied_ms = None;
        let (dir, mut report) = (self.dir.clone(), self.report.clone());
        let opened = on_thread(move || {
            let (standby, mut encoded) = (StandbyDir::open(&dir)?, Vec::new());
            let (copied_ms, index) = standby.state()?.unzip();
            let mut index = index.unwrap_or_else(Index::empty);
            (report.bytes, report.empty) = (index.data_bytes(), index.empty_volumes());
            let is_damaged = standby.mark_damage(&mut index)?;
            (report.copied_ms, report.is_sealed) =
                (copied_ms.filter(|_| !is_damaged), standby.is_sealed()?);
            index.write(&mut encoded)?;
            Ok((standby, encoded, copied_ms.is_some(), report))
        });
        let (standby, encoded, has_copy, report) = opened.await?;
        self.report = report;
        Ok((standby, encoded, has_copy))
    }

    async fn pass(&mut self) -> io::Result<()> {
        let site = self.site.clone();
        let turns =
            if self.report.copied_ms.is_some() { &site.updates } else { &site.first_copies };
        let _turn = turns.acquire().await.map_err(io::Error::other)?;
        let offer = source::find(&site.agent, &self.record).await?;
        let (standby, base, has_copy) = self.open().await?;
        site.publish(&self.report);
        if self.report.is_sealed {
            return Err(io::Error::other("a recovery has taken this copy"));
        }
        let labels =
            BTreeSet::from_iter(self.record.volumes.iter().map(|id| volume_label(&id.key())));
        let ((sender, received), dir) = (source::pipe(), self.dir.clone());
        let staging = on_thread(move || {
            let mut input = WithinReserve::new(received, &dir);
            let (index, bytes) = standby.stage(&mut input, &labels)?;
            let pause: StandbyPause = serde_json::from_reader(input.take(PAUSE_BYTES_MAX))?;
            Ok((standby, index, bytes, pause))
        });
        let fetching =
            source::fetch(&site.agent, (self.report.id, &self.record), &offer, base, sender);
        let (fetched, staged) = tokio::join!(fetching, staging);
        let (standby, index, staged_bytes, pause) = fetched.and(staged)?;
        self.pause = Duration::from_millis(pause.took_ms);
        // A load that has begun meanwhile may be half in the stream.
        source::find(&site.agent, &self.record).await?;
        let (bytes, empty, dir) = (index.data_bytes(), index.empty_volumes(), self.dir.clone());
        if let Some(label) = empty.difference(&self.report.empty).next()
            && has_copy
        {
            return Err(io::Error::other(format!(
                "volume {label} has lost all its files, so the last copy is kept. If that is intended, create any file in it"
            )));
        }
        let StandbyPause { at_ms, took_ms } = pause;
        let committed = on_thread(move || {
            // The copy is unusable until a committed stream has been applied, so that must fit.
            let _room = synod_disk::claim(&dir, WriteClass::Bulk, staged_bytes)?;
            standby.commit(at_ms, &index, &mut || Ok(()))
        });
        committed.await?;
        (self.report.copied_ms, self.report.paused_ms) = (Some(at_ms), took_ms);
        (self.report.bytes, self.report.empty) = (bytes, empty);
        Ok(())
    }
}
