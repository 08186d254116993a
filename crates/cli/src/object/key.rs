//! `synod object key`: prints S3 key pairs, and rotates the secrets behind them.

use super::{call, call_node, cluster_key_pair, shell_variables, user_key_pair};
use crate::CliResult;
use crate::client::node_http::get_hedged;
use crate::client::{ConnectArgs, OutputFormat};
use hyper::Method;
use std::time::Duration;
use synod_client::Client;
use synod_s3::{KeyPair, NODES, NodeRecord};

/// Prefix of every user's access key.
const USER_KEY_PREFIX: &str = "user-";
/// How long a rotation waits for one node to confirm it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the cluster's pair to a caller who may read it, and their own pair to any other user.
pub(super) async fn credentials(connect: &ConnectArgs, client: &Client) -> CliResult<KeyPair> {
    match client.get(synod_s3::KEY_PAIR_KEY).await {
        Err(error) if crate::client::routes::is_denied(&error) => own_key_pair(connect).await,
        found => super::parse_key_pair(found),
    }
}

async fn own_key_pair(connect: &ConnectArgs) -> CliResult<KeyPair> {
    let accept = |status: u16, text: String| match status {
        200 => serde_json::from_str(&text).map_err(|e| e.to_string()),
        _ => Err(text.trim_end().to_owned()),
    };
    let result = get_hedged(connect, "/synod/objects/key", accept).await;
    result.map(|(_, pair)| pair).map_err(|failed| failed.reasons.join("\n"))
}

/// Runs the command. `caller` is the result of [`credentials`].
pub(super) async fn run(
    connect: &ConnectArgs,
    client: &Client,
    caller: KeyPair,
    name: Option<&str>,
    should_rotate: bool,
    one_per_line: bool,
) -> CliResult {
    let pair = match name {
        _ if should_rotate => rotate(client, &caller).await?,
        Some(name) if !is_pair_of(&caller, name) => user_key_pair(client, &caller, name).await?,
        _ => caller,
    };
    match connect.output {
        OutputFormat::Json => println!("{}", serde_json::json!(pair)),
        OutputFormat::Text if one_per_line => {
            println!("{}", shell_variables(&pair).replacen(" AWS_SECRET", "\nAWS_SECRET", 1));
        }
        OutputFormat::Text => println!("{}", shell_variables(&pair)),
    }
    Ok(())
}

fn is_pair_of(pair: &KeyPair, user: &str) -> bool {
    pair.access_key.strip_prefix(USER_KEY_PREFIX) == Some(&synod_s3::encode_name(user))
}

/// Replaces the secrets, and returns the cluster's new pair.
async fn rotate(client: &Client, caller: &KeyPair) -> CliResult<KeyPair> {
    let () = call(client, caller, &Method::POST, "/", ("synod-rotate", "")).await?;
    let new_pair = confirm_rotation(client).await?;
    synod_supervisor::note("all earlier S3 key pairs and presigned URLs are invalid now");
    Ok(new_pair)
}

/// Presents the cluster's new key pair to every node, and returns the pair.
pub(crate) async fn confirm_rotation(client: &Client) -> CliResult<KeyPair> {
    let new_pair = cluster_key_pair(client).await?;
    // A node catches up when it sees an unknown access key, and then rejects the old pair. An
    // unresponsive node must catch up anyway before it serves objects again.
    for (_, node) in client.list(NODES).await.map_err(|e| e.to_string())? {
        if let Ok(node) = serde_json::from_slice::<NodeRecord>(&node) {
            let confirm =
                call_node(&new_pair, &node.url, &Method::GET, "/", ("max-buckets", "1"), &[]);
            let _ = tokio::time::timeout(CONFIRM_TIMEOUT, confirm).await;
        }
    }
    Ok(new_pair)
}
