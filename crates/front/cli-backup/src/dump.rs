//! `synod backup dump`: writes one volume's dump to a file, or its files to a directory, without a cluster.

use super::saved::Saved;
use super::{KindArg, SelectionArgs, SourceArgs, describe_copy, progress_printer};
use crate::CliResult;
use clap::Args;
use std::io::Write;
use std::path::{Path, PathBuf};
use synod_backup::{Dump, History, Repository, VolumeCopy};
use synod_cli::client::OutputFormat;
use synod_cli_base::{note, printable};

#[derive(Args)]
pub(super) struct DumpArgs {
    /// Volume, as shown by `synod backup list --output json`; the default instance is 0, or the primary
    /// of a replicated database
    #[arg(value_name = "NAME[/NUMBER]")]
    volume: String,
    /// File to create, or - for stdout. For a volume that was copied as files, the directory to create
    file: PathBuf,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    kind: KindArg,
}

fn find<'a>(history: &'a History, volume: &str) -> CliResult<VolumeCopy<'a>> {
    let (name, number) = volume.split_once('/').unwrap_or((volume, "0"));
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
        printable(&format!(
            "volume {name}/{instance} has no dump; the backups have dumps of {others}"
        ))
    })
}

/// Returns whether `volume` is the name, without a number, of a replicated database's volumes.
fn is_replicated(repository: &Repository, history: &History, volume: &str) -> CliResult<bool> {
    let mut backups = history.backups().iter();
    match backups.rfind(|backup| backup.volumes.iter().any(|v| v.has(volume) && v.instance > 0)) {
        Some(backup) => Ok(Saved::read(repository, backup)?.jobs.database_with(volume).is_some()),
        None => Ok(false),
    }
}

fn write(repository: &Repository, dump: &Dump, mut to: impl Write, name: &Path) -> CliResult {
    let failed = |e: std::io::Error| format!("{}: {e}", name.display());
    let (progress, mut done) = (progress_printer(), 0);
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

fn write_file(repository: &Repository, copy: &VolumeCopy<'_>, file: &Path) -> CliResult {
    let failed = |e: std::io::Error| format!("{}: {e}", file.display());
    let temp = tempfile::NamedTempFile::new_in(parent_of(file)).map_err(failed)?;
    write(repository, copy.dump, temp.as_file(), file)?;
    temp.as_file().sync_all().map_err(failed)?;
    temp.persist_noclobber(file).map(drop).map_err(|e| failed(e.error))
}

/// Extracts one volume of a copy into the new directory `dir`.
pub(super) fn extract_files(
    repository: &Repository,
    copy: &VolumeCopy<'_>,
    name: &str,
    dir: &Path,
) -> CliResult {
    let failed = |e: std::io::Error| format!("{}: {e}", dir.display());
    let temp = tempfile::tempdir_in(parent_of(dir)).map_err(failed)?;
    let dirs = [(format!("{name}/{}", copy.volumes.instance), temp.path().to_owned())].into();
    let (reader, writer) = std::io::pipe().map_err(failed)?;
    std::thread::scope(|scope| {
        let extract = || {
            synod_volume_archive::extract(std::io::BufReader::new(reader), &dirs, &mut || Ok(()))
        };
        let extracted = scope.spawn(extract);
        let written = write(repository, copy.dump, writer, dir);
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

pub(super) fn run(DumpArgs { volume, file, source, selection, kind }: &DumpArgs) -> CliResult {
    let is_stdout = file == Path::new("-");
    if !is_stdout && file.symlink_metadata().is_ok() {
        return Err(format!("{} already exists: choose another name", file.display()));
    }
    let repository = source.location.open()?.for_volumes();
    let history = kind.filter(selection.history(&repository)?);
    let copy = match is_replicated(&repository, &history, volume)? {
        true => super::replicas::choose(&repository, &history, volume, None)?.0,
        false => find(&history, volume)?,
    };
    let labels = copy.volumes.labels().join(", ");
    note(&printable(&format!("volume {labels}: {}", describe_copy(&history, &copy))));
    if copy.volumes.is_files {
        if is_stdout {
            return Err(
                "this volume was copied as files: name a directory to create for them".into()
            );
        }
        let name = volume.split('/').next().unwrap_or_default();
        extract_files(&repository, &copy, name, file)?;
    } else if is_stdout {
        // A program at the other end of a pipe would take a partial dump for a whole one.
        copy.dump.verify(&repository).map_err(|e| e.to_string())?;
        return write(&repository, copy.dump, std::io::stdout().lock(), file);
    } else {
        write_file(&repository, &copy, file)?;
    }
    match source.output {
        OutputFormat::Text => println!("wrote {}", file.display()),
        OutputFormat::Json => println!(
            "{}",
            serde_json::json!({
                "file": file.to_string_lossy(), "bytes": copy.dump.content_bytes(), "backup": copy.backup.id,
                "created": copy.backup.created, "service": copy.volumes.service,
                "kind": super::kind_of(copy.volumes), "instance": copy.volumes.instance, "names": copy.volumes.names,
            })
        ),
    }
    Ok(())
}
