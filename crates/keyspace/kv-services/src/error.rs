//! Service errors, each with a status code and a message. Errors that etcd clients recognize use
//! etcd's exact text.

use std::borrow::Cow;
use std::fmt;
use synod_consensus::Refusal;
use synod_facts::ErrorKind;
use synod_kv_coordination::{ErrorCode, Sequencer};
use synod_kv_replica::RequestFailure;
use synod_kv_runtime::RequestError;
use synod_kv_state::{
    AuthError, CELLS_MAX, CellsError, Error as StateError, InvalidTxn, Outcome, StoreError,
};

/// The error of a service call. [`fmt::Display`] produces the message sent to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Error {
    /// The cell failed to commit the request, or its state machine rejected it.
    Cell(RequestError),
    /// The store failed: the node is about to stop.
    Store(StoreError),
    /// The transaction is invalid.
    InvalidTxn(InvalidTxn),
    /// This member is a learner and does not serve the request.
    Learner,
    /// The command exceeds the request size limit.
    TooLarge,
    /// This node's member of the named cell is still starting.
    Starting(String),
    /// The request is anonymous.
    Anonymous,
    /// Permission denied.
    Denied,
    /// Permission denied, with the missing permission.
    MissingPermission(String),
    /// The session has ended or never existed.
    NoSession(i64),
    /// The session ended while its call was waiting in a queue.
    Expired,
    /// The sequencer no longer holds the lock.
    StaleSequencer(Sequencer),
    /// Another session holds the lock.
    LockHeld(String),
    /// The request is invalid.
    Invalid(String),
    /// The resource does not exist.
    NotFound(String),
    /// The resource already exists.
    AlreadyExists(String),
    /// A precondition failed.
    Precondition(String),
    /// A limit is reached.
    Exhausted(String),
    /// The write could fill a member's disk.
    DiskFull(String),
    /// A transient failure. Retry.
    Unavailable(String),
    /// The request timed out.
    TimedOut(String),
    /// Stored data is corrupt.
    Corrupt(String),
    /// An error with etcd's exact message, which clients match on.
    Etcd(ErrorCode, &'static str),
    /// An error that clients tell from the others with its code by its kind.
    Specific(ErrorCode, ErrorKind, String),
    /// A transaction spans the named cells.
    SpansCells(String),
    /// Removing a cell failed with this error. The cell rejects writes until it is removed.
    CellClosed(Box<Error>),
    /// A bug, or a machine without entropy.
    Internal(String),
}

/// The node is shutting down.
pub(crate) const STOPPED: Error = Error::Cell(RequestError::Stopped);
/// Permissions have changed since the command was authorized.
pub(crate) const STALE_USERS: RequestError =
    RequestError::Failed(RequestFailure::State(StateError::Users(AuthError::Stale)));
/// A cross-cell transaction has locked the keys.
pub(crate) const LOCKED: RequestError =
    RequestError::Failed(RequestFailure::State(StateError::Locked));
pub(crate) const NO_SPACE: RequestError =
    RequestError::Failed(RequestFailure::State(StateError::NoSpace));

type ErrorStatus = (ErrorCode, Cow<'static, str>);

fn status(kind: ErrorCode, message: &'static str) -> ErrorStatus {
    (kind, Cow::Borrowed(message))
}

fn synod_status(kind: ErrorCode, message: impl fmt::Display) -> ErrorStatus {
    (kind, Cow::Owned(format!("synod: {message}")))
}

impl Error {
    /// Returns whether a write was refused because of the `NOSPACE` alarm or a full disk.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Error::DiskFull(_)) || *self == Error::from(StateError::NoSpace)
    }

    /// Returns the status code.
    pub fn kind(&self) -> ErrorCode {
        self.status().0
    }

    /// Returns what clients need to know beyond the status code.
    pub fn specific_kind(&self) -> ErrorKind {
        match self {
            Error::Specific(_, kind, _) => *kind,
            Error::NoSession(_) => ErrorKind::SessionOver,
            Error::StaleSequencer(_) => ErrorKind::StaleSequencer,
            Error::SpansCells(_) => ErrorKind::SpansCells,
            _ => ErrorKind::Other,
        }
    }

    pub(crate) fn precondition(kind: ErrorKind, reason: String) -> Error {
        Error::Specific(ErrorCode::FailedPrecondition, kind, reason)
    }

    /// Creates the error for an outcome that does not match its command.
    pub(crate) fn unexpected(outcome: &Outcome) -> Error {
        Error::Internal(format!("unexpected response from the state machine: {outcome:?}"))
    }

    /// Maps a not-found error to [`Error::NoSession`], for an operation attached to `session`.
    pub(crate) fn or_no_session(self, session: i64) -> Error {
        if self.kind() == ErrorCode::NotFound { Error::NoSession(session) } else { self }
    }

    fn status(&self) -> ErrorStatus {
        match self {
            Error::Cell(reason) => request_status(reason),
            Error::Store(reason) => (ErrorCode::DataLoss, reason.to_string().into()),
            Error::InvalidTxn(reason) => invalid_txn_status(*reason),
            Error::Learner => {
                status(ErrorCode::FailedPrecondition, "etcdserver: rpc not supported for learner")
            }
            Error::TooLarge => {
                status(ErrorCode::InvalidArgument, "etcdserver: request is too large")
            }
            Error::Starting(name) => {
                let reason = format!("cell {name} is starting on this node: try again");
                synod_status(ErrorCode::Unavailable, reason)
            }
            Error::Anonymous => {
                status(ErrorCode::InvalidArgument, "etcdserver: user name is empty")
            }
            Error::Denied => status(ErrorCode::PermissionDenied, "etcdserver: permission denied"),
            Error::MissingPermission(reason) => synod_status(
                ErrorCode::PermissionDenied,
                format_args!("permission denied: {reason}"),
            ),
            Error::NoSession(session) => {
                let reason =
                    format!("there is no session {session:x}: it has ended or never existed");
                synod_status(ErrorCode::NotFound, reason)
            }
            Error::Expired => status(ErrorCode::Unknown, "mutex: session is expired"),
            Error::StaleSequencer(s) => {
                let session = s.session;
                let token = s.token;
                let name = String::from_utf8_lossy(&s.name);
                let reason = format!(
                    "the sequencer is stale: session {session:x} no longer holds lock {name:?} with token \
                     {token}"
                );
                synod_status(ErrorCode::FailedPrecondition, reason)
            }
            Error::LockHeld(reason) => synod_status(ErrorCode::Aborted, reason),
            Error::Invalid(reason) => synod_status(ErrorCode::InvalidArgument, reason),
            Error::NotFound(reason) => synod_status(ErrorCode::NotFound, reason),
            Error::AlreadyExists(reason) => synod_status(ErrorCode::AlreadyExists, reason),
            Error::Precondition(reason) => synod_status(ErrorCode::FailedPrecondition, reason),
            Error::Exhausted(reason) | Error::DiskFull(reason) => {
                synod_status(ErrorCode::ResourceExhausted, reason)
            }
            Error::Unavailable(reason) => synod_status(ErrorCode::Unavailable, reason),
            Error::TimedOut(reason) => synod_status(ErrorCode::DeadlineExceeded, reason),
            Error::Corrupt(reason) => synod_status(ErrorCode::DataLoss, reason),
            Error::Specific(code, _, reason) => synod_status(*code, reason),
            Error::Etcd(kind, message) => status(*kind, message),
            Error::SpansCells(names) => {
                let reason = format!(
                    "the transaction has keys in the cells {names}, but etcd's Txn is limited to \
                     one cell: use `synod keyspace txn` or synod.v1.Transaction/Run"
                );
                synod_status(ErrorCode::InvalidArgument, reason)
            }
            Error::CellClosed(reason) => {
                let reason = format!("{reason}; the cell now rejects writes: retry the removal");
                (ErrorCode::Unavailable, reason.into())
            }
            Error::Internal(reason) => (ErrorCode::Internal, reason.clone().into()),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.status().1)
    }
}

impl std::error::Error for Error {}

impl From<synod_facts::Unreadable> for Error {
    fn from(record: synod_facts::Unreadable) -> Error {
        Error::Specific(ErrorCode::DataLoss, ErrorKind::Unreadable, record.into())
    }
}

impl From<RequestError> for Error {
    fn from(reason: RequestError) -> Error {
        Error::Cell(reason)
    }
}

impl From<StateError> for Error {
    fn from(reason: StateError) -> Error {
        Error::Cell(RequestError::Failed(RequestFailure::State(reason)))
    }
}

impl From<Refusal> for Error {
    fn from(reason: Refusal) -> Error {
        Error::Cell(RequestError::Failed(RequestFailure::Rejected(reason)))
    }
}

impl From<StoreError> for Error {
    fn from(reason: StoreError) -> Error {
        Error::Store(reason)
    }
}

impl From<InvalidTxn> for Error {
    fn from(reason: InvalidTxn) -> Error {
        Error::InvalidTxn(reason)
    }
}

fn request_status(reason: &RequestError) -> ErrorStatus {
    match reason {
        RequestError::Stopped => status(ErrorCode::Unavailable, "etcdserver: server stopped"),
        RequestError::Failed(RequestFailure::State(reason)) => state_status(*reason),
        RequestError::Failed(RequestFailure::TimedOut) => {
            status(ErrorCode::Unavailable, "etcdserver: request timed out")
        }
        RequestError::Failed(RequestFailure::Unknown) => status(
            ErrorCode::Unavailable,
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        RequestError::Failed(RequestFailure::Rejected(reason)) => rejection_status(reason),
    }
}

fn rejection_status(reason: &Refusal) -> ErrorStatus {
    match reason {
        Refusal::NotLeader => status(ErrorCode::FailedPrecondition, "etcdserver: not leader"),
        Refusal::NoLeader => status(ErrorCode::Unavailable, "etcdserver: no leader"),
        Refusal::LeaderChanged | Refusal::Transferring => {
            status(ErrorCode::Unavailable, "etcdserver: leader changed")
        }
        Refusal::Overloaded => status(ErrorCode::ResourceExhausted, TOO_MANY_REQUESTS),
        Refusal::ChangeInProgress | Refusal::NotReady => {
            status(ErrorCode::Unavailable, "etcdserver: unhealthy cluster")
        }
        Refusal::UnknownMember => status(ErrorCode::NotFound, "etcdserver: member not found"),
        Refusal::LearnerBehind => status(
            ErrorCode::FailedPrecondition,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        Refusal::NotLearner => {
            status(ErrorCode::FailedPrecondition, "etcdserver: can only promote a learner member")
        }
        Refusal::BadChange => status(
            ErrorCode::FailedPrecondition,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        Refusal::TransferTimedOut => {
            status(ErrorCode::Unavailable, "etcdserver: request timed out")
        }
    }
}

const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

fn state_status(reason: StateError) -> ErrorStatus {
    match reason {
        StateError::Compacted => {
            status(ErrorCode::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        }
        StateError::FutureRevision => status(
            ErrorCode::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        StateError::KeyNotFound => status(ErrorCode::InvalidArgument, "etcdserver: key not found"),
        StateError::LeaseNotFound => {
            status(ErrorCode::NotFound, "etcdserver: requested lease not found")
        }
        StateError::LeaseExists => {
            status(ErrorCode::FailedPrecondition, "etcdserver: lease already exists")
        }
        StateError::LeaseTtlTooLarge => {
            status(ErrorCode::OutOfRange, "etcdserver: too large lease TTL")
        }
        StateError::KeyTooLong => status(ErrorCode::InvalidArgument, KEY_TOO_LONG),
        StateError::NoSpace => {
            status(ErrorCode::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
        }
        StateError::Corrupt => status(ErrorCode::DataLoss, "etcdserver: corrupt cluster"),
        StateError::Users(reason) => auth_status(reason),
        StateError::Cells(reason) => cells_status(reason),
        StateError::Locked => status(
            ErrorCode::Unavailable,
            "synod: the keys are locked by other transactions: try again",
        ),
        StateError::WrongCell => status(
            ErrorCode::Unavailable,
            "synod: these keys do not belong to this cell. If a cell was just created or removed, try again; locks \
             and elections belong to cell main",
        ),
        StateError::TooManyPrepared => status(ErrorCode::ResourceExhausted, TOO_MANY_REQUESTS),
    }
}

const KEY_TOO_LONG: &str = "etcdserver: key is too long: Synod keeps keys of up to 32000 bytes";

fn auth_status(reason: AuthError) -> ErrorStatus {
    let refused = |message| status(ErrorCode::FailedPrecondition, message);
    match reason {
        AuthError::NoRoot => refused("etcdserver: root user does not exist"),
        AuthError::RootWithoutRole => refused("etcdserver: root user does not have root role"),
        AuthError::UserExists => refused("etcdserver: user name already exists"),
        AuthError::UserNotFound => refused("etcdserver: user name not found"),
        AuthError::RoleExists => refused("etcdserver: role name already exists"),
        AuthError::RoleNotFound => refused("etcdserver: role name not found"),
        AuthError::RoleNotGranted => refused("etcdserver: role is not granted to the user"),
        AuthError::PermissionNotGranted => {
            refused("etcdserver: permission is not granted to the role")
        }
        AuthError::RootRequired => {
            status(ErrorCode::InvalidArgument, "etcdserver: invalid auth management")
        }
        AuthError::Stale => {
            status(ErrorCode::InvalidArgument, "etcdserver: revision of auth store is old")
        }
    }
}

fn cells_status(reason: CellsError) -> ErrorStatus {
    match reason {
        CellsError::BadName => synod_status(
            ErrorCode::InvalidArgument,
            "the cell name is invalid or already in use: use at most 64 characters of a-z, 0-9 and -",
        ),
        CellsError::BadPrefix => synod_status(
            ErrorCode::InvalidArgument,
            "a cell prefix must have 1 to 1024 bytes and must not overlap synod/",
        ),
        CellsError::PrefixTaken => {
            synod_status(ErrorCode::InvalidArgument, "the prefix overlaps another cell's prefix")
        }
        CellsError::PrefixInUse => synod_status(
            ErrorCode::FailedPrecondition,
            "cell main has keys with this prefix: a new cell needs an unused prefix",
        ),
        CellsError::TooMany => {
            let reason = format!("the limit of {CELLS_MAX} cells besides main has been reached");
            synod_status(ErrorCode::ResourceExhausted, reason)
        }
        CellsError::NotFound => synod_status(ErrorCode::NotFound, "cell not found"),
    }
}

fn invalid_txn_status(reason: InvalidTxn) -> ErrorStatus {
    let message = match reason {
        InvalidTxn::EmptyKey => "etcdserver: key is not provided",
        InvalidTxn::KeyTooLong => KEY_TOO_LONG,
        InvalidTxn::ValueProvided => "etcdserver: value is provided",
        InvalidTxn::LeaseProvided => "etcdserver: lease is provided",
        InvalidTxn::TooManyOps => "etcdserver: too many operations in txn request",
        InvalidTxn::DuplicateKey => "etcdserver: duplicate key given in txn request",
        InvalidTxn::InvalidSortOption => "etcdserver: invalid sort option",
    };
    status(ErrorCode::InvalidArgument, message)
}
