//! `synod credential`: manages the credentials with which people and CI log in.

use super::node_http::{self, HedgeFailure, get_hedged};
use super::{ConnectArgs, format_timestamp};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use synod_cli_base::note;
use synod_join::credential::{self, Credential};
use synod_join::messages::{
    CANCEL_QUERY, CREDENTIALS_PATH, CredentialInfo, IssuedCredential, REVOKE_CREDENTIAL_PATH,
};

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

async fn post<T: DeserializeOwned>(
    connect: &ConnectArgs,
    endpoint: &str,
    path: &str,
    body: Value,
) -> CliResult<T> {
    let response = node_http::post(endpoint, path, body, connect.time_limit()).await?;
    let (status, text) = response.ok_or("the request timed out: see `synod credential list`")?;
    parse(status, text)
}

fn print_list(connect: &ConnectArgs, all: Vec<CredentialInfo>) {
    if all.is_empty() && !connect.is_json() {
        note("there are no credentials: `synod credential create NAME` creates one");
    }
    let row =
        |CredentialInfo { id, name, user, expires_ms, created_by, is_user_deleted, .. }| {
            let expiry = if is_user_deleted {
                "ended: user deleted".to_owned()
            } else {
                format_timestamp(expires_ms)
            };
            [id, name, user, expiry, created_by]
        };
    connect.print_list(all, |info| json!(info), ["ID", "NAME", "USER", "EXPIRES", "CREATOR"], row);
}

impl CredentialArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let listed = get_hedged(connect, CREDENTIALS_PATH, parse::<Vec<CredentialInfo>>).await;
        let (endpoint, all) = listed.map_err(HedgeFailure::message)?;
        match self.command {
            CredentialCommand::List => print_list(connect, all),
            CredentialCommand::Create { name, owner, ttl } => {
                let (request, key) = credential::request(name, owner, ttl)?;
                let issued: IssuedCredential =
                    post(connect, &endpoint, CREDENTIALS_PATH, json!(request)).await?;
                let mut entry = json!(issued.info);
                let expiry = format_timestamp(issued.info.expires_ms);
                let new = Credential::new(issued, &key);
                entry["credential"] = new.to_text().into();
                connect.print_raw(entry, new.to_text());
                if !connect.is_json() {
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
                let path = format!("{REVOKE_CREDENTIAL_PATH}?{CANCEL_QUERY}");
                post::<Value>(connect, &endpoint, &path, json!(id)).await?;
                let text = format!("credential {id} is revoked");
                connect.print(json!({ "id": id, "revoked": true }), text);
                if !connect.is_json() {
                    note(
                        "its S3 key pair has ended too. If its holder had the role root, or got a \
                         pair before version 0.6, replace all pairs with `synod object key --rotate`",
                    );
                }
            }
        }
        Ok(())
    }
}
