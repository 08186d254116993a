//! The stored progress of a release's check of its routes.

use super::Run;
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
