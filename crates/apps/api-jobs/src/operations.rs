//! The job API's methods for backups, moves and restores. They store a record, which `backup-service`
//! carries out as root, so this is where a submitter's rights are checked.

mod revocation;
mod signals;

pub(crate) use revocation::Revoker;
pub(crate) use signals::read_signals;

use crate::access::{Permissions, granted_applications};
use crate::replica::Replica;
use crate::service::JobApi;
use crate::writes::transaction;
use synod_client::{Change, Condition};
use synod_http::Caller;
use synod_jobs::model::releases::upgrades::Clearance;
use synod_jobs::model::state::records::encode;
use synod_jobs::model::volumes::operations::{
    ACTIVE, Active, CLAIMS, Command, ENDED, Kind, Operation, OperationQuery, OperationRequest,
    Report, SCHEDULED_ACTIVE, SCHEDULED_ENDED, waiting,
};
use synod_jobs::{JobError, Scope, Visibility, now_ms};
use synod_kv_coordination::{AuthAction, Principal, RequiredAccess, prefix_range};
use synod_kv_state::KeyPermission;
use synod_s3::{RECORD_KINDS, bucket_grant_prefix};

/// A cancellation competes with the running operation's own writes.
const CANCEL_ATTEMPTS_MAX: usize = 10;

/// Makes the count of unfinished operations exact, for the requests to one node.
static SUBMISSION: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl Permissions<'_> {
    fn administers(&self, kind: Kind) -> bool {
        let is_move = kind == Kind::VolumeMove;
        let access = if is_move { RequiredAccess::WRITE_JOBS } else { RequiredAccess::Root };
        self.allows(AuthAction::Call(access))
    }

    /// Returns [`Operation::identity`] for the caller.
    fn identity(&self) -> Option<String> {
        let Principal::User(id) = self.principal else { return None };
        Some(String::from_utf8_lossy(&id.encode()).into_owned())
    }

    fn is_team_of(&self, request: &OperationRequest, permission: KeyPermission) -> bool {
        request.application.as_ref().is_some_and(|name| self.has_application(name, permission))
    }

    /// Returns whether the caller could get at the data that a copy reads, as with `synod exec`.
    fn has_source(&self, request: &OperationRequest) -> bool {
        request.source().is_none_or(|name| self.has_application(name, KeyPermission::Write))
    }

    /// Returns whether the caller's roles may read and write all of a bucket that is not Synod's own.
    fn has_bucket(&self, name: &str) -> bool {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-".contains(c);
        let keys = prefix_range(bucket_grant_prefix(name).as_bytes());
        name.len() >= 3
            && name.chars().all(is_plain)
            && !name.starts_with("synod-")
            && !RECORD_KINDS.contains(&name)
            && self.has_permission(&keys, KeyPermission::Read)
            && self.has_permission(&keys, KeyPermission::Write)
    }

    /// Returns the caller's application under which a bucket is recovered. Buckets belong to roles.
    fn application_for(&self, bucket: &str) -> Option<String> {
        let granted = granted_applications(self.users).map(str::to_owned);
        let mut candidates = self.owner_of_name(bucket).into_iter().chain(granted);
        candidates.find(|name| self.has_application(name, KeyPermission::Write))
    }

    /// Checks the right to submit or cancel an operation.
    fn check_operation(&self, one: &Operation) -> Result<(), JobError> {
        let kind = one.request.kind();
        let is_own = one.is_confined
            && self.is_team_of(&one.request, KeyPermission::Write)
            && self.has_source(&one.request);
        let buckets = one.request.buckets();
        let has_buckets = buckets.into_iter().flatten().all(|name| self.has_bucket(name));
        if self.administers(kind) || one.request.is_for_teams() && is_own && has_buckets {
            return Ok(());
        }
        let needed = match kind {
            Kind::VolumeMove => "WRITE on all jobs",
            Kind::VolumeRestore | Kind::VolumeBackups if one.is_confined => {
                "the role root, or a volume of an application that you may change"
            }
            Kind::DataRollback if one.is_confined => {
                "the role root, or an application that you may change"
            }
            Kind::DataCopy if one.is_confined => {
                "the role root, or the right to change both applications"
            }
            Kind::BackupCreate if one.is_confined => {
                "the role root, or --application with an application that you may change"
            }
            Kind::BackupRecover if one.is_confined && buckets.is_some() => {
                "the role root, or an application that you may change, and READ and WRITE on each bucket"
            }
            _ => "the role root",
        };
        Err(JobError::Denied(format!("this {} needs {needed}", kind.command())))
    }

    /// Returns whether a record of this revision may be that of an earlier team with the application's name.
    fn is_predecessors(
        &self,
        replica: &Replica,
        one: &Operation,
        revision: i64,
    ) -> Result<bool, JobError> {
        let name = one.request.application.as_ref();
        let Some(name) = name.filter(|_| !self.administers(one.request.kind())) else {
            return Ok(false);
        };
        let view = replica.view(&Scope::Application(name.clone()), Visibility::All)?;
        let own = view.jobs.values().filter(|stored| stored.record.job.application_name() == name);
        Ok(match own.map(|stored| stored.created).min() {
            Some(created) => revision < created,
            None => one.user != self.principal.user().map(ToString::to_string),
        })
    }

    /// Returns what the caller may see of an operation. An administrator's output may name anything, and
    /// that of a copy may quote data from before its scrubbing.
    fn redact(&self, mut one: Operation) -> Option<Operation> {
        if self.administers(one.request.kind()) {
            return Some(one);
        }
        let has_source = self.has_source(&one.request);
        if !has_source && let Command::DataCopy(copy) = &mut one.request.command {
            copy.services.clear();
        }
        if !one.is_confined || !has_source {
            one.identity = None;
            one.status.output = Default::default();
            one.status.steps = Default::default();
            one.status.waiting = None;
            one.status.error = None;
        }
        self.is_team_of(&one.request, KeyPermission::Read).then_some(one)
    }
}

fn read_all(replica: &Replica, prefix: &str) -> Result<Vec<(Operation, i64)>, JobError> {
    let range = prefix_range(prefix.as_bytes());
    let entries = replica.reader()(range.key, range.end, 0)?;
    Ok(entries
        .iter()
        .map(|(key, entry)| (Operation::decode(prefix, key, &entry.value), entry.modified))
        .collect())
}

/// Returns the users' unfinished operations, in the order of submission.
fn read_queue(replica: &Replica) -> Result<Vec<Active>, JobError> {
    let range = prefix_range(ACTIVE.as_bytes());
    let entries = replica.reader()(range.key, range.end, 0)?;
    let mut entries = Vec::from_iter(entries.iter());
    entries.sort_by_key(|(_, entry)| entry.created);

    let mut queue = Vec::new();
    for (key, entry) in entries {
        let operation = Operation::decode(ACTIVE, key, &entry.value);
        let is_claimed = replica.get(operation.key(CLAIMS).as_bytes())?.is_some();
        queue.push(Active { operation, is_claimed });
    }
    Ok(queue)
}

/// Adds the reason for which an operation waits, if no member runs it.
fn explain_wait(operation: &mut Operation, queue: &[Active]) {
    let is_it =
        |entry: &Active| !entry.is_claimed && entry.operation.request.id == operation.request.id;
    if let Some(position) = queue.iter().position(is_it) {
        operation.record(Report::Wait(waiting(queue, position)));
    }
}

/// Returns an operation, and the revision of its record.
fn find(replica: &Replica, id: &str) -> Result<Option<(Operation, i64)>, JobError> {
    for prefix in [ACTIVE, ENDED, SCHEDULED_ACTIVE, SCHEDULED_ENDED] {
        let key = format!("{prefix}{id}").into_bytes();
        if let Some(entry) = replica.get(&key)? {
            return Ok(Some((Operation::decode(prefix, &key, &entry.value), entry.modified)));
        }
    }
    Ok(None)
}

fn not_found(id: &str) -> JobError {
    JobError::Invalid(format!("operation {id:?} not found; see `synod backup operations`"))
}

impl JobApi {
    /// Returns `None` unless the caller may submit a release that upgrades a database.
    pub(crate) fn clear_upgrades(&self, permissions: Permissions<'_>) -> Option<Clearance> {
        permissions.administers(Kind::DatabaseUpgrade).then(|| Clearance {
            identity: permissions.identity(),
            runs_in_command: !self.abilities.include(Kind::DatabaseUpgrade),
        })
    }

    /// Stores an operation. Returns false if the client must do the work itself.
    pub(crate) async fn operate(
        &self,
        request: OperationRequest,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        request.validate().map_err(JobError::Invalid)?;
        if let Command::DataRollback(rollback) = &request.command {
            // The operation writes the earlier specs as root, so the caller needs the right to deploy them.
            let application = request.application.as_deref().unwrap_or_default();
            Box::pin(self.release(rollback.trial(application), caller)).await?;
        }

        let _turn = SUBMISSION.lock().await;
        let is_able = self.abilities.include(request.kind());
        let user = caller.identity.user().map(ToString::to_string);
        let planned = self.with_state(caller, move |replica, permissions| {
            let is_confined = !permissions.administers(request.kind());
            let mut request = request;
            if is_confined && let Some([bucket, _]) = request.buckets() {
                request.application = permissions.application_for(bucket);
            }

            let mut one = Operation::new(request, user, is_confined, now_ms());
            one.identity = permissions.identity();
            permissions.check_operation(&one)?;

            let active = read_all(replica, ACTIVE)?.into_iter().map(|(operation, _)| operation);
            let active = Vec::from_iter(active);
            if permissions.allows(AuthAction::Call(RequiredAccess::Root)) {
                one.inherit_author(&active);
            }

            match find(replica, &one.request.id)? {
                Some((known, _)) if known.request == one.request && known.user == one.user => {
                    Ok(None)
                }
                Some(_) => Err(JobError::Invalid("another operation has this ID".into())),
                None if is_confined && !is_able => Err(JobError::Invalid(
                    "the cluster has no target for backups: ask an administrator to set one up, or to run this command"
                        .into(),
                )),
                None => {
                    one.check_room(&active).map_err(JobError::Invalid)?;
                    Ok(Some(one))
                }
            }
        });
        let Some(one) = planned.await? else { return Ok(true) };
        if is_able {
            // If these fail, the same request has arrived at another node.
            let is_new = [ACTIVE, ENDED].map(|prefix| Condition::Created(one.key(prefix), 0));
            match self.store_operation(&one, &is_new, "Operate", caller).await {
                // A cluster that refuses writes, as a full one does, must still be backed up.
                Err(JobError::Invalid(_)) if !one.is_confined => return Ok(false),
                stored => stored?,
            };
        }
        Ok(is_able)
    }

    async fn store_operation(
        &self,
        one: &Operation,
        conditions: &[Condition],
        method: &str,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        let write = transaction(conditions, &[Change::Put(one.active_key(), encode(one), 0)]);
        let check = |permissions: Permissions<'_>| permissions.check_operation(one);
        self.commit_for(caller, write, (method, &one.request.title()), check).await
    }

    pub(crate) async fn operations(
        &self,
        OperationQuery { id, after, scheduled }: OperationQuery,
        caller: &Caller,
    ) -> Result<Vec<Operation>, JobError> {
        let read = self.with_state(caller, move |replica, permissions| {
            let queue = read_queue(replica)?;
            let visible = |(mut operation, revision): (Operation, i64)| -> Result<Option<Operation>, JobError> {
                explain_wait(&mut operation, &queue);
                let Some(operation) = permissions.redact(operation) else { return Ok(None) };
                Ok((!permissions.is_predecessors(replica, &operation, revision)?).then_some(operation))
            };

            if let Some(id) = id {
                let found = find(replica, &id)?.map_or(Ok(None), visible)?;
                let mut one = found.ok_or_else(|| not_found(&id))?;
                one.status.output.skip_to(after);
                return Ok(vec![one]);
            }

            let ended = read_all(replica, if scheduled { SCHEDULED_ENDED } else { ENDED })?;
            let active = read_all(replica, if scheduled { SCHEDULED_ACTIVE } else { ACTIVE })?;
            let all = ended.into_iter().chain(active);
            let listed = all.filter(|(one, _)| !(one.has_ended() && one.request.is_read_only()));
            let mut listed =
                listed.filter_map(|one| visible(one).transpose()).collect::<Result<Vec<_>, _>>()?;
            listed.iter_mut().for_each(|one| one.status.output.skip_to(usize::MAX));
            listed.sort_by_key(|one| (one.is_unreadable(), one.submitted_ms));
            Ok(listed)
        });
        read.await
    }

    /// Asks an operation to stop. Returns false if it has ended.
    pub(crate) async fn cancel_operation(
        &self,
        query: OperationQuery,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        let id = query.id.unwrap_or_default();
        for _ in 0..CANCEL_ATTEMPTS_MAX {
            let id = id.clone();
            let read = self.with_state(caller, move |replica, permissions| {
                let is_visible =
                    |(one, _): &(Operation, i64)| permissions.redact(one.clone()).is_some();
                let found = find(replica, &id)?.filter(is_visible).ok_or_else(|| not_found(&id))?;
                let is_active = replica.get(found.0.active_key().as_bytes())?.is_some();
                Ok(is_active.then_some(found))
            });
            let Some((mut one, revision)) = read.await? else { return Ok(false) };
            one.status.is_cancelled = true;
            let unchanged = [Condition::Modified(one.active_key(), revision)];
            if self.store_operation(&one, &unchanged, "CancelOperation", caller).await? {
                return Ok(true);
            }
        }
        Err(JobError::Contended(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use synod_jobs::permission_keys::jobs_key;
    use synod_kv_coordination::txn::single_key;
    use synod_kv_state::{AuthStore, RangeGrant, User};

    #[test]
    fn team_recovers_only_the_buckets_that_it_reads_and_writes() {
        let range = single_key(jobs_key("shop"));
        let mut grants = vec![RangeGrant { range, read: true, write: true }];
        for name in ["own", "spare", "shown", "inbox", "object", "synod-images"] {
            let range = prefix_range(bucket_grant_prefix(name).as_bytes());
            grants.push(RangeGrant { range, read: name != "inbox", write: name != "shown" });
        }
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        users.roles.insert("team".into(), grants);
        users.users.insert("ann".into(), User { roles: ["team".into()].into(), ..User::default() });
        let ann = Permissions { users: &users, principal: &Principal::User("ann".into()) };
        let allows = |options: Value| {
            let application = ann.application_for("own");
            let request = json!({
                "id": "", "kind": "backup_recover", "application": application, "options": options
            });
            let operation = Operation::new(serde_json::from_value(request).unwrap(), None, true, 0);
            ann.check_operation(&operation).is_ok()
        };
        assert!(allows(json!({ "bucket": "own", "into": null })));
        assert!(allows(json!({ "bucket": "own", "into": "spare" })));
        for other in ["other", "shown", "inbox", "object", "synod-images", "own/x", ""] {
            assert!(!allows(json!({ "bucket": other, "into": "own" })), "{other}");
            assert!(!allows(json!({ "bucket": "own", "into": other })), "{other}");
        }
        assert!(!allows(json!({ "prefix": "" })) && !allows(json!(["own"])));
    }
}
