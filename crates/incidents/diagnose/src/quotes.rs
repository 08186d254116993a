//! The logged errors that a verdict quotes.

use crate::audience::LOG_SIGNAL;
use serde::{Deserialize, Serialize};

/// The name of the signal that counts a service's logged errors.
pub const ERROR_SIGNAL: &str = "the rate of logged errors";

/// The key prefix of the errors that users ignore, before `SERVICE/ID`.
pub const IGNORED_ERRORS: &str = "synod/keyring/incident/ignored/";

/// A group of errors that a service has logged more often than usual since an incident began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotedError {
    pub service: String,
    /// The group's ID in `synod errors`, and in the label `error` of its series.
    pub id: String,
    /// The latest message. It is the program's output, which needs the permission to read the job.
    pub message: String,
    /// The place in the application's code, or an empty string.
    pub location: String,
    /// The occurrences since shortly before the incident.
    pub count: u64,
    /// Whether it did not occur in the hour before that.
    pub is_new: bool,
}

/// Returns whether a measurement only counts the lines of a service whose errors are quoted.
pub(crate) fn is_covered(description: &str, errors: &[QuotedError]) -> bool {
    let mentions = |signal, service| description.contains(&format!("{signal} of {service} "));
    errors.iter().any(|e| mentions(LOG_SIGNAL, &e.service) || mentions(ERROR_SIGNAL, &e.service))
}

impl std::fmt::Display for QuotedError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.service, self.message)?;
        if !self.location.is_empty() {
            write!(f, ", in {}", self.location)?;
        }
        let times = if self.count == 1 { "once".into() } else { format!("{} times", self.count) };
        write!(f, " ({times}{})", if self.is_new { ", new" } else { "" })
    }
}
