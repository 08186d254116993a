//! Keeps links and sessions in the keyspace. Reads use this node's replica, and so need no quorum.

use super::name::HostName;
use super::session::{Rules, Session, digest, id_of};
use super::{ATTEMPTS_MAX, Refusal, Service, audit, contended, read};
use http::StatusCode;
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;
use std::sync::Arc;
use synod_api_records::console::{Link, SessionInfo, Status, Visitor, url};
use synod_facts::Schema;
use synod_http::Caller;
use synod_kv_coordination::txn::{delete, key_exists, put, single_key, unwritten_since};
use synod_kv_coordination::{CONSOLE_SESSIONS, Principal, UserId, prefix_range};
use synod_kv_state::{AuthStore, KeyRange};

pub const SESSION_SCHEMA: Schema = Schema::of::<Session>(CONSOLE_SESSIONS);

const TOKEN_BYTES: usize = 20;

fn key(id: &str) -> String {
    format!("{CONSOLE_SESSIONS}{id}")
}

fn all_keys() -> KeyRange {
    prefix_range(CONSOLE_SESSIONS.as_bytes())
}

fn new_token() -> Result<String, Refusal> {
    let mut bytes = [0; TOKEN_BYTES];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Refusal::unavailable("no entropy"))?;
    Ok(hex::encode(bytes))
}

/// The inputs of [`Rules`].
pub(super) struct HostState {
    pub host: String,
    users: Arc<AuthStore>,
    epoch: String,
    is_listed: Box<dyn Fn(&str) -> bool + Send + Sync>,
}

impl HostState {
    fn rules(&self) -> Rules<'_> {
        let now_ms = synod_jobs_client::now_ms();
        Rules { users: &self.users, epoch: &self.epoch, is_listed: &*self.is_listed, now_ms }
    }
}

impl Service {
    pub(super) fn state(&self) -> Result<HostState, Refusal> {
        let reason =
            "the console has no host name: root gives it one with `synod console host NAME`";
        let host = HostName::active(&self.keyspace)?.ok_or_else(|| Refusal::invalid(reason))?;
        let users = self.keyspace.users();
        let tls = self.clients.tls().cloned();
        // A last survivor may have missed the end of a session, and founds a cluster with another ID.
        let place = format!("console {} {} ", self.keyspace.handle().cluster_id(), host.revision);
        let secret = self.keyspace.sealer().signing_secret(&users)?;
        let epoch = digest(&[place.as_bytes(), &secret[..]].concat());
        let is_listed = move |serial: &str| tls.as_ref().is_some_and(|tls| tls.has_revoked(serial));
        Ok(HostState { host: host.name, users, epoch, is_listed: Box::new(is_listed) })
    }

    /// Returns the readable records of a range. Any other admits nobody, and is not deleted.
    fn records(&self, range: &KeyRange) -> Result<Vec<Session>, Refusal> {
        let pairs = read(&self.keyspace, range)?;
        Ok(pairs.iter().filter_map(|pair| synod_facts::if_readable(&pair.value)).collect())
    }

    /// Returns the record and the user of a valid link or cookie.
    pub(super) fn find(
        &self,
        token: &str,
        is_link: bool,
    ) -> Result<Option<(Session, UserId)>, Refusal> {
        let (state, found) = (self.state()?, self.records(&single_key(key(&id_of(token))))?.pop());
        let user = found.as_ref().and_then(|one| state.rules().admit(one, token, is_link));
        Ok(found.zip(user))
    }

    pub(super) fn find_link(&self, token: &str) -> Result<Session, Refusal> {
        let reason = "this link has been used, or has expired";
        let (link, _) =
            self.find(token, true)?.ok_or_else(|| Refusal(StatusCode::GONE, reason.into()))?;
        Ok(link)
    }

    /// Returns the links and sessions that have not ended, oldest first.
    pub(super) fn live(&self) -> Result<Vec<SessionInfo>, Refusal> {
        if HostName::active(&self.keyspace)?.is_none() {
            return Ok(Vec::new());
        }
        let (state, mut all) = (self.state()?, self.records(&all_keys())?);
        all.retain(|one| state.rules().user_of(one).is_some());
        all.sort_by_key(|one| one.info.created_ms);
        Ok(all.into_iter().map(|one| one.info).collect())
    }

    pub(super) fn status(&self, caller: &Caller) -> Result<Status, Refusal> {
        let user = caller.identity.user().map_or("", |user| &**user);
        let is_root = self.keyspace.users().is_root(user);
        let mut sessions = self.live()?;
        sessions.retain(|one| is_root || one.user == user);
        Ok(Status { host: HostName::active(&self.keyspace)?.map(|host| host.name), sessions })
    }

    /// Stores a record, in place of a `link` if there is one. Returns `false` if that link is gone, or if
    /// another record has arrived since `revision`.
    async fn insert(
        &self,
        new: &Session,
        link: Option<&Session>,
        revision: i64,
    ) -> Result<bool, Refusal> {
        let mut gone = self.state()?.rules().displaced(&self.records(&all_keys())?, new);
        let mut conditions = vec![unwritten_since(all_keys(), revision)];
        if let Some(link) = link {
            conditions.push(key_exists(key(&link.info.id)));
            gone.push(link.info.id.clone());
        }
        let mut changes = Vec::from_iter(gone.iter().map(|id| delete(single_key(key(id)))));
        changes.push(put(key(&new.info.id), json!(new).to_string(), 0));
        self.commit(conditions, changes).await
    }

    pub(super) async fn create_link(&self, ttl_s: u64, caller: &Caller) -> Result<Link, Refusal> {
        for _ in 0..ATTEMPTS_MAX {
            let revision = self.catch_up().await?;
            let (state, token) = (self.state()?, new_token()?);
            let Principal::User(user) = &caller.identity else {
                return Err(Refusal::invalid("only a user can sign in"));
            };
            let link = state.rules().new_link(&token, user, caller.certificate.as_deref(), ttl_s);
            let mut link = link.map_err(Refusal::invalid)?;
            link.info.address = caller.address.ip().to_string();
            if self.insert(&link, None, revision).await? {
                audit(caller, "ConsoleLinkCreate", &link.info.id);
                return Ok(Link {
                    url: format!("{}#sign-in/{token}", url(&state.host)),
                    user: link.info.user,
                    expires_ms: link.info.expires_ms,
                    session_expires_ms: link.until_ms,
                });
            }
        }
        Err(contended())
    }

    /// Exchanges a link for a session, and returns that with its cookie.
    pub(super) async fn redeem(
        &self,
        token: &str,
        visitor: &Visitor,
    ) -> Result<(SessionInfo, String), Refusal> {
        for _ in 0..ATTEMPTS_MAX {
            let revision = self.catch_up_for(token, true).await?;
            let link = self.find_link(token)?;
            let cookie = new_token()?;
            let session = self.state()?.rules().redeem(&link, &cookie, visitor);
            if self.insert(&session, Some(&link), revision).await? {
                return Ok((session.info, cookie));
            }
        }
        Err(contended())
    }

    /// Ends a session or a link that the caller may see.
    pub(super) async fn end(&self, id: &str, caller: &Caller) -> Result<(), Refusal> {
        self.catch_up().await?;
        if !self.status(caller)?.sessions.iter().any(|one| one.id == id) {
            let reason = "there is no such session: `synod console session list` shows the IDs";
            return Err(Refusal::invalid(reason));
        }
        // A link that was used meanwhile has left a session, so it must not count as ended.
        if !self.commit(vec![key_exists(key(id))], vec![delete(single_key(key(id)))]).await? {
            return Err(contended());
        }
        audit(caller, "ConsoleSessionEnd", id);
        Ok(())
    }
}
