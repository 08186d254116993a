//! Reads job state from this node's replica.

use crate::access::Permissions;
use crate::job_cache::{JobCache, Source};
use crate::writes::check_all_jobs;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_client::Entry;
use synod_facts::KeyspaceError;
use synod_jobs::model::state::keys;
use synod_jobs::{Entries, JobError, JobSnapshot, Obstacles, Scope, Visibility, now_ms};
use synod_kv_coordination::txn::between;
use synod_kv_coordination::{Principal, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::KeyValue;

/// The maximum number of jobs per response for which blocked reasons are computed. Each takes a
/// pass over all tasks.
const EXPLAINED_MAX: usize = 20;

type ReadRange = dyn Fn(Bytes, Bytes, usize) -> Result<Entries, JobError> + Send + Sync;
type ReadPairs = dyn Fn(Bytes, Bytes, usize) -> Result<Vec<KeyValue>, JobError> + Send + Sync;

/// Returns a reader that passes each pair through `show`.
fn showing(
    pairs: Arc<ReadPairs>,
    show: impl Fn(&mut KeyValue) + Send + Sync + 'static,
) -> Arc<ReadRange> {
    Arc::new(move |from, to, limit| {
        let entry = |mut kv: KeyValue| {
            show(&mut kv);
            let created = kv.create_revision;
            let modified = kv.mod_revision;
            let session = kv.lease;
            (kv.key, Entry { value: kv.value, created, modified, session })
        };
        Ok(pairs(from, to, limit)?.into_iter().map(entry).collect())
    })
}

fn get(read: &ReadRange, key: &[u8]) -> Result<Option<Entry>, JobError> {
    Ok(read(key.to_vec().into(), [key, &[0]].concat().into(), 0)?.into_values().next())
}

/// The job state at one revision.
#[derive(Clone)]
pub(crate) struct Replica {
    pub revision: i64,
    handle: MemberHandle,
    pairs: Arc<ReadPairs>,
    /// Reads with all private values.
    whole: Arc<ReadRange>,
    /// Reads for a caller who may see only some of them.
    restricted: Option<Arc<ReadRange>>,
}

impl Source for Replica {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn read_all(&self) -> Result<Entries, JobError> {
        let range = prefix_range(keys::ROOT.as_bytes());
        (self.whole)(range.key, range.end, 0)
    }

    fn read_one(&self, key: &[u8]) -> Result<Option<Entry>, JobError> {
        get(&*self.whole, key)
    }

    fn changed_keys(&self, after: i64, up_to: i64) -> Option<BTreeSet<Bytes>> {
        if after == up_to {
            return Some(BTreeSet::new());
        }

        // The state is published a moment before its changes are.
        let (revisions, _) = self.handle.feed().since(after).filter(|batch| batch.1 >= up_to)?;
        let revisions = revisions.iter().take_while(|revision| revision.revision <= up_to);
        let events = revisions.flat_map(|revision| revision.events.iter());
        let own = events.filter(|event| event.kv.key.starts_with(keys::ROOT.as_bytes()));
        Some(own.map(|event| event.kv.key.clone()).collect())
    }
}

impl Replica {
    /// Takes the latest state that this node has applied, with the private values of all jobs.
    pub fn from_keyspace(keyspace: &Keyspace) -> Replica {
        Replica::from_handle(keyspace.handle())
    }

    pub fn from_handle(handle: &MemberHandle) -> Replica {
        let state = handle.published();
        let revision = state.revision();
        let pairs: Arc<ReadPairs> = Arc::new(move |from, to, limit| {
            let limit = if limit == 0 { usize::MAX } else { limit };
            state.page(&between(from, to), limit, usize::MAX).map_err(|_| {
                unavailable("this node cannot read its local copy of the keyspace".into())
            })
        });

        let opener = handle.clone();
        let whole = showing(pairs.clone(), move |pair| opener.open(pair));
        Replica { revision, handle: handle.clone(), pairs, whole, restricted: None }
    }

    /// Like [`Replica::from_keyspace`], with only the private values that a principal may see.
    pub fn seen_by(keyspace: &Keyspace, principal: &Principal) -> Replica {
        let mut replica = Replica::from_keyspace(keyspace);
        if check_all_jobs(Permissions { users: &keyspace.users(), principal }).is_err() {
            let viewer = keyspace.viewer(principal.clone());
            let show = move |pair: &mut KeyValue| viewer.iter().for_each(|it| it.show(pair));
            replica.restricted = Some(showing(replica.pairs.clone(), show));
        }
        replica
    }

    fn read(&self) -> &ReadRange {
        &**self.restricted.as_ref().unwrap_or(&self.whole)
    }

    pub fn reader(&self) -> synod_jobs::ReadRange<'_> {
        self.read()
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>, JobError> {
        get(self.read(), key)
    }

    /// Returns all jobs with all their private values, whoever the caller is.
    fn all_jobs(&self) -> Result<Arc<JobSnapshot>, JobError> {
        self.handle.cache::<JobCache>().read(self)
    }

    /// Reads the keys of a scope.
    pub fn select(&self, scope: &Scope, visibility: Visibility<'_>) -> Result<Entries, JobError> {
        scope.select(self.reader(), &|| self.all_jobs(), visibility)
    }

    /// Reads a scope. The snapshot cannot say why its jobs wait, unless the scope is everything.
    pub fn view(
        &self,
        scope: &Scope,
        visibility: Visibility<'_>,
    ) -> Result<Arc<JobSnapshot>, JobError> {
        match (scope, visibility, &self.restricted) {
            (Scope::All, Visibility::All, None) => self.all_jobs(),
            _ => Ok(Arc::new(JobSnapshot::from_entries(&self.select(scope, visibility)?))),
        }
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
