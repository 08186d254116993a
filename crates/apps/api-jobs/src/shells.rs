//! The commands that run in this machine's tasks. Each is relayed to its client until it exits, an
//! administrator ends it, or its user loses the right to it.

use crate::command_history;
use crate::worker_guard::Verifier;
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_http::{Body, Request, respond};
use synod_jobs::exec::{FrameKind, Shell, ShellsRequest};
use synod_kv_services::Keyspace;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc};

/// The interval between checks of a running command's rights.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The exit code of a command that was hung up on.
const EXIT_HANGUP: u8 = 129;
/// Maximum output that is read at once, and then sent as one chunk.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// Who decides on access to this machine's tasks.
#[derive(Clone)]
pub enum Authority {
    /// A member has the users itself.
    Member(Keyspace),
    /// A worker asks the members.
    Worker(Arc<Verifier>),
}

impl Authority {
    pub(crate) fn keyspace(&self) -> Option<Keyspace> {
        if let Authority::Member(keyspace) = self { Some(keyspace.clone()) } else { None }
    }

    /// Waits until a member says so. Without one, a shell goes on: it may be needed for the repair.
    async fn wait_until_revoked(&self, request: &str, ticket: &str) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let is_revoked = match self {
                Authority::Member(keyspace) => {
                    crate::exec::is_revoked(keyspace, request, ticket) == Some(true)
                }
                Authority::Worker(verifier) => verifier.is_revoked(request, ticket).await,
            };
            if is_revoked {
                return;
            }
        }
    }
}

/// By ID: each command, and the signal that ends it.
type Running = BTreeMap<String, (Shell, Arc<Notify>)>;

#[derive(Clone)]
pub(crate) struct Shells {
    authority: Authority,
    running: Arc<Mutex<Running>>,
}

impl Shells {
    pub fn new(authority: Authority) -> Shells {
        Shells { authority, running: Arc::default() }
    }

    fn running(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lists the commands, or ends one.
    pub fn control(&self, request: Option<ShellsRequest>) -> Response<Body> {
        let running = self.running();
        let shells: Vec<&Shell> = match request {
            Some(ShellsRequest::End { id }) => {
                let found = running.get(&id).inspect(|(_, end)| end.notify_one());
                found.map(|(shell, _)| shell).into_iter().collect()
            }
            _ => running.values().map(|(shell, _)| shell).collect(),
        };
        respond(StatusCode::OK, "application/json", serde_json::json!(shells).to_string())
    }

    /// Connects the request and response bodies to the shim, which treats the end of its connection
    /// as a hangup. `grant` is the request's JSON and its ticket.
    pub fn relay(
        self,
        shell: Shell,
        grant: (String, String),
        request: Request,
        shim: UnixStream,
    ) -> Response<Body> {
        let id = format!("{:012x}", RandomState::new().hash_one(&grant) >> 16);
        let end = Arc::new(Notify::new());
        command_history::record_start(&id, &shell, crate::exec::is_own_command(&grant.0, &grant.1));
        self.running().insert(id.clone(), (Shell { id: id.clone(), ..shell }, end.clone()));
        let (output, mut frames) = mpsc::channel(1);
        synod_task::spawn(async move {
            let reason = tokio::select! {
                () = copy_frames(request, shim, &output) => None,
                () = end.notified() => Some("an administrator has ended this command"),
                () = self.authority.wait_until_revoked(&grant.0, &grant.1) => {
                    Some("permission denied: the right to run this command was revoked")
                }
            };
            let shell = self.running().remove(&id);
            command_history::record_end(&id, synod_jobs::now_ms());
            let (Some(reason), Some((Shell { job, task, user, .. }, _))) = (reason, shell) else {
                return;
            };
            tracing::info!(target: "synod::audit", event = "exec_ended", user, job, task, reason, "a command in a task was ended");
            let message = FrameKind::Stderr.encode(format!("\r\nsynod: {reason}\r\n").as_bytes());
            let _ = output.send([message, FrameKind::Exit.encode(&[EXIT_HANGUP])].concat()).await;
        });
        let body = futures_util::stream::poll_fn(move |context| {
            frames.poll_recv(context).map(|data| {
                data.map(|data| Ok::<_, std::io::Error>(Frame::data(Bytes::from(data))))
            })
        });
        respond(StatusCode::OK, "application/octet-stream", Body::stream(StreamBody::new(body)))
    }
}

/// Returns the length of the whole frames with which `bytes` begin.
fn whole_frames(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let Some((&[_, length @ ..], data)) = rest.split_first_chunk::<5>()
        && let Some(after) = data.get(u32::from_be_bytes(length) as usize..)
    {
        rest = after;
    }
    bytes.len() - rest.len()
}

/// Copies until the shim closes its side, or the client is gone. Only whole frames are sent to the
/// client, so that a last message can follow.
async fn copy_frames(request: Request, shim: UnixStream, output: &mpsc::Sender<Vec<u8>>) {
    let (from_shim, mut to_shim) = shim.into_split();
    let copy_input = async move {
        let mut input = request.into_body();
        while let Some(Ok(frame)) = input.frame().await {
            if to_shim.write_all(&frame.into_data().unwrap_or_default()).await.is_err() {
                break;
            }
        }
        drop(to_shim);
        output.closed().await;
    };
    let copy_output = async {
        let mut from_shim = BufReader::with_capacity(BATCH_BYTES_MAX, from_shim);
        while let Ok((kind, data)) = FrameKind::read(&mut from_shim).await {
            let mut batch = kind.encode(&data);
            let more = whole_frames(from_shim.buffer());
            batch.extend_from_slice(&from_shim.buffer()[..more]);
            from_shim.consume(more);
            if output.send(batch).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = copy_input => {}
        () = copy_output => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_between_frames() {
        let bytes = [FrameKind::Stdout.encode(b"row"), FrameKind::Ping.encode(&[])].concat();
        assert_eq!([4, 7, 8, 12, 13].map(|end| whole_frames(&bytes[..end])), [0, 0, 8, 8, 13]);
    }
}
