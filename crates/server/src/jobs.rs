//! A node's part in jobs: its agent, and the page with what its tasks wrote.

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

/// The page with output.
pub const OUTPUT: &str = "/synod/job/output";
/// The header that says where in all that was written the answer begins.
pub const FROM: &str = "synod-from";
/// How long tasks may take to end with their node: they are asked to, killed after five
/// seconds, and their places are given back.
const STOP_WITHIN: Duration = Duration::from_secs(9);
/// How long the instances of services run without an agent, so that the next one finds them.
const ALONE: Duration = Duration::from_secs(600);
/// The file that the agent locks, among the folders of tasks.
const LOCK: &str = "lock";

fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("jobs")
}

/// A node's part in jobs.
pub struct Running {
    stop: oneshot::Sender<Stop>,
    task: JoinHandle<()>,
    /// Another agent with the same folder would take this one's tasks.
    _lock: File,
}

/// Why no jobs run where this file can be read.
pub(crate) fn exposes(cluster_file: &Path) -> String {
    format!(
        "jobs run as this program's user, who can read {}, and whoever reads that can do everything in the \
         cluster: run jobs by `synod worker` as another user of the machine, with a certificate of its own \
         (docs/use/jobs.md)",
        cluster_file.display()
    )
}

/// Starts it, if the node is to have one.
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

/// With what a node begins to take jobs.
pub struct Beginning {
    /// The node's name.
    pub name: String,
    /// Members of the cluster.
    pub endpoints: Vec<String>,
    /// How it reaches them.
    pub access: Access,
    /// Where others read what the jobs write.
    pub address: String,
    /// What it offers, as far as that is not to be found out.
    pub said: MachineSettings,
}

/// Begins to take jobs.
pub fn begin(node: Beginning, data_dir: &Path) -> Outcome<Running> {
    let folder = folder(data_dir);
    std::fs::create_dir_all(&folder)
        .map_err(|e| format!("cannot make {}: {e}", folder.display()))?;
    // What a keeper is told of must not depend on where it begins.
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

/// The nodes of `synod up` do, and nobody starts them again.
fn ends_with_parent() -> bool {
    rustix::process::parent_process_death_signal().is_ok_and(|signal| signal.is_some())
}

/// What `TERM` means for the tasks. Supervisors send it for a restart, too; but nothing outlives the first
/// process of a container.
pub(crate) fn terminated() -> Stop {
    match ends_with_parent() || std::process::id() == 1 {
        true => Stop::Ends,
        false => Stop::Restarts,
    }
}

impl Running {
    /// Ends the tasks of this node that are not to run on; they run again elsewhere.
    pub async fn stop(self, stop: Stop) {
        let _ = self.stop.send(stop);
        if tokio::time::timeout(STOP_WITHIN, self.task).await.is_err() {
            tracing::warn!("the tasks of this node have not ended in time");
        }
    }

    /// Has its tasks run on, and this process go on with the program that is installed now. Returns only if it
    /// cannot.
    pub async fn go_on(self, program: &Path) -> String {
        self.stop(Stop::GoesOn).await;
        let mut next = std::process::Command::new(program);
        next.args(std::env::args_os().skip(1)).envs(notify::variable());
        format!("cannot run {}: {}", program.display(), next.exec())
    }
}

/// Jobs, and what they print, are for whoever may see them.
pub(crate) fn needs(request: &Request) -> Need {
    // Written otherwise, the path is nobody's but `root`'s.
    if [OUTPUT, PAGE, job_logs::PAGE].contains(&request.uri().path()) {
        Need::SEE_JOBS
    } else {
        Need::Root
    }
}

/// The page with the output of this node's tasks, if it runs any.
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

/// What a task has written from a place on: `?task=JOB.NUMBER.TOKEN&stream=stdout&from=0`. With `last=N` it
/// begins N bytes before the end at the earliest.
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
    // One name in this folder, and none besides.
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
