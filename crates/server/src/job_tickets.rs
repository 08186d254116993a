//! Short-lived tickets for reading a task's output from a worker.
//!
//! A worker knows no users, and must not see their passwords. A node issues a ticket to a user who may
//! read jobs, and the worker has any node verify it. A ticket covers one run of one task, and ends after
//! 30 seconds or with the next change to users or roles.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::StatusCode;
use ring::hmac;
use synod_coord::Need;
use synod_host::Handle;
use synod_http::{Caller, Front, Request, respond};
use synod_jobs::now_ms;
use synod_mvcc::Users;

/// Issues a ticket: `?task=JOB.NUMBER.TOKEN`.
pub const ISSUE: &str = "/synod/job/ticket";
/// Verifies a ticket: `?task=JOB.NUMBER.TOKEN&ticket=TICKET`. The body is one of the three words below.
pub(crate) const VERIFY: &str = "/synod/job/verify";
pub(crate) const VALID: &str = "valid";
pub(crate) const INVALID: &str = "invalid";
pub(crate) const NO_USERS: &str = "no-users";
const LIFETIME_MS: u64 = 30_000;

/// The first value of a query parameter, or an empty string.
pub(crate) fn parameter(request: &Request, name: &str) -> String {
    let mut all = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
    all.find(|(key, _)| key == name).map(|(_, value)| value.into_owned()).unwrap_or_default()
}

/// Derived from the secret of login tokens, so that neither kind can pass for the other.
fn signing_key(users: &Users) -> Option<hmac::Key> {
    (users.enabled && !users.secret.is_empty()).then(|| {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &users.secret);
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&secret, b"job output tickets").as_ref())
    })
}

/// Returns a ticket for a run, or `None` in a cluster without users.
pub(crate) fn issue(users: &Users, run: &str, now_ms: u64) -> Option<String> {
    let claims = format!("{}.{}", now_ms + LIFETIME_MS, users.revision);
    let tag = hmac::sign(&signing_key(users)?, format!("{claims} {run}").as_bytes());
    Some(format!("{claims}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag)))
}

fn is_valid(users: &Users, run: &str, ticket: &str, now_ms: u64) -> bool {
    let check = || {
        let (claims, tag) = ticket.rsplit_once('.')?;
        let tag = BASE64_URL_SAFE_NO_PAD.decode(tag).ok()?;
        hmac::verify(&signing_key(users)?, format!("{claims} {run}").as_bytes(), &tag).ok()?;
        let (expiry, revision) = claims.split_once('.')?;
        // The issuer may have seen a change that this node has not applied yet.
        let is_current = revision.parse::<u64>().ok()? >= users.revision;
        Some(is_current && now_ms < expiry.parse::<u64>().ok()?)
    };
    check().unwrap_or(false)
}

fn needs(request: &Request) -> Need {
    match request.uri().path() {
        ISSUE => Need::SEE_JOBS,
        VERIFY => Need::Nothing,
        _ => Need::Root,
    }
}

/// Adds both pages.
pub(crate) fn route(front: &mut Front, handle: &Handle) {
    let issuer = handle.clone();
    front.route(ISSUE, needs, move |request: Request, _: Caller| {
        let ticket = issue(issuer.published().users(), &parameter(&request, "task"), now_ms());
        std::future::ready(match ticket {
            Some(ticket) => respond(StatusCode::OK, "text/plain", ticket),
            None => respond(StatusCode::CONFLICT, "text/plain", "this cluster has no users\n"),
        })
    });
    let verifier = handle.clone();
    front.route(VERIFY, needs, move |request: Request, _: Caller| {
        let users = verifier.published().users().clone();
        let (run, ticket) = (parameter(&request, "task"), parameter(&request, "ticket"));
        let verdict = match users.enabled {
            false => NO_USERS,
            true if is_valid(&users, &run, &ticket, now_ms()) => VALID,
            true => INVALID,
        };
        std::future::ready(respond(StatusCode::OK, "text/plain", verdict))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn users(secret: &'static str, revision: u64) -> Users {
        Users { enabled: true, secret: secret.into(), revision, ..Users::default() }
    }

    #[test]
    fn a_ticket_covers_one_run_until_it_expires_or_users_change() {
        let current = users("secret", 7);
        let ticket = issue(&current, "a.0.1", 0).expect("a ticket");
        assert!(is_valid(&current, "a.0.1", &ticket, LIFETIME_MS - 1));
        assert!(is_valid(&users("secret", 6), "a.0.1", &ticket, 0), "a node that lags");
        assert!(!is_valid(&current, "a.0.1", &ticket, LIFETIME_MS));
        assert!(!is_valid(&current, "a.0.2", &ticket, 0));
        assert!(!is_valid(&users("secret", 8), "a.0.1", &ticket, 0));
        assert!(!is_valid(&users("rotated", 7), "a.0.1", &ticket, 0));
        for altered in [String::new(), format!("9{ticket}"), ticket.replace(".7.", ".8.")] {
            assert!(!is_valid(&current, "a.0.1", &altered, 0), "{altered}");
        }
        assert_eq!(issue(&users("", 7), "a.0.1", 0), None);
    }
}
