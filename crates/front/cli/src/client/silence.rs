//! `synod silence`: holds back notifications for a time.

use super::notify::{Node, check_status, parse};
use super::{ConnectArgs, format_timestamp};
use crate::CliResult;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;
use std::time::Duration;
use synod_cli_base::note;
use synod_notify::api::{
    SILENCE_ADD_PATH, SILENCE_REMOVE_PATH, SILENCES_PATH, SilenceRequest, SilenceResponse,
};
use synod_notify::{Matchers, Silence};

/// Arguments of `synod silence`.
#[derive(Args)]
pub struct SilenceArgs {
    #[command(subcommand)]
    command: SilenceCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum SilenceCommand {
    /// Hold back the notifications that match all of the given options
    Add(AddArgs),
    /// List the active silences
    List,
    /// End a silence now
    Remove {
        /// ID of the silence, as `synod monitor silence list` shows it
        id: String,
    },
}

#[derive(Args)]
#[command(group(ArgGroup::new("subject").required(true).multiple(true)))]
struct AddArgs {
    /// Application whose problems are silenced
    #[arg(long, value_name = "NAME", group = "subject")]
    application: Option<String>,
    /// Service or scheduled job, such as shop/web
    #[arg(long, value_name = "NAME", group = "subject")]
    service: Option<String>,
    /// Member or worker
    #[arg(long, value_name = "NAME", group = "subject")]
    machine: Option<String>,
    /// Name of an alert, or a cause such as 'crash loop' or 'node down'
    #[arg(long, value_name = "NAME", group = "subject")]
    alert: Option<String>,
    /// How long the silence lasts, such as 30m or 2d
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Reason for the silence
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

fn print_list(connect: &ConnectArgs, silences: Vec<Silence>) {
    if silences.is_empty() && !connect.is_json() {
        note("there are no silences");
    }
    let row = |Silence { id, matchers, until_ms, author, comment, .. }| {
        [id, matchers.to_string(), format_timestamp(until_ms), author, comment]
    };
    let headings = ["ID", "SILENCES", "UNTIL", "AUTHOR", "COMMENT"];
    connect.print_list(silences, |silence| json!(silence), headings, row);
}

impl SilenceArgs {
    pub(crate) async fn run(self) -> CliResult {
        let (node, list) = Node::list(&self.connect, SILENCES_PATH, check_status).await?;
        let (response, summary) = match self.command {
            SilenceCommand::List => {
                print_list(&self.connect, parse(&list)?);
                return Ok(());
            }
            SilenceCommand::Add(args) => {
                let AddArgs { application, service, machine, alert, duration, comment } = args;
                let request = SilenceRequest {
                    matchers: Matchers { application, service, machine, alert },
                    duration_s: duration.as_secs(),
                    comment: comment.unwrap_or_default(),
                    author: std::env::var("USER").unwrap_or_default(),
                };
                let response = node.post(SILENCE_ADD_PATH, json!(request)).await?;
                let SilenceResponse { silence, warnings } = parse(&response)?;
                warnings.iter().for_each(|warning| note(warning));
                let Silence { id, matchers, until_ms, .. } = silence;
                (
                    response,
                    format!("{id}: silences {matchers} until {}", format_timestamp(until_ms)),
                )
            }
            SilenceCommand::Remove { id } => (
                node.post(SILENCE_REMOVE_PATH, json!({ "id": id })).await?,
                format!("{id}: removed"),
            ),
        };
        self.connect.print(response, summary);
        Ok(())
    }
}
