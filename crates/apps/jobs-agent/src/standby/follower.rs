//! Brings one standby up to date, again and again. Verifies it in between, and repairs it.

use super::scrubber::Scrubber;
use super::{RETRY_DELAY, Site, dir_of, on_thread, source};
use crate::volume_transfer::WithinReserve;
use std::collections::BTreeSet;
use std::io::{self, BufReader, Read};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use synod_disk::WriteClass;
use synod_jobs::exec::StandbyPause;
use synod_jobs::model::volumes::standby::{StandbyRecord, StandbyReport};
use synod_jobs::volume_label;
use synod_jobs_rules::standby::status::PAUSE_FACTOR;
use synod_volume_archive::{Index, StandbyDir, is_damage};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Maximum length of an error in the node's offer. The log has all of it.
const ERROR_CHARACTERS_MAX: usize = 500;
/// Maximum length of a [`StandbyPause`].
const PAUSE_BYTES_MAX: u64 = 1 << 10;
/// How often both nodes check every file, even if the source has watched the volumes meanwhile.
const FULL_PASS_INTERVAL: Duration = Duration::from_secs(3_600);
/// A repair reads the whole copy. If it fails, the next waits for this many times as long.
const REPAIR_REST_FACTOR: u32 = 4;
/// Takes the place of a token before an index.
const NO_TOKEN: [u8; 8] = [0; 8];

pub(super) struct Follower {
    site: Arc<Site>,
    dir: PathBuf,
    record: StandbyRecord,
    report: StandbyReport,
    /// The pause of the current pass, once the source has named it.
    pause: Duration,
    /// The source's name for the copy that the last pass has committed, if the source has kept its index.
    token: Option<NonZeroU64>,
    /// When the copy's files were last compared with its index.
    checked_at: Instant,
    scrubber: Scrubber,
    /// How long the current pass has read the copy, to repair it.
    reading: Duration,
}

impl Follower {
    pub fn new(site: Arc<Site>, id: u64, record: StandbyRecord) -> Follower {
        let dir = dir_of(&site.agent.settings.dir, id);

        // The previous follower may have been unable to flag the damage on disk.
        let is_damaged = site.reports.borrow().get(&id).is_some_and(|last| last.is_damaged);
        let report = StandbyReport {
            id,
            application: record.application.clone(),
            is_damaged,
            ..StandbyReport::default()
        };

        Follower {
            scrubber: Scrubber::new(dir.clone(), Duration::from_millis(record.interval_ms)),
            reading: Duration::ZERO,
            dir,
            site,
            record,
            report,
            pause: Duration::ZERO,
            token: None,
            checked_at: Instant::now(),
        }
    }

    pub async fn run(mut self) {
        let interval = Duration::from_millis(self.record.interval_ms);
        let mut retry_delay = RETRY_DELAY;
        // A recovery needs the report while the source is down.
        let _ = self.open().await;
        self.site.publish(&self.report);
        loop {
            let started = Instant::now();
            let updated = self.update().await;
            let rest = self.rest();
            let reading = std::mem::take(&mut self.reading);

            let delay = match updated {
                Ok(()) => {
                    (self.report.error, retry_delay) = (None, RETRY_DELAY);
                    interval.saturating_sub(started.elapsed())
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
                    retry_delay.max(reading * REPAIR_REST_FACTOR)
                }
            };
            self.site.publish(&self.report);

            let ended = Instant::now();
            self.scrub_until(ended + delay.max(rest)).await;
            // Even a repair must leave the programs their rest.
            sleep_until(ended + rest).await;
        }
    }

    /// Verifies the copy while the next update is not due. Returns early if it finds damage.
    async fn scrub_until(&mut self, deadline: Instant) {
        if self.report.copied_ms.is_none() || self.report.is_sealed {
            return sleep_until(deadline).await;
        }

        loop {
            match self.scrubber.step_before(&self.site, deadline).await {
                Ok(()) => self.report.verified_ms = self.scrubber.verified_ms(),
                Err(e) => self.note_damage(&e.to_string()),
            }

            self.site.publish(&self.report);
            if self.report.is_damaged || Instant::now() >= deadline {
                return;
            }
        }
    }

    /// Withdraws the copy until a pass has repaired it.
    fn note_damage(&mut self, error: &str) {
        if !self.report.is_damaged {
            tracing::warn!(file = %self.dir.display(), error, "a standby is damaged, and is not used until it is repaired");
        }

        self.report.is_damaged = true;
        self.report.copied_ms = None;
        self.report.verified_ms = None;
        self.token = None;
        self.scrubber.reset();
    }

    fn labels(&self) -> BTreeSet<String> {
        self.record.volumes.iter().map(|id| volume_label(&id.key())).collect()
    }

    /// Returns the time for which the programs must run after this pass's pause.
    fn rest(&mut self) -> Duration {
        std::mem::take(&mut self.pause).saturating_mul(PAUSE_FACTOR)
    }

    /// Opens the copy, and describes it in the report. Also returns its encoded index, and whether it
    /// exists. A damaged copy is not reported until a pass has repaired it.
    async fn open(&mut self) -> io::Result<(StandbyDir, Vec<u8>, bool)> {
        self.report.copied_ms = None;
        self.checked_at = Instant::now();
        let dir = self.dir.clone();
        let mut report = self.report.clone();
        let opened = on_thread(move || {
            let standby = StandbyDir::open(&dir)?;
            let mut encoded = NO_TOKEN.to_vec();
            let (copied_ms, index) = standby.state()?.unzip();
            let mut index = index.unwrap_or_else(Index::empty);
            (report.bytes, report.empty) = (index.data_bytes(), index.empty_volumes());
            report.copied_ms = copied_ms;
            report.is_sealed = standby.is_sealed()?;

            // A move repairs the copy before it seals it.
            report.is_damaged &= !report.is_sealed;
            if report.is_damaged || standby.mark_damage(&mut index)? {
                standby.flag_damage()?;
            }

            let is_flagged = standby.is_flagged()?;
            index.write(&mut encoded)?;
            Ok(((standby, encoded, copied_ms.is_some()), report, is_flagged))
        });

        match opened.await {
            Ok((copy, report, is_flagged)) => {
                self.report = report;
                if is_flagged {
                    self.note_damage("its files differ from its index");
                }
                Ok(copy)
            }
            Err(e) => {
                if is_damage(&e) {
                    self.note_damage(&e.to_string());
                }
                Err(e)
            }
        }
    }

    /// Like [`Follower::open`], for a damaged copy. The index describes the files as they are now, so the
    /// source sends whatever is wrong with them.
    async fn open_for_repair(&mut self) -> io::Result<(StandbyDir, Vec<u8>, bool)> {
        let started = Instant::now();
        let dir = self.dir.clone();
        let labels = self.labels();

        // The reading ends if this future is dropped.
        let (wanted, _waiting) = oneshot::channel::<()>();
        let mut check = move || match wanted.is_closed() {
            true => Err(io::Error::other("the repair was cancelled")),
            false => Ok(()),
        };

        let opened = on_thread(move || {
            let standby = StandbyDir::open_for_repair(&dir, &labels)?;
            if standby.is_sealed()? {
                return Err(io::Error::other("a recovery has taken this copy"));
            }

            let (copied_ms, index) = standby.state()?.unzip();
            let mut index = index.unwrap_or_else(Index::empty);
            let mut empty = index.empty_volumes();
            standby.verify(&mut index, &mut check)?;
            // If the index was lost, only the files can tell that a volume was not empty.
            if copied_ms == Some(0) {
                empty = index.empty_volumes();
            }

            let mut encoded = NO_TOKEN.to_vec();
            index.write(&mut encoded)?;
            Ok(((standby, encoded, copied_ms.is_some()), empty))
        });
        let opened = opened.await;
        self.reading = started.elapsed();

        let (copy, empty) = opened?;
        self.report.empty = empty;
        Ok(copy)
    }

    /// Like [`Follower::open`], for a copy that the source knows by a token.
    async fn reopen(&self, token: NonZeroU64) -> io::Result<(StandbyDir, Vec<u8>, bool)> {
        let dir = self.dir.clone();
        let copied_ms = self.report.copied_ms;
        on_thread(move || {
            let standby = StandbyDir::open(&dir)?;
            if standby.is_sealed()? || standby.is_flagged()? || standby.time()? != copied_ms {
                return Err(io::Error::other("the copy has changed since the last pass"));
            }
            Ok((standby, token.get().to_le_bytes().to_vec(), true))
        })
        .await
    }

    async fn update(&mut self) -> io::Result<()> {
        let token = self.token.take().filter(|_| self.checked_at.elapsed() < FULL_PASS_INTERVAL);
        match self.pass(token).await {
            // A source that has restarted knows no token, which is no fault.
            Err(_) if token.is_some() && self.pause.is_zero() => self.pass(None).await,
            passed => passed,
        }
    }

    async fn pass(&mut self, token: Option<NonZeroU64>) -> io::Result<()> {
        let site = self.site.clone();
        let turns =
            if self.report.copied_ms.is_some() { &site.updates } else { &site.first_copies };
        let _turn = turns.acquire().await.map_err(io::Error::other)?;
        let offer = source::find(&site.agent, &self.record).await?;

        let is_repair = self.report.is_damaged;
        let (standby, base, has_copy) = match token {
            _ if is_repair => self.open_for_repair().await?,
            Some(token) => self.reopen(token).await?,
            None => self.open().await?,
        };
        site.publish(&self.report);
        if self.report.is_sealed {
            return Err(io::Error::other("a recovery has taken this copy"));
        }
        if self.report.is_damaged && !is_repair {
            return Err(io::Error::other("the repair begins with the next attempt"));
        }

        let labels = self.labels();
        let ((sender, received), dir) = (source::pipe(), self.dir.clone());
        let staging = on_thread(move || {
            let mut input = BufReader::new(WithinReserve::new(received, &dir));
            let (index, bytes) = standby.stage_if_changed(&mut input, &labels)?;
            let mut token = NO_TOKEN;
            input.read_exact(&mut token)?;
            let pause: StandbyPause = serde_json::from_reader(input.take(PAUSE_BYTES_MAX))?;
            Ok((standby, index, bytes, NonZeroU64::new(u64::from_le_bytes(token)), pause))
        });
        let fetching =
            source::fetch(&site.agent, (self.report.id, &self.record), &offer, base, sender);
        let (fetched, staged) = tokio::join!(fetching, staging);
        let (standby, index, staged_bytes, token, pause) = fetched.and(staged)?;
        self.pause = Duration::from_millis(pause.took_ms);
        // A load that has begun meanwhile may be half in the stream.
        source::find(&site.agent, &self.record).await?;
        let (bytes, empty) = match &index {
            Some(index) => (index.data_bytes(), index.empty_volumes()),
            None => (self.report.bytes, self.report.empty.clone()),
        };
        let dir = self.dir.clone();
        if let Some(label) = empty.difference(&self.report.empty).next()
            && has_copy
        {
            return Err(io::Error::other(format!(
                "volume {label} has lost all its files, so the last copy is kept. If that is intended, create any file in it"
            )));
        }
        let StandbyPause { at_ms, took_ms } = pause;
        let committed = on_thread(move || {
            if let Some(index) = index {
                // The copy is unusable until a committed stream has been applied, so that must fit.
                let _room = synod_disk::claim(&dir, WriteClass::Bulk, staged_bytes)?;
                standby.commit(at_ms, &index, &mut || Ok(()))?;
            } else {
                standby.confirm(at_ms)?;
            }

            if is_repair { standby.clear_flag() } else { Ok(()) }
        });
        committed.await?;

        if is_repair {
            tracing::info!(file = %self.dir.display(), "repaired a damaged standby");
            self.report.is_damaged = false;
        }

        self.token = token;
        (self.report.copied_ms, self.report.paused_ms) = (Some(at_ms), took_ms);
        (self.report.bytes, self.report.empty) = (bytes, empty);
        Ok(())
    }
}
