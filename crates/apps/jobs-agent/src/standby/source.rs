//! Asks the node that has a standby's volumes for their changes, with a ticket as for `synod job exec`.

use crate::task_runner::AgentContext;
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::io::{self, Read};
use std::time::Duration;
use synod_client::Access;
use synod_client::http::{read_body, text_of};
use synod_http_client::{Body, Stream, send_once};
use synod_jobs::api::{EXEC_PATH, ISSUE_EXEC_PATH};
use synod_jobs::exec::{FRAME_BYTES_MAX, FrameKind, VolumeOperation, VolumeRequest};
use synod_jobs::model::state::keys;
use synod_jobs::model::volumes::standby::StandbyRecord;
use synod_jobs::{Entries, JobSnapshot, NodeOffer};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the source may be silent. It sends pings while it works.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a running pass checks that it is still wanted. A recovery waits for its end.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum frames that wait for the disk.
const QUEUE_MAX: usize = 64;
/// Maximum bytes that wait to be split into frames.
const JOINED_BYTES_MAX: usize = 16 * FRAME_BYTES_MAX;

/// The source's output, for a thread that may block.
pub(super) struct Received {
    chunks: mpsc::Receiver<Bytes>,
    unread: Bytes,
}

pub(super) fn pipe() -> (mpsc::Sender<Bytes>, Received) {
    let (sender, chunks) = mpsc::channel(QUEUE_MAX);
    (sender, Received { chunks, unread: Bytes::new() })
}

impl Read for Received {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.unread = chunk;
        }
        let count = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// Returns the source's offer, or the reason why no copy may be made now.
async fn look_up(
    agent: &AgentContext,
    record: &StandbyRecord,
) -> io::Result<Result<NodeOffer, String>> {
    let mut entries = Entries::new();
    for prefix in
        [keys::offer(&record.source), keys::VOLUME_HOLDS.into(), keys::PENDING_LOADS.into()]
    {
        let read = timeout(REQUEST_TIMEOUT, agent.client.read_all(&prefix)).await?;
        entries.extend(read.map_err(|e| io::Error::other(e.to_string()))?.1);
    }
    for id in &record.volumes {
        let marks =
            [keys::volume_hold(&id.name, id.instance), keys::pending_load(&id.name, id.instance)];
        if marks.iter().any(|key| entries.contains_key(key.as_bytes())) {
            return Ok(Err(format!(
                "volume {} is being moved or restored",
                keys::label(&id.key())
            )));
        }
    }
    let offer = JobSnapshot::from_entries(&entries).offers.remove(&record.source);
    Ok(offer.map(|stored| stored.record).ok_or_else(|| format!("{} is down", record.source)))
}

/// Returns the source's offer, if a copy may be made now.
pub(super) async fn find(agent: &AgentContext, record: &StandbyRecord) -> io::Result<NodeOffer> {
    look_up(agent, record).await?.map_err(io::Error::other)
}

async fn ticket(agent: &AgentContext, request: &str) -> io::Result<String> {
    let mut reason = String::new();
    for endpoint in &agent.settings.endpoints {
        let response = agent.settings.access.post(endpoint, ISSUE_EXEC_PATH, request.as_bytes());
        reason = match timeout(REQUEST_TIMEOUT, response).await {
            Ok(Ok((200, _, ticket))) => return Ok(String::from_utf8_lossy(&ticket).into_owned()),
            Ok(Ok((_, _, text))) => String::from_utf8_lossy(&text).trim_end().to_owned(),
            Ok(Err(e)) => e.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
    }
    Err(io::Error::other(format!("cannot get permission to copy: {reason}")))
}

async fn send(
    agent: &AgentContext,
    address: &str,
    request: &VolumeRequest,
    index: Vec<u8>,
) -> io::Result<Incoming> {
    let json = serde_json::to_string(request)?;
    let ticket = ticket(agent, &json).await?;
    let json: String = form_urlencoded::byte_serialize(json.as_bytes()).collect();
    let mut frames = Vec::new();
    for chunk in index.chunks(FRAME_BYTES_MAX) {
        frames.extend(FrameKind::Stdin.encode(chunk));
    }
    frames.extend(FrameKind::Stdin.encode(&[]));
    // The other node gets the ticket, and none of this node's passwords.
    let path = format!("{EXEC_PATH}?request={json}&ticket={ticket}");
    let post = Access::default().request(hyper::Method::POST, address, &path);
    let post = post.body(Body::full(Bytes::from(frames))).map_err(io::Error::other)?;
    // `Access::send` would lead a member's agent to its own process.
    let stream =
        timeout(REQUEST_TIMEOUT, agent.settings.access.dial(address, "http/1.1")).await??;
    let response = timeout(SILENCE_TIMEOUT, send_once(Stream::new(stream), post))
        .await?
        .map_err(io::Error::other)?;
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let refusal = timeout(REQUEST_TIMEOUT, read_body(response, FRAME_BYTES_MAX)).await??;
    Err(io::Error::other(text_of(&refusal)))
}

/// Joins HTTP's chunks, which do not align with frames.
async fn join_chunks(mut body: Incoming, mut frames: DuplexStream) {
    while let Some(Ok(chunk)) = body.frame().await {
        if frames.write_all(&chunk.into_data().unwrap_or_default()).await.is_err() {
            return;
        }
    }
}

async fn forward(body: Incoming, output: mpsc::Sender<Bytes>) -> io::Result<()> {
    let (mut frames, writer) = tokio::io::duplex(JOINED_BYTES_MAX);
    let _joining = JoinSet::from_iter([join_chunks(body, writer)]);
    let mut reason = String::new();
    // A reader that has given up reports its own error.
    while !output.is_closed() {
        match timeout(SILENCE_TIMEOUT, FrameKind::read(&mut frames)).await?? {
            (FrameKind::Stdout, data) => drop(output.send(data.into()).await),
            (FrameKind::Stderr, text) => reason = String::from_utf8_lossy(&text).trim().to_owned(),
            (FrameKind::Exit, code) if code == [0] => break,
            (FrameKind::Exit, _) => return Err(io::Error::other(reason)),
            _ => {}
        }
    }
    Ok(())
}

/// Passes on what differs from `index`. Gives up when the source is lost, or a move or a restore begins.
pub(super) async fn fetch(
    agent: &AgentContext,
    (id, record): (u64, &StandbyRecord),
    offer: &NodeOffer,
    index: Vec<u8>,
    output: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let request = VolumeRequest {
        operation: VolumeOperation::UpdateStandby { id },
        node: record.source.clone(),
        started_ms: offer.started_ms,
        volumes: record.volumes.clone(),
        is_incremental: false,
    };
    let copying =
        async { forward(send(agent, &offer.address, &request, index).await?, output).await };
    let obstacle = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Ok(Err(reason)) = look_up(agent, record).await {
                break reason;
            }
        }
    };
    tokio::select! {
        copied = copying => copied.map_err(|e| io::Error::other(format!("{}: {e}", record.source))),
        reason = obstacle => Err(io::Error::other(reason)),
    }
}
