//! `synod secrets`: seals and rotates the cluster's own secrets.

use super::ConnectArgs;
use super::node_http::get_hedged;
use crate::CliResult;
use clap::{Args, Subcommand};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use std::time::Duration;
use synod_client::address_of;
use synod_kv_services::sealing::{CONFIRM_HEADER, LOST_KEY, SEALED, SECRETS_PATH};
use synod_supervisor::access::access;

const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Arguments of `synod secrets`.
#[derive(Args)]
pub struct SecretsArgs {
    #[command(subcommand)]
    command: SecretsCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum SecretsCommand {
    /// Print whether the secrets are sealed: sealed, unsealed, no-key or wrong-key
    Status,
    /// Replace and seal all of Synod's internal secrets. Invalidates S3 key pairs and login tokens
    Rotate {
        /// Continue with the node's current sealing file because the original is lost. Secret files
        /// stay unreadable until you write them again
        #[arg(long)]
        lost_key: bool,
    },
}

impl SecretsArgs {
    pub(crate) async fn run(self) -> CliResult {
        let (endpoint, mut state) = status(&self.connect).await?;
        if let SecretsCommand::Rotate { lost_key } = self.command {
            // Send the request to one node only, so a command never rotates twice.
            let timeout = Duration::from_secs(self.connect.timeout);
            let result = tokio::time::timeout(timeout, rotate(&endpoint, lost_key)).await;
            state = result.map_err(
                |_| "the request timed out: the secrets may or may not have been rotated",
            )??;
            let _ = tokio::time::timeout(timeout, confirm(&self.connect)).await;
            synod_supervisor::note(
                "all earlier login tokens, S3 key pairs and presigned URLs are invalid now; \
                 `synod object key` prints the new S3 key pair",
            );
        }
        if self.connect.is_json() {
            println!("{}", serde_json::json!({ "state": state }));
        } else {
            println!("{state}");
        }
        Ok(())
    }
}

/// Returns the first endpoint that responds, and the sealing state that it reports.
async fn status(connect: &ConnectArgs) -> CliResult<(String, String)> {
    let accept = |status: u16, text: String| match status {
        200 => Ok(text.trim_end().to_owned()),
        404 => Err("this node is too old to seal secrets: upgrade it first".to_owned()),
        _ => Err(text.trim_end().to_owned()),
    };
    get_hedged(connect, SECRETS_PATH, accept).await.map_err(|failed| failed.reasons.join("\n"))
}

/// Fails unless the cluster is sealed. An older node would store a secret file in clear text, and a
/// sealed cluster has no such nodes.
pub(super) async fn require_sealed(connect: &ConnectArgs) -> CliResult {
    let (endpoint, state) = status(connect).await?;
    if state == SEALED {
        return Ok(());
    }
    Err(format!(
        "nothing was written: {endpoint} cannot seal the secret ({state}). Set cluster-file \
         or sealing-key-file on every node, then run `synod secrets rotate` once"
    ))
}

async fn rotate(endpoint: &str, lost_key: bool) -> CliResult<String> {
    let stream = access().dial(endpoint, "http/1.1").await.map_err(|e| e.to_string())?;
    let connected = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = connected.map_err(|e| e.to_string())?;
    tokio::spawn(connection);
    let path =
        if lost_key { format!("{SECRETS_PATH}?{LOST_KEY}") } else { SECRETS_PATH.to_owned() };
    let mut request =
        hyper::Request::post(path).header("host", address_of(endpoint)).header(CONFIRM_HEADER, "1");
    if let Some(credentials) = access().header_at(endpoint) {
        request = request.header("authorization", credentials);
    }
    let request = request.body(Empty::<bytes::Bytes>::new()).map_err(|e| e.to_string())?;
    let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
    let succeeded = response.status().is_success();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(|e| e.to_string())?.to_bytes();
    let text = String::from_utf8_lossy(&body).trim_end().to_owned();
    if succeeded { Ok(text) } else { Err(text) }
}

/// Makes the object storage nodes catch up. Fails in a cluster without object storage.
async fn confirm(connect: &ConnectArgs) -> CliResult {
    let client = synod_supervisor::access::connect(&connect.endpoints).await?;
    crate::object::confirm_rotation(&client).await.map(drop)
}
