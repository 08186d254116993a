//! `synod credential`: manages the credentials with which people and CI log in.

use super::node_http::get_hedged;
use super::{ConnectArgs, table, unreachable_message};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};
use synod_join::credential::{self, Credential};
use synod_join::messages::{
    CREDENTIALS_PATH, CredentialInfo, IssuedCredential, REVOKE_CREDENTIAL_PATH,
};
use synod_supervisor::access::access;
use synod_supervisor::{line, note};

/// Arguments of `synod credential`.
#[derive(Args)]
pub struct CredentialArgs {
    #[command(subcommand)]
    command: CredentialCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum CredentialCommand {
    /// Create a credential for SYNOD_CREDENTIAL or `synod login -`, and print it
    Create {
        /// Who will hold it, such as ci or ann@laptop
        name: String,
        /// User whose permissions it has [default: you]
        #[arg(long = "for", value_name = "USER")]
        owner: Option<String>,
        /// Time for which it is valid, such as 12h or 30d
        #[arg(long, default_value = "365d", value_parser = humantime::parse_duration, value_name = "DURATION")]
        ttl: Duration,
    },
    /// List the credentials, without their secrets
    List,
    /// Revoke a credential
    Revoke {
        /// The credential's ID
        id: String,
    },
}

fn parse<T: DeserializeOwned>(status: u16, text: String) -> CliResult<T> {
    match (status, text.trim_end()) {
        (200, json) => serde_json::from_str(json).map_err(|e| format!("invalid response: {e}")),
        (401 | 403, reason) => Err(format!("{reason}; this requires the root role")),
        (404 | 501, _) | (400, "unknown method") => {
            Err("this node is too old for credentials: upgrade it first".to_owned())
        }
        (_, reason) => Err(reason.to_owned()),
    }
}

/// Sends a change to one node only, so that it is never applied twice.
async fn post<T: DeserializeOwned>(
    connect: &ConnectArgs,
    endpoint: &str,
    path: &str,
    body: Value,
) -> CliResult<T> {
    let (body, timeout) = (body.to_string(), Duration::from_secs(connect.timeout));
    let response =
        tokio::time::timeout(timeout, access().post(endpoint, path, body.as_bytes())).await;
    let response = response.map_err(|_| "the request timed out: see `synod credential list`")?;
    let (status, _, text) = response.map_err(|e| format!("{endpoint}: {e}"))?;
    parse(status, String::from_utf8_lossy(&text).into_owned())
}

fn format_expiry(info: &CredentialInfo) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(info.expires_ms))
        .to_string()
}

fn print_list(connect: &ConnectArgs, all: Vec<CredentialInfo>) {
    if connect.is_json() {
        return all.iter().for_each(|info| println!("{}", json!(info)));
    }
    if all.is_empty() {
        note("there are no credentials: `synod credential create NAME` creates one");
    }
    let row = |info: CredentialInfo| {
        let expiry = format_expiry(&info);
        [info.id, info.name, info.user, expiry, info.created_by]
    };
    let rows: Vec<_> = all.into_iter().map(row).collect();
    table::print(["ID", "NAME", "USER", "EXPIRES", "CREATOR"], &rows);
}

impl CredentialArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let listed = get_hedged(connect, CREDENTIALS_PATH, parse::<Vec<CredentialInfo>>).await;
        let (endpoint, all) = listed.map_err(|failed| match failed.all_responded {
            true => failed.reasons.join("\n"),
            false => unreachable_message(&failed.reasons),
        })?;
        match self.command {
            CredentialCommand::List => print_list(connect, all),
            CredentialCommand::Create { name, owner, ttl } => {
                let (request, key) = credential::request(name, owner, ttl)?;
                let issued: IssuedCredential =
                    post(connect, &endpoint, CREDENTIALS_PATH, json!(request)).await?;
                let (mut entry, expiry) = (json!(issued.info), format_expiry(&issued.info));
                let new = Credential::new(issued, &key);
                if connect.is_json() {
                    entry["credential"] = new.to_text().into();
                    println!("{entry}");
                } else {
                    println!("{}", new.to_text());
                    note(&format!(
                        "keep this secret: it acts as {} until {expiry}, or until {}",
                        new.user,
                        synod_advice::credential_revoke(&new.id)
                    ));
                }
            }
            CredentialCommand::Revoke { id } => {
                // Also accept the credential itself, and keep it out of messages and the audit log.
                let id = Credential::parse(&id).map_or(id, |whole| whole.id);
                post::<Value>(connect, &endpoint, REVOKE_CREDENTIAL_PATH, json!(id)).await?;
                match connect.is_json() {
                    true => println!("{}", json!({ "id": id, "revoked": true })),
                    false => line!("credential {id} is revoked"),
                }
            }
        }
        Ok(())
    }
}
