//! `synod volume import` and `synod volume export`.

use crate::CliResult;
use clap::Args;
use serde_json::json;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use synod_cli::client::ConnectArgs;
use synod_cli::host;
use synod_cli_base::{note, printable};
use synod_formats::format_bytes;
use synod_jobs_client::JobClient;
use synod_jobs_records::api::Subjects;
use synod_jobs_records::volume_label;
use synod_operations::transfer::{Export, Import};

#[derive(Args)]
pub(super) struct ImportArgs {
    /// Volume to create or replace
    #[arg(value_name = "NAME[/NUMBER]")]
    volume: String,
    /// Directory that nothing writes to, uncompressed tar archive, or - for such an archive on stdin
    source: PathBuf,
    /// Replace the volume if it exists. Its directory is kept as an orphan
    #[arg(long)]
    replace: bool,
    /// Remove this many leading components from the archive's paths, as tar does
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    strip_components: usize,
    /// Node for a new volume [default: the one with the fewest volumes that has room]
    #[arg(long)]
    node: Option<String>,
    /// Application that owns a new volume [default: that of the service that mounts it]
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
}

#[derive(Args)]
pub(super) struct ExportArgs {
    /// Volume to read. Its services are paused briefly, as for a backup
    #[arg(value_name = "NAME[/NUMBER]")]
    volume: String,
    /// Directory to create, tar archive to create if the name ends in .tar, or - for one on stdout
    target: PathBuf,
    /// Read the volume's orphan with this creation time, which `synod volume list` shows
    #[arg(long, value_name = "CREATED")]
    orphan: Option<u64>,
}

/// Asks before a protected environment gets other data, since an import does not pass the job API.
fn confirm_import(connect: &ConnectArgs, volume: &str, application: Option<String>) -> CliResult {
    let subjects = Subjects {
        applications: Vec::from_iter(application),
        volumes: Vec::from_iter(volume.split('/').next().map(str::to_owned)),
        ..Subjects::default()
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))?.block_on(async {
        let jobs = JobClient::new(connect.client().await?);
        connect.await_quorum(jobs.confirm(&subjects)).await?.map_err(|e| e.to_string())
    })
}

impl ImportArgs {
    pub fn run(self, connect: &ConnectArgs) -> CliResult {
        let ImportArgs { volume, source, replace, strip_components, node, application } = self;
        if source == Path::new("-") && io::stdin().is_terminal() {
            return Err("stdin is a terminal: pipe a tar archive into the command".into());
        }

        confirm_import(connect, &volume, application.clone())?;

        let import = Import { volume, source, replace, strip_components, node, application };
        import.run(&host::context(connect))
    }
}

impl ExportArgs {
    pub fn run(self, connect: &ConnectArgs) -> CliResult {
        let ExportArgs { volume, target, orphan } = self;
        let is_stdout = target == Path::new("-");
        if is_stdout && io::stdout().is_terminal() {
            return Err("stdout is a terminal: redirect it, or name a file".into());
        }

        let file = target.display().to_string();
        let (key, bytes) = Export { volume, target, orphan }.run(&host::context(connect))?;

        let report = if connect.is_json() {
            json!({ "volume": key.0, "instance": key.1, "file": file, "bytes": bytes }).to_string()
        } else {
            let label = volume_label(&key);
            printable(&format!("exported {} of {label} to {file}", format_bytes(bytes)))
        };
        if is_stdout {
            note(&report)
        } else {
            println!("{report}")
        }
        Ok(())
    }
}
