//! Authenticates users by password or by token.

mod attempts;
mod jwt;
mod tokens;

pub use jwt::Jwt;

use crate::access::{UserId, Who, from};
use crate::error::STOPPED;
use crate::sealing::Sealer;
use crate::{Error, Kind, Result, audit, read};
use attempts::{Attempts, Refused};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use synod_consensus::Refusal;
use synod_host::Handle;
use synod_mvcc::Users;
use tokens::{Remembered, Tokens};
use tokio::sync::Semaphore;

/// Maximum number of concurrent password hashes.
const HASHES: usize = 2;

const INVALID_TOKEN: Error = Error::Etcd(Kind::Unauthenticated, "etcdserver: invalid auth token");
const NOT_ENABLED: Error =
    Error::Etcd(Kind::FailedPrecondition, "etcdserver: authentication is not enabled");

/// The error for both a wrong password and an unknown user, so that the message does not reveal
/// which.
pub const WRONG_PASSWORD: Error = Error::Etcd(
    Kind::InvalidArgument,
    "etcdserver: authentication failed, invalid user ID or password",
);

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs())
}

/// The settings for passwords and tokens.
#[derive(Clone, Debug)]
pub struct LoginConfig {
    /// The bcrypt cost, a base-2 logarithm (etcd's --bcrypt-cost).
    pub bcrypt_cost: u32,
    /// The wrong passwords allowed per user and address before backoff starts.
    pub attempts: u32,
    /// The maximum backoff in seconds, or 0 to disable it.
    pub pause_s: u64,
    /// A token's lifetime after its last use, in seconds (etcd's --auth-token-ttl).
    pub token_ttl_s: u64,
    /// If set, users get JSON Web Tokens instead of simple tokens.
    pub jwt: Option<Arc<Jwt>>,
}

impl Default for LoginConfig {
    fn default() -> LoginConfig {
        LoginConfig {
            bcrypt_cost: 10,
            attempts: 3,
            pause_s: 30,
            token_ttl_s: 24 * 3_600,
            jwt: None,
        }
    }
}

/// Returns the token for a member's requests to itself and other members, signed with
/// [`Sealer::signing_secret`].
pub fn member_token(secret: &[u8]) -> String {
    tokens::of_member(secret)
}

/// A node's login service. Cheap to clone.
#[derive(Clone)]
pub struct Login(Arc<Inner>);

struct Inner {
    /// The first cell's member, which has the users.
    first: Handle,
    bcrypt_cost: u32,
    hashes: Arc<Semaphore>,
    remembered: Remembered,
    attempts: Attempts,
    tokens: Tokens,
    sealer: Sealer,
}

impl Login {
    /// Creates the service for the users stored in the first cell.
    pub fn new(first: Handle, config: &LoginConfig, sealer: Sealer) -> Login {
        Login(Arc::new(Inner {
            first,
            bcrypt_cost: config.bcrypt_cost,
            hashes: Arc::new(Semaphore::new(HASHES)),
            remembered: Remembered::default(),
            attempts: Attempts::new(config.attempts, config.pause_s),
            tokens: Tokens::new(config.token_ttl_s, config.jwt.clone()),
            sealer,
        }))
    }

    fn users(&self) -> Arc<Users> {
        self.0.first.published().users().clone()
    }

    /// Returns the number of rejected passwords, by reason.
    pub fn refused(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.attempts.refused()
    }

    /// Verifies a token and returns its principal.
    pub fn who(&self, users: &Users, token: &str) -> Result<Who> {
        // An empty secret verifies no token. The client logs in again, and learns the reason then.
        let secret = self.0.sealer.signing_secret(users).unwrap_or_default();
        Ok(match self.0.tokens.read(users, &secret, token)? {
            // A token is valid only for the name's current user.
            Who::User(id) => Who::User(UserId::current(users, id.name().clone())),
            other => other,
        })
    }

    /// Hashes a password for storage. An empty password has an empty hash. Hashing uses a few
    /// blocking threads, so password guessing can delay only other logins.
    pub async fn hash_of(&self, password: String) -> Result<String> {
        if password.is_empty() {
            return Ok(String::new());
        }
        let cost = self.0.bcrypt_cost;
        let hash = move || bcrypt::non_truncating_hash(password, cost);
        read::within(&self.0.hashes, hash)
            .await?
            .map_err(|e| Error::Invalid(format!("the password: {e}")))
    }

    /// Verifies a user's password and issues a token.
    pub async fn token_for(&self, name: &str, password: String) -> Result<String> {
        if !self.users().enabled {
            return Err(NOT_ENABLED);
        }
        let address = from().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        if !self.is_password(name, password, address).await? {
            return Err(WRONG_PASSWORD);
        }
        audit::logged_in(name);
        let users = self.users();
        let user = users.users.get(name).ok_or(WRONG_PASSWORD)?;
        self.0.tokens.make(&users, self.0.sealer.signing_secret(&users), name, user)
    }

    /// Returns whether the password is correct, subject to throttling for the address `from`.
    pub async fn is_password(&self, name: &str, password: String, from: IpAddr) -> Result<bool> {
        let Inner { attempts, remembered, hashes, .. } = &*self.0;
        let users = self.users();
        let Some(user) = users.users.get(name).cloned().filter(|user| !user.hash.is_empty()) else {
            attempts.refuse(Refused::Wrong);
            return Ok(false);
        };
        // Backoff also applies to the correct password, or a fast response would reveal it.
        let paused = || {
            let left = attempts.pause(name, from, Instant::now())?;
            attempts.refuse(Refused::Paused);
            let left = left.as_secs_f64().ceil();
            Some(Error::Exhausted(format!(
                "too many wrong passwords of this user from this address: wait {left} s"
            )))
        };
        if let Some(paused) = paused() {
            return Err(paused);
        }
        if remembered.knows(&users, &user, &password) {
            return Ok(true);
        }
        let Some(line) = attempts.line(from) else {
            attempts.refuse(Refused::Busy);
            return Err(Refusal::Overloaded.into());
        };
        let turn = line.acquire_owned().await.map_err(|_| STOPPED)?;
        // Check again, because earlier requests from this address have finished in the meantime.
        if let Some(paused) = paused() {
            return Err(paused);
        }
        if remembered.knows(&users, &user, &password) {
            return Ok(true);
        }
        let (login, name) = (self.clone(), name.to_owned());
        let check = move || {
            let right = bcrypt::non_truncating_verify(&password, &user.hash).unwrap_or(false);
            if right {
                login.0.remembered.add(&users, &user, &password);
            }
            // Record the result even if the caller has disconnected.
            login.0.attempts.tried(&name, from, right, Instant::now());
            drop(turn);
            right
        };
        read::within(hashes, check).await
    }
}
