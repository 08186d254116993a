//! Local data that a deployment's volumes get, or do not get: writable directories, and Docker's volumes.

use crate::job::follow::Application;
use crate::{CliResult, host};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use synod_cli_base::{note, printable};
use synod_compose::{Directory, Project};
use synod_jobs_records::{Archive, JobSnapshot, Registry, VolumeKey};
use synod_oci::{CONTENT_BYTES_MAX, CONTENT_ENTRY, Content, Descriptor};
use synod_operations::fill;
use synod_volume_archive::tar_reader::TarReader;

const TAR_BLOCK_BYTES: u64 = 512;
/// The longest path that fits a tar header, below [`CONTENT_ENTRY`].
const SHORT_PATH_BYTES_MAX: usize = 90;
/// The files that a warning names.
const NAMES_MAX: usize = 5;
/// An engine that hangs must not hold up a deployment.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(3);

/// Calls `visit` with each entry below `root` and its relative path, until that returns true. Returns
/// whether it did. As in an upload, `.git` is left out.
fn any_entry(
    root: &Path,
    visit: &mut dyn FnMut(&Path, &std::fs::Metadata) -> bool,
) -> io::Result<bool> {
    let mut waiting = vec![PathBuf::new()];
    while let Some(dir) = waiting.pop() {
        for entry in std::fs::read_dir(root.join(&dir))? {
            let entry = entry?;
            if entry.file_name() == ".git" {
                continue;
            }

            let path = dir.join(entry.file_name());
            let metadata = entry.metadata()?;
            if visit(&path, &metadata) {
                return Ok(true);
            }
            waiting.extend(metadata.is_dir().then_some(path));
        }
    }
    Ok(false)
}

/// Returns whether a directory is too large for an archive, or has a socket, a pipe or a device.
fn needs_stream(root: &Path) -> io::Result<bool> {
    let mut blocks = 3;
    any_entry(root, &mut |path, metadata| {
        let length = path.as_os_str().len();
        if length > SHORT_PATH_BYTES_MAX {
            blocks += 2 + length as u64 / TAR_BLOCK_BYTES;
        }
        blocks += 1 + if metadata.is_dir() { 0 } else { metadata.len().div_ceil(TAR_BLOCK_BYTES) };

        let is_special = !(metadata.is_file() || metadata.is_dir() || metadata.is_symlink());
        is_special || blocks > CONTENT_BYTES_MAX / TAR_BLOCK_BYTES
    })
}

/// The directories that are streamed into new volumes. Smaller ones are uploaded with the release,
/// which needs no administrator.
#[derive(Default)]
pub(super) struct Streams(BTreeMap<VolumeKey, PathBuf>);

impl Streams {
    pub fn select(project: &mut Project, view: &JobSnapshot) -> Streams {
        let uploads = project.services.iter().flat_map(|service| &service.uploads);
        let uploaded = Vec::from_iter(uploads.map(|upload| upload.source.clone()));

        let mut streams = Streams::default();
        for Directory { source, volume, .. } in project.directories() {
            if !uploaded.contains(&synod_compose::Source::File(source.clone())) {
                continue;
            }

            let key = (volume, 0);
            match (view.volumes.get(&key), needs_stream(Path::new(&source))) {
                (None, Ok(true)) => {
                    project.expect_volume(&key.0);
                    project
                        .findings
                        .ignore(&source, format!("it is streamed into volume {}", key.0));
                    streams.0.insert(key, source.into());
                }
                // It was imported, or streamed by a deployment that has not come to its release.
                (Some(stored), Ok(true) | Err(_)) if stored.record.initialized => {
                    project.expect_volume(&key.0);
                }
                // The upload reports a directory that cannot be read.
                _ => {}
            }
        }
        streams
    }

    pub async fn run(&self, application: Application<'_>, project: &Project) -> CliResult {
        if self.0.is_empty() {
            return Ok(());
        }

        for ((volume, _), source) in &self.0 {
            if application.jobs.is_confined().await {
                return Err(format!(
                    "nothing was deployed: {} is too large for an upload, or has special files: ask an administrator to import it as volume {volume}",
                    source.display()
                ));
            }
            note(&printable(&format!("copying {} into volume {volume}", source.display())));
        }

        let context = host::context(application.connect);
        let name = project.name.clone();
        let jobs = Vec::from_iter(project.services.iter().map(|service| service.job.clone()));
        let sources = self.0.clone();
        let work =
            move || fill::from_directories(&context, &name, &sources, &Vec::from_iter(&jobs));
        let filled = synod_task::spawn_blocking(work).await.map_err(|e| e.to_string())?;
        filled.map_err(|reason| format!("nothing was deployed: {reason}"))
    }
}

/// Returns the files of a directory whose modification time passes the test.
fn files_of(root: &Path, is_wanted: impl Fn(i64) -> bool) -> io::Result<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    any_entry(root, &mut |path, metadata| {
        let modified_ms =
            metadata.mtime().saturating_mul(1_000) + metadata.mtime_nsec() / 1_000_000;
        if metadata.is_file() && is_wanted(modified_ms) {
            files.insert(path.to_owned());
        }
        false
    })?;
    Ok(files)
}

/// Returns the files that were added, edited or removed since a directory was packed.
fn differences(root: &Path, archive: impl Read) -> io::Result<BTreeSet<PathBuf>> {
    let mut different = files_of(root, |_| true)?;
    let mut reader = TarReader::new(archive);
    while let Some(entry) = reader.next_entry()? {
        let path = entry.path.strip_prefix(CONTENT_ENTRY).unwrap_or(&entry.path);
        if !entry.kind.is_file() {
            continue;
        }

        let mut packed = Vec::new();
        reader.read_to_end(&mut packed)?;
        let local = root.join(path);
        let has_length = local.metadata().is_ok_and(|file| file.len() == packed.len() as u64);
        if has_length && std::fs::read(local)? == packed {
            different.remove(path);
        } else {
            different.insert(path.to_owned());
        }
    }
    Ok(different)
}

/// Compares contents, because a fresh checkout gives every file a new time.
async fn compare_with_seed(
    application: Application<'_>,
    root: &Path,
    seed: &Content,
) -> Option<BTreeSet<PathBuf>> {
    let packed = (!needs_stream(root).ok()?).then(|| Archive::from_path(root).ok()).flatten();
    if packed.is_some_and(|archive| archive.content.fingerprint == seed.fingerprint) {
        return Some(BTreeSet::new());
    }

    let registry: Registry =
        super::find_registry(application.jobs, application.connect.time_limit()).await.ok()?;
    let blob = serde_json::json!({ "digest": seed.digest, "size": seed.size });
    let blob: Descriptor = serde_json::from_value(blob).ok()?;
    let root = root.to_owned();
    synod_task::spawn_blocking(move || differences(&root, registry.layer(&blob))).await.ok()?.ok()
}

/// Returns a time by which a volume had got its files. A copy from Docker ends after the volume's
/// creation, and before its services are deployed.
fn filled_ms(view: &JobSnapshot, key: &VolumeKey) -> Option<u64> {
    let volume = &view.volumes.get(key)?.record;
    let users = view.volume_users(key).into_iter().filter_map(|name| view.jobs.get(name));
    let deployed_ms = users.map(|stored| stored.record.submitted_ms).min();
    let created_ms = if volume.origin_ms > 0 { volume.origin_ms } else { volume.created_ms };
    Some(created_ms.max(deployed_ms.unwrap_or(0)))
}

/// Names the local changes that do not reach a volume, because it has been filled already.
pub(super) async fn warn_about_edits(
    application: Application<'_>,
    project: &mut Project,
    view: &JobSnapshot,
) {
    for Directory { source, volume, seed } in project.directories() {
        let Some(filled_ms) = filled_ms(view, &(volume.clone(), 0)) else { continue };
        let root = Path::new(&source);

        let compared = match &seed {
            Some(seed) => compare_with_seed(application, root, seed).await,
            None => None,
        };
        let newer = || files_of(root, |modified_ms| modified_ms > filled_ms as i64).ok();
        let Some(edited) = compared.or_else(newer).filter(|files| !files.is_empty()) else {
            continue;
        };

        let names = edited.iter().take(NAMES_MAX).map(|path| path.display().to_string());
        let mut names = Vec::from_iter(names).join(", ");
        if edited.len() > NAMES_MAX {
            names += &format!(" and {} more", edited.len() - NAMES_MAX);
        }
        let message = format!(
            "warning: your changes to {names} are not deployed, because volume {volume} has been \
             filled already. Copy them with `synod cp`, or mount the directory with `:ro`"
        );
        project.findings.ignore(&source, message);
    }
}

async fn list_docker_volumes() -> Option<String> {
    let mut command = tokio::process::Command::new("docker");
    command.args(["volume", "ls", "--quiet"]).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(DOCKER_TIMEOUT, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Says which volumes start empty although this computer's Docker has data under their names.
pub(super) async fn warn_about_docker(project: &mut Project, view: &JobSnapshot) {
    let mounts = project.selected().flat_map(|service| &service.job.volumes);
    let new = mounts.filter(|mount| !view.volumes.contains_key(&mount.key(0)));
    let mut names = BTreeSet::from_iter(new.map(|mount| mount.name.as_str()));
    if names.is_empty() {
        return;
    }

    let listed = list_docker_volumes().await.unwrap_or_default();
    names.retain(|name| listed.lines().any(|line| line == *name));
    if !names.is_empty() {
        let message = format!(
            "warning: Docker on this computer has data in {}, but on Synod these volumes start empty. \
             To move the project in with its data, run `synod deploy --adopt` instead",
            Vec::from_iter(names).join(", ")
        );
        project.findings.ignore("volumes", message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_what_fits_no_archive_is_streamed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("inner")).unwrap();
        let file = fs::File::create(dir.path().join("inner/file")).unwrap();

        file.set_len(CONTENT_BYTES_MAX - (1 << 20)).unwrap();
        assert!(!needs_stream(dir.path()).unwrap());
        file.set_len(CONTENT_BYTES_MAX).unwrap();
        assert!(needs_stream(dir.path()).unwrap());

        file.set_len(1).unwrap();
        std::os::unix::net::UnixListener::bind(dir.path().join("db.sock")).unwrap();
        assert!(needs_stream(dir.path()).unwrap());
    }

    #[test]
    fn edits_are_found_by_content() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        for name in ["edited", "removed", "rewritten"] {
            write(name, "a");
        }
        let archive = Archive::from_path(dir.path()).unwrap();

        write("added", "a");
        write("edited", "b");
        write("rewritten", "a");
        fs::remove_file(dir.path().join("removed")).unwrap();

        let expected = BTreeSet::from(["added", "edited", "removed"].map(PathBuf::from));
        assert_eq!(differences(dir.path(), &archive.bytes[..]).unwrap(), expected);
    }
}
