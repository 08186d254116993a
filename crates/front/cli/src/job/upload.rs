//! `synod deploy --upload`: makes the current directory a service's working directory.

use crate::CliResult;
use ignore::WalkBuilder;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use synod_cli_base::note;
use synod_client::Client;
use synod_compose::PathPatterns;
use synod_formats::format_bytes;
use synod_jobs_records::{Archive, Job, Registry};
use synod_oci::{Content, Mount, MountSource};

/// These hold secrets, which every reader of the registry would get. The second is the data of
/// `synod up`.
const EXCLUDED: [&str; 2] = [".env", "synod-data"];
/// A file like `.gitignore` that takes precedence over it, so that a build's output can be uploaded.
const OWN_IGNORE_FILE: &str = ".synodignore";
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
    job.upload.clone().or_else(|| mounts.find(|mount| mount.path == MOUNT_PATH)?.content().cloned())
}

/// Returns the relative paths below `root` that no ignore file excludes.
fn select(root: &Path) -> CliResult<BTreeSet<PathBuf>> {
    let ignored = match std::fs::read_to_string(root.join(".dockerignore")) {
        Ok(text) => PathPatterns::from_ignore_file(&text),
        Err(e) if e.kind() == ErrorKind::NotFound => PathPatterns::from_ignore_file(""),
        Err(e) => return Err(format!(".dockerignore: {e}")),
    };

    // Outside a repository, the directories above have no say.
    let is_in_repository = root.ancestors().any(|dir| dir.join(".git").exists());
    let mut walk = WalkBuilder::new(root);
    walk.hidden(false).ignore(false).require_git(is_in_repository).parents(is_in_repository);
    walk.add_custom_ignore_filename(OWN_IGNORE_FILE);

    let base = root.to_owned();
    walk.filter_entry(move |entry| {
        let path = entry.path().strip_prefix(&base).unwrap_or(entry.path()).to_string_lossy();
        let is_ignored = match entry.file_type().is_some_and(|kind| kind.is_dir()) {
            true => ignored.matches_all_below(&path),
            false => ignored.matches(&path),
        };
        !is_ignored && !EXCLUDED.iter().chain(&[".git"]).any(|name| entry.file_name() == *name)
    });

    let mut paths = BTreeSet::new();
    for entry in walk.build() {
        let entry = entry.map_err(|e| e.to_string())?;
        // A rule that cannot be read may be the one that protects a secret.
        if let Some(error) = entry.error() {
            return Err(error.to_string());
        }
        paths.extend(entry.path().strip_prefix(root).map(Path::to_owned));
    }
    Ok(paths)
}

fn pack(root: &Path) -> CliResult<Archive> {
    let paths = select(root)?;
    Archive::from_selection(root, &|path| paths.contains(path)).map_err(|e| e.to_string())
}

/// Uploads the current directory, unless the job has the same files already.
pub(super) async fn store(client: &Client, job: &Job) -> CliResult<Content> {
    let root = std::env::current_dir().map_err(|e| format!("the current directory: {e}"))?;
    let archive = pack(&root)?;
    let fingerprint = &archive.content.fingerprint;
    if let Some(stored) = content_of(job).filter(|stored| stored.fingerprint == *fingerprint) {
        return Ok(stored);
    }
    let size = format_bytes(archive.content.size);
    let excluded = EXCLUDED.join(", ");
    note(&format!(
        "uploading {size} of this directory, without .git, {excluded}, and what .gitignore, \
         .dockerignore and {OWN_IGNORE_FILE} exclude"
    ));
    Registry::discover(client, "").await?.upload_content(job.application_name(), &archive).await?;
    Ok(archive.content)
}

/// Gives a job new files, or keeps those that it has.
pub(super) fn apply(job: &mut Job, new: Option<&Content>) {
    if job.image.is_none() {
        job.upload = new.cloned().or(job.upload.take());
        return;
    }

    // An image has files of its own.
    job.upload = None;
    let Some(content) = new.cloned() else { return };
    job.isolate();
    let container = &mut job.isolation.get_or_insert_default().container;
    container.mounts.retain(|mount| mount.path != MOUNT_PATH);
    let source = MountSource::Content(content);
    container.mounts.push(Mount { path: MOUNT_PATH.into(), read_only: false, source });
    container.working_dir = Some(MOUNT_PATH.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_has_no_file_that_an_ignore_file_excludes() {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in [
            (".gitignore", ".env.*\n!.env.example\ndist/\n"),
            (".dockerignore", "keys\n!keys/public\n"),
            (".synodignore", "!dist/\n"),
            ("api/.gitignore", "local.py\n"),
            (".env", "SECRET-1"),
            (".env.production", "SECRET-2"),
            ("api/.env.staging", "SECRET-3"),
            ("api/local.py", "SECRET-4"),
            ("keys/private", "SECRET-5"),
            (".env.example", "KEPT-1"),
            ("keys/public", "KEPT-2"),
            ("dist/app.js", "KEPT-3"),
            ("local.py", "KEPT-4"),
        ] {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }

        let archive = pack(dir.path()).unwrap();
        let text = String::from_utf8_lossy(&archive.bytes);
        assert_eq!(text.matches("SECRET-").count(), 0);
        assert_eq!(text.matches("KEPT-").count(), 4);
    }
}
