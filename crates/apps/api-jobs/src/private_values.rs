//! Decides who sees the variables and the arguments of a job, and has the keyspace seal them.
//!
//! Whoever may change a job could make it print them, and so sees them. So does a worker, while it has a
//! task of the job. Everybody else gets placeholders, through every API.

use crate::access::Permissions;
use crate::service::{JobApi, job_error};
use crate::writes::check_all_jobs;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use synod_http::Caller;
use synod_jobs::api::SavedRecords;
use synod_jobs::model::spec::private;
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::decode;
use synod_jobs::{Job, JobError, JobRecord};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{Principal, prefix_range, worker_name};
use synod_kv_services::sealing::{PrivateFields, SealField};
use synod_kv_services::{Error, Keyspace};
use synod_kv_state::{KeyPermission, KeyValue};

pub(crate) const FIELDS: PrivateFields =
    PrivateFields { prefixes: private::PREFIXES, holds: private::holds_specs, seal, restrict };

fn seal(record: &[u8], token: Option<SealField<'_>>) -> Result<Option<Bytes>, Error> {
    // An administrator must be able to write any value, for example to repair a record.
    let Some(mut record) = decode::<Value>(record) else { return Ok(None) };

    let mut has_changed = false;
    for spec in private::specs_in(&mut record) {
        if let Some(setting) = private::find_placeholder(spec) {
            return Err(Error::Invalid(format!(
                "nothing was written, because {setting} of job {} is a placeholder for a hidden value",
                spec["name"]
            )));
        }
        if let Some(token) = token.filter(|_| private::has_clear_values(spec)) {
            private::seal(spec, token)?;
            has_changed = true;
        }
    }
    Ok(has_changed.then(|| record.to_string().into()))
}

fn runs_task_of(keyspace: &Keyspace, worker: &str, job: &str) -> bool {
    let prefix = format!("{}{job}/", keys::grants(worker));
    let grants =
        keyspace.handle().published().page(&prefix_range(prefix.as_bytes()), 1, usize::MAX);

    // Another worker's name may continue this one's with a slash.
    grants.is_ok_and(|found| found.iter().any(|grant| !grant.key[prefix.len()..].contains(&b'/')))
}

fn may_see(keyspace: &Keyspace, permissions: Permissions<'_>, spec: &Value) -> bool {
    let name = spec["name"].as_str().unwrap_or_default();
    if permissions.has_permission(&single_key(keys::job(name)), KeyPermission::Write) {
        return true;
    }
    if worker_name(permissions.users, permissions.principal)
        .is_some_and(|worker| runs_task_of(keyspace, worker, name))
    {
        return true;
    }

    <Job as Deserialize>::deserialize(spec)
        .is_ok_and(|job| permissions.has_application(job.application_name(), KeyPermission::Write))
}

/// Hides the private values that a principal may not see, in the specs at any depth of `record`.
/// Returns whether there was such a spec.
pub(crate) fn hide_from(keyspace: &Keyspace, principal: &Principal, record: &mut Value) -> bool {
    let users = keyspace.users();
    let permissions = Permissions { users: &users, principal };

    let mut specs = private::specs_in(record);
    specs.retain(|spec| !may_see(keyspace, permissions, spec));
    for spec in &mut specs {
        private::hide(spec, &|text| keyspace.sealer().tag(&users, text));
    }
    !specs.is_empty()
}

fn restrict(keyspace: &Keyspace, principal: &Principal, pair: &mut KeyValue) {
    if check_all_jobs(Permissions { users: &keyspace.users(), principal }).is_ok() {
        return;
    }

    match decode::<Value>(&pair.value) {
        Some(mut record) => {
            if hide_from(keyspace, principal, &mut record) {
                pair.value = record.to_string().into();
            }
        }
        // The values of a damaged record cannot be told from the rest.
        None => pair.value = Bytes::from_static(private::HIDDEN.as_bytes()),
    }
}

impl JobApi {
    /// Gives the hidden values in a request's specs the values that their jobs have now.
    pub(crate) async fn restore_hidden(
        &self,
        mut request: Value,
        caller: &Caller,
    ) -> Result<Value, JobError> {
        if !private::specs_in(&mut request).iter().any(|spec| private::has_hidden_values(spec)) {
            return Ok(request);
        }

        let restored = self.with_state(caller, move |replica, _| {
            for spec in private::specs_in(&mut request) {
                let key = keys::job(spec["name"].as_str().unwrap_or_default());
                let stored = replica.get(key.as_bytes())?;
                let current = stored.and_then(|entry| decode::<JobRecord>(&entry.value));
                private::restore(spec, current.map(|record| json!(record.job)).as_ref())
                    .map_err(JobError::Invalid)?;
            }
            Ok(request)
        });
        restored.await
    }

    /// Opens the records of jobs from a backup, as far as this node has the backup's key.
    pub(crate) fn open_saved(
        &self,
        mut saved: SavedRecords,
        caller: &Caller,
    ) -> Result<SavedRecords, JobError> {
        check_all_jobs(Permissions { users: &self.keyspace.users(), principal: &caller.identity })?;

        let sealer = self.keyspace.sealer();
        for (name, record) in &mut saved.records {
            let sealed = Bytes::from(std::mem::take(record));
            let opened =
                sealer.open_saved(saved.keyring.as_bytes(), keys::job(name).as_bytes(), &sealed);
            *record = String::from_utf8_lossy(&opened.map_err(job_error)?).into_owned();
        }
        Ok(saved)
    }
}
