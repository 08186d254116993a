//! Applies [`Command::Znodes`](crate::Command::Znodes), and updates the parents of ephemeral znodes
//! when a session ends.
//!
//! **Invariants**
//! - A request first runs on a copy of the pairs that it touches, and is written only if every
//!   operation succeeds.
//! - A parent's counters change in the same revision that creates or deletes its child, whatever
//!   the cause.

use crate::kv::write::WriteSet;
use crate::state::StateMachine;
use crate::storage::interface::{Store, StoreError};
use crate::types::*;
use crate::znode::acl::*;
use crate::znode::layout::*;
use bytes::Bytes;
use std::collections::BTreeMap;

/// A pending write from a dry run.
enum PendingWrite {
    Put(PutRequest),
    Delete(Bytes),
}

/// A request's dry run: the pairs that it has read, with its own changes applied.
struct DryRun<'s, S: Store> {
    /// Mutable only so that lookups can fill its cache.
    state: &'s mut StateMachine<S>,
    pairs: BTreeMap<Bytes, Option<KeyValue>>,
    pending: Vec<PendingWrite>,
    session: i64,
    /// The session's identities, loaded on first use.
    ids: Option<Vec<AuthId>>,
    at_ms: u64,
}

/// The reason an operation failed.
enum OpFailure {
    /// The operation was rejected, which aborts the whole request.
    Rejected(ZnodeError),
    Store(StoreError),
}

impl From<ZnodeError> for OpFailure {
    fn from(error: ZnodeError) -> OpFailure {
        OpFailure::Rejected(error)
    }
}

impl From<StoreError> for OpFailure {
    fn from(e: StoreError) -> OpFailure {
        OpFailure::Store(e)
    }
}

type DryRunResult = Result<ZnodeOpResult, OpFailure>;

impl<S: Store> DryRun<'_, S> {
    fn get(&mut self, key: &Bytes) -> Result<Option<KeyValue>, StoreError> {
        if let Some(known) = self.pairs.get(key) {
            return Ok(known.clone());
        }
        let found = self.state.live_cached(key)?.map(|live| live.kv);
        self.pairs.insert(key.clone(), found.clone());
        Ok(found)
    }

    /// Stages a put and returns the resulting pair.
    fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<KeyValue, StoreError> {
        let revision = self.state.revision() + 1;
        let old = self.get(&key)?;
        let kv = KeyValue {
            key: key.clone(),
            create_revision: old.as_ref().map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |kv| kv.version + 1),
            value: value.clone(),
            lease,
        };
        self.pairs.insert(key.clone(), Some(kv.clone()));
        self.pending.push(PendingWrite::Put(PutRequest {
            key,
            value,
            lease,
            ..PutRequest::default()
        }));
        Ok(kv)
    }

    fn delete(&mut self, key: Bytes) -> Result<(), StoreError> {
        if self.get(&key)?.is_some() {
            self.pairs.insert(key.clone(), None);
            self.pending.push(PendingWrite::Delete(key));
        }
        Ok(())
    }

    fn counts(&mut self, path: &[u8]) -> Result<ChildCounts, StoreError> {
        let found = self.get(&znode_counts_key(path))?;
        Ok(found.and_then(|kv| ChildCounts::decode(&kv.value)).unwrap_or_default())
    }

    /// Returns a znode's ACL, or `None` if it has always been open to all.
    fn acl(&mut self, path: &[u8]) -> Result<Option<StoredAcl>, StoreError> {
        let found = self.get(&znode_acl_key(path))?;
        Ok(found.map(|kv| StoredAcl::decode(kv.value)).transpose()?)
    }

    /// Rejects a session that has none of `perms` on a znode. Requests without a session are
    /// internal and always allowed.
    fn check_acl(&mut self, path: &[u8], perms: i32) -> Result<(), OpFailure> {
        let Some(StoredAcl { acl, .. }) = self.acl(path)? else { return Ok(()) };
        if self.session == 0 {
            return Ok(());
        }
        if self.ids.is_none() {
            let stored = self.state.live_cached(&znode_ids_key(self.session))?;
            let ids = stored.map(|live| decode_ids(live.kv.value)).transpose();
            self.ids = Some(ids.map_err(StoreError::from)?.unwrap_or_default());
        }
        let is_allowed = acl.allows(self.ids.as_deref().unwrap_or_default(), perms);
        if is_allowed { Ok(()) } else { Err(ZnodeError::NoAuth.into()) }
    }

    fn stat(&mut self, path: &[u8], node: &KeyValue) -> Result<ZnodeStat, StoreError> {
        let counts = self.get(&znode_counts_key(path))?;
        let acl = self.acl(path)?;
        Ok(znode_stat(node, counts.as_ref(), acl.as_ref()))
    }

    fn apply_op(&mut self, op: &ZnodeOp) -> DryRunResult {
        match op {
            ZnodeOp::Create(new) => self.create(new),
            ZnodeOp::Delete { path, version } => {
                if let Some((parent, _)) = split_path(path) {
                    self.check_acl(parent, perms::DELETE)?;
                }
                self.remove(path, *version)
            }
            ZnodeOp::DeleteContainer { path } => self.delete_container(path),
            ZnodeOp::Set { path, data, version } => self.set(path, data, *version),
            ZnodeOp::SetAcl { path, acl, version } => self.set_acl(path, acl, *version),
            ZnodeOp::Check { path, version } => {
                self.checked_node(path, perms::READ, *version)?;
                Ok(ZnodeOpResult::Done)
            }
        }
    }

    fn node(&mut self, path: &[u8]) -> Result<KeyValue, OpFailure> {
        Ok(self.get(&znode_key(path))?.ok_or(ZnodeError::NoNode)?)
    }

    /// Returns the znode after checking the session's permissions and the expected version.
    fn checked_node(
        &mut self,
        path: &[u8],
        perms: i32,
        version: i32,
    ) -> Result<KeyValue, OpFailure> {
        let node = self.node(path)?;
        self.check_acl(path, perms)?;
        if version != -1 && version != version_of(&node) {
            return Err(ZnodeError::BadVersion.into());
        }
        Ok(node)
    }

    fn create(&mut self, new: &NewZnode) -> DryRunResult {
        let NewZnode { path, data, mode, sequential, acl } = new;
        // The name of a sequential node may be its number alone.
        let split = match path.last() {
            Some(b'/') if *sequential && path.len() > 1 => {
                Some((&path[..path.len() - 1], &b""[..]))
            }
            Some(b'/') if *sequential => Some((&path[..], &b""[..])),
            _ => split_path(path),
        };
        let (parent, name) = split.ok_or(ZnodeError::NodeExists)?;
        let parent_node = self.node(parent)?;
        self.check_acl(parent, perms::CREATE)?;
        let counts = self.counts(parent)?;
        let path = if *sequential {
            let number = format!("{:010}", counts.created as i32);
            join_path(parent, &[name, number.as_bytes()].concat())
        } else {
            join_path(parent, name)
        };
        if path.len() > ZNODE_PATH_MAX {
            return Err(ZnodeError::TooLong.into());
        }
        let key = znode_key(&path);
        if self.get(&key)?.is_some() {
            return Err(ZnodeError::NodeExists.into());
        }
        if parent_node.lease != 0 {
            return Err(ZnodeError::EphemeralParent.into());
        }
        let is_container = *mode == ZnodeMode::Container;
        let lease = if *mode == ZnodeMode::Ephemeral { self.session } else { 0 };
        let ctime = self.at_ms;
        let mtime = self.at_ms;
        let data = data.clone();
        let node = self.put(key, Znode { ctime, mtime, data, is_container }.encode(), lease)?;
        if is_container {
            self.put(znode_container_key(&path), Bytes::new(), 0)?;
        }
        if let ZnodeMode::Ttl(ms) = mode {
            self.put(znode_container_key(&path), ms.to_be_bytes().to_vec().into(), 0)?;
            let in_use = Bytes::from_static(ZNODE_TTL_IN_USE.as_bytes());
            if self.get(&in_use)?.is_none() {
                self.put(in_use, Bytes::new(), 0)?;
            }
        }
        if !acl.0.is_empty() {
            let stored = StoredAcl { version: 0, acl: acl.clone() };
            self.put(znode_acl_key(&path), stored.encode(), lease)?;
        }
        let counts = ChildCounts { created: counts.created + 1, present: counts.present + 1 };
        self.put(znode_counts_key(parent), counts.encode(), 0)?;
        Ok(ZnodeOpResult::Created(path, znode_stat(&node, None, None)))
    }

    fn remove(&mut self, path: &[u8], version: i32) -> DryRunResult {
        let (parent, _) = split_path(path).ok_or(ZnodeError::Root)?;
        let node = self.node(path)?;
        if version != -1 && version != version_of(&node) {
            return Err(ZnodeError::BadVersion.into());
        }
        if self.counts(path)?.present > 0 {
            return Err(ZnodeError::NotEmpty.into());
        }
        for key in [znode_counts_key(path), znode_container_key(path), znode_acl_key(path)] {
            self.delete(key)?;
        }
        self.delete(node.key)?;
        let counts = self.counts(parent)?;
        let counts = ChildCounts { present: counts.present.saturating_sub(1), ..counts };
        self.put(znode_counts_key(parent), counts.encode(), 0)?;
        Ok(ZnodeOpResult::Done)
    }

    fn delete_container(&mut self, path: &[u8]) -> DryRunResult {
        let is_due = match self.get(&znode_container_key(path))? {
            None => false,
            Some(marker) if marker.value.is_empty() => self.counts(path)?.created > 0,
            Some(marker) => {
                let node = self.node(path)?;
                let counts = self.get(&znode_counts_key(path))?;
                is_expired(&marker, &node, counts.as_ref(), self.at_ms)
            }
        };
        if !is_due {
            return Err(ZnodeError::NotEmptiedContainer.into());
        }
        self.remove(path, -1)
    }

    fn set(&mut self, path: &[u8], data: &Option<Bytes>, version: i32) -> DryRunResult {
        let old = self.checked_node(path, perms::WRITE, version)?;
        let old_znode = Znode::decode(&old.value).unwrap_or_default();
        let value = Znode { mtime: self.at_ms, data: data.clone(), ..old_znode }.encode();
        let node = self.put(old.key, value, old.lease)?;
        Ok(ZnodeOpResult::Set(self.stat(path, &node)?))
    }

    fn set_acl(&mut self, path: &[u8], acl: &Acl, version: i32) -> DryRunResult {
        let node = self.checked_node(path, perms::ADMIN, -1)?;
        let acl_version = self.acl(path)?.map_or(0, |stored| stored.version);
        if version != -1 && version != acl_version {
            return Err(ZnodeError::BadVersion.into());
        }
        let stored = StoredAcl { version: acl_version.wrapping_add(1), acl: acl.clone() };
        self.put(znode_acl_key(path), stored.encode(), node.lease)?;
        Ok(ZnodeOpResult::Set(self.stat(path, &node)?))
    }
}

impl<S: Store> StateMachine<S> {
    pub(crate) fn apply_znodes(
        &mut self,
        writes: &ZnodeWrites,
    ) -> Result<Result<Outcome, Error>, StoreError> {
        if writes.session != 0 {
            let record = self.live_cached(&znode_session_key(writes.session))?;
            let is_own = |kv: &KeyValue| {
                kv.lease == writes.session && kv.mod_revision == writes.session_revision
            };
            if !record.is_some_and(|live| is_own(&live.kv)) {
                return Ok(Err(Error::LeaseNotFound));
            }
        }
        if self.live_cached(&znode_key(ROOT_PATH.as_bytes()))?.is_none() {
            self.create_builtin_znodes(writes.at_ms)?;
        }
        let mut responses = Vec::with_capacity(writes.requests.len());
        for ops in &writes.requests {
            let result = self.apply_multi(ops, writes)?;
            responses.push(ZnodeResponse { revision: self.revision(), result });
        }
        Ok(Ok(Outcome::Znodes(responses)))
    }

    /// Applies the operations atomically.
    fn apply_multi(
        &mut self,
        ops: &[ZnodeOp],
        writes: &ZnodeWrites,
    ) -> Result<Result<Vec<ZnodeOpResult>, (usize, ZnodeError)>, StoreError> {
        let session = writes.session;
        let at_ms = writes.at_ms;
        let (pairs, pending) = Default::default();
        let mut dry_run = DryRun { state: self, pairs, pending, session, ids: None, at_ms };
        let mut results = Vec::with_capacity(ops.len());
        for (i, op) in ops.iter().enumerate() {
            match dry_run.apply_op(op) {
                Ok(result) => results.push(result),
                Err(OpFailure::Rejected(error)) => return Ok(Err((i, error))),
                Err(OpFailure::Store(e)) => return Err(e),
            }
        }
        let DryRun { pending, .. } = dry_run;
        // A single operation never writes a key twice.
        let write_set =
            if ops.len() == 1 { WriteSet::default() } else { WriteSet::with_read_your_writes() };
        self.write_pending(pending, write_set)?;
        Ok(Ok(results))
    }

    fn write_pending(
        &mut self,
        steps: Vec<PendingWrite>,
        mut write_set: WriteSet,
    ) -> Result<(), StoreError> {
        for step in steps {
            match step {
                PendingWrite::Put(put) => drop(self.put(&put, &mut write_set)?),
                PendingWrite::Delete(key) => {
                    if let Some(live) = self.live(&key)? {
                        self.delete_live(live, &mut write_set);
                    }
                }
            }
        }
        self.finish_revision(write_set);
        Ok(())
    }

    /// Creates the root and the other built-in znodes.
    fn create_builtin_znodes(&mut self, at_ms: u64) -> Result<(), StoreError> {
        let ctime = at_ms;
        let mtime = at_ms;
        let data = Some(Bytes::new());
        let value = Znode { ctime, mtime, data, is_container: false }.encode();
        let put = |key: Bytes, value: Bytes| {
            PendingWrite::Put(PutRequest { key, value, ..PutRequest::default() })
        };
        let nodes = BUILTIN_PATHS.iter().map(|path| put(znode_key(path.as_bytes()), value.clone()));
        let mut steps: Vec<PendingWrite> = nodes.collect();
        for path in BUILTIN_PATHS {
            let is_child = |other: &&&str| {
                split_path(other.as_bytes()).is_some_and(|(parent, _)| parent == path.as_bytes())
            };
            let present = BUILTIN_PATHS.iter().filter(is_child).count() as u64;
            if present > 0 {
                // Sequence numbers start at 0 under built-in znodes too.
                let counts = ChildCounts { created: 0, present };
                steps.push(put(znode_counts_key(path.as_bytes()), counts.encode()));
            }
        }
        self.write_pending(steps, WriteSet::default())
    }

    /// Decrements the child counters whose keys are in `removed` by the given amounts.
    pub(crate) fn decrement_child_counts(
        &mut self,
        removed: BTreeMap<Bytes, u64>,
        write_set: &mut WriteSet,
    ) -> Result<(), StoreError> {
        for (key, count) in removed {
            let Some(live) = self.live(&key)? else { continue };
            let counts = ChildCounts::decode(&live.kv.value).unwrap_or_default();
            let counts = ChildCounts { present: counts.present.saturating_sub(count), ..counts };
            let value = counts.encode();
            self.put(&PutRequest { key, value, ..PutRequest::default() }, write_set)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
