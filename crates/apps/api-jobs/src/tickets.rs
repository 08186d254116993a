//! Short-lived tickets for reading a task's output from a worker.
//!
//! A worker knows no users, and must not see their passwords. A node issues a ticket to a user who
//! may read the job, and the worker asks any node to verify it. A ticket covers one run of one
//! task, and expires after 30 seconds or with the next change to users or roles.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use http::StatusCode;
use ring::{hmac, rand};
use synod_http::{Caller, Request, Router, respond};
use synod_jobs::api::ISSUE_PATH;
use synod_jobs::now_ms;
use synod_kv_coordination::RequiredAccess;
use synod_kv_services::Keyspace;
use synod_kv_services::access::UserId;

/// Verifies a ticket: `?task=JOB.NUMBER.TOKEN&ticket=TICKET`. The body is one of the three words below.
pub(crate) const VERIFY_PATH: &str = "/synod/job/verify";
/// Like [`VERIFY_PATH`], with a command's request in place of the run.
pub(crate) const VERIFY_EXEC_PATH: &str = "/synod/job/exec-verify";
/// Like [`VERIFY_EXEC_PATH`], for a command that runs already: checks that its user is still allowed.
pub(crate) const RECHECK_EXEC_PATH: &str = "/synod/job/exec-recheck";
pub(crate) const VALID: &str = "valid";
pub(crate) const INVALID: &str = "invalid";
pub(crate) const NO_USERS: &str = "no-users";
const LIFETIME_MS: u64 = 30_000;

/// The first value of a query parameter, or an empty string.
pub fn query_param(request: &Request, name: &str) -> String {
    synod_http::query_param(request, name).unwrap_or_default()
}

/// The state on which tickets depend.
pub(crate) struct TicketSigner {
    has_users: bool,
    /// Revision of the users and roles.
    revision: u64,
    /// Empty if this node cannot open the sealed secrets.
    secret: Bytes,
}

impl TicketSigner {
    pub(crate) fn from_keyspace(keyspace: &Keyspace) -> TicketSigner {
        let users = keyspace.users();
        let secret = keyspace.sealer().signing_secret(&users).unwrap_or_default();
        TicketSigner { has_users: users.enabled, revision: users.revision, secret }
    }

    /// Returns the signer of tickets for commands. It uses a separate secret, because a user with
    /// read access can get arbitrary text signed as a run's name.
    pub(crate) fn for_commands(self) -> TicketSigner {
        let derived = signing_key(&self).map(|key| hmac::sign(&key, b"commands"));
        let secret = derived.map(|tag| Bytes::copy_from_slice(tag.as_ref())).unwrap_or_default();
        TicketSigner { secret, ..self }
    }

    /// Returns the signers of the current secret and of those before it.
    pub(crate) fn with_earlier_secrets(
        self,
        keyspace: &Keyspace,
    ) -> impl Iterator<Item = TicketSigner> {
        let secrets = keyspace.sealer().signing_secrets(&keyspace.users());
        secrets.into_iter().map(move |secret| TicketSigner { secret, ..self })
    }

    /// Returns whether this node can judge a signature.
    pub(crate) fn has_key(&self) -> bool {
        signing_key(self).is_some()
    }

    /// Returns whether the cluster needs tickets.
    pub(crate) fn has_users(&self) -> bool {
        self.has_users
    }

    /// Returns [`VALID`], [`INVALID`] or [`NO_USERS`].
    pub(crate) fn verdict(&self, subject: &str, ticket: &str) -> &'static str {
        if !self.has_users {
            NO_USERS
        } else if is_valid(self, subject, ticket, now_ms()) {
            VALID
        } else {
            INVALID
        }
    }

    /// Like [`TicketSigner::verdict`], but a ticket outlasts a change of the roles if its user is known
    /// to have kept the right.
    pub(crate) fn lasting_verdict(
        &self,
        subject: &str,
        ticket: &str,
        is_revoked: impl Fn() -> Option<bool>,
    ) -> &'static str {
        let is_unexpired =
            || Claims::verified(self, subject, ticket).is_some_and(|one| now_ms() < one.expiry_ms);
        match self.verdict(subject, ticket) {
            INVALID if is_unexpired() && is_revoked() == Some(false) => VALID,
            verdict => verdict,
        }
    }
}

/// Derives the key from the login token secret, so that tickets and tokens are not interchangeable.
fn signing_key(signer: &TicketSigner) -> Option<hmac::Key> {
    (signer.has_users && !signer.secret.is_empty()).then(|| {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &signer.secret);
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&secret, b"job output tickets").as_ref())
    })
}

/// Returns a ticket for a run, or `None` in a cluster without users.
pub(crate) fn issue(signer: &TicketSigner, run: &str, now_ms: u64) -> Option<String> {
    issue_to(signer, run, None, now_ms)
}

/// Like [`issue`], for a ticket that names its user. It also gets a nonce: a ticket for a command
/// is accepted once, and `port-forward` asks for several within a millisecond.
pub(crate) fn issue_to(
    signer: &TicketSigner,
    run: &str,
    user: Option<&UserId>,
    now_ms: u64,
) -> Option<String> {
    let nonce = u64::from_le_bytes(rand::generate(&rand::SystemRandom::new()).ok()?.expose());
    let user =
        user.map(|user| format!(".{}.{nonce:x}", BASE64_URL_SAFE_NO_PAD.encode(user.encode())));
    let claims =
        format!("{}.{}{}", now_ms + LIFETIME_MS, signer.revision, user.unwrap_or_default());
    let tag = hmac::sign(&signing_key(signer)?, format!("{claims} {run}").as_bytes());
    Some(format!("{claims}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag)))
}

/// What a ticket says: `EXPIRY.REVISION[.USER.NONCE].SIGNATURE`.
pub(crate) struct Claims {
    pub expiry_ms: u64,
    /// The revision of the users and roles when it was issued.
    pub revision: u64,
    pub user: Option<UserId>,
}

impl Claims {
    /// Reads a ticket without checking its signature.
    pub(crate) fn unverified(ticket: &str) -> Option<Claims> {
        let mut parts = ticket.rsplit_once('.')?.0.split('.');
        let expiry_ms = parts.next()?.parse().ok()?;
        let revision = parts.next()?.parse().ok()?;
        let user = parts
            .next()
            .and_then(|user| UserId::decode(&BASE64_URL_SAFE_NO_PAD.decode(user).ok()?));
        Some(Claims { expiry_ms, revision, user })
    }

    /// Reads a ticket that the cluster has signed for this run, however long ago.
    pub(crate) fn verified(signer: &TicketSigner, run: &str, ticket: &str) -> Option<Claims> {
        let (claims, tag) = ticket.rsplit_once('.')?;
        let tag = BASE64_URL_SAFE_NO_PAD.decode(tag).ok()?;
        hmac::verify(&signing_key(signer)?, format!("{claims} {run}").as_bytes(), &tag).ok()?;
        Claims::unverified(ticket).filter(|_| !claims.contains(' '))
    }
}

fn is_valid(signer: &TicketSigner, run: &str, ticket: &str, now_ms: u64) -> bool {
    // The issuer may have seen a change that this node has not applied yet.
    let is_current =
        |claims: Claims| claims.revision >= signer.revision && now_ms < claims.expiry_ms;
    Claims::verified(signer, run, ticket).is_some_and(is_current)
}

fn permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        ISSUE_PATH => RequiredAccess::User,
        VERIFY_PATH => RequiredAccess::Public,
        _ => RequiredAccess::Root,
    }
}

/// Registers the issue and verify endpoints.
pub(crate) fn route(router: &mut Router, keyspace: &Keyspace) {
    let issuer = keyspace.clone();
    router.route(ISSUE_PATH, permission, move |request: Request, caller: Caller| {
        // A role change after this point invalidates the ticket.
        let signer = TicketSigner::from_keyspace(&issuer);
        let run = query_param(&request, "task");
        if let Err(rejection) = super::access::check_run_access(&issuer, &caller, &run) {
            return std::future::ready(rejection.to_response());
        }
        let ticket = issue(&signer, &run, now_ms());
        std::future::ready(match ticket {
            Some(ticket) => respond(StatusCode::OK, "text/plain", ticket),
            None if signer.has_users => {
                let reason = "this node does not have the key to unseal the secrets\n";
                respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", reason)
            }
            None => respond(
                StatusCode::CONFLICT,
                "text/plain",
                "this cluster has no users, so it issues no access tickets\n",
            ),
        })
    });
    let verifier = keyspace.clone();
    router.route(VERIFY_PATH, permission, move |request: Request, _: Caller| {
        let signer = TicketSigner::from_keyspace(&verifier);
        let run = query_param(&request, "task");
        let ticket = query_param(&request, "ticket");
        let verdict = signer.verdict(&run, &ticket);
        std::future::ready(respond(StatusCode::OK, "text/plain", verdict))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signer(secret: &'static str, revision: u64) -> TicketSigner {
        TicketSigner { has_users: true, secret: secret.into(), revision }
    }

    #[test]
    fn ticket_covers_one_run_until_expiry_or_user_change() {
        let current = signer("secret", 7);
        let ticket = issue(&current, "a.0.1", 0).unwrap();
        assert!(is_valid(&current, "a.0.1", &ticket, LIFETIME_MS - 1));
        assert!(is_valid(&signer("secret", 6), "a.0.1", &ticket, 0), "a node that lags");
        assert!(!is_valid(&current, "a.0.1", &ticket, LIFETIME_MS));
        assert!(!is_valid(&current, "a.0.2", &ticket, 0));
        assert!(!is_valid(&signer("secret", 8), "a.0.1", &ticket, 0));
        assert!(!is_valid(&signer("rotated", 7), "a.0.1", &ticket, 0));
        for altered in [String::new(), format!("9{ticket}"), ticket.replace(".7.", ".8.")] {
            assert!(!is_valid(&current, "a.0.1", &altered, 0), "{altered}");
        }
        assert_eq!(issue(&signer("", 7), "a.0.1", 0), None);
    }

    #[test]
    fn equal_requests_in_one_millisecond_get_different_tickets() {
        let signer = signer("secret", 7);
        let user = UserId::from("ann");
        let [first, second] = [0; 2].map(|now| issue_to(&signer, "sh", Some(&user), now).unwrap());
        assert_ne!(first, second);
        assert_eq!(Claims::verified(&signer, "sh", &first).unwrap().user, Some(user));
        let [(claims, _), (_, tag)] = [&first, &second].map(|one| one.rsplit_once('.').unwrap());
        assert!(!is_valid(&signer, "sh", &format!("{claims}.{tag}"), 0), "the nonce is signed");
    }

    #[test]
    fn ticket_outlasts_only_a_change_that_keeps_its_right() {
        let issuer = signer("secret", 7);
        let changed = signer("secret", 8);
        let [expired, ticket] = [0, u64::MAX / 2].map(|now| issue(&issuer, "sh", now).unwrap());
        let verdicts = [Some(false), Some(true), None]
            .map(|is_revoked| changed.lasting_verdict("sh", &ticket, || is_revoked));
        assert_eq!(verdicts, [VALID, INVALID, INVALID]);
        assert_eq!(issuer.lasting_verdict("sh", &ticket, || None), VALID);
        let kept = || Some(false);
        assert_eq!(changed.lasting_verdict("sh", &expired, kept), INVALID);
        assert_eq!(changed.lasting_verdict("ls", &ticket, kept), INVALID);
        assert_eq!(signer("rotated", 8).lasting_verdict("sh", &ticket, kept), INVALID);
    }
}
