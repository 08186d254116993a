//! Simple tokens of the form `NAME.NUMBER.END.SIGNATURE`: the Base64 name, then the user's number
//! and the expiry in Unix seconds, both hexadecimal. All members share the signing secret, so a
//! token is valid on every member. Using a token extends it only on the member that served the
//! request.

use super::{INVALID_TOKEN, Jwt, now_s};
use crate::Result;
use crate::access::Principal;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use ring::hmac;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use synod_kv_state::{AuthStore, User};

/// The lifetime of a member's token, in seconds.
const MEMBER_TOKEN_TTL_S: u64 = 24 * 3_600;
/// Maximum number of cached correct passwords, and of extended tokens.
const CACHE_ENTRIES_MAX: usize = 10_000;

fn key(secret: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

/// Creates a simple token that expires at `expiry`.
fn sign(secret: &[u8], name: &str, user: &User, expiry: u64) -> String {
    let name = BASE64_URL_SAFE_NO_PAD.encode(name);
    let claims = format!("{name}.{:x}.{expiry:x}", user.number);
    let signature = hmac::sign(&key(secret), claims.as_bytes());
    format!("{claims}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

/// Creates the token for HTTP requests between members.
pub(super) fn sign_member_token(secret: &[u8]) -> String {
    sign(secret, "", &User::default(), now_s() + MEMBER_TOKEN_TTL_S)
}

/// Verifies a simple token and returns its principal and expiry. Returns `None` if the signature is
/// invalid or the user's password has changed.
fn verify_signed(users: &AuthStore, secret: &[u8], token: &str) -> Option<(Principal, u64)> {
    // Anyone could sign with an empty secret.
    let (claims, signature) = token.rsplit_once('.').filter(|_| !secret.is_empty())?;
    let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?;
    hmac::verify(&key(secret), claims.as_bytes(), &signature).ok()?;
    let mut claims = claims.split('.');
    let name = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(claims.next()?).ok()?).ok()?;
    let mut number = || u64::from_str_radix(claims.next()?, 16).ok();
    let user_number = number()?;
    let expiry = number()?;
    if name.is_empty() && user_number == 0 {
        return Some((Principal::Member, expiry));
    }
    (users.users.get(&name)?.number == user_number).then(|| (Principal::User(name.into()), expiry))
}

/// The issuer and verifier of tokens.
pub(super) struct Tokens {
    ttl_s: u64,
    jwt: Option<Arc<Jwt>>,
    /// The extended expiries of tokens used in the second half of their lifetime.
    extended: Mutex<HashMap<String, u64>>,
}

impl Tokens {
    /// Creates an issuer whose simple tokens are valid for `ttl_s` after their last use.
    pub fn new(ttl_s: u64, jwt: Option<Arc<Jwt>>) -> Tokens {
        Tokens { ttl_s, jwt, extended: Mutex::default() }
    }

    /// Issues a token for a user. A JSON Web Token does not need the secret.
    pub fn issue(
        &self,
        users: &AuthStore,
        secret: Result<Bytes>,
        name: &str,
        user: &User,
    ) -> Result<String> {
        match &self.jwt {
            Some(jwt) => jwt.issue(users, name),
            None => Ok(sign(&secret?, name, user, now_s() + self.ttl_s)),
        }
    }

    /// Verifies a token and returns its principal.
    pub fn verify(&self, users: &AuthStore, secret: &[u8], token: &str) -> Result<Principal> {
        match (verify_signed(users, secret, token), &self.jwt) {
            (Some((Principal::Member, expiry)), _) if expiry > now_s() => Ok(Principal::Member),
            (_, Some(jwt)) => jwt.verify(users, token).map(|name| Principal::User(name.into())),
            (Some((principal, expiry)), None) if self.check_and_extend(token, expiry, now_s()) => {
                Ok(principal)
            }
            _ => Err(INVALID_TOKEN),
        }
    }

    /// Returns whether a token is still valid, and extends it if needed.
    fn check_and_extend(&self, token: &str, expiry: u64, now: u64) -> bool {
        // A fresh token needs no local state.
        if expiry > now + self.ttl_s / 2 {
            return true;
        }
        let mut extended = self.extended.lock().unwrap_or_else(|e| e.into_inner());
        if extended.get(token).copied().unwrap_or(expiry).max(expiry) <= now {
            return false;
        }
        if extended.len() >= CACHE_ENTRIES_MAX {
            extended.retain(|_, expiry| *expiry > now);
        }
        if extended.len() < CACHE_ENTRIES_MAX || extended.contains_key(token) {
            extended.insert(token.to_owned(), now + self.ttl_s);
        }
        true
    }
}

/// A cache of verified passwords, which saves a tenth of a second of hashing per request.
#[derive(Default)]
pub(super) struct PasswordCache(Mutex<BTreeSet<[u8; 32]>>);

impl PasswordCache {
    fn digest(users: &AuthStore, user: &User, password: &str) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&key(&users.secret));
        context.update(&user.number.to_le_bytes());
        context.update(password.as_bytes());
        let mut digest = [0; 32];
        digest.copy_from_slice(context.sign().as_ref());
        digest
    }

    /// Returns whether this password was already verified for this user.
    pub fn contains(&self, users: &AuthStore, user: &User, password: &str) -> bool {
        let digests = self.0.lock().unwrap_or_else(|e| e.into_inner());
        digests.contains(&PasswordCache::digest(users, user, password))
    }

    /// Records a verified password.
    pub fn add(&self, users: &AuthStore, user: &User, password: &str) {
        let mut digests = self.0.lock().unwrap_or_else(|e| e.into_inner());
        if digests.len() >= CACHE_ENTRIES_MAX {
            digests.clear();
        }
        digests.insert(PasswordCache::digest(users, user, password));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_valid_until_password_changes() {
        let ann = User { number: 7, ..User::default() };
        let mut users = AuthStore { secret: "secret".into(), ..AuthStore::default() };
        users.users.insert("ann".into(), ann.clone());
        let tokens = Tokens::new(300, None);
        let read = |users: &AuthStore, token: &str| tokens.verify(users, &users.secret, token).ok();
        let token = tokens.issue(&users, Ok(users.secret.clone()), "ann", &ann).unwrap();
        assert_eq!(read(&users, &token), Some(Principal::User("ann".into())));
        assert_eq!(read(&users, &sign_member_token(&users.secret)), Some(Principal::Member));
        let flipped = token.replacen('7', "8", 1);
        assert_eq!(read(&users, &flipped), None);
        assert_eq!(read(&AuthStore { secret: "other".into(), ..users.clone() }, &token), None);
        users.users.insert("ann".into(), User { number: 9, ..ann });
        assert_eq!(read(&users, &token), None);
    }

    #[test]
    fn using_a_token_extends_its_lifetime() {
        let tokens = Tokens::new(300, None);
        let expiry = 1_000;
        assert!(
            tokens.check_and_extend("idle", expiry, 999)
                && !tokens.check_and_extend("unused", expiry, 1_000)
        );
        for now in [999, 1_290, 1_580] {
            assert!(tokens.check_and_extend("used", expiry, now), "{now}");
        }
        assert!(
            !tokens.check_and_extend("used", expiry, 1_880)
                && !tokens.check_and_extend("idle", expiry, 1_299)
        );
    }
}
