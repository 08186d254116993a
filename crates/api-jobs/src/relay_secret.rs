//! Serves the secret from which agents derive the keys of isolated containers' relays.
//!
//! The relay secret is derived from the token signing secret, so it is never stored, and is sealed
//! and rotated along with the signing secret. Workers get it, and so does anyone who may write
//! jobs, since they can already run a container in any application.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::StatusCode;
use ring::hmac;
use synod_http::{Caller, Request, Router, respond};
use synod_jobs::api::RELAY_SECRET_PATH;
use synod_kv_coordination::RequiredAccess;
use synod_kv_services::Keyspace;

fn permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        RELAY_SECRET_PATH => RequiredAccess::Worker,
        _ => RequiredAccess::Root,
    }
}

async fn current_secret(keyspace: &Keyspace) -> synod_kv_services::Result<String> {
    // A node that lags would hand out the secret from before a rotation.
    keyspace.barrier().await?;
    let signing = keyspace.sealer().signing_secret(&keyspace.users())?;
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &signing), b"container relays");
    Ok(BASE64_URL_SAFE_NO_PAD.encode(tag))
}

pub(crate) fn route(router: &mut Router, keyspace: &Keyspace) {
    let keyspace = keyspace.clone();
    router.route(RELAY_SECRET_PATH, permission, move |_: Request, _: Caller| {
        let keyspace = keyspace.clone();
        async move {
            match current_secret(&keyspace).await {
                Ok(secret) => respond(StatusCode::OK, "text/plain", secret),
                Err(e) => respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{e}\n")),
            }
        }
    });
}
