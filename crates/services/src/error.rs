//! Service errors, each with a status code and a message. Errors that etcd clients recognize use
//! etcd's exact text.

use std::borrow::Cow;
use std::fmt;
use synod_cell::Failure;
use synod_consensus::Refusal;
use synod_coord::{Kind, Sequencer};
use synod_host::RequestError;
use synod_mvcc::{
    CELLS_MAX, CellsError, Error as StateError, Outcome, StoreError, TxnProblem, UsersError,
};

/// The error of a service call. [`fmt::Display`] produces the message sent to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Error {
    /// The cell failed to commit the request, or its state machine rejected it.
    Cell(RequestError),
    /// The store failed: the node is about to stop.
    Store(StoreError),
    /// The transaction is invalid.
    Problem(TxnProblem),
    /// This member is a learner and does not serve the request.
    Learner,
    /// The command exceeds the request size limit.
    TooLarge,
    /// This node's member of the named cell is still starting.
    Starting(String),
    /// The request is anonymous.
    Nobody,
    /// Permission denied.
    Denied,
    /// Permission denied, with the missing permission.
    Lacks(String),
    /// The session has ended or never existed.
    NoSession(i64),
    /// The session ended while its call was waiting in a queue.
    Expired,
    /// The sequencer no longer holds the lock.
    Stale(Sequencer),
    /// Somebody else holds the lock.
    Held(String),
    /// The request is invalid.
    Invalid(String),
    /// The resource does not exist.
    Missing(String),
    /// The resource already exists.
    Exists(String),
    /// A precondition failed.
    Precondition(String),
    /// A limit is reached.
    Exhausted(String),
    /// A transient failure. Retry.
    Unavailable(String),
    /// The request timed out.
    TimedOut(String),
    /// Stored data is corrupt.
    Damaged(String),
    /// An error with etcd's exact message, which clients match on.
    Etcd(Kind, &'static str),
    /// A transaction spans the named cells.
    SeveralCells(String),
    /// Removing a cell failed with this error. The cell rejects writes until it is removed.
    Closed(Box<Error>),
    /// A bug, or a machine without entropy.
    Internal(String),
}

/// The node is shutting down.
pub(crate) const STOPPED: Error = Error::Cell(RequestError::Stopped);
/// Permissions have changed since the command was authorized.
pub(crate) const STALE_USERS: RequestError =
    RequestError::Failed(Failure::State(StateError::Users(UsersError::Stale)));
/// A cross-cell transaction has locked the keys.
pub(crate) const LOCKED: RequestError = RequestError::Failed(Failure::State(StateError::Locked));

type Told = (Kind, Cow<'static, str>);

fn told(kind: Kind, words: &'static str) -> Told {
    (kind, Cow::Borrowed(words))
}

fn ours(kind: Kind, words: impl fmt::Display) -> Told {
    (kind, Cow::Owned(format!("synod: {words}")))
}

impl Error {
    /// Returns the status code.
    pub fn kind(&self) -> Kind {
        self.told().0
    }

    /// Creates the error for an outcome that does not match its command.
    pub(crate) fn unexpected(outcome: &Outcome) -> Error {
        Error::Internal(format!("the state answered with something else: {outcome:?}"))
    }

    /// Maps a not-found error to [`Error::NoSession`], for an operation attached to `session`.
    pub(crate) fn over(self, session: i64) -> Error {
        if self.kind() == Kind::NotFound { Error::NoSession(session) } else { self }
    }

    fn told(&self) -> Told {
        match self {
            Error::Cell(why) => of_request(why),
            Error::Store(why) => (Kind::DataLoss, why.to_string().into()),
            Error::Problem(why) => of_problem(*why),
            Error::Learner => {
                told(Kind::FailedPrecondition, "etcdserver: rpc not supported for learner")
            }
            Error::TooLarge => told(Kind::InvalidArgument, "etcdserver: request is too large"),
            Error::Starting(name) => {
                let why = format!("cell {name} is starting on this node: try again");
                ours(Kind::Unavailable, why)
            }
            Error::Nobody => told(Kind::InvalidArgument, "etcdserver: user name is empty"),
            Error::Denied => told(Kind::PermissionDenied, "etcdserver: permission denied"),
            Error::Lacks(why) => {
                ours(Kind::PermissionDenied, format_args!("permission denied: {why}"))
            }
            Error::NoSession(session) => {
                let why = format!("there is no session {session:x}: it ended or never was");
                ours(Kind::NotFound, why)
            }
            Error::Expired => told(Kind::Unknown, "mutex: session is expired"),
            Error::Stale(s) => {
                let (session, token) = (s.session, s.token);
                let name = String::from_utf8_lossy(&s.name);
                let why = format!(
                    "the sequencer is stale: session {session:x} does not hold lock {name:?} by token \
                     {token} any more"
                );
                ours(Kind::FailedPrecondition, why)
            }
            Error::Held(why) => ours(Kind::Aborted, why),
            Error::Invalid(why) => ours(Kind::InvalidArgument, why),
            Error::Missing(why) => ours(Kind::NotFound, why),
            Error::Exists(why) => ours(Kind::AlreadyExists, why),
            Error::Precondition(why) => ours(Kind::FailedPrecondition, why),
            Error::Exhausted(why) => ours(Kind::ResourceExhausted, why),
            Error::Unavailable(why) => ours(Kind::Unavailable, why),
            Error::TimedOut(why) => ours(Kind::DeadlineExceeded, why),
            Error::Damaged(why) => ours(Kind::DataLoss, why),
            Error::Etcd(kind, words) => told(*kind, words),
            Error::SeveralCells(names) => {
                let why = format!(
                    "the transaction lies in the cells {names}: etcd's Txn works in one; synod txn, and Run of \
                     synod.v1.Transaction, work over several"
                );
                ours(Kind::InvalidArgument, why)
            }
            Error::Closed(why) => {
                let why = format!("{why}; the cell takes no writes until it is removed: try again");
                (Kind::Unavailable, why.into())
            }
            Error::Internal(why) => (Kind::Internal, why.clone().into()),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.told().1)
    }
}

impl std::error::Error for Error {}

impl From<RequestError> for Error {
    fn from(why: RequestError) -> Error {
        Error::Cell(why)
    }
}

impl From<StateError> for Error {
    fn from(why: StateError) -> Error {
        Error::Cell(RequestError::Failed(Failure::State(why)))
    }
}

impl From<Refusal> for Error {
    fn from(why: Refusal) -> Error {
        Error::Cell(RequestError::Failed(Failure::Refused(why)))
    }
}

impl From<StoreError> for Error {
    fn from(why: StoreError) -> Error {
        Error::Store(why)
    }
}

impl From<TxnProblem> for Error {
    fn from(why: TxnProblem) -> Error {
        Error::Problem(why)
    }
}

fn of_request(why: &RequestError) -> Told {
    match why {
        RequestError::Stopped => told(Kind::Unavailable, "etcdserver: server stopped"),
        RequestError::Failed(Failure::State(why)) => of_state(*why),
        RequestError::Failed(Failure::TimedOut) => {
            told(Kind::Unavailable, "etcdserver: request timed out")
        }
        RequestError::Failed(Failure::Unknown) => told(
            Kind::Unavailable,
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        RequestError::Failed(Failure::Refused(why)) => of_refusal(why),
    }
}

fn of_refusal(why: &Refusal) -> Told {
    match why {
        Refusal::NotLeader => told(Kind::FailedPrecondition, "etcdserver: not leader"),
        Refusal::NoLeader => told(Kind::Unavailable, "etcdserver: no leader"),
        Refusal::LeaderChanged | Refusal::Transferring => {
            told(Kind::Unavailable, "etcdserver: leader changed")
        }
        Refusal::Overloaded => told(Kind::ResourceExhausted, TOO_MANY_REQUESTS),
        Refusal::ChangeInProgress | Refusal::NotReady => {
            told(Kind::Unavailable, "etcdserver: unhealthy cluster")
        }
        Refusal::UnknownMember => told(Kind::NotFound, "etcdserver: member not found"),
        Refusal::LearnerBehind => told(
            Kind::FailedPrecondition,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        Refusal::NotLearner => {
            told(Kind::FailedPrecondition, "etcdserver: can only promote a learner member")
        }
        Refusal::BadChange => told(
            Kind::FailedPrecondition,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        Refusal::TransferTimedOut => told(Kind::Unavailable, "etcdserver: request timed out"),
    }
}

const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

fn of_state(why: StateError) -> Told {
    match why {
        StateError::Compacted => {
            told(Kind::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        }
        StateError::FutureRevision => {
            told(Kind::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        StateError::KeyNotFound => told(Kind::InvalidArgument, "etcdserver: key not found"),
        StateError::LeaseNotFound => told(Kind::NotFound, "etcdserver: requested lease not found"),
        StateError::LeaseExists => {
            told(Kind::FailedPrecondition, "etcdserver: lease already exists")
        }
        StateError::LeaseTtlTooLarge => told(Kind::OutOfRange, "etcdserver: too large lease TTL"),
        StateError::KeyTooLong => told(Kind::InvalidArgument, KEY_TOO_LONG),
        StateError::NoSpace => {
            told(Kind::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
        }
        StateError::Corrupt => told(Kind::DataLoss, "etcdserver: corrupt cluster"),
        StateError::Users(why) => of_users(why),
        StateError::Cells(why) => of_cells(why),
        StateError::Locked => {
            told(Kind::Unavailable, "synod: other transactions hold the keys: try again")
        }
        StateError::GivenAway => told(
            Kind::Unavailable,
            "synod: these keys are not of this cell. If a cell was made or removed just now, try again; locks and \
             elections are of cell main",
        ),
        StateError::TooManyParts => told(Kind::ResourceExhausted, TOO_MANY_REQUESTS),
    }
}

const KEY_TOO_LONG: &str = "etcdserver: key is too long: Synod keeps keys of up to 32000 bytes";

fn of_users(why: UsersError) -> Told {
    let refused = |words| told(Kind::FailedPrecondition, words);
    match why {
        UsersError::NoRoot => refused("etcdserver: root user does not exist"),
        UsersError::RootWithoutRole => refused("etcdserver: root user does not have root role"),
        UsersError::UserExists => refused("etcdserver: user name already exists"),
        UsersError::NoUser => refused("etcdserver: user name not found"),
        UsersError::RoleExists => refused("etcdserver: role name already exists"),
        UsersError::NoRole => refused("etcdserver: role name not found"),
        UsersError::RoleNotGranted => refused("etcdserver: role is not granted to the user"),
        UsersError::NotAllowed => refused("etcdserver: permission is not granted to the role"),
        UsersError::RootStays => told(Kind::InvalidArgument, "etcdserver: invalid auth management"),
        UsersError::Stale => {
            told(Kind::InvalidArgument, "etcdserver: revision of auth store is old")
        }
    }
}

fn of_cells(why: CellsError) -> Told {
    match why {
        CellsError::BadName => {
            ours(Kind::InvalidArgument, "a cell's name is of a-z, 0-9 and -, at most 64, and new")
        }
        CellsError::BadPrefix => ours(
            Kind::InvalidArgument,
            "a cell's prefix is not empty, at most 1024 bytes, and not of synod/'s own keys",
        ),
        CellsError::PrefixTaken => {
            ours(Kind::InvalidArgument, "another cell has keys that begin so")
        }
        CellsError::PrefixInUse => ours(
            Kind::FailedPrecondition,
            "main has keys that begin so: a cell begins with a prefix that nobody uses",
        ),
        CellsError::TooMany => {
            let why = format!("there are {CELLS_MAX} cells beside main, and no more can be");
            ours(Kind::ResourceExhausted, why)
        }
        CellsError::NoCell => ours(Kind::NotFound, "there is no cell of this name"),
    }
}

fn of_problem(why: TxnProblem) -> Told {
    let words = match why {
        TxnProblem::EmptyKey => "etcdserver: key is not provided",
        TxnProblem::KeyTooLong => KEY_TOO_LONG,
        TxnProblem::ValueProvided => "etcdserver: value is provided",
        TxnProblem::LeaseProvided => "etcdserver: lease is provided",
        TxnProblem::TooManyOps => "etcdserver: too many operations in txn request",
        TxnProblem::DuplicateKey => "etcdserver: duplicate key given in txn request",
        TxnProblem::InvalidSortOption => "etcdserver: invalid sort option",
    };
    told(Kind::InvalidArgument, words)
}
