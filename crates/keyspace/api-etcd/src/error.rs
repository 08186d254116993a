//! gRPC errors. Messages that clients match on are identical to etcd's.

use synod_consensus::Refusal;
use synod_facts::KIND_HEADER;
use synod_kv_runtime::RequestError;
use synod_kv_services::{Error, ErrorCode};
use synod_kv_state::{AuthError, Error as StateError, InvalidTxn};
use synod_kv_twophase::CROSS_CELL_HEADER;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// Maps an error kind to its gRPC code.
pub(crate) fn grpc_code(kind: ErrorCode) -> Code {
    match kind {
        ErrorCode::InvalidArgument => Code::InvalidArgument,
        ErrorCode::OutOfRange => Code::OutOfRange,
        ErrorCode::NotFound => Code::NotFound,
        ErrorCode::AlreadyExists => Code::AlreadyExists,
        ErrorCode::PermissionDenied => Code::PermissionDenied,
        ErrorCode::FailedPrecondition => Code::FailedPrecondition,
        ErrorCode::Unauthenticated => Code::Unauthenticated,
        ErrorCode::Aborted => Code::Aborted,
        ErrorCode::ResourceExhausted => Code::ResourceExhausted,
        ErrorCode::Unavailable => Code::Unavailable,
        ErrorCode::DeadlineExceeded => Code::DeadlineExceeded,
        ErrorCode::DataLoss => Code::DataLoss,
        ErrorCode::Unknown => Code::Unknown,
        ErrorCode::Internal => Code::Internal,
    }
}

/// Converts an error to a gRPC status.
pub(crate) fn to_status(err: impl Into<Error>) -> Status {
    let err = err.into();

    let mut metadata = MetadataMap::new();
    metadata.insert(KIND_HEADER, MetadataValue::from_static(err.specific_kind().name()));
    if matches!(err, Error::SpansCells(_)) {
        metadata.insert(CROSS_CELL_HEADER, MetadataValue::from_static("several"));
    }

    Status::with_metadata(grpc_code(err.kind()), err.to_string(), metadata)
}

/// Defines errors that this crate detects itself but reports as the services layer does.
macro_rules! errors_of_services {
    ($($name:ident: $why:expr;)*) => { $(pub(crate) fn $name() -> Status { to_status($why) })* };
}

errors_of_services! {
    key_not_provided: InvalidTxn::EmptyKey;
    bad_sort: InvalidTxn::InvalidSortOption;
    key_not_found: StateError::KeyNotFound;
    wrong_cell: StateError::WrongCell;
    no_user: StateError::Users(AuthError::UserNotFound);
    no_role: StateError::Users(AuthError::RoleNotFound);
    request_too_large: Error::TooLarge;
    user_empty: Error::Anonymous;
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
pub(crate) fn lease_in_wrong_cell(id: i64) -> Status {
    Status::failed_precondition(format!(
        "synod: lease {id:x} belongs to cell main, but the key is in another cell: grant a lease \
         in that cell, for example with `synod keyspace lease grant --cell NAME`"
    ))
}
