//! The client's side of copying volumes, for `synod volume move` and for backups.

mod reseed;

use crate::exec::start_session;
use crate::{Context, OpResult, with_timeout};
use std::time::Duration;
use synod_client::SessionOptions;
use synod_jobs::exec::{VolumeOperation, VolumeRequest};
use synod_jobs::{JobClient, JobSnapshot, SwitchStep, VolumeId, VolumeSwitch, now_ms};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

pub use reseed::Reseeder;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a switch outlasts a cluster that does not answer.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// How long a switch waits for the holds of an interrupted command to expire.
const CONTENTION_MAX: Duration = Duration::from_secs(30);

/// Starts an operation on a node's volumes. `input` and the result both carry frames.
pub async fn start(
    context: &Context,
    view: &JobSnapshot,
    node: &str,
    request: (VolumeOperation, Vec<VolumeId>),
    input: mpsc::Receiver<Vec<u8>>,
) -> OpResult<DuplexStream> {
    start_with(context, view, node, request, false, input).await
}

/// Like [`start`], and sets [`VolumeRequest::is_incremental`].
pub async fn start_with(
    context: &Context,
    view: &JobSnapshot,
    node: &str,
    (operation, volumes): (VolumeOperation, Vec<VolumeId>),
    is_incremental: bool,
    input: mpsc::Receiver<Vec<u8>>,
) -> OpResult<DuplexStream> {
    let offer = &view.offers.get(node).ok_or_else(|| format!("node {node} is down"))?.record;
    let request = VolumeRequest {
        operation,
        node: node.into(),
        started_ms: offer.started_ms,
        volumes,
        is_incremental,
    };
    start_session(context, &offer.address, &request, input).await
}

/// Forwards the stdout of a command or an operation, and fails unless it exits with 0. Only a
/// command's exit code means something to the user.
pub async fn receive(
    frames: DuplexStream,
    stdout: mpsc::Sender<Vec<u8>>,
    is_command: bool,
) -> OpResult {
    Ok(crate::exec::forward_output(frames, stdout, is_command).await?)
}

/// Stops the tasks of the volumes, runs `complete_copies`, and switches the volumes to the copies. If
/// this fails before the switch, or is interrupted, the tasks start again with the old directories.
pub async fn switch(
    context: &Context,
    jobs: &JobClient,
    switch: &VolumeSwitch,
    complete_copies: impl Future<Output = OpResult>,
) -> OpResult {
    switch_and_confirm(context, jobs, switch, complete_copies).await.map(drop)
}

/// Like [`switch`], and returns whether its own write is known to have made the switch. A recovery from a
/// standby switches to the same directories as a move into it.
pub(super) async fn switch_and_confirm(
    context: &Context,
    jobs: &JobClient,
    switch: &VolumeSwitch,
    complete_copies: impl Future<Output = OpResult>,
) -> OpResult<bool> {
    context.note(
        "switching: the volumes' services stop briefly. After an interruption, they start again within 20 s",
    );
    let client = jobs.client();
    let session = client.open_session(SessionOptions::named("synod volume"));
    let session = session.await.map_err(|e| e.to_string())?;
    let (mut complete_copies, mut has_held) = (Some(complete_copies), false);
    let started = tokio::time::Instant::now();
    let (mut answered, mut is_own) = (started, false);
    let result = loop {
        let view = match with_timeout(context, jobs.view()).await {
            Ok(view) => view,
            Err(_) if answered.elapsed() < OUTAGE_MAX => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(reason) => {
                break Err(format!("{reason}; `synod volume list` shows where the volumes are"));
            }
        };
        // The next view shows whether a write without an answer was committed.
        let commit = |write| with_timeout(context, jobs.commit(write));
        let committed = match view.next_switch_step(switch, session.id(), has_held, now_ms()) {
            SwitchStep::Hold(write) => commit(*write).await,
            SwitchStep::Wait => Ok(false),
            SwitchStep::Commit(write) => {
                // If the holds expired and were set again, tasks could have written in between.
                has_held = true;
                if let Some(copies) = complete_copies.take()
                    && let Err(reason) = copies.await
                {
                    break Err(reason);
                }
                let committed = commit(*write).await;
                is_own |= committed == Ok(true);
                committed
            }
            SwitchStep::Done => {
                for write in view.wake_tasks_of(switch) {
                    let _ = commit(write).await;
                }
                break Ok(is_own);
            }
            SwitchStep::Refuse(_)
                if switch.is_contended(&view, session.id())
                    && started.elapsed() < CONTENTION_MAX =>
            {
                Ok(false)
            }
            SwitchStep::Refuse(reason) => break Err(reason),
        };
        match committed {
            Err(reason) if answered.elapsed() > OUTAGE_MAX => break Err(reason),
            Err(_) => {}
            Ok(_) => answered = tokio::time::Instant::now(),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let _ = tokio::time::timeout(Duration::from_secs(context.timeout), session.close()).await;
    result
}
