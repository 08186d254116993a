//! `synod deploy --upload`: makes the current directory a service's working directory.

use crate::CliResult;
use std::path::Path;
use synod_cli_base::note;
use synod_client::Client;
use synod_jobs_placement::format_bytes;
use synod_jobs_records::{Archive, Job, Registry};
use synod_oci::{Content, Mount, MountSource};

/// These hold secrets, which every reader of the registry would get. The second is the data of
/// `synod up`.
const EXCLUDED: [&str; 2] = [".env", "synod-data"];
/// The path of the files in a container.
const MOUNT_PATH: &str = "/app";

/// Returns the service name that the current directory implies.
pub(super) fn directory_name() -> CliResult<String> {
    let dir = std::env::current_dir().map_err(|e| format!("the current directory: {e}"))?;
    let name = dir.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    synod_jobs_placement::validate_name("the directory's name", &name)
        .map_err(|e| format!("{e}; or name the service: `synod deploy NAME --upload`"))?;
    Ok(name)
}

fn content_of(job: &Job) -> Option<Content> {
    let mut mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
    job.upload().or_else(|| mounts.find(|mount| mount.path == MOUNT_PATH)?.content().cloned())
}

/// Uploads the current directory, unless the job has the same files already.
pub(super) async fn store(client: &Client, job: &Job) -> CliResult<Content> {
    let archive =
        Archive::from_path_without(Path::new("."), &EXCLUDED).map_err(|e| e.to_string())?;
    let fingerprint = &archive.content.fingerprint;
    if let Some(stored) = content_of(job).filter(|stored| stored.fingerprint == *fingerprint) {
        return Ok(stored);
    }
    let size = format_bytes(archive.content.size);
    let excluded = EXCLUDED.join(", ");
    note(&format!("uploading {size} of this directory, without .git, {excluded}"));
    Registry::discover(client, "").await?.upload_content(job.application_name(), &archive).await?;
    Ok(archive.content)
}

/// Gives a job new files, or keeps those that it has.
pub(super) fn apply(job: &mut Job, new: Option<&Content>) {
    let Some(content) = new.cloned().or_else(|| job.upload()) else { return };
    if job.image.is_none() {
        return job.set_upload(&content);
    }
    job.isolate();
    let container = &mut job.isolation.get_or_insert_default().container;
    container.mounts.retain(|mount| mount.path != MOUNT_PATH);
    let source = MountSource::Content(content);
    container.mounts.push(Mount { path: MOUNT_PATH.into(), read_only: false, source });
    container.working_dir = Some(MOUNT_PATH.into());
}
