//! `synod join-token`: manages the tokens with which machines and workers join, and revokes workers.

use super::node_http::{self, HedgeFailure, get_hedged};
use super::{ConnectArgs, format_timestamp};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::time::Duration;
use synod_cli_base::note;
use synod_jobs_client::now_ms;
use synod_join::messages::{
    NewToken, REVOKE_PATH, Revocation, TOKENS_PATH, TokenInfo, TokenRequest, TokenScope,
};

/// Arguments of `synod join-token`.
#[derive(Args)]
pub struct JoinTokenArgs {
    #[command(subcommand)]
    command: JoinTokenCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum JoinTokenCommand {
    /// Create a token for `synod worker --join` or `synod join`, and print it
    Create {
        /// Time for which the token is valid, such as 30m or 7d
        #[arg(long, default_value = "1h", value_parser = humantime::parse_duration, value_name = "DURATION")]
        ttl: Duration,
        /// Number of workers or machines that may join with it
        #[arg(long, default_value_t = 1, value_name = "COUNT")]
        uses: u32,
        /// Host names or addresses that a worker may advertise, besides the address it connects from
        #[arg(long, value_delimiter = ',', value_name = "HOSTS")]
        hosts: Vec<String>,
        /// Also let the workers hold objects, which lets them read the stored data of all objects
        #[arg(long)]
        storage: bool,
        /// Admit whole machines, with `synod join`. While the cluster has fewer than three voters,
        /// such a token grants full access to it
        #[arg(long, conflicts_with = "storage")]
        machines: bool,
    },
    /// List the tokens, without their secrets
    List,
    /// Revoke a token. The workers that have joined with it stay
    Revoke {
        /// The token's ID
        id: String,
    },
}

fn check_response(status: u16, text: String) -> CliResult<String> {
    match status {
        200 => Ok(text),
        401 | 403 => Err(format!("{}; this requires the root role", text.trim_end())),
        _ => Err(text.trim_end().to_owned()),
    }
}

/// Returns the first endpoint that answers, and its list of tokens.
async fn fetch_tokens(connect: &ConnectArgs) -> CliResult<(String, String)> {
    get_hedged(connect, TOKENS_PATH, check_response).await.map_err(HedgeFailure::lines)
}

async fn post(connect: &ConnectArgs, path: &str, body: Value) -> CliResult<String> {
    let (endpoint, _) = fetch_tokens(connect).await?;
    let response = node_http::post(&endpoint, path, body, connect.time_limit()).await?;
    let (status, text) =
        response.ok_or("the request timed out: the change may or may not have been applied")?;
    check_response(status, text)
}

impl JoinTokenArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        match self.command {
            JoinTokenCommand::Create { ttl, uses, hosts, storage, machines } => {
                let request = TokenRequest { ttl_s: ttl.as_secs(), uses, hosts, storage, machines };
                create(connect, request).await
            }
            JoinTokenCommand::List => list(connect).await,
            JoinTokenCommand::Revoke { id } => {
                // Also accept a full token, whose ID is between the dots.
                let id = id.split('.').nth(1).unwrap_or(&id);
                revoke(connect, Revocation::Token(id.to_owned())).await
            }
        }
    }
}

async fn create(connect: &ConnectArgs, request: TokenRequest) -> CliResult {
    let text = post(connect, TOKENS_PATH, json!(request)).await?;
    let new: NewToken = serde_json::from_str(&text).map_err(|e| e.to_string())?;
    connect.print(json!(new), &new.token);
    if connect.is_json() {
        return Ok(());
    }
    let uses = new.info.uses;
    let end = format_timestamp(new.info.expires_ms);
    let (noun, command) = match new.info.scope.is_worker() {
        true => ("worker", "synod worker --join TOKEN"),
        false => ("machine", "synod join TOKEN"),
    };
    let plural = if uses == 1 { "" } else { "s" };
    note(&format!(
        "{uses} {noun}{plural} can join with this token until {end}, by running `{command}`"
    ));
    if new.info.scope == TokenScope::Member {
        note("keep the token secret: a machine that joins with it can get the cluster file");
    }
    Ok(())
}

async fn list(connect: &ConnectArgs) -> CliResult {
    let (_, text) = fetch_tokens(connect).await?;
    let tokens: Vec<TokenInfo> = serde_json::from_str(&text).map_err(|e| e.to_string())?;
    if tokens.is_empty() {
        connect.print_hint("no join tokens found; create one with `synod admin join-token create`");
    }
    let state = |token: &TokenInfo| token.problem(now_ms()).unwrap_or("valid").to_owned();
    let json = |token: TokenInfo| {
        let mut entry = json!(token);
        entry["state"] = state(&token).into();
        entry
    };
    let row = |token: TokenInfo| {
        let used = format!("{} of {}", token.used, token.uses);
        let end = format_timestamp(token.expires_ms);
        let role = match token.scope {
            TokenScope::Worker if token.storage => "jobs, storage",
            TokenScope::Worker => "jobs",
            TokenScope::Machine => "machines",
            TokenScope::Member => "machines, voters",
        };
        let state = state(&token);
        let hosts = token.hosts.join(",");
        [token.id, state, used, end, role.into(), token.created_by, hosts]
    };
    let headings = ["id", "state", "used", "expires", "for", "creator", "hosts"];
    connect.print_list(tokens, json, headings, row);
    Ok(())
}

/// Revokes a token or a worker.
pub(crate) async fn revoke(connect: &ConnectArgs, revocation: Revocation) -> CliResult {
    post(connect, REVOKE_PATH, json!(revocation)).await?;
    let (kind, field, name) = match &revocation {
        Revocation::Token(id) => ("token", "id", id),
        Revocation::Worker(name) => ("worker", "node", name),
    };
    connect.print(json!({ field: name, "revoked": true }), format!("{kind} {name} is revoked"));
    Ok(())
}
