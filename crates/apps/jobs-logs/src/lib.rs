//! Task output as lines with times: grouping it by template, and finding its errors and its last
//! words.
//!
//! **Why a crate**: machines, nodes and commands must agree on what an error is, which needs no job's
//! record.
//!
//! **Where to look**
//! - `errors/`: finds errors and their stack traces. `entries.rs` joins their lines, and
//!   `error_counts.rs` counts them.
//! - `templates.rs`: groups lines by the statement that wrote them.
//! - `last_words.rs`: the output that may say why a program has exited.
//!
//! **Must not know**: where lines are stored, or the records of jobs.

mod entries;
mod error_counts;
mod errors;
mod last_words;
mod line;
mod templates;
mod values;

pub use entries::{ErrorFields, LogEntry, entries_by_time, template_of};
pub use error_counts::{COUNT_RETENTION_MS, ERRORS_MAX, ErrorCount, ErrorCounts, OTHER};
pub use errors::{ErrorExample, ErrorParser, LoggedError, ParsedLine, STACK_TRACE, is_inner_line};
pub use last_words::{has_error, without_requests};
pub use line::LogLine;
pub use templates::Templates;

use serde::{Deserialize, Serialize};

/// Follows a job's name to name its access log at `/synod/job/archive`. No job's own name has an `@`.
pub const ACCESS_SUFFIX: &str = "@access";

/// One of a task's two streams.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "lowercase")]
pub enum OutputStream {
    /// Its standard output.
    Stdout,
    /// Its standard error.
    Stderr,
}

impl OutputStream {
    pub const BOTH: [OutputStream; 2] = [OutputStream::Stdout, OutputStream::Stderr];

    /// Returns the name used in file names and URLs.
    pub fn name(self) -> &'static str {
        match self {
            OutputStream::Stdout => "stdout",
            OutputStream::Stderr => "stderr",
        }
    }

    pub fn parse(name: &str) -> Option<OutputStream> {
        OutputStream::BOTH.into_iter().find(|stream| stream.name() == name)
    }

    /// Returns the name under which the event store remembers how much it has of a run's stream.
    pub fn source(self, run: &str) -> String {
        format!("{run}/{}", self.name())
    }
}

/// Splits a run's name, `JOB.TASK.TOKEN`, into its job and task.
pub fn parse_run(run: &str) -> Option<(&str, u32)> {
    let (rest, token) = run.rsplit_once('.')?;
    let (job, task) = rest.rsplit_once('.')?;
    token.parse::<u64>().ok()?;
    Some((job, task.parse().ok()?))
}

/// Returns the schedule of a run such as `report.20270115T020000Z`, or else the job itself.
pub fn service_of(job: &str) -> &str {
    let shape = |c: char| if c.is_ascii_digit() { '0' } else { c };
    match job.rsplit_once('.') {
        Some((schedule, time)) if time.chars().map(shape).eq("00000000T000000Z".chars()) => {
            schedule
        }
        _ => job,
    }
}
