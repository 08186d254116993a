//! Starts commands in tasks, and operations on nodes.

use crate::{Context, OpResult};
use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use std::convert::Infallible;
use synod_client::http::{read_body, text_of};
use synod_client::{Access, address_of};
use synod_jobs::api::{EXEC_PATH, ISSUE_EXEC_PATH};
use synod_jobs::exec::{ExecRequest, FRAME_BYTES_MAX};
use synod_jobs::{JobError, JobSnapshot, TaskState};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

/// Returns the address of a running task's node, and the name of its run.
pub fn find_run(view: &JobSnapshot, name: &str, task: Option<u32>) -> OpResult<(String, String)> {
    let stored = view.jobs.get(name).ok_or_else(|| JobError::NotFound(name.into()).to_string())?;
    let job = &stored.record.job;
    let is_running = |number: &u32| {
        view.task(name, *number).is_some_and(|task| matches!(task.state, TaskState::Running { .. }))
    };
    let primaries = view.primaries(job).into_iter().filter(|_| task.is_none());
    let mut numbers = primaries.chain(task.map_or(0..=job.count, |task| task..=task));
    let found = numbers.find(is_running).and_then(|number| view.output_location(name, number));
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
    start_session(context, &address, &ExecRequest { run, command, terminal: None }, input).await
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
            Ok(Ok((404, ..))) => "this node is too old for `exec`: upgrade it".into(),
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
