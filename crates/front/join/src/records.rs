//! The stored records of tokens and of joined workers.

use crate::messages::{Creator, TokenInfo};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use synod_facts::Schema;
use synod_kv_coordination::{JOINS, UserDeletion, UserId, worker_user};
use synod_kv_state::AuthStore;

pub const TOKEN_SCHEMA: Schema = Schema::of::<TokenRecord>("synod/join/token/");

pub(super) fn token_key(id: &str) -> String {
    [TOKEN_SCHEMA.prefix, id].concat()
}

pub(super) fn worker_key(name: &str) -> String {
    format!("{JOINS}worker/{name}")
}

pub(super) fn credential_key(id: &str) -> String {
    format!("{JOINS}credential/{id}")
}

/// Hashes a token's secret. It is random and long, so it needs no salt and no slow hash.
pub(super) fn hash_secret(secret: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, secret.as_bytes()))
}

#[derive(Serialize, Deserialize)]
pub(super) struct TokenRecord {
    pub hash: String,
    pub info: TokenInfo,
    /// The encoded [`UserId`] with which it ends. Release 0.5 does not record that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origin: Vec<Creator>,
}

impl TokenRecord {
    /// Returns whether its creator's user is deleted, or its creator's certificate is revoked.
    pub fn has_lost_creator(&self, users: &AuthStore) -> bool {
        let is_valid = |id: UserId| id.exists(users) && !id.is_revoked(users);
        self.creator.as_ref().is_some_and(|id| !UserId::decode(id.as_bytes()).is_some_and(is_valid))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WorkerRecord {
    /// The ID of the token that the worker joined with.
    pub token: String,
    /// Its public key, in Base64.
    pub public_key: String,
    pub host: String,
    /// The join time in Unix ms. Always later than any deletion of an earlier worker with this
    /// name.
    pub joined_ms: u64,
    /// Set if the worker has joined as part of a whole machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineRecord>,
    /// The machine's SSH destination. It is plain text, so that a bad one cannot lock the worker out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// Those who are behind its token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origin: Vec<Creator>,
}

#[derive(Serialize, Deserialize, PartialEq, Eq)]
pub(super) struct MachineRecord {
    pub proof_hash: String,
    /// The balancer's public key, in Base64.
    pub balancer_key: String,
}

/// Returns when the last worker of this name was revoked, or 0.
pub(super) fn revoked_ms(users: &AuthStore, name: &str) -> u64 {
    UserDeletion::last(users, &worker_user(name)).map_or(0, |deletion| deletion.at_ms)
}

/// Decodes a stored record. The error does not quote the value.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(
    key: &[u8],
    value: &[u8],
) -> Result<T, String> {
    synod_facts::if_readable(value).ok_or_else(|| {
        let key = key.escape_ascii();
        format!("the record {key} cannot be read: it is damaged, or a newer version wrote it")
    })
}

/// Returns the host in a worker's stored record. Only a worker without a record has none.
pub(crate) fn host_in(key: &str, stored: Option<&[u8]>) -> Result<Option<String>, String> {
    stored.map(|value| Ok(decode::<WorkerRecord>(key.as_bytes(), value)?.host)).transpose()
}

/// Returns whether a worker's stored record may be that of a whole machine, which has a balancer.
pub(crate) fn may_be_machine(value: &[u8]) -> bool {
    !matches!(synod_facts::if_readable(value), Some(WorkerRecord { machine: None, .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_worker_is_an_error_and_may_have_a_balancer() {
        assert!(host_in("w1", Some(b"{")).is_err_and(|e| e.contains("w1 cannot be read")));
        assert_eq!(host_in("w1", None), Ok(None));
        assert!(may_be_machine(b"{"));
        assert!(!may_be_machine(br#"{"token":"","public_key":"","host":"","joined_ms":1}"#));
    }
}
