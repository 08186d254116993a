//! The logged errors that a verdict quotes.

use crate::evidence::{Evidence, EvidenceKind};
use serde::{Deserialize, Serialize};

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

impl QuotedError {
    /// Returns it as a fact that can be ranked.
    pub fn evidence(&self) -> Evidence {
        let QuotedError { service, id, message, location, count, is_new } = self;
        let place = if location.is_empty() { String::new() } else { format!(", in {location}") };
        let times = if *count == 1 { "once".into() } else { format!("{count} times") };
        let (mark, adjective) = if *is_new { (", new", "new ") } else { ("", "") };

        Evidence::new(EvidenceKind::Error, service, format!("{service}: "))
            .with_quote(message, format!("{place} ({times}{mark})"))
            .with_label(format!("the {adjective}error {id}"))
    }
}

impl std::fmt::Display for QuotedError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.evidence())
    }
}
