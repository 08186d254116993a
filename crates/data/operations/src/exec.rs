//! Starts commands in tasks, and operations on nodes.

use crate::{Context, OpResult};
use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use std::convert::Infallible;
use std::fmt;
use std::time::Duration;
use synod_client::http::{read_body, text_of};
use synod_client::{Access, address_of};
use synod_jobs_client::exec::{ExecRequest, FRAME_BYTES_MAX, FrameKind};
use synod_jobs_records::api::{EXEC_PATH, ISSUE_EXEC_PATH};
use synod_jobs_records::{JobError, JobSnapshot, TaskState};
use synod_jobs_rules::status::detail::output_location;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

/// How long a node may be silent. It sends pings while a command runs.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// How much of a failed command's stderr is reported.
const STDERR_BYTES_MAX: usize = 1 << 10;

/// The reason why a remote command has not succeeded.
#[derive(Debug)]
pub(crate) enum CommandError {
    Exited {
        code: u8,
        stderr: String,
    },
    /// It has exited with 0 before the end of its input.
    InputUnread,
    /// It was not reached, was cut off, or its output is of no use.
    Other(String),
}

impl CommandError {
    pub fn exit_code(&self) -> Option<u8> {
        match self {
            CommandError::Exited { code, .. } => Some(*code),
            _ => None,
        }
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CommandError::Exited { code, stderr } if stderr.is_empty() => {
                write!(f, "exit code {code}, with nothing on stderr")
            }
            CommandError::Exited { code, stderr } => write!(f, "exit code {code}: {stderr}"),
            CommandError::InputUnread => {
                f.write_str("the command exited without reading the whole dump")
            }
            CommandError::Other(reason) => f.write_str(reason),
        }
    }
}

impl From<String> for CommandError {
    fn from(reason: String) -> CommandError {
        CommandError::Other(reason)
    }
}

impl From<CommandError> for String {
    fn from(error: CommandError) -> String {
        error.to_string()
    }
}

/// Returns the address of a running task's node, and the name of its run.
pub fn find_run(view: &JobSnapshot, name: &str, task: Option<u32>) -> OpResult<(String, String)> {
    let stored = view.jobs.get(name).ok_or_else(|| JobError::NotFound(name.into()).to_string())?;
    let job = &stored.record.job;
    let is_running = |number: &u32| {
        view.task(name, *number).is_some_and(|task| matches!(task.state, TaskState::Running { .. }))
    };
    let primaries = view.primaries(job).into_iter().filter(|_| task.is_none());
    let mut numbers = primaries.chain(task.map_or(0..=job.count, |task| task..=task));
    let found = numbers.find(is_running).and_then(|number| output_location(view, name, number));
    let status = synod_advice::job_status(name);
    found.ok_or_else(|| match task {
        Some(task) => format!("task {task} of job {name} is not running: see {status}"),
        None => format!("no task of job {name} is running: see {status}"),
    })
}

/// Starts a command without a terminal in a task. `input` and the result both carry frames.
pub async fn start(
    context: &Context,
    view: &JobSnapshot,
    job: &str,
    task: u32,
    command: Vec<String>,
    input: mpsc::Receiver<Vec<u8>>,
) -> OpResult<DuplexStream> {
    let (address, run) = find_run(view, job, Some(task))?;

    // Otherwise, the diagnosis would report a shell that root has opened.
    let mut request = serde_json::json!(ExecRequest { run, command, terminal: None });
    request["is_for_backup"] = true.into();
    start_session(context, &address, &request, input).await
}

/// Starts a command on the node at `address`, and returns the frames of its output.
pub async fn start_session(
    context: &Context,
    address: &str,
    request: &impl serde::Serialize,
    input: mpsc::Receiver<Vec<u8>>,
) -> OpResult<DuplexStream> {
    let request = serde_json::to_string(request).map_err(|e| e.to_string())?;
    let ticket = fetch_ticket(context, &request).await?;
    let opened = open(&context.access, address, &request, &ticket, input);
    let body = tokio::time::timeout(context.time_limit(), opened).await;
    let body = body.unwrap_or_else(|elapsed| Err(elapsed.to_string()));
    let mut body = body.map_err(|error| format!("{}: {error}", address_of(address)))?;
    // HTTP chunks do not align with exec frames.
    let (reader, mut writer) = tokio::io::duplex(FRAME_BYTES_MAX);
    synod_task::spawn(async move {
        while let Some(Ok(chunk)) = body.frame().await {
            if writer.write_all(&chunk.into_data().unwrap_or_default()).await.is_err() {
                return;
            }
        }
    });
    Ok(reader)
}

/// Fetches an exec ticket. Tries the endpoints sequentially, to avoid duplicate audit entries.
pub async fn fetch_ticket(context: &Context, request: &str) -> OpResult<String> {
    let mut errors = Vec::new();
    for endpoint in &context.endpoints {
        let response = context.access.post(endpoint, ISSUE_EXEC_PATH, request.as_bytes());
        let error = match tokio::time::timeout(context.time_limit(), response).await {
            Ok(Ok((200, _, ticket))) => return Ok(String::from_utf8_lossy(&ticket).into_owned()),
            Ok(Ok((_, _, reason))) => String::from_utf8_lossy(&reason).trim_end().to_owned(),
            Ok(Err(e)) => e.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        errors.push(format!("{}: {error}", address_of(endpoint)));
    }
    Err(format!("cannot get permission to run the command: {}", errors.join("; ")))
}

/// Starts the command, and returns the body that carries its output.
pub async fn open(
    access: &Access,
    address: &str,
    request: &str,
    ticket: &str,
    input: mpsc::Receiver<Vec<u8>>,
) -> OpResult<Incoming> {
    let request: String = form_urlencoded::byte_serialize(request.as_bytes()).collect();
    let path = format!("{EXEC_PATH}?request={request}&ticket={ticket}");
    // In a cluster without users, a worker's address contains its key. Send no other credentials.
    let post = Access::default().request(hyper::Method::POST, address, &path);
    let frame = |bytes: Vec<u8>| Ok::<_, Infallible>(Frame::data(Bytes::from(bytes)));
    let body = StreamBody::new(ReceiverStream::new(input).map(frame));
    let post = post.body(body).map_err(|e| e.to_string())?;
    let response = access.send(address, post).await.map_err(|e| e.to_string())?;
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    Err(read_body(response, FRAME_BYTES_MAX).await.map_or_else(|e| e.to_string(), |r| text_of(&r)))
}

/// Forwards the stdout of a command or an operation, and fails unless it exits with 0. Only a
/// command's exit code means something to the user.
pub(crate) async fn forward_output(
    mut frames: DuplexStream,
    stdout: mpsc::Sender<Vec<u8>>,
    is_command: bool,
) -> Result<(), CommandError> {
    let mut stderr = Vec::new();
    loop {
        let frame = tokio::time::timeout(SILENCE_TIMEOUT, FrameKind::read(&mut frames)).await;
        let frame = frame.map_err(|_| "the node has stopped responding".to_owned())?;
        match frame.map_err(|e| format!("the connection was lost: {e}"))? {
            (FrameKind::Stdout, data) => drop(stdout.send(data).await),
            (FrameKind::Stderr, data) => {
                stderr.extend(data);
                stderr.drain(..stderr.len().saturating_sub(STDERR_BYTES_MAX));
            }
            (FrameKind::Exit, code) => {
                let stderr = String::from_utf8_lossy(&stderr).trim().to_owned();
                return match code.first().copied().unwrap_or(1) {
                    0 => Ok(()),
                    code if is_command => Err(CommandError::Exited { code, stderr }),
                    _ => Err(CommandError::Other(stderr)),
                };
            }
            _ => {}
        }
    }
}
