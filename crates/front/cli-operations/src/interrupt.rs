//! Removes a command's lock from the target when a signal ends the command.

use crate::CliResult;
use rustix::process::{getpid, kill_process};
use std::time::Duration;
use synod_backup::Repository;
use synod_cli_base::note;
use synod_supervisor::signals::Signals;
use synod_supervisor::terminal;

/// How long a target that does not answer may delay the exit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a thread that releases the locks at the first termination signal, and then raises it again.
pub(super) fn release_locks_on_signal(repository: &Repository) -> CliResult {
    let runtime = synod_operations::new_runtime()?;
    let repository = repository.clone();
    let mut signals = runtime.block_on(async { Signals::listen() })?;
    let watch = async move {
        let signal = signals.termination().await;
        signals.restore();
        let release = synod_task::spawn_blocking(move || repository.abandon());
        if !matches!(tokio::time::timeout(RELEASE_TIMEOUT, release).await, Ok(Ok(Ok(())))) {
            note("cannot remove the lock from the backup target; it expires in 15 minutes");
        }
        let _ = kill_process(getpid(), signal);
        // The first process of a container ignores such a signal.
        terminal::exit(128 + signal.as_raw())
    };
    let thread = std::thread::Builder::new().name("signals".into());
    thread.spawn(move || runtime.block_on(watch)).map(drop).map_err(|e| e.to_string())
}
