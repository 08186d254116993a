//! Carries a node through a write that has failed because its disk is full.
//!
//! After such a write, only the recovery at startup can tell what is durable. So the process executes
//! itself again, waits for free space, and starts as after a crash. It keeps its ID, and needs no supervisor.

use crate::sd_notify;
use crate::settings::Settings;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// Has the ID of the process that must wait, so that it means nothing to the programs that inherit it.
const WAITING_VARIABLE: &str = "_SYNOD_AWAITS_SPACE";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The node then starts anyway: its own unfinished files may hold the space, and only a start deletes them.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The room for a flush of the state.
const FLUSH_BYTES: u64 = 32 << 20;
const PROBE_BYTES: usize = 64 << 10;

/// Writes an unnamed file, because the free space says nothing about quotas.
fn probe(dir: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(&vec![1; PROBE_BYTES])?;
    file.sync_all()
}

/// Returns whether free space may cure the node's failure.
pub(crate) fn explains(settings: &Settings, error: &synod_facts::Error) -> bool {
    if crate::is_removal(error) {
        return false;
    }

    // The small files that a node writes at its start do not report the kind of their errors.
    if let Err(e) = probe(&settings.data_dir) {
        synod_disk::note_fatal(&e);
    }

    synod_disk::has_run_out()
}

/// Replaces this process, which ends its threads and closes its files at once. Returns only on failure.
pub(crate) fn restart(program: &Path) -> io::Error {
    let mut args = std::env::args_os();
    let mut command = Command::new(program);

    // The program's name can select the command, as `etcd` does.
    if let Some(name) = args.next() {
        command.arg0(name);
    }

    command.args(args).envs(sd_notify::variable());
    command.env(WAITING_VARIABLE, std::process::id().to_string()).exec()
}

/// Waits for free space, if a full disk has made this process restart.
pub(crate) async fn await_space(settings: &Settings) {
    if std::env::var(WAITING_VARIABLE) != Ok(std::process::id().to_string()) {
        return;
    }

    let dir = &settings.data_dir;
    let needed = settings.segment_bytes + FLUSH_BYTES;
    tracing::error!(file = %dir.display(), "the disk is full: this node waits for free space, and then starts by itself");

    let started = Instant::now();
    while started.elapsed() < WAIT_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        if matches!(synod_disk::has_room(dir, needed), Ok(true)) && probe(dir).is_ok() {
            tracing::info!("the disk has free space again: this node starts");
            return;
        }
    }

    tracing::warn!("the disk is still full: this node tries to start anyway");
}
