//! Finds the unreadable records of all parts for the diagnosis, and discards one on request.

use crate::access::Permissions;
use crate::replica::Replica;
use crate::service::JobApi;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use synod_facts::Schema;
use synod_http::Caller;
use synod_jobs::JobError;
use synod_jobs::api::DiscardRequest;
use synod_kv_coordination::{AuthAction, RequiredAccess, prefix_range, txn};
use synod_kv_runtime::MemberHandle;
use synod_kv_state::RangeRequest;

#[derive(Default)]
struct Checked {
    revision: i64,
    unreadable: BTreeSet<Bytes>,
}

pub(crate) struct UnreadableKeys {
    schemas: Vec<Schema>,
    last: Mutex<Checked>,
}

impl UnreadableKeys {
    pub fn new(schemas: Vec<Schema>) -> UnreadableKeys {
        UnreadableKeys { schemas, last: Mutex::default() }
    }

    /// Returns the keys, or `None` if the replica cannot be read. Decodes a readable value only once.
    pub fn find(&self, handle: &MemberHandle) -> Option<Vec<String>> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let state = handle.published();

        let mut unreadable = BTreeSet::new();
        for schema in &self.schemas {
            let range = prefix_range(schema.prefix.as_bytes());
            let request = RangeRequest { range, keys_only: true, ..RangeRequest::default() };

            for kv in state.range(&request).ok()?.ok()?.kvs {
                if kv.mod_revision <= last.revision && !last.unreadable.contains(&kv.key) {
                    continue;
                }

                let stored = state.page(&txn::single_key(kv.key), 1, usize::MAX).ok()?.pop()?;
                if schema.rejects(&stored.key, &stored.value) {
                    unreadable.insert(stored.key);
                }
            }
        }

        *last = Checked { revision: state.revision(), unreadable };
        Some(last.unreadable.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect())
    }
}

fn check_root(permissions: Permissions<'_>) -> Result<(), JobError> {
    match permissions.allows(AuthAction::Call(RequiredAccess::Root)) {
        true => Ok(()),
        false => Err(JobError::Denied("only root may discard this record".into())),
    }
}

impl JobApi {
    /// Deletes a record, also one that clients cannot write. Returns `false` unless it was unreadable.
    pub(super) async fn discard_record(
        &self,
        DiscardRequest { key }: DiscardRequest,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        // The rights come first, because the answer tells whether the key exists.
        check_root(Permissions { users: &self.keyspace.users(), principal: &caller.identity })?;

        let stored = Replica::from_keyspace(&self.keyspace).get(key.as_bytes())?;
        let Some(entry) = stored else { return Ok(false) };
        if !self.schemas.iter().any(|schema| schema.rejects(key.as_bytes(), &entry.value)) {
            return Ok(false);
        }

        let unchanged = txn::mod_revision_eq(key.clone(), entry.modified);
        let write =
            txn::change_if(vec![unchanged], vec![txn::delete(txn::single_key(key.clone()))]);
        match self.commit_for(caller, write, ("RecordDiscard", key.as_str()), check_root).await? {
            true => Ok(true),
            false => Err(JobError::Invalid(format!("{key} was changed concurrently; try again"))),
        }
    }
}
