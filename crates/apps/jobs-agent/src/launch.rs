//! Completes a task's launch spec by looking up its secrets, volumes and user.

use crate::run_as::RunAs;
use crate::shim::LaunchSpec;
use crate::task_runner::{AgentContext, TaskRunner};
use crate::volumes::{self, DATA_DIR, VolumeLock};
use crate::{load_gate, peers};
use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};
use synod_jobs::model::releases::StoredFile;
use synod_jobs::{Job, RunEnd};
use synod_jobs_output::WORK_DIR;

/// The directory with a lock file for each instance that uses host resources.
const LOCKS_DIR: &str = "locks";

/// The end of a run that cannot start.
pub(crate) struct FailedStart(pub RunEnd);

impl From<String> for FailedStart {
    fn from(error: String) -> FailedStart {
        FailedStart(RunEnd::NotStarted { error })
    }
}

/// Adds the job's secrets, the variables that Synod sets, and the volumes and user to `spec`.
pub(crate) async fn complete(
    runner: &TaskRunner,
    job: &Job,
    spec: &mut LaunchSpec,
) -> Result<(), FailedStart> {
    if let Some(setting) = job.hidden_setting() {
        return Err(format!(
            "{setting} is sealed, and the node that was asked could not unseal it: see `synod admin secrets status`"
        ).into());
    }

    let settings = &runner.shared.settings;
    let user = choose_user(job, settings.overrides.task_user.as_deref(), &settings.name)?;
    crate::disk_pressure::admit(runner).await?;
    spec.env.extend(read_env(&runner.shared, job).await?);
    spec.env.extend(runner.assigned_variables(job));
    spec.env.extend(peers::environment(runner, job).await?);
    for mount in &job.volumes {
        let dir = volumes::open(runner, mount.key(runner.task)).await?;
        let path = match job.image {
            Some(_) => mount.path.clone(),
            None => dir.join(DATA_DIR).display().to_string(),
        };
        spec.env.insert(mount.variable(), path);
        spec.locks.extend(VolumeLock::for_task(&dir, mount.shared, job, runner.task));
        spec.volumes.push(dir);
    }
    if job.is_service && job.uses_host() {
        // An instance that has outlived its grant may still write to the machine's directories.
        let dir = runner.shared.settings.dir.join(LOCKS_DIR);
        fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        spec.locks.push(VolumeLock::exclusive(dir.join(format!("{}.{}", job.name, runner.task))));
    }
    load_gate::close_if_unloaded(runner, job, &spec.dir).await?;
    // The container runtime handles an image's mounts and user.
    if job.image.is_some() || (job.volumes.is_empty() && user.is_none()) {
        return Ok(());
    }
    let work = spec.dir.join(WORK_DIR);
    let data: Vec<PathBuf> = spec.volumes.iter().map(|dir| dir.join(DATA_DIR)).collect();
    if let Some(user) = user {
        let dirs = data.iter().chain([&work]).cloned().collect();
        let node = &settings.name;
        spec.run_as = RunAs::resolve(user, dirs)
            .map_err(|error| format!("cannot run as {user} on {node}: {error}"))?;
    }
    if let Some(user) = spec.run_as.as_ref().filter(|_| settings.overrides.task_user.is_some()) {
        for dir in &data {
            let taken = take_over(dir, user).await;
            taken.map_err(|e| format!("cannot give {} to the task's user: {e}", dir.display()))?;
        }
    }
    prepare_dirs(job, &work, &data, spec.run_as.as_ref())
        .map_err(|e| format!("cannot prepare {}: {e}", work.display()).into())
}

/// Returns the user of a program without an image. With `task_user`, refuses a task that could read
/// the machine's keys. A container that is not isolated could, through the other processes' `/proc`.
fn choose_user<'a>(
    job: &'a Job,
    task_user: Option<&'a str>,
    node: &str,
) -> Result<Option<&'a str>, String> {
    match (task_user, job.user.as_deref()) {
        (None, user) => Ok(user),
        _ if job.isolation.is_some() => Ok(None),
        _ if job.image.is_some() => Err(format!(
            "{node} runs only isolated containers, to protect its keys (see --task-user): pass \
             --isolate to `synod deploy NAME`, or --application NAME to `synod job run`"
        )),
        (Some(only), Some(user)) if user != only => Err(format!(
            "{node} runs programs only as {only}, to protect its keys (see --task-user): leave out \
             --run-as {user}, or use an isolated container"
        )),
        _ => Ok(task_user),
    }
}

/// Gives root's files in a volume to the only user as which the node's tasks may run.
async fn take_over(dir: &Path, user: &RunAs) -> io::Result<()> {
    if fs::metadata(dir)?.uid() != 0 {
        return Ok(());
    }

    // It follows no link, and changes a directory after its entries, so an interrupted run is repeated.
    let mut command = tokio::process::Command::new("chown");
    command.args(["-hRP", "--from=0", &format!("{}:{}", user.uid, user.gid)]).arg(dir);
    let output = command.kill_on_drop(true).output().await?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}

/// Creates the working directory with its links to the volumes, and makes the task's user its
/// owner. A volume's owner is changed only while the volume is empty.
fn prepare_dirs(job: &Job, work: &Path, data: &[PathBuf], user: Option<&RunAs>) -> io::Result<()> {
    let chown_to_user =
        |dir: &Path| user.map_or(Ok(()), |user| chown(dir, Some(user.uid), Some(user.gid)));
    fs::create_dir_all(work)?;
    for (mount, dir) in job.volumes.iter().zip(data) {
        if !mount.path.is_empty() {
            symlink(dir, work.join(&mount.path))?;
        }
        if fs::read_dir(dir)?.next().is_none() {
            chown_to_user(dir)?;
        }
    }
    chown_to_user(work)
}

/// Reads one of the cluster's files for a job, which may name a version of it.
pub(crate) async fn read_file(
    shared: &AgentContext,
    job: &Job,
    file: &str,
) -> Result<Option<Vec<u8>>, synod_client::Error> {
    let read =
        async |path: &str| {
            let node = shared.session.files().get(path).await?;
            Ok::<_, synod_client::Error>(node.map(|node| StoredFile {
                value: node.contents.clone(),
                generation: node.generation,
            }))
        };
    let version = match job.secret_version(file) {
        Some(version) => read(&version).await?,
        None => None,
    };
    Ok(read(file).await?.map(|own| own.or_newer(version).value.to_vec()))
}

/// Reads `env_from` values from cluster files, which keeps them out of the job's records.
async fn read_env(shared: &AgentContext, job: &Job) -> Result<BTreeMap<String, String>, String> {
    let mut variables = BTreeMap::new();
    for (name, file) in &job.env_from {
        let describe = |reason: String| format!("{name}: the cluster's file {file:?} {reason}");
        let contents = read_file(shared, job, file).await;
        let contents = contents.map_err(|e| describe(format!("cannot be read: {e}")))?;
        let contents = contents.ok_or_else(|| {
            describe(format!("does not exist; create it with {}", synod_advice::file_set(file)))
        })?;
        let value = String::from_utf8(contents);
        let value = value.map_err(|_| describe("is not UTF-8".into()))?;
        if value.contains('\0') {
            return Err(describe(
                "contains a NUL byte, which an environment variable cannot hold".into(),
            ));
        }
        // Editors add a trailing newline.
        let value = value.strip_suffix('\n').unwrap_or(&value);
        variables.insert(name.clone(), value.to_owned());
    }
    Ok(variables)
}
