//! Reads the copy of one volume out of a backup, without a cluster.

use crate::saved::Saved;
use crate::{Context, OpResult};
use std::io::Write;
use std::path::Path;
use synod_backup::{Dump, History, Repository, VolumeCopy};
use synod_base::printable;
use synod_jobs_records::volumes::replicas::database_with;

fn find<'a>(history: &'a History, volume: &str) -> OpResult<VolumeCopy<'a>> {
    // A host path has no number.
    let numbered = volume.split_once('/').filter(|_| !volume.starts_with('/'));
    let (name, number) = numbered.unwrap_or((volume, "0"));
    let instance =
        number.parse().map_err(|_| format!("{volume:?}: expected NAME or NAME/NUMBER"))?;
    let mut listed = history.backups().last().into_iter().flat_map(|backup| &backup.volumes);
    let created_ms = listed.find_map(|v| v.created_ms.get(name).filter(|_| v.instance == instance));
    // A restore may prefer the files, but this command is for dumps.
    let prefer_dump = |copy: VolumeCopy<'a>| {
        let mut dumps = copy.backup.dumps().filter(|(v, _)| !v.is_files && v.instance == instance);
        let found = dumps.find(|(volumes, _)| volumes.names.iter().any(|n| n == name));
        found.map_or(copy, |(volumes, dump)| VolumeCopy { volumes, dump, ..copy })
    };
    history.last_copy(name, instance, created_ms.copied()).map(prefer_dump).ok_or_else(|| {
        let dumps = history.backups().iter().flat_map(|backup| backup.dumps());
        let mut labels: Vec<String> = dumps.flat_map(|(volumes, _)| volumes.labels()).collect();
        labels.sort();
        labels.dedup();
        let others = if labels.is_empty() { "no volume".into() } else { labels.join(", ") };
        printable(&format!("volume {volume} has no dump; the backups have dumps of {others}"))
    })
}

/// Returns whether `volume` is the name, without a number, of a replicated database's volumes.
fn is_replicated(
    context: &Context,
    repository: &Repository,
    history: &History,
    volume: &str,
) -> OpResult<bool> {
    let mut backups = history.backups().iter();
    match backups.rfind(|backup| backup.volumes.iter().any(|v| v.has(volume) && v.instance > 0)) {
        Some(backup) => {
            Ok(database_with(&Saved::read(context, repository, backup)?.jobs.jobs, volume)
                .is_some())
        }
        None => Ok(false),
    }
}

pub fn write(
    context: &Context,
    repository: &Repository,
    dump: &Dump,
    mut to: impl Write,
    name: &Path,
) -> OpResult {
    let failed = |e: std::io::Error| format!("{}: {e}", name.display());
    let progress = context.progress();
    let mut done = 0;
    for chunk in dump.read(repository) {
        let chunk = chunk.map_err(|e| e.to_string())?;
        to.write_all(&chunk).map_err(failed)?;
        done += chunk.len() as u64;
        progress("writing the dump", done, Some(dump.content_bytes().max(done)));
    }
    to.flush().map_err(failed)
}

pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub fn write_file(
    context: &Context,
    repository: &Repository,
    copy: &VolumeCopy<'_>,
    file: &Path,
) -> OpResult {
    let failed = |e: std::io::Error| format!("{}: {e}", file.display());
    let temp = tempfile::NamedTempFile::new_in(parent_of(file)).map_err(failed)?;
    write(context, repository, copy.dump, temp.as_file(), file)?;
    temp.as_file().sync_all().map_err(failed)?;
    temp.persist_noclobber(file).map(drop).map_err(|e| failed(e.error))
}

/// Extracts one volume of a copy into the new directory `dir`.
pub fn extract_files(
    context: &Context,
    repository: &Repository,
    copy: &VolumeCopy<'_>,
    name: &str,
    dir: &Path,
) -> OpResult {
    let failed = |e: std::io::Error| format!("{}: {e}", dir.display());
    let temp = tempfile::tempdir_in(parent_of(dir)).map_err(failed)?;
    let dirs = [(format!("{name}/{}", copy.volumes.instance), temp.path().to_owned())].into();
    let (reader, writer) = std::io::pipe().map_err(failed)?;
    std::thread::scope(|scope| {
        let extract = || {
            synod_volume_archive::extract(std::io::BufReader::new(reader), &dirs, &mut || Ok(()))
        };
        let extracted = scope.spawn(extract);
        let written = write(context, repository, copy.dump, writer, dir);
        match extracted.join().map_err(|_| "the extraction has panicked")? {
            // A stream that ends early is the effect of a damaged backup.
            Err(e) if e.kind() != std::io::ErrorKind::InvalidData || written.is_ok() => {
                Err(failed(e))
            }
            _ => written,
        }
    })?;
    std::fs::rename(temp.keep(), dir).map_err(failed)
}

/// Returns the last copy of a volume, which is `NAME` or `NAME/NUMBER`.
pub fn choose<'a>(
    context: &Context,
    repository: &Repository,
    history: &'a History,
    volume: &str,
) -> OpResult<VolumeCopy<'a>> {
    match is_replicated(context, repository, history, volume)? {
        true => Ok(crate::replicas::choose(context, repository, history, volume, None)?.0),
        false => find(history, volume),
    }
}
