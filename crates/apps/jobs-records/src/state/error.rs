//! Errors of the jobs API.

use std::fmt;
use synod_facts::{ErrorKind, KeyspaceError};

/// An error from the jobs API.
#[derive(Debug)]
pub enum JobError {
    /// The job or request is invalid.
    Invalid(String),
    /// A job with this name is still active.
    StillActive(String),
    Stopping(String),
    /// There is no job of this name.
    NotFound(String),
    /// Every attempt conflicted with a concurrent change.
    Contended(String),
    /// The caller's roles do not allow the request, for this reason.
    Denied(String),
    /// The application is a protected environment, and nobody has confirmed the change. The
    /// environment is empty if its record cannot be read.
    Unconfirmed {
        application: String,
        environment: String,
    },
    /// Any other refusal that has a kind.
    Refused(synod_facts::Error),
    /// The request to the cluster failed.
    Cluster(KeyspaceError),
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JobError::Invalid(reason) => write!(f, "{reason}"),
            JobError::StillActive(name) => write!(
                f,
                "job {name:?} has not ended; stop it first ({}) or use \
                 another name",
                synod_advice::job_stop(name)
            ),
            JobError::Stopping(name) => {
                write!(f, "job {name:?} is being stopped: try again in a few seconds")
            }
            JobError::NotFound(name) => {
                write!(f, "job {name:?} not found (see `synod job list`)")
            }
            JobError::Contended(name) => {
                write!(f, "job {name:?} was changed concurrently; try again")
            }
            JobError::Denied(reason) => write!(f, "permission denied: {reason}"),
            JobError::Unconfirmed { application, environment } if environment.is_empty() => write!(
                f,
                "{application} was not changed, because the record that may protect it cannot be read: confirm at a terminal, or pass --confirm {application}"
            ),
            JobError::Unconfirmed { application, environment } => write!(
                f,
                "{application} is the protected environment {environment}, and was not changed: confirm at a terminal, or pass --confirm {environment}"
            ),
            JobError::Refused(e) => write!(f, "{e}"),
            JobError::Cluster(e) => write!(f, "{e}"),
        }
    }
}

impl std::error::Error for JobError {}

impl JobError {
    pub fn refused(kind: ErrorKind, reason: String) -> JobError {
        JobError::Refused(synod_facts::Error::new(kind, reason))
    }

    pub fn kind(&self) -> ErrorKind {
        match self {
            JobError::Invalid(_) | JobError::Unconfirmed { .. } => ErrorKind::Invalid,
            JobError::StillActive(_) | JobError::Stopping(_) | JobError::Contended(_) => {
                ErrorKind::Conflict
            }
            JobError::NotFound(_) => ErrorKind::NotFound,
            JobError::Denied(_) => ErrorKind::Denied,
            JobError::Refused(error) => error.kind,
            JobError::Cluster(error) => error.kind(),
        }
    }
}

impl From<JobError> for synod_facts::Error {
    fn from(error: JobError) -> synod_facts::Error {
        match error {
            JobError::Refused(error) => error,
            other => synod_facts::Error::new(other.kind(), other.to_string()),
        }
    }
}

/// This also converts the errors of the network client, which this crate does not know.
impl<E: Into<KeyspaceError>> From<E> for JobError {
    fn from(error: E) -> JobError {
        match error.into() {
            KeyspaceError::Unreadable(record) => JobError::Refused(record.into()),
            other => JobError::Cluster(other),
        }
    }
}
