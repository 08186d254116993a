//! Keeps visitors away from the containers of an application that is closed.
//!
//! Such a container is registered, so that its health and its peers' calls count. Its relay refuses the
//! balancers, and the clients of its published ports, while a file exists in the run's directory.

use crate::task_runner::AgentContext;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_client::{Client, Error};
use synod_jobs::Entries;
use synod_jobs::model::releases::Target;
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::decode;

/// The file that exists while the gate is closed.
const MARKER: &str = "closed";
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns whether the target under `key` is closed, or `None` if it cannot be read.
fn is_closed(entries: &Entries, key: &str) -> Option<bool> {
    match entries.get(key.as_bytes()) {
        Some(entry) => decode::<Target>(&entry.value).map(|target| target.is_closed),
        None => Some(false),
    }
}

/// Closes the gate of a run that is about to start, if its application is closed. Returns the marker.
pub(crate) async fn close(
    shared: &AgentContext,
    application: &str,
    run_dir: &Path,
) -> Result<Option<PathBuf>, String> {
    let key = keys::target(application);
    let (_, entries) = loop {
        match shared.client.read_all(&key).await {
            Ok(read) => break read,
            Err(Error::Unavailable(_)) if !shared.should_give_up() => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(e) => {
                return Err(format!("cannot check whether {application} takes visitors: {e}"));
            }
        }
    };

    // A damaged target must not take a site down. No adoption returns to Docker while it cannot be read.
    if is_closed(&entries, &key) != Some(true) {
        return Ok(None);
    }

    let marker = run_dir.join(MARKER);
    let written = std::fs::create_dir_all(run_dir).and_then(|()| std::fs::write(&marker, ""));
    written.map_err(|e| format!("{}: {e}", marker.display()))?;
    Ok(Some(marker))
}

/// Opens a run's gate, if it is closed, once the application is open.
pub(crate) async fn open_in_time(client: Client, application: String, run_dir: PathBuf) {
    let marker = run_dir.join(MARKER);
    if !marker.exists() {
        return;
    }

    let key = keys::target(&application);
    let mut targets = client.mirror(&key);
    loop {
        match targets.changed().await {
            Ok(()) if is_closed(targets.entries(), &key) == Some(false) => break,
            Ok(()) => {}
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }

    while std::fs::remove_file(&marker).is_err() && marker.exists() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
