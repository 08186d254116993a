//! `synod dashboard`: manages the Grafana dashboards that the console draws.

use super::ConnectArgs;
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::Read;
use std::path::{Path, PathBuf};
use synod_api_records::dashboard::{Dashboard, DashboardSummary};
use synod_changes::dashboard_store;
use synod_cli_base::line;

/// Maximum file size. Whitespace in the file does not count towards the size limit of a dashboard.
const FILE_BYTES_MAX: usize = 16 << 20;

/// Arguments of `synod dashboard`.
#[derive(Args)]
pub struct DashboardArgs {
    #[command(subcommand)]
    command: DashboardCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum DashboardCommand {
    /// Store a dashboard in Grafana's JSON format, and list the panels that cannot be drawn
    Import {
        /// JSON file, or - for standard input
        file: PathBuf,
        /// Name to store it under; by default derived from its title
        #[arg(long)]
        name: Option<String>,
        /// Overwrite a dashboard of the same name
        #[arg(long)]
        replace: bool,
    },
    /// List stored and built-in dashboards
    List,
    /// Print a dashboard's JSON
    Export {
        /// Dashboard name
        name: String,
    },
    /// Delete a dashboard
    Remove {
        /// Dashboard name
        name: String,
    },
}

impl DashboardArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        match &self.command {
            DashboardCommand::Import { file, name, replace } => {
                let dashboard =
                    read(file).map_err(|error| format!("{}: {error}", file.display()))?;
                let name = name.clone().unwrap_or_else(|| dashboard.default_name());
                if name.is_empty() {
                    return Err(
                        "cannot derive a name from the dashboard's title; pass --name".into()
                    );
                }
                let client = connect.client().await?;
                connect
                    .in_time(dashboard_store::import(&client, &name, &dashboard, *replace))
                    .await?;
                print_imported(connect, &name, &dashboard);
            }
            DashboardCommand::List => {
                let all = connect.in_time(dashboard_store::list(&connect.client().await?)).await?;
                connect.print_list(
                    all,
                    |one| json!(one),
                    ["NAME", "PANELS", "SOURCE", "TITLE"],
                    row,
                );
            }
            DashboardCommand::Export { name } => {
                let client = connect.client().await?;
                println!(
                    "{:#}",
                    connect.in_time(dashboard_store::get(&client, name)).await?.json()
                );
            }
            DashboardCommand::Remove { name } => {
                let client = connect.client().await?;
                connect.in_time(dashboard_store::remove(&client, name, None)).await?;
            }
        }
        Ok(())
    }
}

/// Reports an import, with the panels that the console cannot draw.
fn print_imported(connect: &ConnectArgs, name: &str, dashboard: &Dashboard) {
    let (summary, unsupported) = (dashboard.summary(name), dashboard.unsupported_panels());

    let mut json = json!(summary);
    json["unsupported"] = json!(unsupported);
    connect.print(json, format!("imported {name}; see /console#dashboards/{name}"));

    if !unsupported.is_empty() && !connect.is_json() {
        line!("{} of {} panels cannot be drawn:", unsupported.len(), summary.panels);
        unsupported.iter().for_each(|panel| line!("  {panel}"));
    }
}

fn read(file: &Path) -> CliResult<Dashboard> {
    let source: Box<dyn Read> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file).map_err(|e| e.to_string())?)
    };
    let mut text = Vec::new();
    source.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut text).map_err(|e| e.to_string())?;
    if text.len() > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20));
    }
    let text = synod_formats::decode_text(&text).map_err(|e| e.to_string())?;
    Dashboard::parse(text.as_bytes()).map_err(|e| e.to_string())
}

fn row(DashboardSummary { name, panels, builtin, title, .. }: DashboardSummary) -> [String; 4] {
    [name, panels.to_string(), if builtin { "built in" } else { "stored" }.into(), title]
}
