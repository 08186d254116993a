//! Tasks that run in container images.

use crate::fate::Run;
use crate::groups::{Group, Groups, Level};
use crate::keeper::{Order, WORK};
use crate::work::{Ask, Shared};
use crate::{End, Job, Leave, Refused};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_client::Client;
use synod_containers::{Image, Images, Registry, Resolved, Runtime, Task};
use tokio::sync::mpsc;

/// The subcommand that launches a task's container ([`synod_containers::contain`]).
const CONTAIN: [&str; 2] = ["job", "contain"];
/// Subdirectories for the image cache and the container runtime.
const IMAGES: &str = "images";
const RUNTIME: &str = "containers";
/// The directory of a task's writable layer.
const LAYER: &str = "container";
/// Host environment variables that containers do not inherit.
const OF_MACHINE: [&str; 4] = ["HOME", "LANG", "PATH", "TZ"];
/// Exit codes above this mean termination by a signal.
const SIGNALLED: i32 = 128;

/// Pins the job's image to its current digest, unless it is already pinned. All tasks then run the
/// same image even if the tag moves.
pub(crate) async fn resolved(client: &Client, mut job: Job) -> Result<Job, Refused> {
    let Some(Resolved { name, digest: None }) = job.image.take_if(|image| image.digest.is_none())
    else {
        return Ok(job);
    };
    let registry = Registry::find(client, "").await.map_err(Refused::Bad)?;
    let asked = name.clone();
    let digest = tokio::task::spawn_blocking(move || registry.resolve(&asked)).await;
    let digest = digest.map_err(|e| e.to_string()).and_then(|found| found);
    job.image = Some(Resolved { name, digest: Some(digest.map_err(Refused::Bad)?) });
    Ok(job)
}

/// A node's image cache and container runtime.
#[derive(Clone)]
pub(crate) struct Containers {
    images: Arc<Images>,
    runtime: Runtime,
}

impl Containers {
    /// Checks that this node can run containers. Leaves the containers of the runs in `stay` alone.
    pub async fn find(
        folder: &Path,
        groups: &Groups,
        stay: &BTreeSet<String>,
    ) -> Result<Containers, String> {
        let groups = match (groups.level(), groups.name()) {
            (Level::Groups1 | Level::Groups2, Some(name)) => name,
            _ => return Err("this process may not make control groups".into()),
        };
        let images = Images::open(&folder.join(IMAGES)).map_err(|e| e.to_string())?;
        let runtime = Runtime::find(&folder.join(RUNTIME), &groups, stay).await?;
        Ok(Containers { images: Arc::new(images), runtime })
    }
}

/// The result of preparing a placed task.
pub(crate) enum Ready {
    /// The task can start, in a container if its job has an image.
    Begins(Option<Container>, Box<Order>),
    /// The task was stopped during the image pull, or the image cannot run.
    Ends(Result<Option<Run>, String>),
}

impl Ready {
    /// Waits for the job's image, if it has one.
    pub async fn of(
        shared: &Shared,
        job: &Job,
        group: &Group,
        mut order: Order,
        asks: &mut mpsc::Receiver<Ask>,
        asked: &mut Option<Leave>,
    ) -> Ready {
        let container = tokio::select! {
            container = Container::of(shared, job, group, &mut order) => container,
            ask = asks.recv(), if job.image.is_some() => {
                return Ready::Ends(Ok(match ask {
                    Some(Ask::Leave(why)) => {
                        *asked = Some(why);
                        let error = "it was to end before its image was here".into();
                        let end = End::NotStarted { error };
                        Some(Run::Ended { end, stderr: String::new() })
                    }
                    Some(Ask::Close | Ask::Restart | Ask::Stay) | None => None,
                }));
            }
        };
        match container {
            Ok(container) => Ready::Begins(container, Box::new(order)),
            Err(why) => Ready::Ends(Err(why)),
        }
    }
}

/// A task's container.
pub(crate) struct Container {
    runtime: Runtime,
    name: String,
    image: String,
    folder: PathBuf,
    /// Pins the image while the task runs.
    _files: Option<Arc<Image>>,
}

impl Container {
    /// Pulls the job's image and rewrites `order` to start it. Returns `None` if the job has no
    /// image.
    async fn of(
        shared: &Shared,
        job: &Job,
        group: &Group,
        order: &mut Order,
    ) -> Result<Option<Container>, String> {
        let Some(image) = &job.image else { return Ok(None) };
        let containers = shared.containers.as_ref().ok_or("this node cannot run images")?;
        let failed = |why: String| format!("image {}: {why}", image.name);
        let digest = image.digest.as_ref().ok_or("nobody has looked which image it is")?;
        let (client, near) = (shared.client.clone(), shared.settings.name.clone());
        let registry = async move { Registry::find(&client, &near).await };
        let files = containers.images.get(digest, registry).await.map_err(failed)?;
        let name = order.folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let folder = order.folder.join(WORK).join(LAYER);
        let mut env: BTreeMap<String, String> = std::mem::take(&mut order.env);
        let said = |name: &String| job.env.contains_key(name) || job.env_from.contains_key(name);
        env.retain(|name, _| said(name) || !OF_MACHINE.contains(&&**name));
        let task = Task {
            name: &name,
            folder: &folder,
            command: &job.command,
            env: &env,
            group: &group.path(),
        };
        let (start, env) = containers.runtime.prepare(&files, &task).map_err(failed)?;
        let show = |path: &Path| path.display().to_string();
        let contain = ["/proc/self/exe"].into_iter().chain(CONTAIN).map(str::to_owned);
        let places = [show(&files.root), show(&folder), "--".into()];
        order.command = contain.chain(places).chain(start).collect();
        order.env = env;
        // The runtime moves only the container's process into the cgroups.
        order.entrances = Vec::new();
        order.stop_signal = files.config.stop_signal();
        order.pid_file = Some(Runtime::pid_file(&folder));
        let (runtime, image) = (containers.runtime.clone(), image.name.clone());
        Ok(Some(Container { runtime, name, image, folder, _files: Some(files) }))
    }

    /// Returns the container of an adopted task, if its job has an image.
    pub async fn resume(shared: &Shared, job: &Job, task: &Path) -> Option<Container> {
        let (containers, image) = (shared.containers.as_ref()?, job.image.as_ref()?);
        let (client, near) = (shared.client.clone(), shared.settings.name.clone());
        let registry = async move { Registry::find(&client, &near).await };
        let files = containers.images.get(image.digest.as_ref()?, registry).await.ok();
        let (runtime, image) = (containers.runtime.clone(), image.name.clone());
        let name = task.file_name()?.to_string_lossy().into_owned();
        let folder = task.join(WORK).join(LAYER);
        Some(Container { runtime, name, image, folder, _files: files })
    }

    /// Translates the runtime's exit status into that of the contained program.
    pub fn ended(&self, run: Run) -> Run {
        let Run::Ended { end, stderr } = run else { return run };
        Run::Ended { end: self.end(end), stderr }
    }

    fn end(&self, end: End) -> End {
        match end {
            End::Exited { code: 0 } => end,
            End::Exited { code } => match self.runtime.why_not(&self.folder) {
                Some(why) => End::NotStarted { error: format!("image {}: {why}", self.image) },
                None if code > SIGNALLED => End::Signalled { signal: code - SIGNALLED },
                None => End::Exited { code },
            },
            other => other,
        }
    }

    /// Deletes the container.
    pub async fn clean(&self) {
        self.runtime.delete(&self.name).await;
    }
}
