//! The keyspace's data types: pairs, requests, commands, outcomes and errors.

use crate::auth::{AuthChange, AuthError};
use crate::cells::{CellsChange, CellsError};
use crate::kv::events::EventList;
use crate::twophase::prepared::{TwoPhaseOutcome, TwoPhaseStep};
use crate::znode::layout::{ZnodeResponse, ZnodeWrites};
use bytes::Bytes;
use synod_base::NodeId;

/// A key with its value and metadata, as clients see it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyValue {
    /// The key, never empty.
    pub key: Bytes,
    /// Revision of its creation.
    pub create_revision: i64,
    /// Revision of its last change.
    pub mod_revision: i64,
    /// Changes since the creation, from 1; 0 in a delete event.
    pub version: i64,
    pub value: Bytes,
    /// The attached lease, or 0.
    pub lease: i64,
}

/// A key range in etcd's notation. An empty `end` selects a single key, and `\0` selects all keys
/// from `key` on. Otherwise the range is `[key, end)`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyRange {
    /// First key.
    pub key: Bytes,
    /// The exclusive end, or one of the two special values.
    pub end: Bytes,
}

/// The field to sort by before the limit is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SortTarget {
    /// By key.
    #[default]
    Key,
    /// By version.
    Version,
    /// By create revision.
    Create,
    /// By modification revision.
    Mod,
    /// By value.
    Value,
}

/// Direction of a sort.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SortOrder {
    /// Key order, or ascending if the sort target is not the key.
    #[default]
    None,
    /// Ascending.
    Ascend,
    /// Descending.
    Descend,
}

/// A read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeRequest {
    /// The keys to read.
    pub range: KeyRange,
    /// Maximum number of pairs to return, or 0 for no limit.
    pub limit: i64,
    /// The revision to read at. 0 or less means the latest.
    pub revision: i64,
    /// Sort direction.
    pub order: SortOrder,
    pub target: SortTarget,
    /// Leave the values out.
    pub keys_only: bool,
    pub count_only: bool,
    /// Lower bound on the modification revision, or 0 for none.
    pub min_mod_revision: i64,
    /// Upper bound on the modification revision, or 0 for none.
    pub max_mod_revision: i64,
    /// Lower bound on the create revision, or 0 for none.
    pub min_create_revision: i64,
    /// Upper bound on the create revision, or 0 for none.
    pub max_create_revision: i64,
}

/// The result of a read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeResult {
    /// The pairs.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit.
    pub count: i64,
}

/// A write of one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutRequest {
    pub key: Bytes,
    pub value: Bytes,
    /// The lease to bind it to, or 0.
    pub lease: i64,
    /// Return the previous pair.
    pub prev_kv: bool,
    /// Keep the value.
    pub ignore_value: bool,
    /// Keep the lease.
    pub ignore_lease: bool,
}

/// A deletion.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeleteRequest {
    /// The keys to delete.
    pub range: KeyRange,
    /// Return the deleted pairs.
    pub prev_kv: bool,
}

/// The field that a comparison tests, with the operand.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CompareTarget {
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The modification revision.
    Mod(i64),
    Value(Bytes),
    Lease(i64),
}

/// A comparison operator, with the stored field on the left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CompareResult {
    Equal,
    /// Stored is greater.
    Greater,
    /// Stored is less.
    Less,
    /// Differs.
    NotEqual,
}

/// A condition of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compare {
    /// The keys; all of them must satisfy it.
    pub range: KeyRange,
    /// The field and operand.
    pub target: CompareTarget,
    /// The operator.
    pub result: CompareResult,
}

/// One operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// A read; it sees the transaction's earlier writes.
    Range(RangeRequest),
    /// A write.
    Put(PutRequest),
    /// A deletion.
    Delete(DeleteRequest),
    /// A nested transaction.
    Txn(TxnRequest),
}

/// If all of `compare` hold then `success` else `failure`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnRequest {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

/// The result of one operation in a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpResult {
    /// See [`RangeResult`].
    Range(RangeResult),
    /// The previous pair, if requested.
    Put(Option<KeyValue>),
    /// The number of deleted pairs, and the pairs if requested.
    Delete(i64, Vec<KeyValue>),
    /// The result of a nested transaction.
    Txn(TxnResult),
}

/// The result of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnResult {
    /// Whether the conditions held.
    pub succeeded: bool,
    /// One for each operation of the branch taken.
    pub responses: Vec<OpResult>,
}

/// An alarm that a member raised.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AlarmKind {
    /// The quota is exceeded: writes that need space are refused.
    NoSpace,
    /// A member's data differs from the others': the cell refuses writes and
    /// linearizable reads.
    Corrupt,
}

/// A member's addresses. They are replicated so that every node reports the same.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberInfo {
    pub id: NodeId,
    /// The member's name, empty until it has started.
    pub name: String,
    /// The URLs for peers.
    pub peer_urls: Vec<String>,
    /// The URLs for clients.
    pub client_urls: Vec<String>,
}

/// A replicated command. The proposer encodes it once ([`Command::encode`]), and the journal and
/// peers carry those bytes unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// See [`PutRequest`].
    Put(PutRequest),
    /// See [`DeleteRequest`].
    Delete(DeleteRequest),
    /// See [`TxnRequest`].
    Txn(TxnRequest),
    /// Discards the versions superseded at or below this revision.
    Compact { revision: i64 },
    /// Creates a lease. The API layer picks a nonzero `id`.
    LeaseGrant {
        /// The lease ID.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
        /// The leader's lease clock, ms; stamped by the leader.
        clock: u64,
    },
    /// Revokes a lease at a client's request and deletes its keys.
    LeaseRevoke {
        /// The lease ID.
        id: i64,
    },
    /// Restarts the TTL of these leases.
    LeaseRenew {
        /// The lease IDs. Unknown ones are skipped.
        ids: Vec<i64>,
        /// The leader's lease clock, ms.
        clock: u64,
    },
    /// Ends the listed leases that have expired at `clock`, deleting their keys in one revision per
    /// lease. A renewal earlier in the log keeps a lease alive.
    LeaseExpire {
        /// Candidates.
        ids: Vec<i64>,
        /// The leader's lease clock, ms.
        clock: u64,
    },
    /// Advances the lease clock, so that a full cluster restart does not extend leases.
    LeaseClock {
        /// The leader's lease clock, ms.
        clock: u64,
    },
    /// Raises or clears an alarm.
    Alarm {
        /// `true` to raise the alarm, `false` to clear it.
        raise: bool,
        /// The affected member.
        member: NodeId,
        kind: AlarmKind,
    },
    /// Changes the cell directory, which only the first cell has.
    Cells(CellsChange),
    /// A step of a cross-cell transaction.
    TwoPhase(TwoPhaseStep),
    /// Changes the ZooKeeper tree.
    Znodes(ZnodeWrites),
    /// Changes users or roles.
    Users(AuthChange),
    /// Applies a command unless users or roles have changed since it was authorized.
    Checked {
        /// The [`AuthStore::revision`](crate::AuthStore::revision) at authorization.
        revision: u64,
        /// The authorized command.
        command: Box<Command>,
    },
    /// Adds or replaces a member and its addresses.
    MemberSet(MemberInfo),
    /// Removes a member's addresses.
    MemberRemove(NodeId),
    /// Updates a member's addresses, unless the member has been removed in the meantime.
    MemberUpdate(MemberInfo),
    /// Changes the cluster's version.
    Version(crate::VersionChange),
}

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The previous pair, if requested.
    Put(Option<KeyValue>),
    /// The number of deleted pairs, and the pairs if requested.
    Delete(i64, Vec<KeyValue>),
    /// See [`TxnResult`].
    Txn(TxnResult),
    /// Success without a result.
    Done,
    /// The lease's granted time to live in seconds.
    LeaseGranted(i64),
    /// For each id of a renewal: the granted time to live, or 0 for an unknown lease.
    LeaseRenewed(Vec<(i64, i64)>),
    /// See [`TwoPhaseOutcome`].
    TwoPhase(TwoPhaseOutcome),
    /// One answer for each request.
    Znodes(Vec<ZnodeResponse>),
}

/// Counts of the operations applied since the state was opened, from any source.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct OpCounts {
    /// Ranges within transactions that write.
    pub ranges: u64,
    /// Puts, including those in transactions.
    pub puts: u64,
    /// Range deletes, including those in transactions.
    pub deletes: u64,
    /// Transactions with more than one operation.
    pub txns: u64,
    /// Leases that were granted.
    pub leases_granted: u64,
    /// Lease renewals.
    pub leases_renewed: u64,
    /// Leases that ended for any reason.
    pub leases_ended: u64,
    /// Leases that ended by expiry.
    pub leases_expired: u64,
}

/// Maximum length of a written key, in bytes (etcd limits only the request size). Escaping can
/// double a key and adds a suffix, and the store accepts at most 65,535 bytes.
pub const KEY_BYTES_MAX: usize = 32_000;

/// The reason a request was rejected. A rejected request changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    /// The revision was compacted away.
    Compacted,
    /// The revision is not reached yet.
    FutureRevision,
    /// `ignore_value` or `ignore_lease` on a missing key.
    KeyNotFound,
    /// No such lease.
    LeaseNotFound,
    /// The lease id is taken.
    LeaseExists,
    /// The time to live is over 9,000,000,000 s.
    LeaseTtlTooLarge,
    /// The key of a put exceeds [`KEY_BYTES_MAX`].
    KeyTooLong,
    /// The quota is exceeded.
    NoSpace,
    /// The cell's data are known to differ between members.
    Corrupt,
    /// See [`AuthError`].
    Users(AuthError),
    /// See [`CellsError`].
    Cells(CellsError),
    /// The keys belong to another cell.
    WrongCell,
    /// A cross-cell transaction has locked the keys. Retry later.
    Locked,
    /// [`PREPARED_MAX`](crate::PREPARED_MAX) cross-cell transactions are already prepared.
    TooManyPrepared,
}

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// Whether the key was deleted; then `kv` has key and `mod_revision` only.
    pub deleted: bool,
    /// The pair after the change.
    pub kv: KeyValue,
    /// The pair before the revision, or `None` for a put that creates its key.
    pub prev: Option<KeyValue>,
}

/// All changes of one revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Revision<E = EventList> {
    /// The revision number.
    pub revision: i64,
    /// The events, ordered by sub-revision.
    pub events: E,
}

/// A revision whose events are all listed in full, as history returns them.
pub type ListedRevision = Revision<Vec<Event>>;
