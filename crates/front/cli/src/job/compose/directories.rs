//! The writable directories that are too large for an upload.

use crate::job::follow::Application;
use crate::{CliResult, host};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use synod_cli_base::{note, printable};
use synod_compose::{Directory, Project};
use synod_jobs_records::{JobSnapshot, VolumeKey};
use synod_oci::CONTENT_BYTES_MAX;
use synod_operations::fill;

const TAR_BLOCK_BYTES: u64 = 512;
/// The longest path that fits a tar header, below [`synod_oci::CONTENT_ENTRY`].
const SHORT_PATH_BYTES_MAX: usize = 90;

/// Calls `visit` with each entry below `root` and its relative path, until that returns true. Returns
/// whether it did. As in an upload, `.git` is left out. An unreadable directory is reported after the others
/// have been visited.
pub(super) fn any_entry(
    root: &Path,
    visit: &mut dyn FnMut(&Path, &std::fs::Metadata) -> bool,
) -> io::Result<bool> {
    let list = |dir: &Path| -> io::Result<Vec<_>> {
        let entries = std::fs::read_dir(root.join(dir))?;
        entries.map(|entry| entry.and_then(|it| Ok((it.file_name(), it.metadata()?)))).collect()
    };

    let mut result = Ok(false);
    let mut waiting = vec![PathBuf::new()];
    while let Some(dir) = waiting.pop() {
        let entries = list(&dir).unwrap_or_else(|error| {
            result = Err(error);
            Vec::new()
        });

        for (name, metadata) in entries.into_iter().filter(|(name, _)| name != ".git") {
            let path = dir.join(name);
            if visit(&path, &metadata) {
                return Ok(true);
            }
            waiting.extend(metadata.is_dir().then_some(path));
        }
    }
    result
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
        for Directory { source, volume } in project.directories() {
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
                // It was imported or streamed, or has grown since its upload.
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
}
