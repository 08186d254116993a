//! gRPC errors. Messages that clients match on are identical to etcd's.

use synod_consensus::Refusal;
use synod_host::RequestError;
use synod_mvcc::{Error as StateError, TxnProblem, UsersError};
use synod_services::{Error, Kind};
use synod_txn::OVER_CELLS_HEADER;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// Maps an error kind to its gRPC code.
pub(crate) fn code(kind: Kind) -> Code {
    match kind {
        Kind::InvalidArgument => Code::InvalidArgument,
        Kind::OutOfRange => Code::OutOfRange,
        Kind::NotFound => Code::NotFound,
        Kind::AlreadyExists => Code::AlreadyExists,
        Kind::PermissionDenied => Code::PermissionDenied,
        Kind::FailedPrecondition => Code::FailedPrecondition,
        Kind::Unauthenticated => Code::Unauthenticated,
        Kind::Aborted => Code::Aborted,
        Kind::ResourceExhausted => Code::ResourceExhausted,
        Kind::Unavailable => Code::Unavailable,
        Kind::DeadlineExceeded => Code::DeadlineExceeded,
        Kind::DataLoss => Code::DataLoss,
        Kind::Unknown => Code::Unknown,
        Kind::Internal => Code::Internal,
    }
}

/// Converts an error to a gRPC status.
pub(crate) fn of(why: impl Into<Error>) -> Status {
    let why = why.into();
    let (code, words) = (code(why.kind()), why.to_string());
    match why {
        Error::SeveralCells(_) => {
            let mut marked = MetadataMap::new();
            marked.insert(OVER_CELLS_HEADER, MetadataValue::from_static("several"));
            Status::with_metadata(code, words, marked)
        }
        _ => Status::new(code, words),
    }
}

/// Defines errors that this crate detects itself but reports as the services layer does.
macro_rules! errors_of_services {
    ($($name:ident: $why:expr;)*) => { $(pub(crate) fn $name() -> Status { of($why) })* };
}

errors_of_services! {
    key_not_provided: TxnProblem::EmptyKey;
    bad_sort: TxnProblem::InvalidSortOption;
    key_not_found: StateError::KeyNotFound;
    given_away: StateError::GivenAway;
    no_user: StateError::Users(UsersError::NoUser);
    no_role: StateError::Users(UsersError::NoRole);
    request_too_large: Error::TooLarge;
    user_empty: Error::Nobody;
    no_leader: Refusal::NoLeader;
    not_leader: Refusal::NotLeader;
    stopped: RequestError::Stopped;
}

macro_rules! etcd_errors {
    ($($name:ident: $code:ident $text:literal;)*) => {
        $(pub(crate) fn $name() -> Status { Status::new(Code::$code, $text) })*
    };
}

etcd_errors! {
    bad_transferee: FailedPrecondition "etcdserver: bad leader transferee";
    role_empty: InvalidArgument "etcdserver: role name is empty";
    permission_not_given: InvalidArgument "etcdserver: permission not given";
    invalid_auth_management: InvalidArgument "etcdserver: invalid auth management";
    bad_version_format: InvalidArgument "etcdserver: wrong downgrade target version format";
    bad_downgrade_target: InvalidArgument "etcdserver: invalid downgrade target version";
    no_downgrade: FailedPrecondition "etcdserver: no inflight downgrade job";
}

/// Returns the error for attaching another cell's key to a lease of the first cell.
pub(crate) fn lease_of_main(id: i64) -> Status {
    Status::failed_precondition(format!(
        "synod: lease {id:x} is of cell main and the key of another one: grant one there, with \
         `synod lease grant --cell NAME` for instance"
    ))
}
