//! Paces the verification of a standby's contents, which uses the time between its updates.

use super::{Site, on_thread};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_jobs::now_ms;
use synod_volume_archive::{Scrub, StandbyDir, is_damage};
use tokio::time::{Instant, sleep_until, timeout_at};

/// A step ends at either limit, because updates and promotions wait for it.
const STEP_BYTES_MAX: u64 = 64 << 20;
const STEP_TIME_MAX: Duration = Duration::from_secs(1);
/// Maximum rate of all verifications on a node.
const BYTES_PER_S: u64 = 16 << 20;
/// A slow or busy disk rests for this many times as long as a step took.
const REST_FACTOR: u32 = 4;
/// The pause between two rounds grows by a second for this many bytes, within the limits below.
const PAUSE_BYTES_PER_S: u64 = 256 << 10;
const PAUSE_INTERVALS_MIN: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(86_400);
const RETRY_DELAY: Duration = Duration::from_secs(60);

fn rest_after(bytes: u64, took: Duration) -> Duration {
    Duration::from_millis(bytes * 1_000 / BYTES_PER_S).max(took * REST_FACTOR)
}

/// Returns the time until a copy's next step.
fn due_in(scrub: &Scrub, interval: Duration, now_ms: u64) -> Duration {
    // A clock that was set back must not put the next round off.
    let Some(age_ms) = scrub.ended_ms.and_then(|ms| now_ms.checked_sub(ms)) else {
        return Duration::ZERO;
    };

    let pause = Duration::from_secs(scrub.read_bytes / PAUSE_BYTES_PER_S);
    let pause = pause.max(interval * PAUSE_INTERVALS_MIN).min(PAUSE_MAX);
    pause.saturating_sub(Duration::from_millis(age_ms))
}

/// Takes a step if one is due. Returns the progress, and how long the node must rest.
fn take_step(
    dir: &Path,
    known: Option<Scrub>,
    interval: Duration,
) -> io::Result<(Scrub, Duration)> {
    let standby = StandbyDir::open(dir)?;
    let mut scrub = known.map_or_else(|| standby.last_scrub(), Ok)?;
    if !due_in(&scrub, interval, now_ms()).is_zero() {
        return Ok((scrub, Duration::ZERO));
    }

    // A move has taken the copy, which the follower learns only with its next update.
    if standby.is_sealed()? {
        scrub.ended_ms = Some(now_ms());
        return Ok((scrub, Duration::ZERO));
    }

    let started = Instant::now();
    let mut first_read: Option<Instant> = None;
    let mut total = 0;
    standby.scrub(&mut scrub, now_ms(), &mut |bytes| {
        total += bytes;
        // Loading a large index must not use up the step.
        total < STEP_BYTES_MAX
            && first_read.get_or_insert_with(Instant::now).elapsed() < STEP_TIME_MAX
    })?;

    Ok((scrub, rest_after(total, started.elapsed())))
}

pub(super) struct Scrubber {
    dir: PathBuf,
    interval: Duration,
    /// `None` until it has been read from the directory.
    scrub: Option<Scrub>,
    due_at: Instant,
}

impl Scrubber {
    pub fn new(dir: PathBuf, interval: Duration) -> Scrubber {
        Scrubber { dir, interval, scrub: None, due_at: Instant::now() }
    }

    pub fn verified_ms(&self) -> Option<u64> {
        self.scrub.as_ref()?.verified_ms
    }

    /// Forgets what was verified, and begins a new round with the next step.
    pub fn reset(&mut self) {
        self.scrub = Some(Scrub::default());
        self.due_at = Instant::now();
    }

    /// Takes a step, unless the deadline comes first. Fails only if the copy is damaged.
    pub async fn step_before(&mut self, site: &Site, deadline: Instant) -> io::Result<()> {
        let due_at = self.due_at;
        let turn = async {
            sleep_until(due_at).await;
            let next_at = site.next_scrub.lock().await;
            sleep_until(*next_at).await;
            next_at
        };
        let Ok(mut next_at) = timeout_at(deadline, turn).await else { return Ok(()) };

        let dir = self.dir.clone();
        let known = self.scrub.clone();
        let interval = self.interval;
        match on_thread(move || take_step(&dir, known, interval)).await {
            Ok((scrub, rest)) => {
                *next_at = Instant::now() + rest;
                self.due_at = Instant::now() + due_in(&scrub, interval, now_ms());
                self.scrub = Some(scrub);
            }
            Err(e) if is_damage(&e) => return Err(e),
            Err(e) => {
                tracing::warn!(file = %self.dir.display(), error = %e, "cannot verify a standby; retrying");
                self.due_at = Instant::now() + RETRY_DELAY;
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_limits_the_rate_and_the_share_of_a_slow_disk() {
        assert_eq!(rest_after(64 << 20, Duration::from_millis(50)).as_secs(), 4);
        assert_eq!(rest_after(1 << 20, Duration::from_secs(2)).as_secs(), 8);
    }

    #[test]
    fn larger_copies_are_read_less_often_but_daily() {
        const NOW_MS: u64 = 1_000_000;
        let mut scrub = Scrub::default();

        for (name, ended_ms, read_bytes, seconds) in [
            ("under way", None, 1 << 30, 0),
            ("small", Some(NOW_MS - 100_000), 1 << 20, 500),
            ("large", Some(NOW_MS), 1 << 30, 4_096),
            ("huge", Some(NOW_MS), 1 << 40, 86_400),
            ("clock set back", Some(NOW_MS + 1), 1 << 30, 0),
        ] {
            scrub.ended_ms = ended_ms;
            scrub.read_bytes = read_bytes;
            assert_eq!(
                due_in(&scrub, Duration::from_secs(60), NOW_MS).as_secs(),
                seconds,
                "{name}"
            );
        }
    }
}
