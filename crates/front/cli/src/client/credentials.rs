//! `synod credential`: manages the credentials with which people and CI log in.

use super::node_http::{self, HedgeFailure, get_hedged};
use super::{ConnectArgs, format_timestamp, leftovers};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use synod_cli_base::note;
use synod_join::credential::{self, Credential};
use synod_join::messages::{
    CANCEL_QUERY, CREDENTIALS_PATH, CredentialInfo, CredentialRevoked, DELETE_USER_PATH,
    IssuedCredential, REVOKE_CREDENTIAL_PATH, UserDeleted,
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
    /// Revoke a credential, and list what its holder could have copied that still works
    Revoke {
        /// The credential's ID
        id: String,
    },
}

fn parse<T: DeserializeOwned>(status: u16, text: String) -> CliResult<T> {
    match (status, text.trim_end()) {
        (200, json) => serde_json::from_str(json).map_err(|e| format!("invalid response: {e}")),
        (401 | 403, reason) => Err(format!("{reason}; this requires the root role")),
        (404, _) => Err("this is a cell's own port. All cells share their users, so pass the node's client port, such as 2379, in --endpoints".into()),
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

/// Returns the endpoint of a member that answers, and the credentials.
async fn list(connect: &ConnectArgs) -> CliResult<(String, Vec<CredentialInfo>)> {
    get_hedged(connect, CREDENTIALS_PATH, parse).await.map_err(HedgeFailure::message)
}

/// Runs `synod user delete`, which ends the user's credentials.
pub(super) async fn delete_user(connect: &ConnectArgs, name: &str) -> CliResult {
    let (endpoint, _) = list(connect).await?;
    let UserDeleted { rotate, error } =
        post(connect, &endpoint, DELETE_USER_PATH, json!(name)).await?;

    let done = format!("user {name} was deleted");
    leftovers::print(connect, json!({ "done": done }), &done, rotate);
    error.map_or(Ok(()), Err)
}

impl CredentialArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let (endpoint, all) = list(connect).await?;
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
                let CredentialRevoked { rotate } =
                    post(connect, &endpoint, &path, json!(id)).await?;

                let done = format!("credential {id} is revoked");
                let Some(rotate) = rotate else {
                    return Err(format!(
                        "{done}, but {endpoint} cannot list what is left to rotate until it is \
                         upgraded: see docs/guides/login.md#after-you-lose-a-laptop"
                    ));
                };
                leftovers::print(connect, json!({ "id": id, "revoked": true }), &done, rotate);
            }
        }
        Ok(())
    }
}
