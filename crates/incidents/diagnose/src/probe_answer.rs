//! The quote of a probed page, which a balancer sends to the diagnosis.

use serde::{Deserialize, Serialize};

/// An unusual answer to a probe. It is a program's output, so it travels as a digest, and not in a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbeAnswer {
    pub service: String,
    pub path: String,
    /// The rest of a sentence about the page.
    pub answer: String,
    pub is_failure: bool,
    pub since_ms: u64,
}
