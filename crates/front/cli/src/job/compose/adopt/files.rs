//! Assembles the volume of a singly mounted file on Docker's machine.

use super::docker;
use crate::CliResult;
use std::fs::{self, DirBuilder, File, FileTimes};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use synod_adoption::Source;
use synod_oci::project_files::database::{HEADER, LOG_SUFFIXES, is_possible};

/// Checks that the source is a file, and leaves `dir` empty. Only root can enter its parents.
pub(super) fn prepare(source: &Source, dir: &Path) -> io::Result<()> {
    if !fs::metadata(&source.path)?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }

    DirBuilder::new().recursive(true).mode(0o700).create(dir.parent().unwrap_or(dir))?;
    match DirBuilder::new().mode(0o755).create(dir) {
        // A killed agent may have left a log that is older than the database.
        Err(e) if e.kind() == ErrorKind::AlreadyExists => {
            fs::read_dir(dir)?.try_for_each(|entry| fs::remove_file(entry?.path()))
        }
        created => created,
    }
}

/// Copies a file with its owner, mode and time. Returns the owner and its first bytes.
fn copy(from: &str, to: &Path) -> io::Result<((u32, u32), Vec<u8>)> {
    let metadata = fs::metadata(from)?;
    fs::copy(from, to)?;
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;

    let file = File::open(to)?;
    file.set_times(FileTimes::new().set_modified(metadata.modified()?))?;
    let mut start = Vec::new();
    file.take(HEADER.len() as u64).read_to_end(&mut start)?;
    Ok(((metadata.uid(), metadata.gid()), start))
}

/// Copies the file to `to`, with the logs that a database has beside it. Its containers must be stopped.
pub(super) fn stage(source: &Source, to: &Path) -> CliResult {
    let failed = |e: io::Error| format!("{}: {e}", source.path);
    let ((uid, gid), start) = copy(&source.path, to).map_err(failed)?;

    let mut has_logs = false;
    for (container, target) in source.writers.iter().filter(|(_, at)| is_possible(at, &start)) {
        let written = docker::written_paths(container)?;
        let mut suffixes = LOG_SUFFIXES.to_vec();
        suffixes.retain(|suffix| written.contains(&format!("{target}{suffix}")));
        if suffixes.is_empty() {
            continue;
        }

        if std::mem::replace(&mut has_logs, true) {
            return Err(format!(
                "several containers have a log of their own for the database {}, and only one can move: mount its directory instead",
                source.path
            ));
        }

        for suffix in suffixes {
            let mut log = PathBuf::from(to);
            log.as_mut_os_string().push(suffix);
            docker::copy_out(container, &format!("{target}{suffix}"), &log)?;
            lchown(&log, Some(uid), Some(gid)).map_err(failed)?;
        }
    }
    Ok(())
}
