//! The stored progress of a release's check of its routes.

use super::Run;
use crate::state::records::decode;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A release's check of its routes.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Verification {
    /// The routes that must pass.
    pub routes: BTreeSet<String>,
    /// Those of them that had a page, and must still have one.
    pub pages: BTreeSet<String>,
    /// Those of them that no balancer has probed in time.
    pub unchecked: BTreeSet<String>,
    /// The routes that did not work before. All others that are not in `routes` are new. With `None`,
    /// new routes are not checked.
    pub exempt: Option<BTreeSet<String>>,
    /// The new routes whose probes get no status or 500, with the reason. They may still lack a
    /// certificate, or tables.
    pub unanswered: BTreeMap<String, String>,
    /// When the balancers were asked.
    pub asked_ms: Option<u64>,
    /// The service whose route has failed.
    pub failed: Option<String>,
}

impl Verification {
    pub fn is_new(&self, route: &str) -> bool {
        !self.routes.contains(route)
            && self.exempt.as_ref().is_some_and(|exempt| !exempt.contains(route))
    }
}

impl Run {
    /// Returns the routes that had to pass, and that no balancer has probed after the release.
    pub fn unchecked_routes(&self) -> impl Iterator<Item = &String> {
        self.verification.unchecked.iter()
    }

    /// Returns the new routes that do not work yet, each with the reason.
    pub fn unanswered_routes(&self) -> &BTreeMap<String, String> {
        &self.verification.unanswered
    }
}

/// Returns whether the balancer that has written this report of its probes serves a route with options.
/// Version 0.4 lacks `applied_revision`, and serves none that `needs_current` for its later options.
pub fn balancer_serves(report: &[u8], needs_current: bool) -> bool {
    !needs_current
        || decode::<serde_json::Value>(report)
            .is_some_and(|report| report["applied_revision"].is_i64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sticky_sessions_need_a_current_balancer() {
        let old = br#"{"balancer":"a","revision":7}"#;
        let current = br#"{"balancer":"a","revision":7,"applied_revision":0}"#;

        assert!(!balancer_serves(old, true));
        assert!(balancer_serves(current, true));
        assert!(balancer_serves(old, false));
    }
}
