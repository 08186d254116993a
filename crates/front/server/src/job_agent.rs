//! Runs a node's job agent.

use crate::security::certificates::own_address;
use crate::security::tasks::{NodeTrust, node_task_user};
use crate::series_reports::Reporter;
use crate::settings::{Settings, split_list};
use crate::{CliResult, sd_notify};
use std::fs::{File, TryLockError};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use synod_api_etcd::EtcdApi;
use synod_client::Access;
use synod_http::{InProcess, ListenConfig};
use synod_jobs_agent::{
    AgentStop, MachineSettings, NodeSettings, WorkGate, run_node, run_scheduler,
};
use synod_kv_coordination::WORKER_ROLE;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::AuthStore;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Shutdown timeout: tasks are asked to stop, killed after five seconds, and their placements
/// released.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// systemd's own limit on a reboot.
const MACHINE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Time for which service instances keep running without an agent, so that the next agent can adopt
/// them.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(600);
/// The agent's lock file, next to the task directories.
const LOCK_FILE: &str = "lock";

pub(crate) fn jobs_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("jobs")
}

/// A running job agent.
pub struct AgentHandle {
    stop: oneshot::Sender<AgentStop>,
    task: JoinHandle<()>,
    /// Keeps another agent from adopting the tasks in this directory.
    _lock: File,
}

/// Returns the error message for running jobs where the cluster file is readable.
pub(crate) fn cluster_file_error(cluster_file: &Path) -> String {
    format!(
        "jobs would run as this process's user and could read {}, which grants full access to \
         the cluster: run `synod worker` as a separate OS user with its own certificate instead \
         (docs/reference/jobs.md#workers-in-a-cluster-with-users)",
        cluster_file.display()
    )
}

/// Keeps a node that runs jobs unready until its agent sets the returned flag.
pub fn add_readiness_check(settings: &Settings, etcd: &EtcdApi) -> Arc<AtomicBool> {
    let is_ready = Arc::<AtomicBool>::default();
    if settings.jobs {
        etcd.require_jobs_ready(is_ready.clone());
    }
    is_ready
}

/// Returns the TLS settings with which a member's agent fetches the standbys of other nodes' volumes.
fn access_to_peers(settings: &Settings) -> Access {
    let is_set = |path: &Path| !path.as_os_str().is_empty();
    let authorities = [&settings.trusted_ca_file, &settings.peer_trusted_ca_file];
    let authority = authorities.into_iter().find(|path| is_set(path));
    let Some(authority) = authority.filter(|_| is_set(&settings.cert_file)) else {
        return Access::default();
    };
    let identity = (settings.cert_file.as_path(), settings.key_file.as_path());
    Access::default().with_tls(authority, Some(identity)).unwrap_or_else(|e| {
        tracing::warn!(error = %e, "cannot set up TLS to other nodes, so this one can keep no standbys");
        Access::default()
    })
}

/// Returns the TCP ports at which a member listens.
fn own_ports(settings: &Settings) -> Vec<u16> {
    let lists = [
        &settings.listen_client_urls,
        &settings.listen_peer_urls,
        &settings.listen_http_urls,
        &settings.listen_metrics_urls,
        &settings.listen_s3_urls,
        &settings.listen_zookeeper_urls,
        &settings.listen_consul_urls,
    ];
    let urls = lists.into_iter().flat_map(|list| split_list(list));
    urls.filter(|url| !url.starts_with("unix"))
        .filter_map(|url| url.trim_end_matches('/').rsplit_once(':')?.1.parse::<u16>().ok())
        .collect()
}

/// Starts the node's job agent, if enabled.
pub fn start(
    settings: &Settings,
    handle: &MemberHandle,
    listening: &[ListenConfig],
    in_process: InProcess,
    offered: Arc<AtomicBool>,
) -> CliResult<Option<AgentHandle>> {
    let Some(listen_address) = listening.first().filter(|_| settings.jobs) else { return Ok(None) };
    let trust = NodeTrust::new(settings, listening, handle);
    let task_user = node_task_user(settings, trust.expects_users())?;
    if task_user.is_none() && handle.published().users().enabled {
        tracing::warn!(
            "jobs run as this node's OS user, so anyone who can submit a job can read the node's \
             keys and data; run `synod worker` as a separate user instead"
        );
    }
    let advertised = own_address(settings, listen_address);
    let access = access_to_peers(settings).with_inside(move || in_process.connect());
    let address =
        split_list(&settings.advertise_client_urls).into_iter().next().unwrap_or_default();
    let overrides = MachineSettings::parse(&settings.job_offer, &settings.job_attributes)?;
    let overrides = MachineSettings {
        cache_bytes: settings.cache_bytes,
        own_ports: own_ports(settings),
        task_user,
        ..overrides
    };
    let session_ttl = synod_jobs_agent::session_ttl(settings.job_session_ttl_s)?;
    let name = settings.name.clone();
    let advertised = vec![advertised];
    spawn_agent(
        AgentConfig {
            name,
            endpoints: advertised,
            access,
            address,
            overrides,
            session_ttl,
            offered,
            may_schedule: true,
            gate: trust.gate(),
        },
        &settings.data_dir,
    )
    .map(Some)
}

/// Lets this member run the scheduler, without running jobs, as soon as a worker has joined with a
/// token. Token workers lack the permissions to run the scheduler. Awaiting the result stops the
/// scheduler.
pub fn start_scheduler(
    settings: &Settings,
    keyspace: &Keyspace,
    in_process: InProcess,
) -> impl Future<Output = ()> + use<> {
    let node = NodeSettings {
        name: settings.name.clone(),
        // The address is a placeholder and is never dialed.
        endpoints: vec!["localhost:1".into()],
        access: Access::default().with_inside(move || in_process.connect()),
        schedules: true,
        session_ttl: Duration::from_secs(synod_jobs_agent::DEFAULT_SESSION_TTL_S),
        ..NodeSettings::default()
    };
    let keyspace = keyspace.clone();
    let has_agent = settings.jobs;
    let (stop, mut stopped) = oneshot::channel::<()>();
    let task = synod_task::spawn(async move {
        let mut changes = keyspace.changes();
        let has_worker =
            |users: &AuthStore| users.users.values().any(|user| user.roles.contains(WORKER_ROLE));
        while has_agent || !has_worker(&keyspace.users()) {
            tokio::select! {
                Ok(()) = changes.changed() => {}
                _ = &mut stopped => return,
            }
        }
        if let Err(e) = run_scheduler(node, async { stopped.await.unwrap_or_default() }).await {
            tracing::error!(error = %e, "this node cannot run the scheduler");
        }
    });
    async move {
        drop(stop);
        let _ = task.await;
    }
}

/// Parameters for starting a job agent.
pub struct AgentConfig {
    /// The node's name.
    pub name: String,
    /// Endpoints of the cluster's members.
    pub endpoints: Vec<String>,
    /// TLS settings and credentials for those endpoints.
    pub access: Access,
    /// Address at which others read task output.
    pub address: String,
    /// Configured resources and attributes, which override detection.
    pub overrides: MachineSettings,
    /// Time without contact after which the node counts as lost.
    pub session_ttl: Duration,
    /// Set once the node accepts jobs.
    pub offered: Arc<AtomicBool>,
    /// Whether the node may become the scheduler.
    pub may_schedule: bool,
    /// Holds the agent back while the cluster admits strangers.
    pub gate: WorkGate,
}

/// Starts a job agent.
pub fn spawn_agent(config: AgentConfig, data_dir: &Path) -> CliResult<AgentHandle> {
    let dir = jobs_dir(data_dir);
    std::fs::create_dir_all(&dir).map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
    // Paths passed to a task's shim must not depend on its working directory.
    let dir = dir.canonicalize().map_err(|e| format!("{}: {e}", dir.display()))?;
    let AgentConfig {
        name,
        endpoints,
        access,
        address,
        overrides,
        session_ttl,
        offered,
        may_schedule: schedules,
        gate,
    } = config;
    let lock = lock_dir(&dir)?;
    let settings = NodeSettings {
        name,
        endpoints,
        access,
        address,
        dir,
        session_ttl,
        adoption_timeout: if dies_with_parent() { Duration::ZERO } else { ADOPTION_TIMEOUT },
        overrides,
        offered,
        schedules,
        gate,
        usage: Arc::default(),
        shipping: Arc::default(),
        shim_args: vec!["job".into(), "keep".into()],
    };
    let reporter = Reporter::new(&settings.endpoints, &settings.access);
    let usage = settings.usage.clone();
    let dir = settings.dir.clone();
    let reporting = synod_task::spawn(reporter.report_tasks(usage, settings.name.clone(), dir));
    let shipping = synod_task::spawn(settings.shipping.clone().run(
        settings.dir.clone(),
        settings.name.clone(),
        settings.endpoints.clone(),
        settings.access.clone(),
    ));
    let sampling = synod_task::spawn(
        settings.usage.clone().sample_threads(settings.endpoints.clone(), settings.access.clone()),
    );
    let (stop, stopped) = oneshot::channel();
    let task = synod_task::spawn(async move {
        let stopped = async { stopped.await.unwrap_or(AgentStop::Shutdown) };
        if let Err(e) = run_node(settings, stopped).await {
            tracing::error!(error = %e, "jobs are disabled on this node");
        }
        reporting.abort();
        shipping.abort();
        sampling.abort();
    });
    Ok(AgentHandle { stop, task, _lock: lock })
}

fn lock_dir(dir: &Path) -> CliResult<File> {
    let path = dir.join(LOCK_FILE);
    let describe_error = |e| format!("{}: {e}", path.display());
    let file = File::create(&path).map_err(describe_error)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(e)) => Err(describe_error(e)),
        Err(TryLockError::WouldBlock) => Err(format!(
            "another process is already running jobs in {}: use a different --data-dir",
            dir.display()
        )),
    }
}

/// Waits until the agent of a data directory has exited, and stops any tasks that it has left.
pub async fn stop_remaining_tasks(data_dir: &Path) -> CliResult {
    let dir = jobs_dir(data_dir);
    let describe_error = |e| format!("{}: {e}", dir.display());
    let lock = match File::open(dir.join(LOCK_FILE)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(describe_error)?,
    };
    lock.lock().map_err(describe_error)?;
    synod_jobs_agent::stop_unsupervised(&dir).await.map_err(describe_error)
}

/// Returns whether this process dies with its parent, as the nodes of `synod up` do. Those nodes
/// are never restarted.
fn dies_with_parent() -> bool {
    rustix::process::parent_process_death_signal().is_ok_and(|signal| signal.is_some())
}

/// Decides what `SIGTERM` means for tasks. Supervisors also send it for a restart, but nothing
/// outlives a container's PID 1.
pub(crate) fn sigterm_reason() -> AgentStop {
    if dies_with_parent() || std::process::id() == 1 {
        AgentStop::Shutdown
    } else if sd_notify::is_machine_stopping() {
        AgentStop::MachineShutdown
    } else {
        AgentStop::Restart
    }
}

impl AgentHandle {
    /// Stops the agent and the tasks that should not outlive it. Those are rescheduled elsewhere.
    pub async fn stop(self, stop: AgentStop) {
        let _ = self.stop.send(stop);
        let mut timeout = STOP_TIMEOUT;
        if stop == AgentStop::MachineShutdown {
            tracing::info!("the machine is shutting down; stopping its tasks");
            timeout = MACHINE_SHUTDOWN_TIMEOUT;
            sd_notify::extend_timeout(timeout);
        }
        if tokio::time::timeout(timeout, self.task).await.is_err() {
            tracing::warn!("timed out waiting for this node's tasks to stop");
        }
    }

    /// Replaces this process with the currently installed binary, leaving tasks running. Returns
    /// only on failure.
    pub async fn reexec(self, program: &Path) -> String {
        self.stop(AgentStop::Reload).await;
        let mut command = std::process::Command::new(program);
        command.args(std::env::args_os().skip(1)).envs(sd_notify::variable());
        format!("cannot run {}: {}", program.display(), command.exec())
    }
}
