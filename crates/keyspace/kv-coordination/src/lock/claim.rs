//! The values of lock queue keys and session records. They are JSON, so any etcd client can read
//! them.

use crate::lock::sequencer::Mode;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The value of a contender's key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LockClaim {
    /// Identifies the value as a claim and gives its format version.
    #[serde(rename = "synod-lock")]
    version: u32,
    /// Whether the lock is requested in shared mode.
    #[serde(default, skip_serializing_if = "is_false")]
    shared: bool,
    /// A human-readable name of the requester.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    /// The client's number for this acquisition within its session, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub attempt: u64,
    /// The request time in Unix milliseconds, by the clock of the serving member.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub asked_ms: u64,
    /// The grant time, by the same clock. It is 0 while waiting, and briefly after the grant.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub held_ms: u64,
    /// In a guard's key, the guarded session in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    guards: String,
}

fn is_false(b: &bool) -> bool {
    !b
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

const VERSION: u32 = 1;

impl LockClaim {
    /// Creates a claim requested at `requested_ms`.
    pub fn new(mode: Mode, owner: &str, requested_ms: u64) -> LockClaim {
        let shared = mode == Mode::Shared;
        LockClaim {
            version: VERSION,
            shared,
            owner: owner.into(),
            asked_ms: requested_ms,
            ..LockClaim::default()
        }
    }

    /// Sets the client's acquisition number.
    pub fn attempt(self, attempt: u64) -> LockClaim {
        LockClaim { attempt, ..self }
    }

    /// Returns a copy marked as granted at `held_ms`.
    pub fn with_held_ms(&self, held_ms: u64) -> LockClaim {
        LockClaim { held_ms, ..self.clone() }
    }

    /// Returns a copy for the guard key of `session`.
    pub fn guarding(&self, session: i64) -> LockClaim {
        LockClaim { guards: format!("{session:x}"), ..self.clone() }
    }

    /// Returns the requested lock mode.
    pub fn mode(&self) -> Mode {
        if self.shared { Mode::Shared } else { Mode::Exclusive }
    }

    /// Returns the guarded session, if this is a guard's claim.
    pub fn guards(&self) -> Option<i64> {
        i64::from_str_radix(&self.guards, 16).ok()
    }

    /// Encodes the claim as JSON.
    pub fn encode(&self) -> Bytes {
        // Serializing plain fields cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes a value. Anything other than a claim, such as another client's value or a
    /// candidate's proclamation, counts as an anonymous exclusive claim.
    pub fn decode(value: &[u8]) -> LockClaim {
        let claim = value.starts_with(b"{").then(|| synod_facts::if_readable::<LockClaim>(value));
        claim
            .flatten()
            .filter(|c| c.version == VERSION)
            .unwrap_or_else(|| LockClaim { version: VERSION, ..LockClaim::default() })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The name chosen by the session's owner.
    pub name: String,
    /// The TTL in seconds.
    pub ttl_s: i64,
    /// The seconds for which the session's locks stay unavailable after it is lost.
    #[serde(default)]
    pub lock_delay_s: i64,
    /// The guard's lease (hexadecimal), if there is a lock-delay.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub guard: String,
    /// The parent session (hexadecimal) that waits for this one to end, if any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "within")]
    pub parent: String,
    /// The creation time in Unix milliseconds.
    pub opened_ms: u64,
    /// The user who opened the session; empty if the cluster had no users then.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// That user's number at the time, if it is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_number: Option<u64>,
}

impl SessionRecord {
    /// Returns whether the user who opened the session has been deleted since.
    pub fn is_orphaned(&self, users: &synod_kv_state::AuthStore) -> bool {
        crate::UserDeletion::last(users, &self.user).is_some_and(|deletion| {
            match self.user_number {
                Some(number) => number <= deletion.number,
                None => self.opened_ms <= deletion.at_ms,
            }
        })
    }

    /// Returns the guard's lease, or 0 if there is none.
    pub fn guard(&self) -> i64 {
        i64::from_str_radix(&self.guard, 16).unwrap_or(0)
    }

    /// Encodes the record as JSON.
    pub fn encode(&self) -> Bytes {
        // Serializing plain fields cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes a record, or returns `None` if the value is invalid.
    pub fn decode(value: &[u8]) -> Option<SessionRecord> {
        synod_facts::if_readable(value)
    }
}
