//! Load balancing policies and their names.

use std::fmt;
use std::str::FromStr;

/// A policy for choosing among endpoints.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Policy {
    /// Weighted random.
    Random,
    /// Weighted round robin.
    RoundRobin,
    /// Fewest in-flight requests per weight, with round robin for ties.
    #[default]
    Least,
    /// Lowest expected latency, from recent responses and in-flight requests.
    PeakEwma,
    /// Consistent hashing with bounded load.
    Hash,
}

impl Policy {
    /// All policies.
    pub const ALL: [Policy; 5] =
        [Policy::Random, Policy::RoundRobin, Policy::Least, Policy::PeakEwma, Policy::Hash];

    /// Returns the name used in settings.
    pub fn name(self) -> &'static str {
        match self {
            Policy::Random => "random",
            Policy::RoundRobin => "round_robin",
            Policy::Least => "least",
            Policy::PeakEwma => "peak_ewma",
            Policy::Hash => "hash",
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Policy, String> {
        Policy::ALL.into_iter().find(|p| p.name() == text).ok_or_else(|| {
            let names = Policy::ALL.map(Policy::name).join(", ");
            format!("unknown policy {text:?}; expected one of {names}")
        })
    }
}
