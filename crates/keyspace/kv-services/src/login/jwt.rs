//! JSON Web Tokens with etcd's claims: `username`, `revision` (of users), `exp` and `nbf`.

use super::{INVALID_TOKEN, now_s};
use crate::error::STALE_USERS;
use crate::{Error, ErrorCode, Result};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_kv_state::AuthStore;
use synod_tls::JwtSigner;

const VERIFY_ONLY_KEY: Error = Error::Etcd(
    ErrorCode::FailedPrecondition,
    "auth: token signing attempted with verify-only key",
);

/// The signing key and TTL for JSON Web Tokens.
pub struct Jwt {
    signer: JwtSigner,
    ttl: Duration,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({}, {:?})", self.signer.algorithm(), self.ttl)
    }
}

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
}

/// A token's claims. Numbers may be fractional, as RFC 7519 allows and other issuers use.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
}

impl Claims {
    fn is_valid(&self, now_s: f64) -> bool {
        let is_in_validity_period =
            self.exp.is_none_or(|end| end > now_s) && self.nbf.is_none_or(|from| from <= now_s);
        // An empty user name is never valid.
        is_in_validity_period && !self.username.is_empty()
    }
}

impl Jwt {
    /// Creates an issuer of tokens that are valid for `ttl`.
    pub fn new(signer: JwtSigner, ttl: Duration) -> Jwt {
        Jwt { signer, ttl }
    }

    /// Issues a token for a user at the current user revision.
    pub(super) fn issue(&self, users: &AuthStore, name: &str) -> Result<String> {
        let header = serde_json::json!({"alg": self.signer.algorithm(), "typ": "JWT"});
        let exp = now_s() + self.ttl.as_secs();
        let claims = serde_json::json!({"username": name, "revision": users.revision, "exp": exp});
        let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let [header, claims] = [header, claims].map(|part| encode(part.to_string().as_bytes()));
        let text = format!("{header}.{claims}");
        let signature = self.signer.sign(text.as_bytes()).ok_or(VERIFY_ONLY_KEY)?;
        Ok(format!("{text}.{}", encode(&signature)))
    }

    /// Verifies a token and returns its user name. Rejects a token from before a change of users,
    /// so that the client requests a new one.
    pub(super) fn verify(&self, users: &AuthStore, token: &str) -> Result<String> {
        let claims = self.claims(token).ok_or(INVALID_TOKEN)?;
        if claims.revision < users.revision as f64 {
            return Err(STALE_USERS.into());
        }
        Ok(claims.username)
    }

    fn claims(&self, token: &str) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let decode = |text: &str| BASE64_URL_SAFE_NO_PAD.decode(text).ok();
        let header: JwtHeader = serde_json::from_slice(&decode(header)?).ok()?;
        // The sender must not choose the verification algorithm.
        if header.alg != self.signer.algorithm()
            || !self.signer.verify(text.as_bytes(), &decode(signature)?)
        {
            return None;
        }
        let claims: Claims = serde_json::from_slice(&decode(claims)?).ok()?;
        let now_s =
            SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |now| now.as_secs_f64());
        claims.is_valid(now_s).then_some(claims)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn jwt(method: &str, ttl: u64) -> Jwt {
        let key = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../monitoring/monitor/tests/it/tls/server.key");
        Jwt::new(JwtSigner::open(method, None, Some(&key)).unwrap(), Duration::from_secs(ttl))
    }

    #[test]
    fn external_claims_are_validated_as_in_etcd() {
        let users = AuthStore { revision: 4, ..AuthStore::default() };
        let ours = jwt("ES256", 60);
        let encode = |part: String| BASE64_URL_SAFE_NO_PAD.encode(part);
        let now = now_s() as f64;
        let cases = [
            (serde_json::json!({"username": "ann", "revision": 4}), true),
            (serde_json::json!({"username": "ann", "revision": 4.0, "exp": now + 9.5}), true),
            (serde_json::json!({"username": "ann", "revision": 4, "nbf": now - 0.5}), true),
            (serde_json::json!({"username": "ann", "revision": 4, "nbf": now + 200.0}), false),
            (serde_json::json!({"username": "ann", "revision": 4, "exp": now - 0.5}), false),
            (serde_json::json!({"username": "", "revision": 4}), false),
            (serde_json::json!({"revision": 4}), false),
            (serde_json::json!({"username": "ann", "revision": 3}), false),
        ];
        for (claims, is_good) in cases {
            let header = encode(r#"{"alg":"ES256"}"#.into());
            let text = format!("{header}.{}", encode(claims.to_string()));
            let signature = ours.signer.sign(text.as_bytes()).expect("the text is signed");
            let token = format!("{text}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature));
            let name = ours.verify(&users, &token).ok();
            assert_eq!(name.as_deref(), is_good.then_some("ann"), "{claims}");
        }
    }

    #[test]
    fn token_expires_with_ttl_or_auth_revision() {
        let users = AuthStore::default();
        let jwt_es = jwt("ES256", 60);
        let token = jwt_es.issue(&users, "ann").expect("a token is issued");
        let read = |jwt: &Jwt, users: &AuthStore, token: &str| {
            jwt.verify(users, token).map_err(|e| e.to_string())
        };
        assert_eq!(read(&jwt_es, &users, &token), Ok("ann".into()));
        let newer_users = AuthStore { revision: users.revision + 1, ..users.clone() };
        let old = "etcdserver: revision of auth store is old";
        assert_eq!(read(&jwt_es, &newer_users, &token), Err(old.into()));
        let ended = jwt("ES256", 0).issue(&users, "ann").expect("a token is issued");
        let by_secret = jwt("HS256", 60).issue(&users, "ann").expect("a token is issued");
        let flipped = token.replacen('.', ".e", 1);
        for bad in [&ended, &by_secret, &flipped, "", "a.b.c"] {
            assert_eq!(read(&jwt_es, &users, bad), Err("etcdserver: invalid auth token".into()));
        }
    }
}
