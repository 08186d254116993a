//! `synod object key`: prints S3 key pairs, and rotates the secrets behind them.

use super::{Store, call_node, cluster_key_pair, shell_variables};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::client::node_http::{HedgeFailure, get_hedged, get_json};
use hyper::Method;
use std::time::Duration;
use synod_client::Client;
use synod_s3_records::KeyPair;
use synod_s3_records::cluster::{NODES, NodeRecord};

/// Prefix of every user's access key.
const USER_KEY_PREFIX: &str = "user-";
/// The access key of `root`, unless it has come with a credential.
const ROOT_KEY: &str = "user-root";
/// Follows the user's name in an access key that ends with a certificate.
const BINDING_SEPARATOR: char = '@';
const OWN_KEY_PATH: &str = "/synod/objects/key";
/// How long a rotation waits for one node to confirm it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the cluster's pair to a caller who may read it, and their own pair to any other user.
pub(super) async fn credentials(connect: &ConnectArgs, client: &Client) -> CliResult<KeyPair> {
    match client.get(synod_s3_records::records::KEY_PAIR_KEY).await {
        Err(error) if crate::client::routes::is_denied(&error) => {
            get_json(connect, OWN_KEY_PATH).await
        }
        found => synod_operations::objects::parse_key_pair(found),
    }
}

/// Runs the command.
pub(super) async fn run(
    store: &Store<'_>,
    user: Option<&str>,
    rotates: bool,
    one_per_line: bool,
) -> CliResult {
    let rotated = if rotates { Some(rotate(store).await?) } else { None };
    let own = personal_pair(store.connect).await?;
    let pair = match (user, &own) {
        (None, None) => rotated.as_ref().unwrap_or(&store.key_pair),
        (None, Some(own)) => own,
        (Some(user), Some(own)) if is_pair_of(own, user) => own,
        (Some(user), _) => {
            &store.call::<KeyPair>(Method::GET, "/", ("synod-key", user), &[]).await?
        }
    };

    if pair.access_key.starts_with(USER_KEY_PREFIX) && pair.access_key.contains(BINDING_SEPARATOR) {
        synod_cli_base::note(
            "this key pair ends with your credential. Give an application a user of its own, whose \
             pair root gets with `synod object key USER`",
        );
    }
    let separator = if one_per_line { "\nAWS_SECRET" } else { " AWS_SECRET" };
    let text = shell_variables(pair).replacen(" AWS_SECRET", separator, 1);
    store.connect.print_raw(serde_json::json!(pair), text);
    Ok(())
}

/// Returns the pair that ends with the caller's access. That is `None` for those who stand for the
/// cluster itself: anybody while it has no users, and `root` with its password or the cluster file.
async fn personal_pair(connect: &ConnectArgs) -> CliResult<Option<KeyPair>> {
    let accept = |status: u16, text: String| match status {
        200 => serde_json::from_str::<KeyPair>(&text).map(Some).map_err(|e| e.to_string()),
        400 => Ok(None),
        _ => Err(text.trim_end().to_owned()),
    };

    let (_, pair) = get_hedged(connect, OWN_KEY_PATH, accept).await.map_err(HedgeFailure::lines)?;
    Ok(pair.filter(|pair| pair.access_key != ROOT_KEY))
}

fn is_pair_of(pair: &KeyPair, user: &str) -> bool {
    let name = pair.access_key.split(BINDING_SEPARATOR).next().unwrap_or_default();
    name.strip_prefix(USER_KEY_PREFIX) == Some(&synod_s3_records::signing::encode(user))
}

/// Replaces the secrets, and returns the cluster's new pair.
async fn rotate(store: &Store<'_>) -> CliResult<KeyPair> {
    let () = store.call(Method::POST, "/", ("synod-rotate", ""), &[]).await?;
    let new_pair = confirm_rotation(&store.client).await?;
    synod_cli_base::note("all earlier S3 key pairs and presigned URLs are invalid now");
    Ok(new_pair)
}

/// Presents the cluster's new key pair to every node, and returns the pair.
pub(crate) async fn confirm_rotation(client: &Client) -> CliResult<KeyPair> {
    let new_pair = cluster_key_pair(client).await?;
    // A node catches up when it sees an unknown access key, and then rejects the old pair. An
    // unresponsive node must catch up anyway before it serves objects again.
    for (_, node) in client.list(NODES).await.map_err(|e| e.to_string())? {
        if let Some(node) = synod_facts::if_readable::<NodeRecord>(&node) {
            let confirm = call_node(
                synod_cli_base::access::access(),
                &new_pair,
                &node.url,
                &Method::GET,
                "/",
                ("max-buckets", "1"),
                &[],
            );
            let _ = tokio::time::timeout(CONFIRM_TIMEOUT, confirm).await;
        }
    }
    Ok(new_pair)
}
