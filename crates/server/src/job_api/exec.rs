//! The endpoint behind `synod job exec`, on the node or worker that runs the task.
//!
//! A user who may change the job gets a [ticket](super::tickets) for one request from any node, which
//! audits it. The request and response bodies here then carry frames to and from the task's shim.

use crate::job_api::tickets::query_param;
use bytes::Bytes;
use futures_util::stream;
use http::{Method, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_http::{Body, Caller, Request, Router, respond};
use synod_jobs::agent::exec::{self, ExecRequest, FRAME_BYTES_MAX};
use synod_jobs::logs::parse_run;
use synod_jobs_placement::validate_name;
use synod_kv_coordination::RequiredAccess;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// `POST ?request=JSON&ticket=TICKET`, where the JSON is an [`ExecRequest`].
pub const EXEC_PATH: &str = "/synod/job/exec";
/// Maximum size of a request's JSON, in bytes.
const REQUEST_BYTES_MAX: usize = 8 << 10;
/// How long a used ticket is remembered. It exceeds a ticket's lifetime, also with clock skew.
const USED_RETENTION: Duration = Duration::from_secs(600);

/// Parses a request, and returns it with its job and task.
pub(crate) fn parse_request(json: &str) -> Result<(ExecRequest, String, u32), String> {
    if json.len() > REQUEST_BYTES_MAX {
        return Err(format!("the command is too long: the limit is {REQUEST_BYTES_MAX} bytes"));
    }
    let request: ExecRequest =
        serde_json::from_str(json).map_err(|e| format!("invalid request: {e}"))?;
    let (job, task) = parse_run(&request.run).ok_or("the run must be JOB.NUMBER.TOKEN")?;
    // The run names a directory.
    validate_name("job", job)?;
    let job = job.to_owned();
    if request.command.is_empty() {
        return Err("the command is empty".into());
    }
    Ok((request, job, task))
}

/// The tickets that have started a command. A ticket that was overheard must not start another.
#[derive(Default)]
struct UsedTickets(Mutex<BTreeMap<String, Instant>>);

impl UsedTickets {
    /// Returns whether this is the first use. A cluster without users has no tickets.
    fn admit(&self, ticket: &str) -> bool {
        let mut used = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        used.retain(|_, at| at.elapsed() < USED_RETENTION);
        ticket.is_empty() || used.insert(ticket.to_owned(), Instant::now()).is_none()
    }
}

/// Registers the endpoint for the tasks in `dir`. `is_allowed` gets a request's JSON and its ticket.
pub(crate) fn route(
    router: &mut Router,
    dir: PathBuf,
    is_allowed: impl Fn(&str, &str) -> bool + Send + Sync + 'static,
) {
    let used = Arc::new(UsedTickets::default());
    let permission = |request: &Request| match (request.uri().path(), request.method()) {
        (EXEC_PATH, &Method::POST) => RequiredAccess::Public,
        _ => RequiredAccess::Root,
    };
    router.route(EXEC_PATH, permission, move |request: Request, caller: Caller| {
        let (json, ticket) = (query_param(&request, "request"), query_param(&request, "ticket"));
        let is_exec = request.uri().path() == EXEC_PATH && request.method() == Method::POST;
        let admitted = match parse_request(&json) {
            _ if !is_exec => Err((StatusCode::METHOD_NOT_ALLOWED, format!("use POST {EXEC_PATH}"))),
            Err(why) => Err((StatusCode::BAD_REQUEST, why)),
            Ok(parsed) if is_allowed(&json, &ticket) && used.admit(&ticket) => Ok(parsed),
            Ok(_) => Err((StatusCode::UNAUTHORIZED, "the ticket is invalid or used up".into())),
        };
        let dir = dir.clone();
        async move {
            let (wanted, job, task) = match admitted {
                Ok(parsed) => parsed,
                Err((status, why)) => return respond(status, "text/plain", why + "\n"),
            };
            let Ok(shim) = exec::connect(&dir.join(&wanted.run), &wanted).await else {
                let why = format!(
                    "task {task} of job {job} has ended, or was started by an older release\n"
                );
                return respond(StatusCode::NOT_FOUND, "text/plain", why);
            };
            let (address, command) = (caller.address.ip(), format!("{:?}", wanted.command));
            tracing::info!(
                target: "synod::audit",
                event = "exec_started",
                %address,
                job,
                task,
                command,
                "a command was started in a task"
            );
            relay(request, shim)
        }
    });
}

/// Connects the two bodies to the shim, which takes the end of its input for a hangup.
fn relay(request: Request, shim: tokio::net::UnixStream) -> Response<Body> {
    let (from_shim, mut to_shim) = shim.into_split();
    let mut input = request.into_body();
    tokio::spawn(async move {
        while let Some(Ok(frame)) = input.frame().await {
            let data = frame.into_data().unwrap_or_default();
            if to_shim.write_all(&data).await.is_err() {
                return;
            }
        }
    });
    let output = stream::unfold(from_shim, |mut from_shim| async move {
        let mut data = Vec::with_capacity(FRAME_BYTES_MAX);
        from_shim.read_buf(&mut data).await.ok().filter(|count| *count > 0)?;
        Some((Ok::<_, io::Error>(Frame::data(Bytes::from(data))), from_shim))
    });
    respond(StatusCode::OK, "application/octet-stream", Body::stream(StreamBody::new(output)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_one_run_and_its_ticket_works_once() {
        let json = |run: &str| format!(r#"{{"run":"{run}","command":["sh"]}}"#);
        assert!(
            parse_request(&json("a.b.2.9")).is_ok_and(|(_, job, task)| job == "a.b" && task == 2)
        );
        for bad in ["", "a", "../a.0.1", "a/b.0.1", "...0.1"] {
            assert!(parse_request(&json(bad)).is_err(), "{bad}");
        }
        let used = UsedTickets::default();
        assert_eq!(["a", "b", "a"].map(|ticket| used.admit(ticket)), [true, true, false]);
    }
}
