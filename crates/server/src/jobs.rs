//! Runs a node's job agent and serves its tasks' output.

use crate::job_load::PAGE;
use crate::secure::own_address;
use crate::settings::{Settings, urls};
use crate::{Outcome, job_logs, notify};
use bytes::Bytes;
use http::{Response, StatusCode};
use std::fs::{File, TryLockError};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_client::Access;
use synod_coord::Need;
use synod_host::Handle;
use synod_http::{Body, Caller, Front, Inside, Listen, Request};
use synod_jobs::output::{Stream, length, read};
use synod_jobs::{MachineSettings, NodeSettings, Stop, run_node};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Path of the task output endpoint.
pub const OUTPUT: &str = "/synod/job/output";
/// Response header with the byte offset at which the returned output starts.
pub const FROM: &str = "synod-from";
/// Shutdown timeout: tasks are asked to stop, killed after five seconds, and their placements
/// released.
const STOP_WITHIN: Duration = Duration::from_secs(9);
/// Time for which service instances keep running without an agent, so that the next agent can adopt
/// them.
const ALONE: Duration = Duration::from_secs(600);
/// The agent's lock file, next to the task directories.
const LOCK: &str = "lock";

fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("jobs")
}

/// A running job agent.
pub struct Running {
    stop: oneshot::Sender<Stop>,
    task: JoinHandle<()>,
    /// Keeps another agent from adopting the tasks in this directory.
    _lock: File,
}

/// Returns the error message for running jobs where the cluster file is readable.
pub(crate) fn exposes(cluster_file: &Path) -> String {
    format!(
        "jobs run as this program's user, who can read {}, and whoever reads that can do everything in the \
         cluster: run jobs by `synod worker` as another user of the machine, with a certificate of its own \
         (docs/use/jobs.md)",
        cluster_file.display()
    )
}

/// Starts the node's job agent, if enabled.
pub fn start(
    settings: &Settings,
    handle: &Handle,
    listening: &[Listen],
    inside: Inside,
) -> Outcome<Option<Running>> {
    let Some(own) = listening.first().filter(|_| settings.jobs) else { return Ok(None) };
    if handle.published().users().enabled {
        tracing::warn!(
            "jobs run as this node's user: whoever may submit them can read its keys and its data; run \
             `synod worker` as another user instead"
        );
    }
    let own = own_address(settings, own);
    let access = Access::default().with_inside(move || inside.connect());
    let address = urls(&settings.advertise_client_urls).into_iter().next().unwrap_or_default();
    let said = MachineSettings::read(&settings.job_offer, &settings.job_attributes)?;
    let (name, own) = (settings.name.clone(), vec![own]);
    begin(Beginning { name, endpoints: own, access, address, said }, &settings.data_dir).map(Some)
}

/// Parameters for starting a job agent.
pub struct Beginning {
    /// The node's name.
    pub name: String,
    /// Endpoints of the cluster's members.
    pub endpoints: Vec<String>,
    /// TLS settings and credentials for those endpoints.
    pub access: Access,
    /// Address at which others read task output.
    pub address: String,
    /// Configured resources and attributes, which override detection.
    pub said: MachineSettings,
}

/// Starts a job agent.
pub fn begin(node: Beginning, data_dir: &Path) -> Outcome<Running> {
    let folder = folder(data_dir);
    std::fs::create_dir_all(&folder)
        .map_err(|e| format!("cannot make {}: {e}", folder.display()))?;
    // Paths passed to a task's shim must not depend on its working directory.
    let folder = folder.canonicalize().map_err(|e| format!("{}: {e}", folder.display()))?;
    let Beginning { name, endpoints, access, address, said } = node;
    let lock = lock(&folder)?;
    let of_node = NodeSettings {
        name,
        endpoints,
        access,
        address,
        folder,
        alone: if ends_with_parent() { Duration::ZERO } else { ALONE },
        said,
        keeper: vec!["job".into(), "keep".into()],
    };
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(async {
        let stopped = async { stopped.await.unwrap_or(Stop::Ends) };
        if let Err(e) = run_node(of_node, stopped).await {
            tracing::error!(error = %e, "this node takes no part in jobs");
        }
    });
    Ok(Running { stop, task, _lock: lock })
}

fn lock(folder: &Path) -> Outcome<File> {
    let path = folder.join(LOCK);
    let failed = |e| format!("{}: {e}", path.display());
    let file = File::create(&path).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(e)) => Err(failed(e)),
        Err(TryLockError::WouldBlock) => Err(format!(
            "another process runs jobs in {}: give each a folder of its own with --data-dir",
            folder.display()
        )),
    }
}

/// Returns whether this process dies with its parent, as the nodes of `synod up` do. Nothing
/// restarts those.
fn ends_with_parent() -> bool {
    rustix::process::parent_process_death_signal().is_ok_and(|signal| signal.is_some())
}

/// Decides what `SIGTERM` means for tasks. Supervisors also send it for a restart, but nothing
/// outlives a container's PID 1.
pub(crate) fn terminated() -> Stop {
    match ends_with_parent() || std::process::id() == 1 {
        true => Stop::Ends,
        false => Stop::Restarts,
    }
}

impl Running {
    /// Stops the agent and the tasks that should not outlive it. Those are rescheduled elsewhere.
    pub async fn stop(self, stop: Stop) {
        let _ = self.stop.send(stop);
        if tokio::time::timeout(STOP_WITHIN, self.task).await.is_err() {
            tracing::warn!("the tasks of this node have not ended in time");
        }
    }

    /// Replaces this process with the currently installed binary, leaving tasks running. Returns
    /// only on failure.
    pub async fn go_on(self, program: &Path) -> String {
        self.stop(Stop::GoesOn).await;
        let mut next = std::process::Command::new(program);
        next.args(std::env::args_os().skip(1)).envs(notify::variable());
        format!("cannot run {}: {}", program.display(), next.exec())
    }
}

/// Returns the permission required to read jobs and their output.
pub(crate) fn needs(request: &Request) -> Need {
    // Any other spelling of the path requires `root`.
    if [OUTPUT, PAGE, job_logs::PAGE].contains(&request.uri().path()) {
        Need::SEE_JOBS
    } else {
        Need::Root
    }
}

/// Registers the endpoint for this node's task output.
pub fn route(front: &mut Front, data_dir: &Path) {
    let folder = folder(data_dir);
    front.route(OUTPUT, needs, move |request: Request, _: Caller| {
        let (folder, query) = (folder.clone(), request.uri().query().unwrap_or("").to_owned());
        let read = tokio::task::spawn_blocking(move || output(&folder, &query));
        async { read.await.unwrap_or_else(|e| refuse(&e.to_string())).map(Body::from) }
    });
}

fn refuse(why: &str) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(format!("{why}\n")));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

/// Returns a task's output from an offset: `?task=JOB.NUMBER.TOKEN&stream=stdout&from=0`. With
/// `last=N`, starts at most N bytes before the end.
fn output(folder: &Path, query: &str) -> Response<Bytes> {
    let value = |wanted: &str| {
        let mut all = form_urlencoded::parse(query.as_bytes());
        all.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
    };
    let task = value("task").unwrap_or_default();
    let stream = match value("stream").as_deref() {
        Some("stdout") | None => Stream::Stdout,
        Some("stderr") => Stream::Stderr,
        Some(_) => return refuse("stream is stdout or stderr"),
    };
    let from = value("from").map_or(Some(0), |from| from.parse().ok());
    // Allow only a single file name, to prevent path traversal.
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let (Some(from), true) = (from, task.chars().all(plain) && !task.starts_with('.')) else {
        return refuse("task is JOB.NUMBER.TOKEN, and from a number of bytes");
    };
    if task.is_empty() {
        return refuse("say which task: JOB.NUMBER.TOKEN");
    }
    let (folder, last) = (folder.join(&task), value("last").and_then(|last| last.parse().ok()));
    let end = last.and_then(|last: u64| Some(length(&folder, stream).ok()?.saturating_sub(last)));
    match read(&folder, stream, end.map_or(from, |end| end.max(from))) {
        Ok((from, bytes)) => {
            let mut response = Response::new(Bytes::from(bytes));
            let headers = response.headers_mut();
            headers.insert(FROM, from.into());
            headers
                .insert("content-type", http::HeaderValue::from_static("application/octet-stream"));
            response
        }
        Err(e) => refuse(&format!("the output of {task} is not here: {e}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_output_can_be_read() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir_all(folder.path().join("jobs/a.0.7")).expect("a folder");
        let first = format!("stdout.{:020}", 0);
        std::fs::write(folder.path().join(&first), "secret").expect("a file");
        std::fs::write(folder.path().join("jobs/a.0.7").join(&first), "hello").expect("a file");
        let get = |query: &str| {
            let answer = output(&folder.path().join("jobs"), query);
            (answer.status().as_u16(), String::from_utf8_lossy(answer.body()).into_owned())
        };
        assert_eq!(get("task=a.0.7"), (200, "hello".into()));
        assert_eq!(get("task=a.0.7&from=3&stream=stdout"), (200, "lo".into()));
        assert_eq!([get("task=a.0.7&last=2").1, get("task=a.0.7&last=9").1], ["lo", "hello"]);
        for bad in [
            "",
            "task=..",
            "task=../",
            "task=%2e%2e",
            "task=a.0.7/..",
            "task=a.0.8",
            "task=a.0.7&from=x",
        ] {
            let (status, why) = get(bad);
            assert!(status == 404 && !why.contains("secret"), "{bad}: {why}");
        }
    }
}
