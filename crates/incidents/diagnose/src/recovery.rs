//! The criteria by which a service has recovered. An incident's record keeps them, so they outlast
//! restarts, and their usual values never take in the harm.

use serde::{Deserialize, Serialize};

/// The key prefix of the records of open incidents.
pub const OPEN_INCIDENTS: &str = "synod/keyring/incident/open/";

/// The respect in which a service was harmed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Aspect {
    /// The shares of 5xx and of 4xx responses.
    Failures,
    Refusals,
    /// The mean time of requests, s.
    Latency,
    Content,
    /// Serving requests, making calls or logging lines.
    Work,
    Uptime,
}

impl Aspect {
    /// Returns whether it is measured by the statuses or the times of requests.
    pub fn is_about_requests(self) -> bool {
        matches!(self, Aspect::Failures | Aspect::Refusals | Aspect::Latency)
    }
}

/// Something that has failed, and must be seen to work.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Criterion {
    pub service: String,
    pub aspect: Aspect,
    /// The page, or for [`Aspect::Work`] the ID of an error. It is empty for the whole service.
    pub part: String,
    /// The value before the incident, if there was one. For [`Aspect::Work`], it is errors per second.
    pub usual: Option<f64>,
    /// The start of the harm; Unix time, ms.
    pub since_ms: u64,
}

impl Criterion {
    /// Returns the name under which a record keeps a service's first criterion of this aspect.
    pub fn name(&self) -> String {
        format!("{:?}", self.aspect).to_lowercase()
    }
}

/// What the latest measurements say about a criterion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recovery {
    Observed,
    Failing,
    Unknown,
}
