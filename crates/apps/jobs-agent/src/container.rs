//! Tasks that run in container images.

use crate::cgroups::{Cgroup, ParentCgroup};
use crate::directory::{Directory, Peers};
use crate::gateway::GatewayWriter;
use crate::isolated::IsolatedTask;
use crate::network::{AddressGuard, NetworkHandle};
use crate::shim::{LaunchSpec, Stdin};
use crate::task_runner::{AgentContext, TaskCommand};
use crate::volumes::DATA_DIR;
use crate::{NodeSettings, load_gate, visitor_gate};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_client::Client;
use synod_jobs::model::run_outcome::RunOutcome;
use synod_jobs::{Isolation, Job, RunEnd, StopReason};
use synod_jobs_containers::{
    ContainerRuntime, ContainerTask, Image, ImageCache, Membership, Network,
};
use synod_jobs_images::Registry;
use synod_jobs_output::WORK_DIR;
use synod_oci::{ContainerOptions, Digest, MountSource};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The subcommand that launches a task's container ([`synod_jobs_containers::exec_in_rootfs`]).
const CONTAIN_COMMAND: [&str; 2] = ["job", "contain"];
/// Subdirectories for the image cache and the container runtime.
const IMAGES_DIR: &str = "images";
const RUNTIME_DIR: &str = "containers";
/// The directory of a task's writable layer.
const LAYER_DIR: &str = "container";
/// Host environment variables that containers do not inherit.
const HOST_ONLY_VARIABLES: [&str; 4] = ["HOME", "LANG", "PATH", "TZ"];
/// Exit codes above this mean termination by a signal.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Returns the bundle directory of the task in `run_dir`.
pub(crate) fn bundle_dir(run_dir: &Path) -> PathBuf {
    run_dir.join(WORK_DIR).join(LAYER_DIR)
}

pub(crate) fn run_name(run_dir: &Path) -> String {
    run_dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// A node's image cache and container runtime.
#[derive(Clone)]
pub(crate) struct ContainerSupport {
    images: Arc<ImageCache>,
    runtime: ContainerRuntime,
    /// The tasks' parent cgroup, as the runtime names it.
    parent_cgroup: PathBuf,
    directory: Directory,
    /// `None` if the node cannot isolate containers.
    pub network: Option<NetworkHandle>,
}

impl ContainerSupport {
    /// Checks that this node can run containers. Leaves the containers of the runs in `adopted` alone.
    pub async fn detect(
        dir: &Path,
        cgroups: &ParentCgroup,
        adopted: &BTreeSet<String>,
    ) -> Result<ContainerSupport, String> {
        if !rustix::process::geteuid().is_root() {
            // sudo resets PATH, and root's files would lock this user out of the data directory.
            let program = std::env::current_exe().unwrap_or_else(|_| "synod".into());
            return Err(format!(
                "containers need root: start the node as root. For a local cluster, stop it and run \
                 `sudo {program:?} up --jobs --data-dir synod-root`"
            ));
        }
        let parent_cgroup = cgroups.runtime_path().ok_or(
            "the node cannot create cgroups: it needs a writable /sys/fs/cgroup with the memory, \
             cpu and pids controllers",
        )?;

        // The runtime goes first: it waits for disk space, which the cache's own probe needs too.
        let runtime =
            ContainerRuntime::detect(&dir.join(RUNTIME_DIR), &parent_cgroup, adopted).await?;
        let images = ImageCache::open(&dir.join(IMAGES_DIR)).map_err(|e| e.to_string())?;

        let images = Arc::new(images);
        let directory = Directory::default();
        Ok(ContainerSupport { images, runtime, parent_cgroup, directory, network: None })
    }

    /// Checks that the node can also isolate containers, and starts its part of their network.
    pub async fn start_network(
        &mut self,
        client: &Client,
        settings: &NodeSettings,
    ) -> std::io::Result<()> {
        if !NetworkHandle::has_run(settings) {
            Network::probe(&settings.dir.join(RUNTIME_DIR)).await?;
        }
        self.network = Some(NetworkHandle::start(client, settings, self.directory.clone()).await?);
        Ok(())
    }

    /// Keeps the address of a run's container, if it gets one. A service gets it at once, because its
    /// peers may start while its image is being pulled.
    fn reserve_address(&self, job: &Job, spec: &LaunchSpec) -> Option<AddressGuard> {
        let isolation = job.isolation.as_ref().filter(|_| !job.has_host_network())?;
        let network = self.network.as_ref()?;
        let run = run_name(&spec.dir);

        let guard = network.guard(&run);
        if job.is_service {
            network.reserve(IsolatedTask::lease(job, isolation, &run, &spec.env));
        }
        Some(guard)
    }

    /// Derives the settings of a new isolated container, and gives it an address unless it uses the
    /// machine's network. Rewrites `env` with the in-container values.
    async fn isolate(
        &self,
        shared: &AgentContext,
        (job, isolation): (&Job, &Isolation),
        (image, run_dir): (&Image, &Path),
        env: &mut BTreeMap<String, String>,
    ) -> Result<(IsolatedTask, Peers), String> {
        let peers = self.directory.peers(&shared.client).await?;
        let bundle = bundle_dir(run_dir);
        let image = &image.config;
        let node = &shared.settings;
        let task = IsolatedTask::new(job, isolation, image, &bundle, node, &peers.secret, env);
        let mut task = task.map_err(|e| e.to_string())?;
        if job.has_host_network() {
            return Ok((task, peers));
        }
        let network = self.network.as_ref().ok_or("this node cannot isolate containers")?;
        let lease = IsolatedTask::lease(job, isolation, &run_name(run_dir), env);
        let networks = lease.networks.clone();
        let apis = crate::gateway::names(isolation);
        let apis = apis.map(str::to_owned).collect();
        let attachment = network.lease(lease).await?;
        let finds_replicas = job.finds_replicas();
        task.network.membership = Some(Membership { attachment, networks, apis, finds_replicas });
        // The instances of a replicated service need each other's ports to become ready.
        task.network.closed_while = load_gate::closed_marker(run_dir).filter(|_| job.count == 1);
        if !task.network.published.is_empty() {
            let marker = visitor_gate::close(shared, job.application_name(), run_dir).await?;
            task.network.closed_while = marker.or(task.network.closed_while);
        }
        Ok((task, peers))
    }

    /// Pulls an image unless the node has it. It stays while the result exists.
    pub async fn image(
        &self,
        shared: &AgentContext,
        digest: &Digest,
    ) -> Result<Arc<Image>, String> {
        let client = shared.client.clone();
        let local_node = shared.settings.name.clone();
        let registry = async move { Registry::discover(&client, &local_node).await };
        self.images.get(digest, registry).await
    }

    pub fn runtime(&self) -> &ContainerRuntime {
        &self.runtime
    }

    /// Keeps an isolated container's keys, its gate and its way to the cluster's APIs current, until the
    /// result is dropped.
    fn publish_names(
        &self,
        shared: &AgentContext,
        job: &Job,
        run_dir: &Path,
    ) -> Option<JoinSet<()>> {
        let bundle = &bundle_dir(run_dir);
        job.isolation.as_ref().filter(|_| !job.has_host_network())?;
        let mut tasks = self.directory.publish(&shared.client, bundle);
        if let Some(gateway) = GatewayWriter::new(shared, job, bundle) {
            tasks.spawn(synod_task::boxed(gateway.refresh()));
        }

        match crate::telemetry::serve(shared, job, run_dir) {
            Ok(serving) => drop(tasks.spawn(synod_task::boxed(serving))),
            Err(error) => {
                tracing::warn!(job = job.name, %error, "cannot accept a container's telemetry")
            }
        }

        tasks.spawn(synod_task::boxed(crate::call_shipping::ship(shared, job, run_dir)));

        let application = job.application_name().to_owned();
        let gate = visitor_gate::open_in_time(shared.client.clone(), application, run_dir.into());
        tasks.spawn(synod_task::boxed(gate));
        Some(tasks)
    }
}

/// The result of preparing a placed task.
pub(crate) enum Prepared {
    /// The task can start, in a container if its job has an image.
    Start(Option<Container>, Box<LaunchSpec>),
    /// The task was stopped during the image pull, or the image cannot run.
    Abort(Result<Option<RunOutcome>, String>),
}

impl Prepared {
    /// Waits for the job's image, if it has one.
    pub async fn wait_for_image(
        shared: &AgentContext,
        job: &Job,
        cgroup: &Cgroup,
        mut spec: LaunchSpec,
        commands: &mut mpsc::Receiver<TaskCommand>,
        stop_reason: &mut Option<StopReason>,
    ) -> Prepared {
        let container = tokio::select! {
            container = Container::prepare(shared, job, cgroup, &mut spec) => container,
            command = commands.recv(), if job.image.is_some() => {
                return Prepared::Abort(Ok(match command {
                    Some(TaskCommand::Stop(reason)) => {
                        *stop_reason = Some(reason);
                        let error = "the task was stopped while its image was being pulled".into();
                        let end = RunEnd::NotStarted { error };
                        Some(RunOutcome::Ended { end, stderr: String::new() })
                    }
                    Some(TaskCommand::Shutdown | TaskCommand::Restart | TaskCommand::HandOver) | None => None,
                }));
            }
        };
        match container {
            Ok(container) => Prepared::Start(container, Box::new(spec)),
            Err(reason) => Prepared::Abort(Err(reason)),
        }
    }
}

/// Reads the cluster's files that a container mounts, such as its secrets.
async fn read_mounted_files(
    shared: &AgentContext,
    job: &Job,
) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let mut files = BTreeMap::new();
    for mount in job.isolation.iter().flat_map(|isolation| &isolation.container.mounts) {
        let MountSource::File { name, .. } = &mount.source else { continue };
        let describe =
            |reason: &str| format!("{}: the cluster's file {name:?} {reason}", mount.path);
        let contents = crate::launch::read_file(shared, job, name).await;
        let contents = contents.map_err(|e| describe(&format!("cannot be read: {e}")))?;
        files.insert(name.clone(), contents.ok_or_else(|| describe("does not exist"))?);
    }
    Ok(files)
}

/// Creates the subpaths of the volumes that are empty, as the trial of a dump has them.
fn create_subpaths(
    volumes: &[(PathBuf, String)],
    subpaths: &BTreeMap<String, String>,
) -> std::io::Result<()> {
    let mut missing = Vec::new();
    for (dir, path) in volumes {
        if let Some(subpath) = subpaths.get(path)
            && dir.read_dir()?.next().is_none()
        {
            missing.push(dir.join(subpath));
        }
    }
    missing.into_iter().try_for_each(std::fs::create_dir_all)
}

fn stdin_of(options: &ContainerOptions) -> Stdin {
    match options {
        ContainerOptions { tty: true, .. } => Stdin::Terminal,
        ContainerOptions { stdin_open: true, .. } => Stdin::Pipe,
        _ => Stdin::Null,
    }
}

/// A task's container.
pub(crate) struct Container {
    runtime: ContainerRuntime,
    name: String,
    image: String,
    dir: PathBuf,
    /// Pins the image while the task runs.
    _image: Option<Arc<Image>>,
    /// Updates the keys of an isolated container.
    _names: Option<JoinSet<()>>,
    _address: Option<AddressGuard>,
}

impl Container {
    /// Pulls the job's image and rewrites `spec` to start it. Returns `None` if the job has no
    /// image.
    async fn prepare(
        shared: &AgentContext,
        job: &Job,
        cgroup: &Cgroup,
        spec: &mut LaunchSpec,
    ) -> Result<Option<Container>, String> {
        spec.is_attached = job.is_attached;
        if let Some(content) = job.upload.clone() {
            crate::upload::unpack(shared, content, spec).await?;
        }
        let Some(image) = &job.image else { return Ok(None) };
        let containers =
            shared.containers.as_ref().ok_or("this node cannot run container images")?;
        let failed = |reason: String| format!("image {}: {reason}", image.name);
        let digest = image.digest.as_ref().ok_or("the image has not been resolved to a digest")?;
        let _address = containers.reserve_address(job, spec);
        let cached_image = containers.image(shared, digest).await.map_err(failed)?;
        let name = run_name(&spec.dir);
        let dir = bundle_dir(&spec.dir);
        let mut env: BTreeMap<String, String> = std::mem::take(&mut spec.env);
        let is_explicit =
            |name: &String| job.env.contains_key(name) || job.env_from.contains_key(name);
        env.retain(|name, _| is_explicit(name) || !HOST_ONLY_VARIABLES.contains(&&**name));
        let mounts = spec.volumes.iter().zip(&job.volumes);
        let volumes: Vec<_> = mounts.map(|(dir, v)| (dir.join(DATA_DIR), v.path.clone())).collect();
        let parts = job.volumes.iter().filter(|mount| !mount.subpath.is_empty());
        let subpaths = parts.map(|mount| (mount.path.clone(), mount.subpath.clone())).collect();
        if job.has_trial_variable() {
            create_subpaths(&volumes, &subpaths)
                .map_err(|e| format!("cannot create a subpath: {e}"))?;
        }
        let mut isolated = None;
        if let Some(isolation) = &job.isolation {
            let run = (&*cached_image, &*spec.dir);
            isolated = Some(containers.isolate(shared, (job, isolation), run, &mut env).await?);
        }
        let options = job.isolation.as_ref().map(|isolation| isolation.container.clone());
        let options = options.unwrap_or_default();
        spec.stdin = stdin_of(&options);
        let mut registry = None;
        if options.mounts.iter().any(|it| it.content().is_some() || it.project_files().is_some()) {
            registry = Some(Registry::discover(&shared.client, &shared.settings.name).await?);
        }
        spec.is_detached = !spec.is_attached && containers.runtime.can_detach(&options);
        let task = ContainerTask {
            is_detached: spec.is_detached,
            has_host_network: job.has_host_network(),
            name: name.clone(),
            // The runs of a scheduled job are named `NAME.*`.
            job_checksum: synod_base::crc32c(job.name.split('.').next().unwrap_or("").as_bytes()),
            bundle_dir: dir.clone(),
            hostname: isolated.as_ref().map(|(isolated, _)| isolated.hostname.clone()),
            command: job.command.clone(),
            user: job.user.clone(),
            volumes,
            subpaths,
            env,
            cgroup: containers.parent_cgroup.join(cgroup.name()),
            files: read_mounted_files(shared, job).await?,
            options,
            registry,
        };
        let runtime = containers.runtime.clone();
        let unpacked = cached_image.clone();
        let prepared = synod_task::spawn_blocking(move || runtime.prepare(&unpacked, &task)).await;
        let (start, env) = prepared.map_err(|e| e.to_string())?.map_err(failed)?;
        if let Some(((isolated, peers), isolation)) = isolated.zip(job.isolation.as_ref()) {
            let saved = isolated.save(isolation, &peers, &shared.settings);
            saved.map_err(|e| format!("{}: {e}", dir.display()))?;
            spec.network = (!job.has_host_network()).then(|| Box::new(isolated.network));
        }
        if let Some(gateway) = GatewayWriter::new(shared, job, &dir) {
            gateway.prepare().await?;
        }
        let _names = containers.publish_names(shared, job, &spec.dir);
        let path_string = |path: &Path| path.display().to_string();
        let contain = ["/proc/self/exe"].into_iter().chain(CONTAIN_COMMAND).map(str::to_owned);
        let paths = [path_string(&cached_image.dir), path_string(&dir), "--".into()];
        spec.command = contain.chain(paths).chain(start).collect();
        spec.env = env;
        if containers.runtime.joins_cgroup() {
            spec.procs_files = Vec::new();
        }
        spec.stop_signal = spec.stop_signal.or(cached_image.config.stop_signal());
        spec.container_exec = containers.runtime.exec_args(&name);
        spec.pid_file = Some(ContainerRuntime::pid_file(&dir));
        let runtime = containers.runtime.clone();
        let image = image.name.clone();
        Ok(Some(Container {
            runtime,
            name,
            image,
            dir,
            _image: Some(cached_image),
            _names,
            _address,
        }))
    }

    /// Returns the container of an adopted task, if its job has an image.
    pub async fn adopt(shared: &AgentContext, job: &Job, run_dir: &Path) -> Option<Container> {
        let containers = shared.containers.as_ref()?;
        let image = job.image.as_ref()?;
        let cached_image = containers.image(shared, image.digest.as_ref()?).await.ok();
        let runtime = containers.runtime.clone();
        let image = image.name.clone();
        let name = run_name(run_dir);
        let dir = bundle_dir(run_dir);
        let _names = containers.publish_names(shared, job, run_dir);
        let _address = containers.network.as_ref().map(|network| network.guard(&name));
        Some(Container { runtime, name, image, dir, _image: cached_image, _names, _address })
    }

    /// Translates the runtime's exit status into that of the contained program.
    pub fn translate_outcome(&self, job: &Job, run: RunOutcome) -> RunOutcome {
        let RunOutcome::Ended { end, stderr } = run else { return run };
        let has_written = |path: &&String| synod_jobs_containers::has_written(&self.dir, path);
        if let Some(path) = job.absent_volumes.iter().filter(|_| end.is_success()).find(has_written)
        {
            let stderr = format!(
                "{stderr}the files that the task wrote to {path} are discarded, because only the \
                 service has that volume: run the command with `synod run`\n"
            );
            return RunOutcome::Ended { end: RunEnd::Exited { code: 1 }, stderr };
        }
        RunOutcome::Ended { end: self.translate_end(end), stderr }
    }

    fn translate_end(&self, end: RunEnd) -> RunEnd {
        match end {
            RunEnd::Exited { code: 0 } => end,
            RunEnd::Exited { code } => match self.runtime.start_error(&self.dir) {
                Some(reason) => {
                    RunEnd::NotStarted { error: format!("image {}: {reason}", self.image) }
                }
                None if code > SIGNAL_EXIT_BASE => {
                    RunEnd::Signalled { signal: code - SIGNAL_EXIT_BASE }
                }
                None => RunEnd::Exited { code },
            },
            other => other,
        }
    }

    pub async fn delete(&self) {
        self.runtime.delete(&self.name).await;
    }
}
