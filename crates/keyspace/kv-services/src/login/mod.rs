//! Authenticates users by password or by token.

mod jwt;
mod throttle;
mod tokens;

pub use jwt::Jwt;

use crate::access::{Principal, UserId, current_address};
use crate::error::STOPPED;
use crate::sealing::Sealer;
use crate::{Error, ErrorCode, Result, audit, read};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;
use synod_consensus::Refusal;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::AuthStore;
use throttle::{LoginRejection, LoginThrottle};
use tokens::{PasswordCache, Tokens};
use tokio::sync::Semaphore;

/// Maximum number of concurrent password hashes.
const CONCURRENT_HASHES_MAX: usize = 2;

const INVALID_TOKEN: Error =
    Error::Etcd(ErrorCode::Unauthenticated, "etcdserver: invalid auth token");
const NOT_ENABLED: Error =
    Error::Etcd(ErrorCode::FailedPrecondition, "etcdserver: authentication is not enabled");

/// The error for both a wrong password and an unknown user, so that the message does not reveal
/// which.
pub const WRONG_PASSWORD: Error = Error::Etcd(
    ErrorCode::InvalidArgument,
    "etcdserver: authentication failed, invalid user ID or password",
);

fn now_s() -> u64 {
    crate::unix_ms() / 1_000
}

/// The settings for passwords and tokens.
#[derive(Clone, Debug)]
pub struct LoginConfig {
    /// The bcrypt cost, a base-2 logarithm (etcd's --bcrypt-cost).
    pub bcrypt_cost: u32,
    /// The wrong passwords allowed per user and address before backoff starts.
    pub attempts: u32,
    /// The maximum backoff in seconds, or 0 to disable it.
    pub backoff_max_s: u64,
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
            backoff_max_s: 30,
            token_ttl_s: 24 * 3_600,
            jwt: None,
        }
    }
}

/// Returns the token for a member's requests to itself and other members, signed with
/// [`Sealer::signing_secret`].
pub fn member_token(secret: &[u8]) -> String {
    tokens::sign_member_token(secret)
}

/// A node's login service. Cheap to clone.
#[derive(Clone)]
pub struct Login(Arc<Inner>);

struct Inner {
    /// The first cell's member, which has the users.
    first: MemberHandle,
    bcrypt_cost: u32,
    hash_permits: Arc<Semaphore>,
    password_cache: PasswordCache,
    throttle: LoginThrottle,
    tokens: Tokens,
    sealer: Sealer,
}

impl Login {
    /// Creates the service for the users stored in the first cell.
    pub fn new(first: MemberHandle, config: &LoginConfig, sealer: Sealer) -> Login {
        Login(Arc::new(Inner {
            first,
            bcrypt_cost: config.bcrypt_cost,
            hash_permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
            password_cache: PasswordCache::default(),
            throttle: LoginThrottle::new(config.attempts, config.backoff_max_s),
            tokens: Tokens::new(config.token_ttl_s, config.jwt.clone()),
            sealer,
        }))
    }

    fn users(&self) -> Arc<AuthStore> {
        self.0.first.published().users().clone()
    }

    /// Returns the number of rejected passwords, by reason.
    pub fn rejections(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.throttle.rejections()
    }

    /// Verifies a token and returns its principal.
    pub fn verify_token(&self, users: &AuthStore, token: &str) -> Result<Principal> {
        // No token is valid under an empty secret. The client then logs in again and gets the real
        // error.
        let secret = self.0.sealer.signing_secret(users).unwrap_or_default();
        Ok(match self.0.tokens.verify(users, &secret, token)? {
            // A token is valid only for the name's current user.
            Principal::User(id) => Principal::User(UserId::current(users, id.name().clone())),
            other => other,
        })
    }

    /// Hashes a password for storage. An empty password has an empty hash. Hashing uses a few
    /// blocking threads, so password guessing can delay only other logins.
    pub async fn hash_password(&self, password: String) -> Result<String> {
        if password.is_empty() {
            return Ok(String::new());
        }
        let cost = self.0.bcrypt_cost;
        let hash = move || bcrypt::non_truncating_hash(password, cost);
        read::run_blocking_limited(&self.0.hash_permits, hash)
            .await?
            .map_err(|e| Error::Invalid(format!("the password: {e}")))
    }

    /// Verifies a user's password and issues a token.
    pub async fn authenticate(&self, name: &str, password: String) -> Result<String> {
        if !self.users().enabled {
            return Err(NOT_ENABLED);
        }
        let address = current_address().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        if !self.verify_password(name, password, address).await? {
            return Err(WRONG_PASSWORD);
        }
        audit::log_login(name);
        let users = self.users();
        let user = users.users.get(name).ok_or(WRONG_PASSWORD)?;
        self.0.tokens.issue(&users, self.0.sealer.signing_secret(&users), name, user)
    }

    /// Returns whether the password is correct, subject to throttling for the address `from`.
    pub async fn verify_password(
        &self,
        name: &str,
        password: String,
        from: IpAddr,
    ) -> Result<bool> {
        let Inner { throttle, password_cache, hash_permits: hashes, .. } = &*self.0;
        let users = self.users();
        let Some(user) = users.users.get(name).cloned().filter(|user| !user.hash.is_empty()) else {
            throttle.count_rejection(LoginRejection::WrongPassword);
            return Ok(false);
        };
        // Backoff also applies to the correct password, or a fast response would reveal it.
        let backoff_error = || {
            let remaining = throttle.remaining_backoff(name, from, Instant::now())?;
            throttle.count_rejection(LoginRejection::InBackoff);
            let remaining = remaining.as_secs_f64().ceil();
            Some(Error::Exhausted(format!(
                "too many failed logins for this user from this address: wait {remaining} s"
            )))
        };
        if let Some(backoff_error) = backoff_error() {
            return Err(backoff_error);
        }
        if password_cache.contains(&users, &user, &password) {
            return Ok(true);
        }
        let Some(queue) = throttle.hash_queue(from) else {
            throttle.count_rejection(LoginRejection::Busy);
            return Err(Refusal::Overloaded.into());
        };
        let permit = queue.acquire_owned().await.map_err(|_| STOPPED)?;
        // Check again, because earlier requests from this address have finished in the meantime.
        if let Some(backoff_error) = backoff_error() {
            return Err(backoff_error);
        }
        if password_cache.contains(&users, &user, &password) {
            return Ok(true);
        }
        let login = self.clone();
        let name = name.to_owned();
        let check = move || {
            let is_correct = bcrypt::non_truncating_verify(&password, &user.hash).unwrap_or(false);
            if is_correct {
                login.0.password_cache.add(&users, &user, &password);
            }
            // Record the result even if the caller has disconnected.
            login.0.throttle.record_attempt(&name, from, is_correct, Instant::now());
            drop(permit);
            is_correct
        };
        read::run_blocking_limited(hashes, check).await
    }
}
