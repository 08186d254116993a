//! Tells the age of data without trusting the system clock alone.
//!
//! Whatever deletes by age asks [`expiry_time_ms`] for the time. A jump of the system clock then
//! counts only after the node has run for as long as the data is to be kept.
//!
//! **Where to look**: `history.rs` has the rule.
//!
//! **Manual**: `docs/reference/retention.md`.
//!
//! **Must not know**: what is deleted.

mod history;

use history::History;
pub use history::PROBATION_MAX_MS;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// After the clock is set back by up to this much, a node waits for it to catch up. After a longer step, the
/// node goes on at the new time.
pub const CATCH_UP_MAX_MS: u64 = 11 * 60_000;

/// The history's file in a data directory.
const FILE: &str = "clock.json";
/// Carries the history to a child process.
const VARIABLE: &str = "SYNOD_CLOCK_HISTORY";
const OBSERVE_INTERVAL: Duration = Duration::from_secs(10);
/// A restart loses at most this much running time, which only delays deletions.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

static CLOCK: LazyLock<Mutex<Clock>> = LazyLock::new(|| {
    let inherited = std::env::var_os(VARIABLE)
        .map(|json| History::decode(json.as_encoded_bytes()).unwrap_or_else(History::lost));
    Mutex::new(Clock::resume(inherited.unwrap_or_default()))
});

struct Clock {
    history: History,
    /// The running time when this process took the history over.
    resumed_ms: u64,
    resumed_at: Instant,
}

impl Clock {
    fn resume(history: History) -> Clock {
        Clock { resumed_ms: history.running_ms(), resumed_at: Instant::now(), history }
    }

    /// Returns the system clock's time.
    fn observe(&mut self) -> u64 {
        let unix_ms = now_ms();
        let running_ms = self.resumed_ms + self.resumed_at.elapsed().as_millis() as u64;
        self.history.observe(unix_ms, running_ms);
        unix_ms
    }

    fn encode(&mut self) -> String {
        self.observe();
        serde_json::to_string(&self.history).expect("a history has only numbers")
    }
}

fn clock() -> MutexGuard<'static, Clock> {
    CLOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the system clock's time in Unix ms. Whatever deletes by age uses [`expiry_time_ms`] instead.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Returns the Unix time in ms by which to judge whether something is older than `period_ms`.
pub fn expiry_time_ms(period_ms: u64) -> u64 {
    let mut clock = clock();
    clock.observe().saturating_sub(clock.history.jump_ms(period_ms))
}

/// Returns how far [`expiry_time_ms`] is behind the system clock.
pub fn jump_ms(period_ms: u64) -> u64 {
    let mut clock = clock();
    clock.observe();
    clock.history.jump_ms(period_ms)
}

/// Returns the environment variable that gives a child process this one's history.
pub fn child_variable() -> (&'static str, String) {
    (VARIABLE, clock().encode())
}

/// Keeps the history in a data directory, so that a wrong clock is also noticed after a restart.
/// Call it once, before anything is deleted.
pub fn keep_history(data_dir: &Path) -> io::Result<()> {
    let file = data_dir.join(FILE);
    match fs::read(&file).map(|json| History::decode(&json)) {
        Ok(Some(history)) => *clock() = Clock::resume(history),
        Ok(None) => {
            tracing::warn!(file = %file.display(), "the clock's history is damaged; the age of all data counts from now");
            *clock() = Clock::resume(History::lost());
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(io::Error::new(e.kind(), format!("{}: {e}", file.display()))),
    }

    std::thread::Builder::new().name("clock".into()).spawn(move || watch(&file)).map(drop)
}

fn watch(file: &Path) {
    let mut saved_at: Option<Instant> = None;
    loop {
        let json = clock().encode();
        if saved_at.is_none_or(|time| time.elapsed() >= SAVE_INTERVAL) {
            match save(file, &json) {
                Ok(()) => saved_at = Some(Instant::now()),
                Err(error) => tracing::debug!(%error, "cannot save the clock's history"),
            }
        }
        std::thread::sleep(OBSERVE_INTERVAL);
    }
}

fn save(file: &Path, json: &str) -> io::Result<()> {
    let draft = file.with_extension("new");
    let mut output = File::create(&draft)?;
    output.write_all(json.as_bytes())?;
    output.sync_all()?;
    fs::rename(draft, file)
}
