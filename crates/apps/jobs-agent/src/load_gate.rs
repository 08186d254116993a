//! Keeps clients away from an instance whose volumes are unloaded.
//!
//! The instance runs, because its restore command needs it, but it is not registered, and the
//! published ports of its container refuse connections. A file in the run's directory records this
//! for the container's relay, and for the next agent.

use crate::task_runner::TaskRunner;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_client::{Client, Error};
use synod_health::CheckResult;
use synod_jobs::model::state::keys;
use synod_jobs::{Entries, Job, VolumeKey};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The file that exists while the gate is closed.
const MARKER: &str = "unloaded";
/// Delay before retrying a failed read.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time after which an instance without a health check is taken to accept a load.
const UNCHECKED_START: Duration = Duration::from_secs(1);

/// Returns the marker of the run in `dir`, if its gate is closed.
pub(crate) fn closed_marker(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(MARKER)).filter(|marker| marker.try_exists().unwrap_or(true))
}

fn any_unloaded(entries: &Entries, volumes: &[VolumeKey]) -> bool {
    // A mark counts even if it cannot be decoded.
    volumes.iter().any(|key| entries.contains_key(keys::pending_load(&key.0, key.1).as_bytes()))
}

/// Closes the gate of a run that is about to start in `dir`, if one of its volumes is unloaded.
pub(crate) async fn close_if_unloaded(
    runner: &TaskRunner,
    job: &Job,
    dir: &Path,
) -> Result<(), String> {
    let volumes: Vec<VolumeKey> = job.volume_keys(runner.task).collect();
    if volumes.is_empty() {
        return Ok(());
    }
    let (_, entries) = loop {
        match runner.shared.client.read_all(keys::PENDING_LOADS).await {
            Ok(read) => break read,
            Err(Error::Unavailable(_)) if !runner.shared.should_give_up() => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(e) => return Err(format!("cannot check whether the volumes are loaded: {e}")),
        }
    };
    if !any_unloaded(&entries, &volumes) {
        return Ok(());
    }
    let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(dir.join(MARKER), ""));
    written.map_err(|e| format!("{}: {e}", dir.display()))
}

/// A change at a closed gate.
pub(crate) enum GateEvent {
    /// The instance has begun, or has ceased, to pass its health check.
    Ready(bool),
    /// The volumes are loaded.
    Opened,
}

/// A closed gate.
pub(crate) struct LoadGate {
    events: mpsc::Receiver<GateEvent>,
    _tasks: JoinSet<()>,
}

impl LoadGate {
    /// Watches the volumes' marks, and the results of the instance's health check if it has one.
    pub fn watch(
        client: Client,
        marker: PathBuf,
        volumes: Vec<VolumeKey>,
        checks: Option<mpsc::Receiver<CheckResult>>,
    ) -> LoadGate {
        let ((sender, events), mut tasks) = (mpsc::channel(1), JoinSet::new());
        tasks.spawn(synod_task::boxed(report_readiness(checks, sender.clone())));
        tasks.spawn(synod_task::boxed(async move {
            let mut marks = client.mirror(keys::PENDING_LOADS);
            loop {
                match marks.changed().await {
                    Ok(()) if any_unloaded(marks.entries(), &volumes) => {}
                    Ok(()) => break,
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
            while std::fs::remove_file(&marker).is_err() && marker.exists() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            let _ = sender.send(GateEvent::Opened).await;
        }));
        LoadGate { events, _tasks: tasks }
    }
}

async fn report_readiness(
    checks: Option<mpsc::Receiver<CheckResult>>,
    events: mpsc::Sender<GateEvent>,
) {
    let _ = events.send(GateEvent::Ready(false)).await;
    let Some(mut checks) = checks else {
        tokio::time::sleep(UNCHECKED_START).await;
        let _ = events.send(GateEvent::Ready(true)).await;
        return;
    };
    let mut is_ready = false;
    while let Some(result) = checks.recv().await {
        if std::mem::replace(&mut is_ready, result.is_ok()) != is_ready {
            let _ = events.send(GateEvent::Ready(is_ready)).await;
        }
    }
}

/// Waits for the next event, or forever if the gate is open.
pub(crate) async fn next_event(gate: &mut Option<LoadGate>) -> GateEvent {
    if let Some(gate) = gate
        && let Some(event) = gate.events.recv().await
    {
        return event;
    }
    std::future::pending().await
}
