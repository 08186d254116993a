//! How a command asks the cluster to mask secrets in what it serves, and learns that it did.
//!
//! **Invariant**: a command that runs with [`VARIABLE`] calls [`report_unmasked`] before it uses a
//! program's words that no node has masked.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Once;
use synod_jobs_logs::{ErrorGroup, LogPage};
use synod_jobs_records::api::methods::{History, Method, Read, Releases};

pub use synod_notify::without_cut_word;

/// `synod mcp` sets this variable for its commands.
pub const VARIABLE: &str = "SYNOD_MASKED";
/// The line on stderr by which such a command says that a response was not masked.
pub const UNMASKED_MARKER: &str = r#"{"is_masked":false}"#;
/// The header of a report in which all secrets are masked.
pub const MASKED_HEADER: &str = "synod-masked";
/// The field by which a request of [`METHODS`] asks for a masked response. A node that does not know it
/// refuses the request, as it does for any unknown field, so success means that the response is masked.
pub const FIELD: &str = "masked";
/// The methods of the job API that quote programs to an assistant's commands.
pub const METHODS: [&str; 3] = [Read::NAME, Releases::NAME, History::NAME];

/// The response of [`LINES_PATH`](crate::api::LINES_PATH) with `masked=1`. The response of a node
/// that ignores the parameter cannot be decoded as this.
#[derive(Serialize, Deserialize)]
pub struct MaskedLogs {
    pub page: LogPage,
    /// With `errors_only`, these replace the page's lines. Their `service` is a job's name.
    pub errors: Vec<ErrorGroup>,
    /// What could not be searched.
    pub warnings: BTreeSet<String>,
}

/// Returns whether this process is to ask for masked responses.
pub fn is_requested() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Tells the parent process, if it has asked for masking, that it must mask the output itself.
pub fn report_unmasked() {
    static REPORTED: Once = Once::new();

    if is_requested() {
        REPORTED.call_once(|| eprintln!("{UNMASKED_MARKER}"));
    }
}
