//! The outcome of a check.

use std::time::Duration;
use std::{fmt, io};
use synod_kv_coordination::CHECK_TIMED_OUT;

/// The result of a check, or of a round of checks.
pub type CheckResult = Result<CheckPass, CheckFailure>;

/// The result of a successful round of checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckPass {
    /// All checks passed.
    All,
    /// All checks passed, one of them with this warning.
    Warning(String),
    /// A port check failed only because the command is not running. The other checks passed.
    PortsPending,
}

/// The reason why a check failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckFailure {
    /// The port refused the connection.
    Refused(String),
    /// There was no result within this time. The instance may only be overloaded.
    TimedOut(Duration),
    /// A command failed and printed `output`, which can contain secrets.
    Printed { reason: String, output: String },
    /// The machine could not run the check, which says nothing about the instance.
    NotRun(String),
    /// Any other failure.
    Failed(String),
}

impl CheckFailure {
    /// Names the address or URL that was checked.
    pub(crate) fn at(self, target: &str) -> CheckFailure {
        match self {
            CheckFailure::Refused(reason) => CheckFailure::Refused(format!("{target}: {reason}")),
            CheckFailure::Failed(reason) => CheckFailure::Failed(format!("{target}: {reason}")),
            CheckFailure::TimedOut(_) | CheckFailure::Printed { .. } | CheckFailure::NotRun(_) => {
                self
            }
        }
    }
}

impl fmt::Display for CheckFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CheckFailure::Refused(reason) | CheckFailure::Failed(reason) => f.write_str(reason),
            CheckFailure::Printed { reason, output } => write!(f, "{reason}: {output:?}"),
            CheckFailure::NotRun(reason) => write!(f, "cannot run the health check: {reason}"),
            CheckFailure::TimedOut(limit) => {
                write!(f, "{CHECK_TIMED_OUT} {} ms", limit.as_millis())
            }
        }
    }
}

impl From<String> for CheckFailure {
    fn from(reason: String) -> CheckFailure {
        CheckFailure::Failed(reason)
    }
}

impl From<&io::Error> for CheckFailure {
    fn from(error: &io::Error) -> CheckFailure {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => CheckFailure::Refused(error.to_string()),
            _ => CheckFailure::Failed(error.to_string()),
        }
    }
}

/// Runs a probe, and cancels it after `limit`.
pub async fn with_timeout<T>(
    limit: Duration,
    probe: impl Future<Output = Result<T, CheckFailure>>,
) -> Result<T, CheckFailure> {
    tokio::time::timeout(limit, probe).await.unwrap_or(Err(CheckFailure::TimedOut(limit)))
}
