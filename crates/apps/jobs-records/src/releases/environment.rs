//! An application as one environment of a project, such as its staging.
//!
//! **Invariants**
//! - Neither production nor a protected environment expires.
//! - Only time that a leader has watched pass counts towards an expiry, so no wrong clock deletes one.

use super::record::is_default;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The environment whose application has the project's own name.
pub const PRODUCTION: &str = "production";

/// Returns the application of a project's environment.
pub fn environment_application(project: &str, environment: &str) -> String {
    match environment {
        PRODUCTION => project.to_owned(),
        _ => format!("{project}-{environment}"),
    }
}

/// An environment, as the Compose file of its last deployment declares it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Environment {
    pub project: String,
    pub name: String,
    /// Whether each change needs a confirmation.
    pub is_protected: bool,
    /// The time without a deployment after which the leader removes it, with its data.
    pub expires_after_ms: Option<u64>,
    /// What it may have in common with production, or with another environment.
    #[serde(skip_serializing_if = "is_default")]
    pub shares: BTreeSet<String>,
    /// The cluster sets this to the Unix time of the last deployment. No decision depends on it.
    pub deployed_ms: u64,
    /// How long leaders have watched it get no deployment. It lags behind the true time.
    pub idle_ms: u64,
}

impl Environment {
    pub fn is_production(&self) -> bool {
        self.name == PRODUCTION
    }

    pub fn application(&self) -> String {
        environment_application(&self.project, &self.name)
    }

    /// Returns the time without a deployment after which it is removed, if it may expire.
    pub fn lifetime_ms(&self) -> Option<u64> {
        self.expires_after_ms.filter(|_| !self.is_production() && !self.is_protected)
    }

    /// Returns the Unix time in ms before which it does not expire.
    pub fn expires_ms(&self) -> Option<u64> {
        self.lifetime_ms().map(|lifetime| self.deployed_ms.saturating_add(lifetime))
    }

    /// Returns whether an external secret without a directory can only be the application's own. A
    /// file of the cluster with that name may be production's.
    pub fn has_own_secret(&self, name: &str) -> bool {
        !self.is_production() && !self.shares.contains(name)
    }

    pub fn validate(&self) -> Result<(), String> {
        synod_jobs_placement::validate_name("project", &self.project)?;
        synod_jobs_placement::validate_name("environment", &self.name)?;

        match self.expires_after_ms {
            Some(0) => Err("an environment cannot expire at once".into()),
            Some(_) if self.is_production() => Err("production cannot expire".into()),
            Some(_) if self.is_protected => Err("a protected environment cannot expire".into()),
            _ => Ok(()),
        }
    }
}

impl std::fmt::Display for Environment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)?;
        match self.expires_ms() {
            Some(time) => write!(f, ", expires {}", synod_formats::format_timestamp(time)),
            None if self.is_protected => f.write_str(", protected"),
            None => Ok(()),
        }
    }
}
