//! Reads job state from this node's replica.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_client::Entry;
use synod_facts::KeyspaceError;
use synod_jobs::{Entries, JobError, JobSnapshot, Obstacles, Scope, Visibility, now_ms};
use synod_kv_coordination::Principal;
use synod_kv_coordination::txn::between;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::{KeyValue, RangeRequest};

/// The maximum number of jobs per response for which blocked reasons are computed. Each takes a
/// pass over all tasks.
const EXPLAINED_MAX: usize = 20;

type ReadRange = dyn Fn(Bytes, Bytes, usize) -> Result<Entries, JobError> + Send + Sync;

/// The job state at one revision.
#[derive(Clone)]
pub(crate) struct Replica {
    pub revision: i64,
    read: Arc<ReadRange>,
}

impl Replica {
    /// Takes the latest state that this node has applied, with the private values of all jobs.
    pub fn from_keyspace(keyspace: &Keyspace) -> Replica {
        Replica::from_handle(keyspace.handle())
    }

    pub fn from_handle(handle: &MemberHandle) -> Replica {
        let opener = handle.clone();
        Replica::new(handle, move |pair| opener.open(pair))
    }

    /// Like [`Replica::from_keyspace`], with only the private values that a principal may see.
    pub fn seen_by(keyspace: &Keyspace, principal: &Principal) -> Replica {
        let viewer = keyspace.viewer(principal.clone());
        Replica::new(keyspace.handle(), move |pair| viewer.iter().for_each(|it| it.show(pair)))
    }

    fn new(handle: &MemberHandle, show: impl Fn(&mut KeyValue) + Send + Sync + 'static) -> Replica {
        let state = handle.published();
        let revision = state.revision();
        let read = move |from: Bytes, to: Bytes, limit: usize| -> Result<Entries, JobError> {
            let range = between(from, to);
            let limit = limit as i64;
            let found = state.range(&RangeRequest { range, limit, ..RangeRequest::default() });
            let found = found.ok().and_then(Result::ok);
            let found = found.ok_or_else(|| {
                unavailable("this node cannot read its local copy of the keyspace".into())
            })?;
            let entry = |mut kv: KeyValue| {
                show(&mut kv);
                let created = kv.create_revision;
                let modified = kv.mod_revision;
                let session = kv.lease;
                (kv.key, Entry { value: kv.value, created, modified, session })
            };
            Ok(found.kvs.into_iter().map(entry).collect())
        };
        Replica { revision, read: Arc::new(read) }
    }

    pub fn reader(&self) -> synod_jobs::ReadRange<'_> {
        &*self.read
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>, JobError> {
        Ok((self.read)(key.to_vec().into(), [key, &[0]].concat().into(), 0)?.into_values().next())
    }

    /// Reads the keys of a scope.
    pub fn select(&self, scope: &Scope, visibility: Visibility<'_>) -> Result<Entries, JobError> {
        scope.select(&*self.read, visibility)
    }

    /// Reads a scope. The snapshot cannot say why its jobs wait, unless the scope is everything.
    pub fn view(&self, scope: &Scope, visibility: Visibility<'_>) -> Result<JobSnapshot, JobError> {
        Ok(JobSnapshot::from_entries(&self.select(scope, visibility)?))
    }

    /// Computes why the jobs in `view` are blocked. Reads all jobs only if one in `view` may be
    /// blocked.
    pub fn blocked_reasons(
        &self,
        view: &JobSnapshot,
        visibility: Visibility<'_>,
    ) -> Result<BTreeMap<String, Obstacles>, JobError> {
        let blocked = view.jobs.iter().filter(|(_, stored)| view.may_be_blocked(&stored.record));
        let names: Vec<&String> = blocked.map(|(name, _)| name).take(EXPLAINED_MAX).collect();
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        let full_view = self.view(&Scope::All, Visibility::All)?;
        let explain = |name: &String| {
            (name.clone(), full_view.blocked_reasons_of(name, visibility, now_ms()))
        };
        Ok(names.into_iter().map(explain).collect())
    }
}

/// Creates an error that makes the client try another node.
pub(super) fn unavailable(reason: String) -> JobError {
    JobError::Cluster(KeyspaceError::Unavailable(reason))
}
