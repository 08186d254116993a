//! The subcommands of `synod console`, which concern its public host.

use super::host::HostArgs;
use crate::CliResult;
use crate::client::node_http::{self, HedgeFailure, get_hedged};
use crate::client::{ConnectArgs, format_timestamp};
use clap::Subcommand;
use qrcodegen::{QrCode, QrCodeEcc};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::time::Duration;
use synod_api_records::console::{
    END_PATH, LINK_PATH, Link, LinkRequest, STATUS_PATH, SessionInfo, Status,
};
use synod_cli_base::note;

/// The light border that scanners need around a QR code, in modules.
const QUIET_ZONE: i32 = 4;

#[derive(Subcommand)]
pub(super) enum ConsoleCommand {
    /// Serve the console at a host name by HTTPS, so that links in alerts open on a phone
    Host(HostArgs),
    /// Print a link and a QR code that sign one browser in at that host, as you
    Link {
        /// Page to open afterwards, such as incidents
        page: Option<String>,
        /// Time until the session ends, at most 90d. It never outlasts your credential
        #[arg(long, default_value = "30d", value_parser = humantime::parse_duration, value_name = "DURATION")]
        ttl: Duration,
    },
    /// List and end the sessions at that host
    #[command(subcommand)]
    Session(SessionCommand),
}

#[derive(Subcommand)]
pub(super) enum SessionCommand {
    /// List your sessions and unused links, or everybody's if you have the root role
    List,
    /// End a session, or withdraw a link
    End {
        /// The session's ID
        id: String,
    },
}

fn parse<T: DeserializeOwned>(status: u16, text: String) -> CliResult<T> {
    match status {
        200 => serde_json::from_str(&text).map_err(|e| format!("invalid response: {e}")),
        _ => Err(text.trim_end().to_owned()),
    }
}

/// A node that has a quorum, and what it has said.
pub(super) struct ConsoleApi<'a> {
    connect: &'a ConnectArgs,
    endpoint: String,
    pub status: Status,
}

impl ConsoleApi<'_> {
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: Value) -> CliResult<T> {
        match node_http::post(&self.endpoint, path, body, self.connect.time_limit()).await? {
            Some((403, _)) => Err("permission denied: this requires the root role".into()),
            Some((status, text)) => parse(status, text),
            None => Err("the request timed out, and may or may not have taken effect".into()),
        }
    }
}

/// Draws two rows of modules in each line, black on white whatever the terminal's colours are.
fn draw(code: &QrCode) -> String {
    let span = -QUIET_ZONE..code.size() + QUIET_ZONE;
    let mut text = String::new();
    for y in span.clone().step_by(2) {
        text += "\x1b[38;5;16;48;5;231m";
        text.extend(span.clone().map(|x| {
            match (code.get_module(x, y), code.get_module(x, y + 1)) {
                (true, true) => '█',
                (true, false) => '▀',
                (false, true) => '▄',
                (false, false) => ' ',
            }
        }));
        text += "\x1b[0m\n";
    }
    text
}

fn print_link(connect: &ConnectArgs, link: &Link) {
    if !connect.is_json()
        && std::io::stdout().is_terminal()
        && let Ok(code) = QrCode::encode_text(&link.url, QrCodeEcc::Low)
    {
        print!("{}", draw(&code));
    }
    connect.print(json!(link), &link.url);
    note(&format!(
        "this link works once, within five minutes. Whoever uses it acts as {} until {}",
        link.user,
        format_timestamp(link.session_expires_ms)
    ));
}

fn print_sessions(connect: &ConnectArgs, all: Vec<SessionInfo>) {
    if all.is_empty() {
        return connect.print_hint("nobody is signed in: `synod console link` prints a link");
    }
    let row = |one: SessionInfo| {
        let agent = if one.is_link { "(an unused link)".into() } else { one.agent };
        let [created, expires] = [one.created_ms, one.expires_ms].map(format_timestamp);
        [one.id, one.user, created, expires, one.address, agent]
    };
    let headings = ["ID", "USER", "CREATED", "EXPIRES", "ADDRESS", "BROWSER"];
    connect.print_list(all, |one| json!(one), headings, row);
}

impl ConsoleCommand {
    pub async fn run(self, connect: &ConnectArgs) -> CliResult {
        // A learner or a node that is cut off would list old sessions, and could end none.
        let path = format!("{STATUS_PATH}?quorum=true");
        let found = get_hedged(connect, &path, parse::<Status>).await;
        let (endpoint, status) = found.map_err(HedgeFailure::message)?;
        let api = ConsoleApi { connect, endpoint, status };
        match self {
            ConsoleCommand::Host(args) => args.run(&api, connect).await?,
            ConsoleCommand::Link { page, ttl } => {
                let request = LinkRequest { ttl_s: ttl.as_secs() };
                let mut link: Link = api.post(LINK_PATH, json!(request)).await?;
                link.url.extend(page.map(|page| format!("/{}", page.trim_start_matches('#'))));
                print_link(connect, &link);
            }
            ConsoleCommand::Session(SessionCommand::List) => {
                print_sessions(connect, api.status.sessions);
            }
            ConsoleCommand::Session(SessionCommand::End { id }) => {
                let ended: Value = api.post(END_PATH, json!(id)).await?;
                connect.print(ended, format!("session {id} has ended"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_has_its_border_and_its_finder_patterns() {
        let text = draw(&QrCode::encode_text("a", QrCodeEcc::Low).unwrap());
        let lines = Vec::from_iter(text.lines());
        assert_eq!(lines.len(), 15);
        assert!(
            lines[2].contains("m    █▀▀▀▀▀█") && lines[2].contains("█▀▀▀▀▀█    \x1b"),
            "{text}"
        );
    }
}
