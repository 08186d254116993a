//! Fetches the latest output of a job's tasks from their nodes, for a browser that reaches only
//! this node.
//!
//! Anyone who may write jobs can set a task's address to anything. This node therefore presents no
//! certificate or token there, only a ticket for that one run, and returns only responses marked as
//! task output.

use crate::access::check_job_access;
use crate::replica::Replica;
use crate::status::requested_job;
use crate::{Config, output, tickets};
use futures_util::future::join_all;
use http::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;
use synod_client::{Access, address_of};
use synod_http::{Caller, Request, Router, respond};
use synod_jobs::api::{OFFSET_HEADER, OUTPUT_PATH};
use synod_jobs::logs::OutputStream;
use synod_jobs::{Scope, Visibility, now_ms};
use synod_jobs_rules::status::detail::output_location;
use synod_kv_services::Keyspace;
use synod_kv_state::KeyPermission;

/// Path of the page; takes `?job=NAME`.
pub(crate) const LOGS_PATH: &str = "/synod/job/logs";
/// Maximum tasks shown, and bytes per output stream.
const TASKS_MAX: u32 = 12;
const BYTES_MAX: usize = 4 << 10;
/// Maximum response size in bytes.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the client settings for reading output. They trust the cluster's CA and present no
/// credentials.
pub(super) fn output_access(config: &Config) -> Access {
    let authorities = &config.authorities;
    let trusting = |file: &std::path::PathBuf| Access::default().with_tls(file, None).ok();
    authorities.iter().find_map(trusting).unwrap_or_default()
}

/// Registers the page and the ticket endpoints.
pub(crate) fn route(router: &mut Router, keyspace: &Keyspace, config: &Config) {
    tickets::route(router, keyspace);
    let keyspace = keyspace.clone();
    let access = output_access(config);
    router.route(LOGS_PATH, output::permission, move |request: Request, caller: Caller| {
        let replica = Replica::from_keyspace(&keyspace);
        let access = access.clone();
        let job = requested_job(&request).unwrap_or_default();
        let signer = tickets::TicketSigner::from_keyspace(&keyspace);
        let allowed = check_job_access(&keyspace, &caller, &job, None, KeyPermission::Read);
        let sources = move || {
            let view = replica.view(&Scope::Job(job.clone()), Visibility::All).ok()?;
            let tasks = 0..view.shown_tasks(&view.jobs.get(&job)?.record).min(TASKS_MAX);
            Some(Vec::from_iter(
                tasks.filter_map(|task| Some((task, output_location(&view, &job, task)?))),
            ))
        };
        async move {
            if let Err(rejection) = allowed {
                return rejection.to_response();
            }
            let Ok(Some(sources)) = synod_task::spawn_blocking(sources).await else {
                return respond(StatusCode::NOT_FOUND, "text/plain", "job not found\n");
            };
            let outputs = sources.iter().map(|(task, (address, run))| {
                let ticket = tickets::issue(&signer, run, now_ms()).unwrap_or_default();
                let run: String = form_urlencoded::byte_serialize(run.as_bytes()).collect();
                task_logs(&access, *task, address, format!("task={run}&ticket={ticket}"))
            });
            let outputs = Value::Array(join_all(outputs).await).to_string();
            respond(StatusCode::OK, "application/json", outputs)
        }
    });
}

async fn task_logs(access: &Access, task: u32, address: &str, query: String) -> Value {
    let tail =
        |stream| tokio::time::timeout(FETCH_TIMEOUT, fetch_tail(access, address, &query, stream));
    match tokio::join!(tail(OutputStream::Stdout), tail(OutputStream::Stderr)) {
        (Ok(Some(stdout)), Ok(Some(stderr))) => {
            json!({"task": task, "stdout": stdout, "stderr": stderr})
        }
        _ => {
            let node = address_of(address);
            json!({"task": task, "error": format!("{node} did not return the task's output; try `synod job logs`")})
        }
    }
}

async fn fetch_tail(
    access: &Access,
    address: &str,
    query: &str,
    stream: OutputStream,
) -> Option<String> {
    let query = format!("{query}&stream={}&last={BYTES_MAX}", stream.name());
    let (_, bytes) = fetch_output(access, address, &query, RESPONSE_BYTES_MAX).await?;
    let tail = &bytes[bytes.len().saturating_sub(BYTES_MAX)..];
    Some(String::from_utf8_lossy(tail).into_owned())
}

/// Fetches a part of a run's output, and returns it with its offset.
pub(super) async fn fetch_output(
    access: &Access,
    address: &str,
    query: &str,
    bytes_max: u64,
) -> Option<(u64, Vec<u8>)> {
    let path = format!("{OUTPUT_PATH}?{query}");
    // In a cluster without tickets, a worker's address contains its key.
    let request = access.request(http::Method::GET, address, &path).body(bytes::Bytes::new());
    let response = access.exchange(address, request, bytes_max as usize).await.ok()?;
    let offset = response.headers().get(OFFSET_HEADER).filter(|_| response.status() == 200)?;
    Some((offset.to_str().ok()?.parse().ok()?, response.into_body().into()))
}
