//! The transactions that implement files.

use super::{CacheKey, CachedValue, Child, Damaged, FILES, FilePath, Node};
use crate::lock::queue::queue_key;
use crate::lock::sequencer::Sequencer;
use crate::lock::txns::fence;
use crate::prefix_range;
use crate::txn::{change_if, compare_eq, delete, key_exists, put, range_is_empty, single_key};
use bytes::Bytes;
use synod_base::is_planted;
use synod_kv_state::{
    Compare, CompareResult, CompareTarget, KeyRange, KeyValue, Op, OpResult, PutRequest,
    RangeRequest, RangeResult, TxnRequest, TxnResult,
};

/// Maximum number of children in a listing.
pub const LIST_MAX: i64 = 10_000;

/// A change to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileChange {
    /// Sets the contents.
    Set(Bytes),
    /// Deletes the node.
    Delete,
}

/// The precondition of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Expect {
    /// No precondition.
    #[default]
    Anything,
    /// The node must not exist.
    Absent,
    /// The contents must have this generation.
    Generation(i64),
}

/// A change of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileWrite {
    /// The node's path, which must not be the root.
    pub path: FilePath,
    pub change: FileChange,
    /// The precondition.
    pub expect: Expect,
    /// The owning session for an ephemeral node, or 0 for a persistent one. If set, an existing
    /// node must belong to the same session.
    pub session: i64,
    /// If set, the write succeeds only while this sequencer is valid.
    pub sequencer: Option<Sequencer>,
}

/// The reason a write was rejected. A rejected write changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteRejection {
    /// The sequencer is stale.
    Stale,
    /// The parent does not exist.
    NoParent,
    /// The parent is ephemeral and cannot have children.
    EphemeralParent,
    /// The node has children.
    HasChildren,
    /// There is no such node.
    Missing,
    /// The node already exists, with this generation.
    Exists(i64),
    /// The contents have this generation instead of the expected one.
    Generation(i64),
    /// The node belongs to this other session, or is persistent (0).
    OtherSession(i64),
}

/// The outcome of a write attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum AttemptOutcome {
    /// The change was made.
    Done,
    /// Retry with this assumption about whether the node exists.
    Retry(bool),
    /// These objects are cached.
    Cached(Vec<CacheKey>),
    /// The write was rejected.
    Rejected(WriteRejection),
}

/// Reads the first key of a range.
fn read_first(range: KeyRange) -> Op {
    Op::Range(RangeRequest { range, limit: 1, keys_only: true, ..RangeRequest::default() })
}

impl FileWrite {
    /// Returns the objects that the write changes, given whether the node exists.
    fn changed_objects(&self, exists: bool) -> Vec<CacheKey> {
        let mut objects = vec![CacheKey::contents(self.path.clone())];
        let names_change = exists == (self.change == FileChange::Delete);
        if names_change && let Some(parent) = self.path.parent() {
            objects.push(CacheKey::children(parent));
        }
        objects
    }

    /// Returns whether the write requires an existing node.
    pub(super) fn needs_node(&self) -> bool {
        self.change == FileChange::Delete || matches!(self.expect, Expect::Generation(_))
    }

    /// Returns the parent's key, or `None` if the parent is the root, which always exists.
    fn parent_key(&self) -> Option<Bytes> {
        self.path.parent().filter(|p| !p.is_root()).map(|p| p.key())
    }

    fn conditions(&self, exists: bool) -> Vec<Compare> {
        let key = self.path.key();
        let mut compares = self.sequencer.as_ref().map(fence).unwrap_or_default();
        for object in self.changed_objects(exists) {
            let skip_cache_check = match object.kind {
                super::CacheKeyKind::Contents => {
                    is_planted("file: a write does not wait for caches")
                }
                super::CacheKeyKind::Children => {
                    is_planted("file: a new name does not wait for caches")
                }
            };
            if !skip_cache_check {
                compares.push(range_is_empty(object.registrations()));
            }
        }
        compares.push(if exists {
            key_exists(key.clone())
        } else {
            compare_eq(key.clone(), CompareTarget::Create(0))
        });
        if let Expect::Generation(generation) = self.expect {
            compares.push(compare_eq(key.clone(), CompareTarget::Mod(generation)));
        }
        match (&self.change, exists) {
            (FileChange::Delete, _) => compares.push(range_is_empty(self.path.children())),
            (FileChange::Set(_), true) if self.session != 0 => {
                compares.push(compare_eq(key, CompareTarget::Lease(self.session)));
            }
            (FileChange::Set(_), true) => {}
            (FileChange::Set(_), false) => {
                if let Some(parent) = self.parent_key() {
                    compares.push(key_exists(parent.clone()));
                    compares.push(compare_eq(parent, CompareTarget::Lease(0)));
                }
            }
        }
        compares
    }

    /// Builds the transaction that makes the change and deletes `mark_keys`, which the writer set
    /// to keep clients from caching. It assumes that the node's existence matches `exists`. The
    /// failure branch reads what is needed to find the cause.
    pub(super) fn attempt(&self, exists: bool, mark_keys: Vec<Bytes>) -> TxnRequest {
        let key = self.path.key();
        let change = match &self.change {
            FileChange::Delete => delete(single_key(key.clone())),
            FileChange::Set(contents) => Op::Put(PutRequest {
                key: key.clone(),
                value: Node::encode(contents),
                lease: if exists { 0 } else { self.session },
                ignore_lease: exists,
                ..PutRequest::default()
            }),
        };
        let objects = [
            CacheKey::contents(self.path.clone()),
            CacheKey::children(self.path.parent().unwrap_or_default()),
        ];
        let holder = self.sequencer.as_ref().map(|s| queue_key(&s.name, s.session));
        let mut failure = vec![
            read_first(single_key(key.clone())),
            read_first(single_key(self.parent_key().unwrap_or_else(|| key.clone()))),
            read_first(self.path.children()),
            read_first(single_key(holder.unwrap_or(key))),
        ];
        failure.extend(objects.iter().map(|o| read_first(o.registrations())));
        TxnRequest {
            compare: self.conditions(exists),
            success: std::iter::once(change)
                .chain(mark_keys.into_iter().map(|key| delete(single_key(key))))
                .collect(),
            failure,
        }
    }

    /// Interprets an attempt's result. Returns `None` if it has an unexpected shape.
    pub(super) fn interpret(&self, exists: bool, result: &TxnResult) -> Option<AttemptOutcome> {
        if result.succeeded {
            return Some(AttemptOutcome::Done);
        }
        let found: Vec<Option<&KeyValue>> = result.responses.iter().map(first_kv).collect();
        let [node, parent, child, holder, contents, names] = found[..] else { return None };
        if let Some(refused) = self.rejection(node, parent, child, holder) {
            return Some(AttemptOutcome::Rejected(refused));
        }
        let is_present = node.is_some();
        let registered = [contents, names].map(|r| r.is_some());
        let mut cached = self.changed_objects(is_present);
        let mut indexes = 0..;
        cached.retain(|_| indexes.next().is_some_and(|n| registered[n]));
        if is_present != exists || cached.is_empty() {
            return Some(AttemptOutcome::Retry(is_present));
        }
        Some(AttemptOutcome::Cached(cached))
    }

    fn rejection(
        &self,
        node: Option<&KeyValue>,
        parent: Option<&KeyValue>,
        child: Option<&KeyValue>,
        holder: Option<&KeyValue>,
    ) -> Option<WriteRejection> {
        if let Some(s) = &self.sequencer
            && !holder.is_some_and(|kv| kv.create_revision == s.token && kv.lease == s.session)
        {
            return Some(WriteRejection::Stale);
        }
        match (node, self.expect) {
            (Some(kv), Expect::Absent) => return Some(WriteRejection::Exists(kv.mod_revision)),
            (Some(kv), Expect::Generation(g)) if kv.mod_revision != g => {
                return Some(WriteRejection::Generation(kv.mod_revision));
            }
            (None, _) if self.needs_node() => return Some(WriteRejection::Missing),
            _ => {}
        }
        let is_set = self.change != FileChange::Delete;
        match node {
            Some(_) if !is_set => child.map(|_| WriteRejection::HasChildren),
            Some(kv) if self.session != 0 && kv.lease != self.session => {
                Some(WriteRejection::OtherSession(kv.lease))
            }
            Some(_) => None,
            None => match (self.parent_key(), parent) {
                (None, _) => None,
                (Some(_), None) => Some(WriteRejection::NoParent),
                (Some(_), Some(kv)) => (kv.lease != 0).then_some(WriteRejection::EphemeralParent),
            },
        }
    }
}

fn first_kv(result: &OpResult) -> Option<&KeyValue> {
    match result {
        OpResult::Range(found) => found.kvs.first(),
        _ => None,
    }
}

/// Builds the request that reads an object.
pub fn read_request(object: &CacheKey) -> RangeRequest {
    let keys_only = object.kind == super::CacheKeyKind::Children;
    let limit = if keys_only { LIST_MAX } else { 1 };
    RangeRequest { range: object.range(), limit, keys_only, ..RangeRequest::default() }
}

/// Decodes the result of [`read_request`].
pub fn parse_read(object: &CacheKey, found: &RangeResult) -> Result<CachedValue, Damaged> {
    match object.kind {
        super::CacheKeyKind::Contents => {
            found.kvs.first().map(Node::decode).transpose().map(CachedValue::Node)
        }
        super::CacheKeyKind::Children => {
            Ok(CachedValue::Children(found.kvs.iter().filter_map(Child::of).collect()))
        }
    }
}

/// Builds a transaction that reads an object and registers the session for it. It skips the
/// registration if a writer is waiting or the object includes an ephemeral node.
pub fn register(object: &CacheKey, session: i64) -> TxnRequest {
    let mut conditions = vec![range_is_empty(object.marks())];
    if !is_planted("file: an ephemeral file is cached") {
        let range = object.range();
        let target = CompareTarget::Lease(0);
        conditions.push(Compare { range, target, result: CompareResult::Equal });
    }
    let key = object.registration(session);
    let put = put(key, Bytes::new(), session);
    let put = if is_planted("file: absence is cached without a registration") {
        Op::Txn(TxnRequest {
            compare: vec![key_exists(object.path.key())],
            success: vec![put],
            failure: Vec::new(),
        })
    } else {
        put
    };
    let read = || Op::Range(read_request(object));
    TxnRequest { compare: conditions, success: vec![put, read()], failure: vec![read()] }
}

/// Parses the result of [`register`] into whether the session was registered and the data. Returns
/// `None` if it has an unexpected shape.
pub fn parse_registration(result: TxnResult) -> Option<(bool, RangeResult)> {
    match result.responses.into_iter().next_back()? {
        OpResult::Range(found) => Some((result.succeeded, found)),
        _ => None,
    }
}

/// A session's cache registration for an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Registration {
    /// The cached object.
    pub object: CacheKey,
    /// The registration's revision, which distinguishes it from later ones under the same key.
    pub revision: i64,
}

/// Builds a transaction that releases registrations, unless they have been renewed.
pub fn release(session: i64, registrations: &[Registration]) -> TxnRequest {
    let release_op = |r: &Registration| {
        let key = r.object.registration(session);
        let unchanged = compare_eq(key.clone(), CompareTarget::Mod(r.revision));
        let skip_check = is_planted("file: a release removes a newer registration");
        Op::Txn(TxnRequest {
            compare: if skip_check { Vec::new() } else { vec![unchanged] },
            success: vec![delete(single_key(key))],
            failure: Vec::new(),
        })
    };
    let success = registrations.iter().map(release_op).collect();
    change_if(Vec::new(), success)
}

/// Builds a transaction that sets a writer's marks.
pub(super) fn mark(objects: &[CacheKey], lease: i64) -> TxnRequest {
    let put = |o: &CacheKey| put(o.mark(lease), Bytes::new(), lease);
    let success = objects.iter().map(put).collect();
    change_if(Vec::new(), success)
}

/// Returns the key range of all marks.
pub fn mark_range() -> KeyRange {
    prefix_range(format!("{FILES}mark/").as_bytes())
}

/// Parses the object from a mark's key. Returns `None` for other keys.
pub fn parse_mark(key: &[u8]) -> Option<CacheKey> {
    CacheKey::from_key(key, "mark")
}

/// Returns the condition that no files exist, which guards a raw delete of their keys.
pub fn no_files() -> Compare {
    range_is_empty(prefix_range(FILES.as_bytes()))
}
