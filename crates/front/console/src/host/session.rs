//! The rules for links and sessions. It does no I/O.
//!
//! **Invariants**
//! - A record holds the hash of its token, and no rights. Those are looked up for each request.
//! - A link's token is no cookie, and a cookie is no link.

use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use synod_api_records::console::{SessionInfo, Visitor};
use synod_kv_coordination::{ClientCertificate, REVOKED_PREFIX, UserId};
use synod_kv_state::AuthStore;

const LINK_LIFETIME_MS: u64 = 300_000;
const TTL_MAX_DAYS: u64 = 90;
/// Maximum sessions of a user, and maximum unused links. A further one replaces the oldest.
const PER_USER_MAX: usize = 10;
/// Maximum ended records that one write deletes.
const DELETIONS_MAX: usize = 50;
const AGENT_CHARS_MAX: usize = 200;
const ID_DIGITS: usize = 16;

pub(super) fn digest(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// Returns the public name of a token's record.
pub(super) fn id_of(token: &str) -> String {
    digest(token.as_bytes())[..ID_DIGITS].to_owned()
}

/// A stored link or session.
#[derive(Serialize, Deserialize, Clone)]
pub(super) struct Session {
    pub info: SessionInfo,
    /// When the session ends. A link expires earlier.
    pub until_ms: u64,
    hash: String,
    /// The encoded [`UserId`] of its creator.
    identity: String,
    /// The serial number of the creator's certificate.
    serial: Option<String>,
    epoch: String,
}

/// The state of the cluster that sessions depend on.
pub(super) struct Rules<'a> {
    pub users: &'a AuthStore,
    /// A value whose change ends all sessions.
    pub epoch: &'a str,
    /// Returns whether the revocation list has a serial number.
    pub is_listed: &'a (dyn Fn(&str) -> bool + Send + Sync),
    pub now_ms: u64,
}

impl Rules<'_> {
    pub fn new_link(
        &self,
        token: &str,
        user: &UserId,
        certificate: Option<&ClientCertificate>,
        ttl_s: u64,
    ) -> Result<Session, String> {
        if !(1..=TTL_MAX_DAYS * 86_400).contains(&ttl_s) {
            return Err(format!("--ttl must be between 1 second and {TTL_MAX_DAYS} days"));
        }
        let latest_ms = certificate.map_or(u64::MAX, ClientCertificate::expires_ms);
        let until_ms = latest_ms.min(self.now_ms + ttl_s * 1_000);
        let link = Session {
            info: SessionInfo {
                id: id_of(token),
                user: user.name().to_string(),
                is_link: true,
                created_ms: self.now_ms,
                expires_ms: until_ms.min(self.now_ms + LINK_LIFETIME_MS),
                ..SessionInfo::default()
            },
            until_ms,
            hash: digest(token.as_bytes()),
            identity: String::from_utf8_lossy(&user.encode()).into_owned(),
            serial: certificate.map(|one| one.serial().to_owned()),
            epoch: self.epoch.to_owned(),
        };
        self.user_of(&link).ok_or("your credential is no longer valid")?;
        Ok(link)
    }

    /// Returns the session that replaces a link.
    pub fn redeem(&self, link: &Session, cookie: &str, visitor: &Visitor) -> Session {
        let info = SessionInfo {
            id: id_of(cookie),
            user: link.info.user.clone(),
            is_link: false,
            created_ms: self.now_ms,
            expires_ms: link.until_ms,
            address: visitor.address.to_string(),
            agent: visitor.agent.chars().take(AGENT_CHARS_MAX).collect(),
        };
        Session { info, hash: digest(cookie.as_bytes()), ..link.clone() }
    }

    /// Returns a record's user, unless the record has ended.
    pub fn user_of(&self, session: &Session) -> Option<UserId> {
        let id = UserId::decode(session.identity.as_bytes())?;
        let is_revoked = |serial: &str| {
            self.users.roles.contains_key(&format!("{REVOKED_PREFIX}{serial}"))
                || (self.is_listed)(serial)
        };
        // A new password changes the number, and a namesake has another one.
        let is_valid = self.users.users.get(&**id.name())?.number == id.number()
            && self.users.enabled
            && session.epoch == self.epoch
            && self.now_ms < session.info.expires_ms
            && !session.serial.as_deref().is_some_and(is_revoked);
        is_valid.then_some(id)
    }

    /// Returns the user for whom a token stands, as a link or else as a cookie.
    pub fn admit(&self, session: &Session, token: &str, is_link: bool) -> Option<UserId> {
        let fits = session.info.is_link == is_link && session.hash == digest(token.as_bytes());
        self.user_of(session).filter(|_| fits)
    }

    /// Returns the IDs to delete when `new` is stored: ended records, and those beyond its user's limit.
    pub fn displaced(&self, stored: &[Session], new: &Session) -> Vec<String> {
        let (mut live, ended): (Vec<&Session>, Vec<&Session>) =
            stored.iter().partition(|one| self.user_of(one).is_some());
        live.retain(|one| one.info.user == new.info.user && one.info.is_link == new.info.is_link);
        live.sort_by_key(|one| Reverse(one.info.created_ms));
        let gone = live.into_iter().skip(PER_USER_MAX - 1).chain(ended).take(DELETIONS_MAX);
        gone.map(|one| one.info.id.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::User;

    fn users() -> AuthStore {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        users.users.extend(["ann", "bob"].map(|name| (name.to_owned(), User::default())));
        users
    }

    fn is_listed(serial: &str) -> bool {
        serial == "bad"
    }

    fn at(users: &AuthStore, now_ms: u64) -> Rules<'_> {
        Rules { users, epoch: "1", is_listed: &is_listed, now_ms }
    }

    fn sign_in(rules: &Rules<'_>, user: &str, cookie: &str) -> (Session, Session) {
        let certificate = ClientCertificate::new(Some(user.into()), "1f", 0).expiring(900_000);
        let link = rules.new_link("t0ken", &UserId::from(user), Some(&certificate), 3_600).unwrap();
        let visitor = r#"{"host":"a.test","address":"::1","agent":"","is_marked":true}"#;
        let session = rules.redeem(&link, cookie, &serde_json::from_str(visitor).unwrap());
        (link, session)
    }

    #[test]
    fn token_works_only_for_its_purpose_and_in_its_time() {
        let users = users();
        let (link, session) = sign_in(&at(&users, 0), "ann", "c00kie");
        for (record, token, is_link, now_ms, works) in [
            (&link, "t0ken", true, LINK_LIFETIME_MS - 1, true),
            (&link, "t0ken", true, LINK_LIFETIME_MS, false),
            (&link, "t0ken", false, 0, false),
            (&session, "t0ken", false, 0, false),
            (&session, "c00kie", true, 0, false),
            (&session, "c00kie", false, 899_999, true),
            (&session, "c00kie", false, 900_000, false),
        ] {
            let user = at(&users, now_ms).admit(record, token, is_link);
            assert_eq!(user.is_some(), works, "{token} at {now_ms}");
            assert!(!serde_json::to_string(record).unwrap().contains(token));
        }
        assert!(at(&users, 0).new_link("t", &UserId::from("ann"), None, u64::MAX).is_err());
    }

    #[test]
    fn session_ends_with_its_credential() {
        let before = users();
        let (_, session) = sign_in(&at(&before, 0), "ann", "c");
        let changes: [fn(&mut AuthStore); 4] = [
            |users| users.enabled = false,
            |users| users.users.clear(),
            |users| users.users.get_mut("ann").unwrap().number += 1,
            |users| users.roles.extend([(format!("{REVOKED_PREFIX}1f"), Vec::new())]),
        ];
        for change in changes {
            let mut after = before.clone();
            change(&mut after);
            assert_eq!(at(&after, 0).user_of(&session), None);
        }
        assert_eq!(Rules { epoch: "2", ..at(&before, 0) }.user_of(&session), None);
        let listed = Session { serial: Some("bad".into()), ..session };
        assert_eq!(at(&before, 0).user_of(&listed), None);
    }

    #[test]
    fn new_session_displaces_only_its_users_oldest_and_ended_records() {
        let users = users();
        let (link, other) = sign_in(&at(&users, 0), "bob", "b");
        let own =
            (1..=PER_USER_MAX as u64).map(|n| sign_in(&at(&users, n), "ann", &n.to_string()).1);
        let stored = Vec::from_iter(own.chain([link, other]));
        let rules = at(&users, LINK_LIFETIME_MS);
        let (new_link, new) = sign_in(&rules, "ann", "new");
        assert_eq!(rules.displaced(&stored, &new), [id_of("1"), id_of("t0ken")]);
        assert_eq!(rules.displaced(&stored, &new_link), [id_of("t0ken")]);
    }
}
