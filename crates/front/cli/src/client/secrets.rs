//! `synod secrets`: seals and rotates the cluster's own secrets.

use super::ConnectArgs;
use super::node_http::{HedgeFailure, get_hedged};
use crate::CliResult;
use clap::{Args, Subcommand};
use synod_api_records::sealing::{CONFIRM_HEADER, LOST_KEY, SEALED, SECRETS_PATH};
use synod_cli_base::access::access;
use synod_client::http::text_of;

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
            let timeout = self.connect.time_limit();
            let result = tokio::time::timeout(timeout, rotate(&endpoint, lost_key)).await;
            state = result.map_err(
                |_| "the request timed out: the secrets may or may not have been rotated",
            )??;
            let _ = tokio::time::timeout(timeout, confirm(&self.connect)).await;
            synod_cli_base::note(
                "all earlier login tokens, S3 key pairs and presigned URLs are invalid now; \
                 `synod object key` prints the new S3 key pair",
            );
        }
        self.connect.print_raw(serde_json::json!({ "state": state }), &state);
        Ok(())
    }
}

/// Returns the first endpoint that responds, and the sealing state that it reports.
async fn status(connect: &ConnectArgs) -> CliResult<(String, String)> {
    let accept = |status: u16, text: String| match status {
        200 => Ok(text.trim_end().to_owned()),
        _ => Err(text.trim_end().to_owned()),
    };
    get_hedged(connect, SECRETS_PATH, accept).await.map_err(HedgeFailure::lines)
}

/// Fails unless the cluster is sealed.
pub(super) async fn require_sealed(connect: &ConnectArgs) -> CliResult {
    let (endpoint, state) = status(connect).await?;
    if state == SEALED {
        return Ok(());
    }
    Err(format!(
        "nothing was written: {endpoint} cannot seal the secret ({state}). Set cluster-file \
         or sealing-key-file on every node, then run `synod admin secrets rotate` once"
    ))
}

async fn rotate(endpoint: &str, lost_key: bool) -> CliResult<String> {
    let path =
        if lost_key { format!("{SECRETS_PATH}?{LOST_KEY}") } else { SECRETS_PATH.to_owned() };
    let request =
        access().request(hyper::Method::POST, endpoint, &path).header(CONFIRM_HEADER, "1");
    let response =
        access().exchange(endpoint, request.body(bytes::Bytes::new()), MAX_RESPONSE_BYTES).await;
    let response = response.map_err(|e| e.to_string())?;
    if response.status().is_success() { Ok(text_of(&response)) } else { Err(text_of(&response)) }
}

/// Makes the object storage nodes catch up. Fails in a cluster without object storage.
async fn confirm(connect: &ConnectArgs) -> CliResult {
    crate::object::confirm_rotation(&connect.client().await?).await.map(drop)
}
