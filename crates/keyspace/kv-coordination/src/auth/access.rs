//! Caller identities, per-call access requirements and error codes.

use crate::UserId;
use std::sync::Arc;
use synod_kv_state::KeyPermission;

/// The prefix of the placeholder keys of applications.
pub const APPLICATIONS: &str = "synod/application/";

/// The principal that a request runs as. No user name can impersonate the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Principal {
    /// An anonymous caller.
    #[default]
    Anonymous,
    /// An anonymous caller of a local cluster who is not its owner.
    Guest,
    User(UserId),
    /// A member of the cluster.
    Member,
}

impl Principal {
    /// Returns the user name, if the caller is a user.
    pub fn user(&self) -> Option<&Arc<str>> {
        match self {
            Principal::User(id) => Some(id.name()),
            Principal::Anonymous | Principal::Guest | Principal::Member => None,
        }
    }
}

/// The access that a call requires, checked before its keys are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredAccess {
    /// No requirement.
    Public,
    /// An authenticated user. Key permissions are checked later.
    User,
    /// The role `root`.
    Root,
    /// This permission on a placeholder key that represents an API.
    Api(&'static str, KeyPermission),
    /// Like `Api`, or the same permission on some application. The handler must limit the call to
    /// the caller's applications.
    ApiOrApplication(&'static str, KeyPermission),
    /// A worker that joined with a token, or WRITE permission on all jobs, which is what other
    /// workers have.
    Worker,
}

impl RequiredAccess {
    /// Permission to read a node's status and metrics.
    pub const READ_NODE: RequiredAccess =
        RequiredAccess::Api("synod/api/metrics", KeyPermission::Read);
    /// Permission to query time series.
    pub const READ_SERIES: RequiredAccess =
        RequiredAccess::Api("synod/api/series", KeyPermission::Read);
    /// Permission to see the diagnosis, at least of one's own services.
    pub const READ_OWN_DIAGNOSIS: RequiredAccess =
        RequiredAccess::ApiOrApplication("synod/api/metrics", KeyPermission::Read);
    /// Permission to query time series, at least those of one's own services.
    pub const READ_OWN_SERIES: RequiredAccess =
        RequiredAccess::ApiOrApplication("synod/api/series", KeyPermission::Read);
    /// Permission to see jobs, at least one's own.
    pub const READ_OWN_JOBS: RequiredAccess =
        RequiredAccess::ApiOrApplication(crate::JOBS, KeyPermission::Read);
    /// Permission to push time series.
    pub const WRITE_SERIES: RequiredAccess =
        RequiredAccess::Api("synod/api/series", KeyPermission::Write);
    /// Permission to see jobs and their output.
    pub const READ_JOBS: RequiredAccess = RequiredAccess::Api(crate::JOBS, KeyPermission::Read);
    /// Permission to report a balancer's time series. It is the same as the permission to report
    /// its load.
    pub const REPORT_REQUESTS: RequiredAccess =
        RequiredAccess::Api("synod/job/load/", KeyPermission::Write);
    /// Permission to change and control all jobs.
    pub const WRITE_JOBS: RequiredAccess = RequiredAccess::Api(crate::JOBS, KeyPermission::Write);
    /// Permission to hold objects as a storage worker.
    pub const STORE_OBJECTS: RequiredAccess =
        RequiredAccess::Api("synod/api/storage", KeyPermission::Write);
}

/// An API status code, which tells the caller how to handle an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorCode {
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
