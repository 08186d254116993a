//! Does a command's last work when a signal ends it: removes its lock from the target, or says what it leaves.

use crate::CliResult;
use rustix::process::{getpid, kill_process};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use synod_backup::Repository;
use synod_cli_base::note;
use synod_supervisor::signals::Signals;
use synod_supervisor::terminal;

/// How long a target that does not answer may delay the exit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// What an interruption leaves behind, by the ID of the sequence.
static NOTES: Mutex<BTreeMap<u64, Vec<String>>> = Mutex::new(BTreeMap::new());

pub(super) fn set_notes(sequence: u64, notes: Vec<String>) {
    NOTES.lock().unwrap_or_else(PoisonError::into_inner).insert(sequence, notes);
}

pub(super) fn print_notes_on_signal() -> CliResult {
    on_signal(async {
        let notes = NOTES.lock().unwrap_or_else(PoisonError::into_inner);
        notes.values().flatten().for_each(|text| note(text));
    })
}

pub(super) fn release_locks_on_signal(repository: &Repository) -> CliResult {
    let repository = repository.clone();
    on_signal(async move {
        let release = synod_task::spawn_blocking(move || repository.abandon());
        if !matches!(tokio::time::timeout(RELEASE_TIMEOUT, release).await, Ok(Ok(Ok(())))) {
            note("cannot remove the lock from the backup target; it expires in 15 minutes");
        }
    })
}

/// Starts a thread that runs `work` at the first termination signal, and then raises it again.
fn on_signal(work: impl Future<Output = ()> + Send + 'static) -> CliResult {
    let runtime = synod_operations::new_runtime()?;
    let mut signals = runtime.block_on(async { Signals::listen() })?;
    let watch = async move {
        let signal = signals.termination().await;
        signals.restore();
        work.await;
        let _ = kill_process(getpid(), signal);
        // The first process of a container ignores such a signal.
        terminal::exit(128 + signal.as_raw())
    };
    let thread = std::thread::Builder::new().name("signals".into());
    thread.spawn(move || runtime.block_on(watch)).map(drop).map_err(|e| e.to_string())
}
