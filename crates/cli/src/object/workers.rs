//! `synod object drain` and `synod object forget`.

use super::call_with_body;
use crate::CliResult;
use crate::client::{ConnectArgs, OutputFormat};
use clap::Args;
use hyper::Method;
use std::time::{Duration, Instant};
use synod_client::Client;
use synod_s3::{KeyPair, WORKER_PARAM, WorkerCommand, WorkerProgress};
use synod_supervisor::{note, printable, progress::Progress};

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
    client: &Client,
    access: &KeyPair,
    worker: &str,
    command: WorkerCommand,
) -> CliResult<WorkerProgress> {
    let body = serde_json::to_vec(&command).map_err(|e| e.to_string())?;
    call_with_body(client, access, (&Method::POST, "/"), (WORKER_PARAM, worker), &body).await
}

fn print(connect: &ConnectArgs, state: &WorkerProgress, text: &str) {
    match connect.output {
        OutputFormat::Json => println!("{}", serde_json::json!(state)),
        OutputFormat::Text => println!("{} {text}", printable(&state.worker)),
    }
}

impl DrainArgs {
    pub(super) async fn run(
        self,
        connect: &ConnectArgs,
        client: &Client,
        access: &KeyPair,
    ) -> CliResult {
        let command = if self.cancel { WorkerCommand::CancelDrain } else { WorkerCommand::Drain };
        let mut state = send(client, access, &self.worker, command).await?;
        if self.cancel {
            print(connect, &state, "accepts data again");
            return Ok(());
        }
        if self.detach && state.blob_count > 0 {
            print(
                connect,
                &state,
                &format!("is draining: {} object copies are left to move", state.blob_count),
            );
            return Ok(());
        }
        let (progress, total) = (Progress::new("copies moved"), state.blob_count);
        let mut stalled_since = Some(Instant::now());
        while state.blob_count > 0 {
            progress.show_count(total.saturating_sub(state.blob_count), total);
            tokio::time::sleep(POLL_INTERVAL).await;
            let before = state.blob_count;
            state = send(client, access, &self.worker, WorkerCommand::Progress).await?;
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
        print(connect, &state, "is drained: stop it, and then run `synod object forget`");
        Ok(())
    }
}

/// Runs `synod object forget`.
pub(super) async fn forget(
    connect: &ConnectArgs,
    client: &Client,
    access: &KeyPair,
    worker: &str,
) -> CliResult {
    let state = send(client, access, worker, WorkerCommand::Forget).await?;
    let text = match state.blob_count {
        0 => "is forgotten".to_owned(),
        held => format!(
            "is forgotten: other nodes rebuild those of its {held} object copies whose data they \
             have; `synod object status` names the objects that are lost"
        ),
    };
    print(connect, &state, &text);
    Ok(())
}
