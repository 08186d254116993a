//! Handlers that return users' key pairs and rotate the secrets from which the pairs are derived.

use crate::api::router::S3Request;
use crate::auth::{audit, identity, sigv4};
use crate::disk::blob_id::random;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, ClusterSecret, KeyPair, WriteBatch};
use http::{Response, StatusCode};
use synod_base::hex;
use synod_http::{Body, respond};
use synod_kv_coordination::txn::mod_revision_eq;

/// Rejects a request whose key pair has been replaced since its signature was checked.
async fn reverify_signature(call: &S3Request) -> S3Result<()> {
    let (key_pair, _) =
        call.ctx.resolve_signer(sigv4::claimed_key(&call.head, &call.query).as_deref()).await?;
    sigv4::verify_request(&call.head, &call.query, &key_pair, synod_clock::now_ms() / 1_000)
        .map(drop)
}

fn json_response(value: &impl serde::Serialize) -> S3Result<Response<Body>> {
    let text = serde_json::to_string(value).map_err(|e| S3Error::internal(e.to_string()))?;
    Ok(respond(StatusCode::OK, "application/json", text))
}

/// `GET /?synod-key=USER`: returns a user's key pair. Requires root.
pub async fn get_user_key(call: &S3Request) -> S3Result<Response<Body>> {
    call.requester.require_root(&call.ctx, "get another user's S3 key pair")?;
    call.ctx.keys.barrier().await?;
    let name = call.query.get("synod-key").unwrap_or_default();
    let (key_pair, _) =
        call.ctx.user_credentials(name, None).await?.ok_or_else(|| identity::no_such_user(name))?;
    // Checked after the secret was read, so that an old pair never obtains a new one.
    reverify_signature(call).await?;
    json_response(&key_pair)
}

/// Returns the keyspace keys of the cluster's key pair and secret, each with a new random value.
pub fn new_secrets() -> [(&'static str, Vec<u8>); 2] {
    let access_key = format!("SYNOD{}", hex(&random::<8>()).to_uppercase());
    let key_pair = KeyPair { access_key, secret_key: hex(&random::<20>()) };
    let secret = ClusterSecret { secret: hex(&random::<32>()) };
    // Serializing records of strings cannot fail.
    [
        (keys::KEY_PAIR_KEY, serde_json::to_vec(&key_pair).unwrap_or_default()),
        (keys::SECRET_KEY, serde_json::to_vec(&secret).unwrap_or_default()),
    ]
}

/// `POST /?synod-rotate`: replaces the cluster's pair and the secret in one transaction. The
/// response has neither, because the caller may be the one who should lose access.
pub async fn rotate(call: &S3Request) -> S3Result<Response<Body>> {
    call.requester.require_root(&call.ctx, "rotate the secrets")?;
    call.ctx.keys.barrier().await?;
    let revision =
        call.ctx.keys.get(keys::KEY_PAIR_KEY.into()).await?.map_or(0, |pair| pair.revision);
    reverify_signature(call).await?;
    let mut change = WriteBatch::default();
    change.conditions.push(mod_revision_eq(keys::KEY_PAIR_KEY, revision));
    change.puts.extend(new_secrets().map(|(key, value)| (key.as_bytes().to_vec(), value)));
    if !call.ctx.keys.commit(change).await? {
        let message = "The cluster's S3 key pair was replaced concurrently; try again.";
        return Err(S3Error::new(StatusCode::CONFLICT, "OperationAborted", message));
    }
    audit::log_rotation(call);
    json_response(&())
}
