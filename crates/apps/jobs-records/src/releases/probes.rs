//! The stored progress of a release's check of its routes, and the same check outside a release.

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
    /// The routes that no balancer has probed in time.
    pub unchecked: BTreeSet<String>,
    /// The routes that did not work before. All others that are not in `routes` are new. With `None`,
    /// only `routes` are checked.
    pub exempt: Option<BTreeSet<String>>,
    /// Whether the results are only reported, and no route fails the run.
    pub is_advisory: bool,
    /// The routes whose probes fail, with the reason.
    pub failing: BTreeMap<String, String>,
    /// When the balancers were asked.
    pub asked_ms: Option<u64>,
    /// The service whose route has failed.
    pub failed: Option<String>,
}

impl Verification {
    /// Returns the check of a run that must not fail because of a route.
    pub fn advisory() -> Verification {
        Verification { is_advisory: true, exempt: Some(BTreeSet::new()), ..Verification::default() }
    }

    pub fn is_new(&self, route: &str) -> bool {
        !self.is_advisory
            && !self.routes.contains(route)
            && self.exempt.as_ref().is_some_and(|exempt| !exempt.contains(route))
    }
}

/// A request for the results of the probes of a service's routes.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ProbeRequest {
    pub service: String,
    /// Whether the balancers are to probe anew, so that no earlier result counts.
    pub renews: bool,
}

/// The routes of a service that are not known to work.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct ProbeResults {
    /// The routes whose probes fail, with the reason.
    pub failing: BTreeMap<String, String>,
    /// The routes that no balancer has probed yet.
    pub unchecked: BTreeSet<String>,
    /// How long after the renewal these results become final, ms.
    pub deadline_ms: u64,
}

impl Run {
    /// Returns the routes that no balancer has probed after the release.
    pub fn unchecked_routes(&self) -> impl Iterator<Item = &String> {
        self.verification.unchecked.iter()
    }

    /// Returns the routes that the run waits for, or that were broken at its end, each with the reason.
    pub fn failing_routes(&self) -> &BTreeMap<String, String> {
        &self.verification.failing
    }
}
