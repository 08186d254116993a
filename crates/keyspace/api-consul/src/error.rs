//! Errors, with the statuses that Consul's clients expect.

use http::StatusCode;
use std::fmt;
use synod_kv_services::{Error as KeyspaceError, ErrorCode};
use synod_kv_state::StoreError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request failed. The text is the response's body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Error {
    /// The request is malformed.
    BadRequest(String),
    /// A well-formed request that Consul's servers refuse, which they report as status 500.
    Rejected(String),
    /// The caller lacks permission.
    Denied,
    /// The session to renew has ended or never existed.
    NoSession(String),
    /// The agent has no such service or check.
    NotFound(String),
    /// The path does not take this method.
    Method(String),
    /// The named thing exceeds a limit, given with its unit.
    TooLarge(&'static str, usize, &'static str),
    /// A limit is temporarily exceeded.
    Busy(String),
    /// The named feature is not implemented.
    NotImplemented(String),
    /// The keyspace failed.
    Keyspace(KeyspaceError),
}

impl Error {
    pub fn status(&self) -> StatusCode {
        match self {
            Error::BadRequest(_) => StatusCode::BAD_REQUEST,
            Error::Denied => StatusCode::FORBIDDEN,
            Error::NoSession(_) | Error::NotFound(_) => StatusCode::NOT_FOUND,
            Error::Method(_) => StatusCode::METHOD_NOT_ALLOWED,
            Error::TooLarge(..) => StatusCode::PAYLOAD_TOO_LARGE,
            Error::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
            Error::NotImplemented(_) => StatusCode::NOT_IMPLEMENTED,
            // Clients retry 500, which is what Consul answers while it has no leader.
            Error::Rejected(_) | Error::Keyspace(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Creates the error for a stored record that cannot be decoded.
    pub fn corrupt(key: &[u8]) -> Error {
        let key = String::from_utf8_lossy(key);
        Error::Keyspace(KeyspaceError::Corrupt(format!("the record {key:?} is malformed")))
    }

    /// Creates the error for a write that conflicted with others repeatedly.
    pub fn conflict() -> Error {
        Error::Busy(
            "too many conflicts with concurrent writes to these keys; nothing was written".into(),
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::BadRequest(reason)
            | Error::Rejected(reason)
            | Error::Busy(reason)
            | Error::NotFound(reason) => f.write_str(reason),
            Error::Denied => f.write_str("Permission denied"),
            Error::NoSession(id) => write!(f, "Session id '{}' not found", id.escape_debug()),
            Error::Method(method) => write!(f, "method {method} not allowed"),
            // OpenTofu splits its state when it reads "too large".
            Error::TooLarge(subject, max, unit) => {
                write!(f, "{subject} is too large: the limit is {max} {unit}")
            }
            Error::NotImplemented(subject) => write!(f, "Synod does not implement {subject}"),
            Error::Keyspace(reason) => write!(f, "{reason}"),
        }
    }
}

impl From<KeyspaceError> for Error {
    fn from(reason: KeyspaceError) -> Error {
        if reason == KeyspaceError::Anonymous || reason.kind() == ErrorCode::PermissionDenied {
            Error::Denied
        } else {
            Error::Keyspace(reason)
        }
    }
}

impl From<StoreError> for Error {
    fn from(reason: StoreError) -> Error {
        Error::Keyspace(reason.into())
    }
}
