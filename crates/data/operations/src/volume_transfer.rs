//! The client's side of copying volumes, for `synod volume move` and for backups.

mod reseed;

use crate::exec::start_session;
use crate::{Context, OpResult};
use synod_jobs_client::exec::{FRAME_BYTES_MAX, FrameKind, VolumeOperation, VolumeRequest};
use synod_jobs_records::{JobSnapshot, VolumeId, VolumeKey};
use synod_oci::project_files::{Comparison, Proposal};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

pub use reseed::Reseeder;
pub(crate) use reseed::{await_seed, read_application_keys};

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

/// Asks a volume's node what a merge of a project's files would do.
pub async fn compare_project_files(
    context: &Context,
    view: &JobSnapshot,
    key: &VolumeKey,
    proposal: &Proposal,
) -> OpResult<Comparison> {
    let record = &view.volumes.get(key).ok_or("the volume does not exist")?.record;
    let request = (VolumeOperation::CompareProjectFiles, vec![VolumeId::new(key, record)]);

    let question = serde_json::to_vec(proposal).map_err(|e| e.to_string())?;
    let pieces = Vec::from_iter(question.chunks(FRAME_BYTES_MAX).chain([&[][..]]));
    let (input, frames) = mpsc::channel(pieces.len());
    for piece in pieces {
        input.try_send(FrameKind::Stdin.encode(piece)).map_err(|e| e.to_string())?;
    }

    let output = start(context, view, &record.node, request, frames).await?;
    let (stdout, mut pieces) = mpsc::channel::<Vec<u8>>(1);
    let mut answer = Vec::new();
    let collect = async {
        while let Some(piece) = pieces.recv().await {
            answer.extend(piece);
        }
    };
    tokio::join!(receive(output, stdout, false), collect).0?;
    serde_json::from_slice(&answer).map_err(|e| e.to_string())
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
