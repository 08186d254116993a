//! Basic authentication (RFC 7617) against hashes of bcrypt.
//!
//! **Invariant**: guessing takes at most one thread of the balancer, for which the routes take turns.
//! It does not delay a user whose password has been verified.

use crate::error::ProxyError;
use base64::prelude::{BASE64_STANDARD, Engine};
use std::hash::{BuildHasher, RandomState};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};

/// Maximum requests of a route that wait for their password to be checked.
const WAITING_MAX: usize = 128;
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Held while a hash is computed.
static HASHING: Mutex<()> = Mutex::const_new(());

struct User {
    name: String,
    hash: String,
    /// A fast, keyed hash of the password, once that has been verified.
    verified: OnceLock<u64>,
}

/// The users of a route.
pub(super) struct Passwords {
    users: Vec<User>,
    key: RandomState,
    waiting: Semaphore,
    turn: Mutex<()>,
}

/// Returns the name and the password in an `Authorization` header.
fn credentials(header: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, encoded) =
        header.split_at_checked(6).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "))?;
    let pair = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((pair[..colon].to_vec(), pair[colon + 1..].to_vec()))
}

impl Passwords {
    pub fn new<'a>(users: impl Iterator<Item = (&'a str, &'a str)>) -> Passwords {
        let user = |(name, hash): (&str, &str)| User {
            name: name.into(),
            hash: hash.into(),
            verified: OnceLock::new(),
        };
        Passwords {
            users: users.map(user).collect(),
            key: RandomState::new(),
            waiting: Semaphore::new(WAITING_MAX),
            turn: Mutex::default(),
        }
    }

    pub async fn check(&self, header: &[u8]) -> Result<(), ProxyError> {
        let (name, password) = credentials(header).ok_or_else(ProxyError::unauthorized)?;
        let user = self.users.iter().find(|user| user.name.as_bytes() == name);
        let digest = self.key.hash_one(&password);
        let is_verified = || user.is_some_and(|user| user.verified.get() == Some(&digest));
        if is_verified() {
            return Ok(());
        }
        let busy = |_| ProxyError::too_many("too many passwords wait to be checked", RETRY_AFTER);
        let _place = self.waiting.try_acquire().map_err(busy)?;
        let _turn = self.turn.lock().await;
        // A browser sends its first requests at once.
        if is_verified() {
            return Ok(());
        }
        // An unknown name takes as long as a wrong password.
        let hash = user.or(self.users.first()).ok_or_else(ProxyError::unauthorized)?.hash.clone();
        let hashing = HASHING.lock().await;
        let verify = tokio::task::spawn_blocking(move || {
            // The work goes on if the client disconnects.
            let _hashing = hashing;
            bcrypt::verify(password, &hash).unwrap_or(false)
        });
        let is_right = verify.await.unwrap_or(false);
        let user = user.filter(|_| is_right).ok_or_else(ProxyError::unauthorized)?;
        user.verified.get_or_init(|| digest);
        Ok(())
    }
}
