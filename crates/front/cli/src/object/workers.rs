//! `synod object drain` and `synod object forget`.

use super::Store;
use crate::CliResult;
use clap::Args;
use std::time::{Duration, Instant};
use synod_cli_base::{note, progress::Progress};
use synod_s3_records::admin::{WORKER_PARAM, WorkerCommand, WorkerProgress};

/// Polling interval for drain progress. Each poll makes a member read the data records of all
/// objects.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time without progress after which the likely causes are printed.
const STALL_NOTE_AFTER: Duration = Duration::from_secs(60);

/// Arguments of `synod object drain`.
#[derive(Args)]
pub(super) struct DrainArgs {
    /// Name of the storage worker
    worker: String,
    /// Start the drain, and do not wait for its end
    #[arg(long)]
    detach: bool,
    /// End the drain, so that the worker takes data again
    #[arg(long, conflicts_with = "detach")]
    cancel: bool,
}

async fn send(
    store: &Store<'_>,
    worker: &str,
    command: WorkerCommand,
) -> CliResult<WorkerProgress> {
    store.post((WORKER_PARAM, worker), &command).await
}

fn print(store: &Store<'_>, state: &WorkerProgress, text: &str) {
    store.connect.print(serde_json::json!(state), format!("{} {text}", state.worker));
}

impl DrainArgs {
    pub(super) async fn run(self, store: &Store<'_>) -> CliResult {
        let command = if self.cancel { WorkerCommand::CancelDrain } else { WorkerCommand::Drain };
        let mut state = send(store, &self.worker, command).await?;
        if self.cancel {
            print(store, &state, "accepts data again");
            return Ok(());
        }
        if self.detach && state.blob_count > 0 {
            let text = format!("is draining: {} object copies are left to move", state.blob_count);
            print(store, &state, &text);
            return Ok(());
        }
        let progress = Progress::new("copies moved");
        let total = state.blob_count;
        let mut stalled_since = Some(Instant::now());
        while state.blob_count > 0 {
            progress.show_count(total.saturating_sub(state.blob_count), total);
            tokio::time::sleep(POLL_INTERVAL).await;
            let before = state.blob_count;
            state = send(store, &self.worker, WorkerCommand::Progress).await?;
            if !state.draining {
                return Err("the drain was cancelled".into());
            }
            if state.blob_count < before {
                stalled_since = Some(Instant::now());
            } else if stalled_since.take_if(|since| since.elapsed() > STALL_NOTE_AFTER).is_some() {
                note(&format!(
                    "{before} object copies remain, and none has moved for a minute. Each copy needs a reachable node that \
                     has free space and holds no other part of the same object: see `synod object status`"
                ));
            }
        }
        progress.finish();
        print(store, &state, "is drained: stop it, and then run `synod object forget`");
        Ok(())
    }
}

/// Runs `synod object forget`.
pub(super) async fn forget(store: &Store<'_>, worker: &str) -> CliResult {
    let state = send(store, worker, WorkerCommand::Forget).await?;
    let text = match state.blob_count {
        0 => "is forgotten".to_owned(),
        held => format!(
            "is forgotten: other nodes rebuild those of its {held} object copies whose data they \
             have; `synod object status` names the objects that are lost"
        ),
    };
    print(store, &state, &text);
    Ok(())
}
