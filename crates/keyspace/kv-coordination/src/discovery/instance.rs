//! Service instances, their health, and the choice of the active ones.
//!
//! An instance is a session with a record under [`SERVICES`]. In `active/passive` mode, the healthy
//! instances contend for one lock, [`leader_lock_name`], whose holder is active. The fencing token ensures at
//! most one active instance, and a lost one is replaced when its session ends. In `active/active`
//! mode, every healthy instance is active.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_base::is_planted;

/// The key prefix of instance records.
pub const SERVICES: &str = "synod/service/";

/// Returns the key of an instance's record.
pub fn instance_key(service: &str, instance: &str) -> String {
    format!("{SERVICES}{service}/{instance}")
}

/// The name prefix of services' leader locks.
pub const LEADER_LOCKS: &str = "synod/office/";

/// Returns the name of the leader lock that a service's active instance holds.
pub fn leader_lock_name(service: &str) -> String {
    format!("{LEADER_LOCKS}{service}")
}

/// The key prefix of handover requests.
pub(crate) const HANDOVERS: &str = "synod/handover/";

/// Returns the key with which an operator asks the active instance to step down. Its value names
/// the successor, or is empty.
pub fn handover_key(service: &str) -> String {
    format!("{HANDOVERS}{service}")
}

/// The key prefix of instances' health reports.
pub(crate) const REPORTS: &str = "synod/report/";

/// Returns the key where an instance with a `ttl` check writes its [`HealthReport`].
pub fn report_key(service: &str, instance: &str) -> String {
    format!("{REPORTS}{service}/{instance}")
}

/// The key prefix of silence marks, which the leader sets on instances whose agents miss
/// heartbeats. Each mark is attached to its instance's session.
pub const SILENCES: &str = "synod/silence/";

/// Returns the key of an instance's silence mark, whose value gives the reason.
pub fn silence_key(service: &str, instance: &str) -> String {
    format!("{SILENCES}{service}/{instance}")
}

/// An instance's self-reported health.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HealthReport {
    /// Whether the instance is healthy.
    pub healthy: bool,
    /// A human-readable description of the problem.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "why")]
    pub message: String,
}

impl HealthReport {
    /// Encodes the report as JSON.
    pub fn encode(&self) -> Bytes {
        // Serializing plain fields cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes a report, or returns `None` if the value is invalid.
    pub fn decode(value: &[u8]) -> Option<HealthReport> {
        synod_facts::if_readable(value)
    }
}

/// The policy that selects a service's active instances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ServiceMode {
    /// Exactly one of the healthy ones.
    #[default]
    #[serde(rename = "active/passive")]
    ActivePassive,
    /// All healthy ones.
    #[serde(rename = "active/active")]
    ActiveActive,
}

impl fmt::Display for ServiceMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ServiceMode::ActivePassive => "active/passive",
            ServiceMode::ActiveActive => "active/active",
        })
    }
}

/// The stored record of a service instance.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct InstanceRecord {
    /// The address for clients.
    #[serde(default)]
    pub address: String,
    pub mode: ServiceMode,
    /// Whether the health checks pass, or `None` if not yet known.
    pub healthy: Option<bool>,
    /// The message of the last failed check. For a healthy instance, [`WARNING_PREFIX`] followed by a
    /// check's warning.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// Whether the instance is active.
    pub active: bool,
    /// The active instance's fencing token, or 0 in `active/active` mode.
    #[serde(default)]
    pub token: i64,
    /// The time of the last state change, in Unix milliseconds.
    pub since_ms: u64,
    /// The load-balancing weight, 1 by default. With 0, the instance gets no new requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The release version, used to single out a failing release. May be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Tags by which clients can select instances.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The services that this instance depends on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
}

/// The prefix of the tag that holds the `PORT/ID` of a container's relay. Tags are widely readable, so
/// the relay's key is derived from the ID and a secret.
pub const RELAY_TAG: &str = "synod-relay=";
/// The prefix of a tag that holds a `KEY=VALUE` of Consul's `Meta`. A field for it would break the
/// programs that construct an [`InstanceRecord`].
pub const META_TAG: &str = "synod-meta=";
/// The prefix that marks a health message as a warning.
pub const WARNING_PREFIX: &str = "warning: ";
/// The words with which agents of all releases report a check that timed out.
pub const CHECK_TIMED_OUT: &str = synod_facts::previous::CHECK_TIMED_OUT;

impl InstanceRecord {
    /// Returns whether the last failed check timed out, so the instance may only be overloaded.
    pub fn check_timed_out(&self) -> bool {
        synod_facts::previous::is_check_timeout(&self.why)
    }

    /// Returns whether this is a starting container, which is registered only so that the other
    /// replicas of its service can reach it.
    pub fn is_starting_replica(&self) -> bool {
        self.healthy.is_none() && self.tags.iter().any(|tag| tag.starts_with(RELAY_TAG))
    }

    /// Returns the warning of a passing check, if any.
    pub fn warning(&self) -> Option<&str> {
        self.why.strip_prefix(WARNING_PREFIX).filter(|_| self.healthy == Some(true))
    }

    /// Encodes the record as JSON.
    pub fn encode(&self) -> Bytes {
        // Serializing plain fields cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes a record, or returns `None` if the value is invalid.
    pub fn decode(value: &[u8]) -> Option<InstanceRecord> {
        synod_facts::if_readable(value)
    }
}

/// A health status with hysteresis: it changes only after enough consecutive check results.
#[derive(Clone, Debug)]
pub struct HealthTracker {
    /// Consecutive passes needed to become healthy.
    rise: u32,
    /// Consecutive failures needed to become unhealthy.
    fall: u32,
    healthy: Option<bool>,
    /// The last result and its streak length.
    streak: (bool, u32),
}

impl HealthTracker {
    /// Creates an unknown status. `rise` and `fall` are raised to at least 1.
    pub fn new(rise: u32, fall: u32) -> HealthTracker {
        HealthTracker { rise: rise.max(1), fall: fall.max(1), healthy: None, streak: (true, 0) }
    }

    /// Returns the current status, or `None` if it is not yet known.
    pub fn healthy(&self) -> Option<bool> {
        self.healthy
    }

    /// Returns whether the status is healthy although the last check failed.
    pub fn is_in_doubt(&self) -> bool {
        self.healthy == Some(true) && !self.streak.0
    }

    /// Marks the instance unhealthy immediately. Returns whether the status changed.
    pub fn mark_unhealthy(&mut self) -> bool {
        self.streak = (false, self.fall);
        self.healthy.replace(false) != Some(false)
    }

    /// Records a check result. Returns the new status if it changed.
    pub fn record_check(&mut self, passed: bool) -> Option<bool> {
        self.streak =
            if self.streak.0 == passed { (passed, self.streak.1 + 1) } else { (passed, 1) };
        let threshold = if passed { self.rise } else { self.fall };
        if self.streak.1 < threshold || self.healthy == Some(passed) {
            return None;
        }
        self.healthy = Some(passed);
        Some(passed)
    }
}

/// The action that an instance should take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InstanceAction {
    /// Stay idle, because the instance is unhealthy or has just stepped down.
    Idle,
    /// Contend for the leader lock.
    Contend,
    /// Be active.
    Serve,
}

/// The pure state machine that decides an instance's [`InstanceAction`]. Times are milliseconds of one clock.
#[derive(Clone, Debug)]
pub struct InstanceRole {
    mode: ServiceMode,
    healthy: bool,
    holds_lock: bool,
    /// The time until which the instance stays idle so that another can lead.
    idle_until_ms: u64,
}

impl InstanceRole {
    /// Creates the role of an instance whose health is not yet known.
    pub fn new(mode: ServiceMode) -> InstanceRole {
        InstanceRole { mode, healthy: false, holds_lock: false, idle_until_ms: 0 }
    }

    /// Sets whether the health checks pass.
    pub fn set_healthy(&mut self, healthy: bool) {
        self.healthy = healthy;
    }

    /// Sets whether the instance holds the leader lock.
    pub fn set_holds_lock(&mut self, holds: bool) {
        self.holds_lock = holds;
    }

    /// Keeps the instance idle until `until_ms`, so that another can lead.
    pub fn yield_until(&mut self, until_ms: u64) {
        self.idle_until_ms = self.idle_until_ms.max(until_ms);
    }

    /// Ends the idle period, once a successor has taken over.
    pub fn stop_yielding(&mut self) {
        self.idle_until_ms = 0;
    }

    /// Returns the end of the idle period.
    pub fn idle_until_ms(&self) -> u64 {
        self.idle_until_ms
    }

    /// Returns the action that the instance should take now.
    pub fn action(&self, now_ms: u64) -> InstanceAction {
        match self.mode {
            _ if !self.healthy => InstanceAction::Idle,
            _ if now_ms < self.idle_until_ms => InstanceAction::Idle,
            ServiceMode::ActiveActive => InstanceAction::Serve,
            ServiceMode::ActivePassive if self.holds_lock => InstanceAction::Serve,
            ServiceMode::ActivePassive if is_planted("service: active without the leader lock") => {
                InstanceAction::Serve
            }
            ServiceMode::ActivePassive => InstanceAction::Contend,
        }
    }
}
