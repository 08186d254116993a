//! A job's settings for stopping tasks and checking their health.

use core::time::Duration;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The signals that can stop a task, with their numbers on Linux.
const STOP_SIGNALS: [(&str, i32); 10] = [
    ("SIGHUP", 1),
    ("SIGINT", 2),
    ("SIGQUIT", 3),
    ("SIGABRT", 6),
    ("SIGKILL", 9),
    ("SIGUSR1", 10),
    ("SIGUSR2", 12),
    ("SIGTERM", 15),
    ("SIGWINCH", 28),
    ("SIGPWR", 30),
];
/// The time that a service instance gets to finish its requests before the stop signal.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time from a task's stop signal until it is killed, unless its job sets another.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(5);
/// Maximum grace period, ms.
const GRACE_MS_MAX: u64 = 3_600_000;
/// The allowed interval and timeout of a health check, ms.
const CHECK_MS: RangeInclusive<u64> = 100..=3_600_000;
/// The allowed number of consecutive failures that make an instance unhealthy.
const CHECK_FAILURES: RangeInclusive<u32> = 1..=1_000;
/// Maximum length of a health check's `Host` header, bytes.
const CHECK_HOST_MAX: usize = 260;
/// The defaults leave time for an instance that serves one request at a time and is busy.
const DEFAULT_INTERVAL_MS: u64 = 2_000;
const DEFAULT_TIMEOUT_MS: u64 = 5_000;
const DEFAULT_FAILURES: u32 = 3;

/// How a task is stopped.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct StopSettings {
    /// The stop signal, such as `SIGINT` or `INT`. The default is the image's, or `SIGTERM`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<String>,
    /// The time between the stop signal and `SIGKILL`, ms. The default is 5 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
}

impl StopSettings {
    /// Returns whether nothing is set.
    pub fn is_default(&self) -> bool {
        *self == StopSettings::default()
    }

    /// Returns the longest time from the request to stop a task until it is killed.
    pub fn time_limit(&self) -> Duration {
        DRAIN_TIMEOUT + self.grace_ms.map_or(DEFAULT_GRACE, Duration::from_millis)
    }

    /// Returns the number of the stop signal, if one is set and known.
    pub fn signal_number(&self) -> Option<i32> {
        let signal = self.signal.as_ref()?.to_ascii_uppercase();
        let is_match = |(name, number): &(&str, i32)| {
            signal == *name || signal == name[3..] || signal.parse() == Ok(*number)
        };
        STOP_SIGNALS.into_iter().find(is_match).map(|(_, number)| number)
    }

    pub fn validate(&self) -> Result<(), String> {
        if let Some(signal) = self.signal.as_ref().filter(|_| self.signal_number().is_none()) {
            let signal_names = STOP_SIGNALS.map(|(name, _)| name).join(", ");
            return Err(format!("stop signal {signal:?}: use one of {signal_names}"));
        }
        match self.grace_ms.is_some_and(|ms| ms > GRACE_MS_MAX) {
            true => Err("the grace period must be at most 1h".into()),
            false => Ok(()),
        }
    }
}

/// How a service instance's health is checked. `None` selects the default.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckSettings {
    /// The time between checks, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The time one check may take, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The number of consecutive failures that make an instance unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<u32>,
    /// The `Host` header of an HTTP check. The default is the instance's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

impl CheckSettings {
    /// Returns whether nothing is set.
    pub fn is_default(&self) -> bool {
        *self == CheckSettings::default()
    }

    /// Returns the time between checks, ms.
    pub fn interval_millis(&self) -> u64 {
        self.interval_ms.unwrap_or(DEFAULT_INTERVAL_MS)
    }

    /// Returns the time one check may take, ms.
    pub fn timeout_millis(&self) -> u64 {
        self.timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS)
    }

    /// Returns the number of consecutive failures that make an instance unhealthy.
    pub fn failure_threshold(&self) -> u32 {
        self.failures.unwrap_or(DEFAULT_FAILURES)
    }

    pub fn validate(&self) -> Result<(), String> {
        for (field, ms) in [("interval", self.interval_ms), ("timeout", self.timeout_ms)] {
            if ms.is_some_and(|ms| !CHECK_MS.contains(&ms)) {
                return Err(format!("a health check's {field} must be from 100ms to 1h"));
            }
        }
        if !CHECK_FAILURES.contains(&self.failure_threshold()) {
            return Err("a health check's failure threshold must be from 1 to 1000".into());
        }
        let is_valid = |host: &String| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:[]".contains(c);
            (1..=CHECK_HOST_MAX).contains(&host.len()) && host.chars().all(is_plain)
        };
        match self.host.as_ref().filter(|host| !is_valid(host)) {
            Some(host) => Err(format!("check host {host:?}: use a name such as shop.example.com")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signals_are_read_by_name_or_number() {
        let stop = |signal: &str| StopSettings { signal: Some(signal.into()), grace_ms: None };
        for signal in ["SIGINT", "INT", "int", "2"] {
            assert_eq!(stop(signal).signal_number(), Some(2), "{signal}");
        }
        for signal in ["", "SIG", "SIGSTOP", "0"] {
            assert!(stop(signal).validate().is_err(), "{signal}");
        }
        assert!(StopSettings { signal: None, grace_ms: Some(u64::MAX) }.validate().is_err());
    }

    #[test]
    fn check_settings_are_bounded() {
        let default = CheckSettings::default;
        assert_eq!(default().validate(), Ok(()));
        for bad in [
            CheckSettings { interval_ms: Some(0), ..default() },
            CheckSettings { timeout_ms: Some(u64::MAX), ..default() },
            CheckSettings { failures: Some(0), ..default() },
            CheckSettings { host: Some("a\r\nb: c".into()), ..default() },
        ] {
            assert!(bad.validate().is_err(), "{bad:?}");
        }
    }
}
