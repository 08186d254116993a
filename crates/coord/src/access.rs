//! Caller identities, per-call access requirements and error codes.

use crate::UserId;
use std::sync::Arc;
use synod_mvcc::Right;

/// The principal that a request runs as. No user name can impersonate the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Who {
    /// An anonymous caller.
    #[default]
    Nobody,
    /// A user.
    User(UserId),
    /// A member of the cluster.
    Member,
}

impl Who {
    /// Returns the user name, if the caller is a user.
    pub fn user(&self) -> Option<&Arc<str>> {
        match self {
            Who::User(id) => Some(id.name()),
            Who::Nobody | Who::Member => None,
        }
    }
}

/// The access that a call requires, checked before its keys are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// No requirement.
    Nothing,
    /// An authenticated user. Key permissions are checked later.
    User,
    /// The role `root`.
    Root,
    /// This permission on a placeholder key that represents an API.
    Api(&'static str, Right),
}

impl Need {
    /// Permission to read a node's status and metrics.
    pub const SEE_NODE: Need = Need::Api("synod/api/metrics", Right::Read);
    /// Permission to query time series.
    pub const READ_SERIES: Need = Need::Api("synod/api/series", Right::Read);
    /// Permission to push time series.
    pub const WRITE_SERIES: Need = Need::Api("synod/api/series", Right::Write);
    /// Permission to see jobs and their output.
    pub const SEE_JOBS: Need = Need::Api(crate::JOBS, Right::Read);
}

/// An API status code, which tells the caller how to handle an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The request can never succeed.
    InvalidArgument,
    /// An argument is out of range.
    OutOfRange,
    /// The resource does not exist.
    NotFound,
    /// The resource already exists.
    AlreadyExists,
    /// The caller lacks permission.
    PermissionDenied,
    /// The caller must log in again.
    Unauthenticated,
    /// The state must change before the request can succeed.
    FailedPrecondition,
    /// Another caller holds the resource.
    Aborted,
    /// A limit is reached.
    ResourceExhausted,
    /// A transient failure. Retry, possibly on another member.
    Unavailable,
    /// The request timed out.
    DeadlineExceeded,
    /// Data is corrupt.
    DataLoss,
    /// An error that etcd clients recognize only by its message.
    Unknown,
    /// A bug.
    Internal,
}
