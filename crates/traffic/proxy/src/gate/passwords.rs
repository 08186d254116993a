//! Basic authentication (RFC 7617) against hashes of bcrypt.
//!
//! **Invariant**: guessing takes at most one thread of the balancer, for which the routes take turns.
//! So do a route's clients. It does not delay a user whose password has been verified.

use super::rate::client_id;
use crate::error::ProxyError;
use base64::prelude::{BASE64_STANDARD, Engine};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::Mutex;

/// Maximum clients of a route that wait for a password to be checked, and maximum requests of each.
const CLIENTS_MAX: usize = 128;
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
    /// Each client's queue. Only its first request waits for the route's turn.
    waiting: std::sync::Mutex<HashMap<IpAddr, Arc<Mutex<()>>>>,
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
            waiting: Default::default(),
            turn: Mutex::default(),
        }
    }

    /// Returns a place in a client's queue, if there is room.
    fn enqueue(&self, client: IpAddr) -> Option<Arc<Mutex<()>>> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|_, queue| Arc::strong_count(queue) > 1);
        if waiting.len() >= CLIENTS_MAX && !waiting.contains_key(&client) {
            return None;
        }
        let queue = waiting.entry(client).or_default();
        (Arc::strong_count(queue) <= WAITING_MAX).then(|| Arc::clone(queue))
    }

    pub async fn check(&self, header: &[u8], client: IpAddr) -> Result<(), ProxyError> {
        let (name, password) = credentials(header).ok_or_else(ProxyError::unauthorized)?;
        let user = self.users.iter().find(|user| user.name.as_bytes() == name);
        let digest = self.key.hash_one(&password);
        let is_verified = || user.is_some_and(|user| user.verified.get() == Some(&digest));
        if is_verified() {
            return Ok(());
        }
        let busy = || ProxyError::too_many("too many passwords wait to be checked", RETRY_AFTER);
        let queue = self.enqueue(client_id(client)).ok_or_else(busy)?;
        let _first = queue.lock().await;
        let _turn = self.turn.lock().await;
        // A browser sends its first requests at once.
        if is_verified() {
            return Ok(());
        }
        // An unknown name takes as long as a wrong password.
        let hash = user.or(self.users.first()).ok_or_else(ProxyError::unauthorized)?.hash.clone();
        let hashing = HASHING.lock().await;
        let verify = synod_task::spawn_blocking(move || {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_fills_only_its_own_queue() {
        let passwords = Passwords::new(std::iter::empty());
        let enqueue = |last: u8| passwords.enqueue(IpAddr::from([192, 0, 2, last]));
        let places = Vec::from_iter((0..2 * WAITING_MAX).filter_map(|_| enqueue(1)));
        assert_eq!((places.len(), enqueue(2).is_some()), (WAITING_MAX, true));
        drop(places);
        assert!(enqueue(1).is_some());
    }
}
