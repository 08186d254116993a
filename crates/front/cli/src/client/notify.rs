//! `synod notify`: manages the chats, pagers, mailboxes and webhooks that are told about incidents.

use super::ConnectArgs;
use super::node_http::{self, HedgeFailure, get_hedged};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::time::Duration;
use synod_cli_base::note;
use synod_notify::Format;
use synod_notify::api::{
    ADD_PATH, AddRequest, AddResponse, RECEIVERS_PATH, REMOVE_PATH, ReceiverInfo, SEND_TIMEOUT_S,
    TEST_PATH,
};

/// Arguments of `synod notify`.
#[derive(Args)]
pub struct NotifyArgs {
    #[command(subcommand)]
    command: NotifyCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum NotifyCommand {
    /// Send a test message to a chat, pager, mailbox or webhook, and add it as a receiver if that succeeds
    Add {
        /// Name of the receiver, such as ops
        name: String,
        /// URL that takes the messages; for mail, `smtp://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS`.
        /// It is a secret, and is never shown again [default: read it from stdin]
        url: Option<String>,
        /// slack (also for Mattermost and Rocket.Chat), discord, teams, telegram, ntfy, dingtalk,
        /// feishu (also for Lark), wecom, pagerduty, webhook, mail, or heartbeat for a monitor that notices missing requests [default: by the URL's host, or else webhook]
        #[arg(long, value_name = "FORMAT")]
        format: Option<Format>,
        /// Send only this application's incidents and output [default: those of the cluster and of all
        /// applications]
        #[arg(long, value_name = "NAME")]
        application: Option<String>,
        /// Address of the console for the links in messages, such as that of a reverse proxy
        /// [default: the sending node's, unless it has a cluster file or takes client certificates]
        #[arg(long, value_name = "URL")]
        console_url: Option<String>,
        /// Period of a heartbeat [default: 1m]
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        every: Option<Duration>,
        /// Also send a report now and each Monday: what the loss of a machine would do, forecasts,
        /// availability and tested backups
        #[arg(long)]
        weekly: bool,
        /// Add the receiver without sending a test message
        #[arg(long)]
        no_test: bool,
    },
    /// List the receivers, and whether their messages are delivered
    List,
    /// Send a test message to a receiver
    Test {
        /// Name of the receiver
        name: String,
    },
    /// Remove a receiver
    Remove {
        /// Name of the receiver
        name: String,
    },
}

/// Turns a response into its text, or into an error.
pub(crate) type CheckFn = fn(u16, String) -> CliResult<String>;

pub(crate) fn check_status(status: u16, text: String) -> CliResult<String> {
    match status {
        200 => Ok(text),
        _ => Err(text.trim_end().to_owned()),
    }
}

fn check_response(status: u16, text: String) -> CliResult<String> {
    match status {
        401 | 403 => Err(format!("{}; this requires the root role", text.trim_end())),
        _ => check_status(status, text),
    }
}

pub(crate) fn parse<T: serde::de::DeserializeOwned>(text: &str) -> CliResult<T> {
    serde_json::from_str(text).map_err(|e| format!("invalid response from the node: {e}"))
}

/// The node that has answered first. Changes go to it alone, so that none is made twice.
pub(crate) struct Node<'a> {
    connect: &'a ConnectArgs,
    endpoint: String,
    check: CheckFn,
}

impl<'a> Node<'a> {
    /// Gets a list, and returns it with the node that has sent it.
    pub(crate) async fn list(
        connect: &'a ConnectArgs,
        path: &str,
        check: CheckFn,
    ) -> CliResult<(Node<'a>, String)> {
        let (endpoint, list) =
            get_hedged(connect, path, check).await.map_err(HedgeFailure::message)?;
        Ok((Node { connect, endpoint, check }, list))
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> CliResult<String> {
        let timeout = Duration::from_secs(self.connect.timeout.saturating_add(SEND_TIMEOUT_S));
        let response = node_http::post(&self.endpoint, path, body, timeout).await?;
        let (status, text) = response.ok_or("the request timed out: `list` shows its effect")?;
        (self.check)(status, text)
    }
}

/// Reads the URL from stdin, which keeps it out of the shell's history and the process list.
fn read_url() -> CliResult<String> {
    if std::io::stdin().is_terminal() {
        eprint!("URL: ");
    }
    synod_cli_base::input::read_line().map_err(|e| format!("cannot read the URL: {e}"))
}

fn print_list(connect: &ConnectArgs, receivers: Vec<ReceiverInfo>) {
    if receivers.is_empty() && !connect.is_json() {
        note("there are no receivers: `synod notify add NAME URL` adds one");
    }
    let row = |ReceiverInfo { name, format, host, application, firing, error, .. }| {
        [
            name,
            format.map_or("-".into(), |format: Format| format.to_string()),
            host.unwrap_or_else(|| "-".into()),
            application.unwrap_or_else(|| "(all)".into()),
            firing.len().to_string(),
            error.map_or("ok".into(), |error| format!("failing: {error}")),
        ]
    };
    let headings = ["NAME", "FORMAT", "HOST", "APPLICATION", "FIRING", "DELIVERY"];
    connect.print_list(receivers, |receiver| json!(receiver), headings, row);
}

impl NotifyArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let (node, list) = Node::list(connect, RECEIVERS_PATH, check_response).await?;
        let (response, summary) = match self.command {
            NotifyCommand::List => {
                print_list(connect, parse(&list)?);
                return Ok(());
            }
            NotifyCommand::Add {
                name,
                url,
                format,
                application,
                console_url,
                every,
                weekly,
                no_test,
            } => {
                synod_notify::validate_name(&name)?;
                let url = url.filter(|url| url != "-").map_or_else(read_url, Ok)?.trim().to_owned();
                let period_s = every.map(|period| period.as_secs());
                let skip_test = no_test;
                let request = AddRequest {
                    name,
                    url,
                    format,
                    application,
                    console_url,
                    period_s,
                    weekly,
                    skip_test,
                };
                let response = node.post(ADD_PATH, json!(request)).await?;
                let AddResponse { receiver, added, warnings } = parse(&response)?;
                warnings.iter().for_each(|warning| note(warning));
                let outcome = match (added, no_test) {
                    (false, _) => "unchanged",
                    (true, true) => "added",
                    (true, false) => "added, and a test message was delivered",
                };
                (response, format!("{}: {outcome}", receiver.name))
            }
            NotifyCommand::Test { name } => {
                let response = node.post(TEST_PATH, json!({ "name": name })).await?;
                (response, format!("{name}: a test message was delivered"))
            }
            NotifyCommand::Remove { name } => {
                let response = node.post(REMOVE_PATH, json!({ "name": name })).await?;
                (response, format!("{name}: removed"))
            }
        };
        connect.print(response, summary);
        Ok(())
    }
}
