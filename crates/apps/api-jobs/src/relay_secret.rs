//! Serves the secret from which agents derive the keys of isolated containers' relays.
//!
//! The relay secret is derived from the token signing secret, so it is never stored, and is sealed
//! and rotated along with the signing secret. Workers get it, and so does anyone who may write
//! jobs, since they can already run a container in any application.
//!
//! Balancers get a secret that is derived from it, and that leads only to the ports that they serve.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::StatusCode;
use ring::hmac;
use synod_http::{Caller, Request, Router, respond};
use synod_jobs::api::RELAY_SECRET_PATH;
use synod_jobs_relay::BALANCER_SECRET_PATH;
use synod_kv_coordination::RequiredAccess;
use synod_kv_services::{Keyspace, Result};

fn permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        RELAY_SECRET_PATH => RequiredAccess::Worker,
        BALANCER_SECRET_PATH => RequiredAccess::REPORT_REQUESTS,
        _ => RequiredAccess::Root,
    }
}

/// Returns the secret of agents and monitors, from this node's replica.
pub fn relay_secret(keyspace: &Keyspace) -> Result<String> {
    let signing = keyspace.sealer().signing_secret(&keyspace.users())?;
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &signing), b"container relays");
    Ok(BASE64_URL_SAFE_NO_PAD.encode(tag))
}

/// Returns the secret of balancers, from this node's replica.
fn balancer_secret(keyspace: &Keyspace) -> Result<String> {
    Ok(synod_jobs_relay::balancer_secret(&relay_secret(keyspace)?))
}

pub(crate) fn route(router: &mut Router, keyspace: &Keyspace) {
    route_secret(router, keyspace.clone(), RELAY_SECRET_PATH, relay_secret);
    route_secret(router, keyspace.clone(), BALANCER_SECRET_PATH, balancer_secret);
}

fn route_secret(
    router: &mut Router,
    keyspace: Keyspace,
    path: &'static str,
    derive: fn(&Keyspace) -> Result<String>,
) {
    router.route(path, permission, move |_: Request, _: Caller| {
        let keyspace = keyspace.clone();
        async move {
            // A node that lags would hand out the secret from before a rotation.
            match keyspace.barrier().await.and_then(|_| derive(&keyspace)) {
                Ok(secret) => respond(StatusCode::OK, "text/plain", secret),
                Err(e) => respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{e}\n")),
            }
        }
    });
}
