//! `synod backup dump`: writes one volume's dump to a file, or its files to a directory, without a cluster.

use crate::{CliResult, KindArg, SelectionArgs, SourceArgs};
use clap::Args;
use std::path::{Path, PathBuf};
use synod_cli::client::OutputFormat;
use synod_cli::host;
use synod_cli_base::{note, printable};
use synod_operations::dump::{choose, extract_files, write, write_file};
use synod_operations::summary::{describe_copy, kind_of};
use synod_operations::{Backups, of_kind, read_history};

#[derive(Args)]
pub(super) struct DumpArgs {
    /// Volume or host path, as shown by `synod backup list --output json`; the default instance is 0, or the primary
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

pub(super) fn run(DumpArgs { volume, file, source, selection, kind }: &DumpArgs) -> CliResult {
    let is_stdout = file == Path::new("-");
    if !is_stdout && file.symlink_metadata().is_ok() {
        return Err(format!("{} already exists: choose another name", file.display()));
    }
    let repository = source.location.open()?.for_volumes();
    let context = &host::without_cluster(source.output);
    let history = of_kind(read_history(context, &repository, selection.get())?, kind.get());
    let copy = choose(context, &repository, &history, volume)?;
    let labels = copy.volumes.labels().join(", ");
    note(&printable(&format!("volume {labels}: {}", describe_copy(&history, &copy))));
    if copy.volumes.is_files {
        if is_stdout {
            return Err(
                "this volume was copied as files: name a directory to create for them".into()
            );
        }
        let name = volume.split('/').next().unwrap_or_default();
        extract_files(context, &repository, &copy, name, file)?;
    } else if is_stdout {
        // A program at the other end of a pipe would take a partial dump for a whole one.
        copy.dump.verify(&repository).map_err(|e| e.to_string())?;
        return write(context, &repository, copy.dump, std::io::stdout().lock(), file);
    } else {
        write_file(context, &repository, &copy, file)?;
    }
    match source.output {
        OutputFormat::Text => println!("wrote {}", file.display()),
        OutputFormat::Json => println!(
            "{}",
            serde_json::json!({
                "file": file.to_string_lossy(), "bytes": copy.dump.content_bytes(), "backup": copy.backup.id,
                "created": copy.backup.created, "service": copy.volumes.service,
                "kind": kind_of(copy.volumes), "instance": copy.volumes.instance, "names": copy.volumes.names,
            })
        ),
    }
    Ok(())
}
