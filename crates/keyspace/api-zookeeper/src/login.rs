//! The requests that add identities to a connection: `addauth` and SASL.

use crate::auth;
use crate::budget::{AUTH_BYTES, AUTH_IDS};
use crate::connection::{Connection, NextStep, to_io_error};
use crate::jute::JuteWrite;
use crate::request::{Operation, code};
use crate::response::write_sasl_refusal;
use crate::sasl::{Challenge, Login, LoginError};
use std::io;
use synod_kv_services::{access, znode};
use synod_kv_state::AuthId;
use synod_tls::audit::Entry;

impl Connection<'_> {
    /// Adds an identity to the connection, and to the replicated session that authorizes its
    /// writes. Returns `false` if the session has ended or moved.
    async fn add_identity(&mut self, id: AuthId) -> io::Result<bool> {
        if self.ids.contains(&id) {
            return Ok(true);
        }
        self.ids.push(id);
        znode::set_auth_ids(&self.server.cell, &self.session, &self.ids).await.map_err(to_io_error)
    }

    /// Handles `addauth`.
    pub async fn add_auth(
        &mut self,
        xid: i32,
        scheme: &[u8],
        credentials: &[u8],
    ) -> io::Result<NextStep> {
        let identity = auth::authenticate(scheme, credentials);
        let other_digests =
            self.ids.iter().filter(|id| id.scheme == "digest" && Some(*id) != identity.as_ref());
        let count = other_digests.count() + usize::from(identity.is_some());
        if let Err(limit) = AUTH_BYTES.check(credentials.len()).and(AUTH_IDS.check(count)) {
            limit.report();
            self.reply_empty(xid, code::AUTH_FAILED)?;
            return Ok(NextStep::Close);
        }
        // These identities were added on connect.
        let is_implied = [&b"ip"[..], b"x509"].contains(&scheme)
            && self.ids.iter().any(|id| id.scheme == scheme);
        if let Some(id) = identity {
            if !self.add_identity(id).await? {
                return Ok(NextStep::Close);
            }
        } else if !is_implied {
            self.server.record_unsupported("addauth supports only the digest scheme");
            self.reply_empty(xid, code::AUTH_FAILED)?;
            return Ok(NextStep::Close);
        }
        self.reply_empty(xid, 0)?;
        Ok(NextStep::Continue)
    }

    /// Handles one step of SASL. A connection logs in once.
    pub async fn sasl_step(&mut self, xid: i32, token: &[u8]) -> io::Result<NextStep> {
        let users = &self.server.sasl.users;
        if users.is_empty() {
            self.server.record_unsupported("SASL without zookeeper-jaas-file");
            // After any other error, a client would continue as if it were authenticated.
            write_sasl_refusal(&mut self.wire.output, xid);
            return Ok(NextStep::Continue);
        }
        let refuse = |reason| Err(LoginError { user: None, reason });
        let verdict = match self.challenge.take() {
            Some(challenge) => challenge.verify(users, token),
            None if self.has_sasl_identity() => refuse("the connection is already authenticated"),
            None if !token.is_empty() => {
                refuse("the SASL mechanism is not supported: use DIGEST-MD5")
            }
            None => {
                let challenge = Challenge::new().ok_or_else(|| io::Error::other("no entropy"))?;
                self.reply(xid, 0, |out| out.string(challenge.token().as_bytes()))?;
                self.challenge = Some(challenge);
                return Ok(NextStep::Continue);
            }
        };
        match verdict {
            Ok(Login { user, proof }) => {
                if !self.add_identity(auth::sasl_identity(user)).await? {
                    return Ok(NextStep::Close);
                }
                self.reply(xid, 0, |out| out.string(proof.as_bytes()))?;
                Ok(NextStep::Continue)
            }
            Err(LoginError { user, reason }) => {
                audit_refusal(user.as_deref(), reason);
                write_sasl_refusal(&mut self.wire.output, xid);
                Ok(NextStep::Close)
            }
        }
    }

    fn has_sasl_identity(&self) -> bool {
        self.ids.iter().any(|id| id.scheme == "sasl")
    }

    /// Rejects the next request if the server requires SASL and the client has not logged in.
    /// Returns whether the request was rejected.
    pub fn refuse_without_sasl(&mut self) -> io::Result<bool> {
        let Some(request) = self.queued.front() else { return Ok(false) };
        let is_exempt = matches!(
            request.operation,
            Operation::Sasl(_) | Operation::Auth { .. } | Operation::Ping | Operation::Close
        );
        if !self.server.sasl.is_required || is_exempt || self.has_sasl_identity() {
            return Ok(false);
        }
        let xid = request.xid;
        audit_refusal(None, "zookeeper-require-sasl is set, and the client has not logged in");
        self.reply_empty(xid, code::SASL_REQUIRED)?;
        Ok(true)
    }
}

fn audit_refusal(user: Option<&str>, reason: &str) {
    let method = "ZooKeeper/sasl";
    let code = "Unauthenticated";
    Entry { user, address: access::current_address(), method, key: None, code }
        .log_refusal(Some(reason));
}
