//! The requests that hand out users' key pairs and rotate the secrets behind all pairs.

use crate::blob_id::{hex, random};
use crate::error::{Outcome, Refused};
use crate::keyspace::{self as keys, Access, Change, Secret};
use crate::router::Call;
use crate::{audit, sign, time, users};
use http::{Response, StatusCode};
use synod_coord::txn::written_at;
use synod_http::{Body, respond};

/// Rejects a request whose key pair has been replaced since its signature was checked.
async fn check_again(call: &Call) -> Outcome<()> {
    let (access, _) = call.hub.signer(sign::signer(&call.head, &call.query).as_deref()).await?;
    sign::check(&call.head, &call.query, &access, time::now() / 1_000).map(drop)
}

fn json(value: &impl serde::Serialize) -> Outcome<Response<Body>> {
    let text = serde_json::to_string(value).map_err(|e| Refused::internal(e.to_string()))?;
    Ok(respond(StatusCode::OK, "application/json", text))
}

/// `GET /?synod-key=USER`: returns a user's key pair. Requires root.
pub async fn of_user(call: &Call) -> Outcome<Response<Body>> {
    call.who.need_root(&call.hub, "ask for another user's pair")?;
    call.hub.keys.barrier().await?;
    let name = call.query.get("synod-key").unwrap_or_default();
    let (access, _) = call.hub.user(name).await?.ok_or_else(|| users::no_user(name))?;
    // Checked after the secret was read, so that an old pair never obtains a new one.
    check_again(call).await?;
    json(&access)
}

/// Returns the keyspace keys of the cluster's key pair and secret, each with a new random value.
pub fn new_secrets() -> [(&'static str, Vec<u8>); 2] {
    let access_key = format!("SYNOD{}", hex(&random::<8>()).to_uppercase());
    let access = Access { access_key, secret_key: hex(&random::<20>()) };
    let secret = Secret { secret: hex(&random::<32>()) };
    // Serializing records of strings cannot fail.
    [
        (keys::ACCESS, serde_json::to_vec(&access).unwrap_or_default()),
        (keys::SECRET, serde_json::to_vec(&secret).unwrap_or_default()),
    ]
}

/// `POST /?synod-rotate`: replaces the cluster's pair and the secret in one transaction. The
/// response has neither, because the caller may be the one who should lose access.
pub async fn rotate(call: &Call) -> Outcome<Response<Body>> {
    call.who.need_root(&call.hub, "rotate the secrets")?;
    call.hub.keys.barrier().await?;
    let revision = call.hub.keys.get(keys::ACCESS.into()).await?.map_or(0, |pair| pair.revision);
    check_again(call).await?;
    let mut change = Change::default();
    change.conditions.push(written_at(keys::ACCESS, revision));
    change.puts.extend(new_secrets().map(|(key, value)| (key.as_bytes().to_vec(), value)));
    if !call.hub.keys.commit(change).await? {
        let message = "The cluster's pair was replaced meanwhile; try again.";
        return Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message));
    }
    audit::rotated(call);
    json(&())
}
