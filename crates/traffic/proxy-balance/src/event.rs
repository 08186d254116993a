//! Log events that record a balancer's decisions and their reasons.

use std::fmt;

/// A decision that changes where requests go.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BalancerEvent {
    /// An endpoint was temporarily ejected.
    Ejected {
        /// Its name.
        instance: String,
        /// The number of consecutive failures.
        failures: u32,
        /// The ejection time, s.
        seconds: u64,
    },
    /// An ejected endpoint receives requests again.
    Returned {
        /// Its name.
        instance: String,
        /// Whether it returned early because its registry checks failed and then recovered.
        recovered: bool,
    },
    /// Panic mode began: too few endpoints are healthy, so silence and ejections are ignored.
    Panic {
        /// Endpoints that are neither silent nor ejected.
        usable: usize,
        /// All endpoints that could serve.
        total: usize,
    },
    /// Panic mode ended.
    PanicEnded,
}

impl BalancerEvent {
    /// Returns the event's kind, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            BalancerEvent::Ejected { .. } => "ejected",
            BalancerEvent::Returned { .. } => "returned",
            BalancerEvent::Panic { .. } => "panic",
            BalancerEvent::PanicEnded => "calm",
        }
    }

    /// Returns the affected instance's name, or an empty string.
    pub fn instance(&self) -> &str {
        match self {
            BalancerEvent::Ejected { instance, .. } | BalancerEvent::Returned { instance, .. } => {
                instance
            }
            BalancerEvent::Panic { .. } | BalancerEvent::PanicEnded => "",
        }
    }
}

impl fmt::Display for BalancerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BalancerEvent::Ejected { instance, failures, seconds } => write!(
                f,
                "{instance} is ejected for {seconds} s after {failures} consecutive failures"
            ),
            BalancerEvent::Returned { instance, recovered: true } => {
                write!(f, "{instance} receives requests again: its health checks have recovered")
            }
            BalancerEvent::Returned { instance, recovered: false } => {
                write!(f, "{instance} receives requests again: its ejection has expired")
            }
            BalancerEvent::Panic { usable, total: all } => write!(
                f,
                "panic mode: only {usable} of {all} instances are healthy, so all instances receive requests"
            ),
            BalancerEvent::PanicEnded => {
                f.write_str("panic mode ended: unhealthy instances are excluded again")
            }
        }
    }
}
