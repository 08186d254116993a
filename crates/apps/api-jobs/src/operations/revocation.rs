//! The leader's loop that cancels operations once their user or credential has lost the right to them.
//!
//! An expiry or a logout stops nothing: nobody has decided that the credential is no longer trusted.

use super::read_all;
use crate::access::Permissions;
use crate::replica::Replica;
use crate::service::job_error;
use crate::writes::transaction;
use std::sync::Arc;
use std::time::Duration;
use synod_client::{Change, Condition};
use synod_jobs::JobError;
use synod_jobs::model::state::records::encode;
use synod_jobs::model::volumes::operations::{ACTIVE, LOGOUTS, Operation};
use synod_kv_coordination::{Principal, UserId, prefix_range};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{AuthStore, Command, Outcome};

/// The time between two checks. Roles are not keys, so they cannot be watched.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(crate) struct Revoker(pub Keyspace);

/// Returns the serial numbers of the credentials whose holders have logged out.
fn read_logouts(replica: &Replica) -> Result<Vec<String>, JobError> {
    let range = prefix_range(LOGOUTS.as_bytes());
    let entries = replica.reader()(range.key, range.end, 0)?;

    let mut serials = Vec::new();
    for key in entries.keys() {
        serials.push(String::from_utf8_lossy(&key[LOGOUTS.len()..]).into_owned());
    }
    Ok(serials)
}

fn must_cancel(operation: &Operation, users: &AuthStore, logouts: &[String]) -> bool {
    let Some(name) = operation.user.as_deref().filter(|_| !operation.status.is_cancelled) else {
        return false;
    };

    // A record may have only the name.
    let submitter = operation.identity.as_ref().and_then(|text| UserId::decode(text.as_bytes()));
    let submitter = submitter.unwrap_or_else(|| UserId::current(users, name.into()));

    let has_logged_out = logouts.iter().any(|serial| submitter.serial() == Some(serial.as_str()));
    let submitter = if has_logged_out { submitter.without_certificate() } else { submitter };

    let permissions = Permissions { users, principal: &Principal::User(submitter) };
    permissions.check_operation(operation).is_err()
}

impl Revoker {
    async fn round(&self) -> Result<(), JobError> {
        let replica = Replica::from_keyspace(&self.0);
        let read = self.0.run_blocking(move || read_all(&replica, ACTIVE));
        let mut due = read.await.map_err(job_error)??;
        if due.is_empty() {
            return Ok(());
        }

        // The roles are read next, so that they are no older than any submission.
        let users = self.0.users();

        // A logout is stored before its revocation, so this read has all those that the roles show.
        let replica = Replica::from_keyspace(&self.0);
        let read = self.0.run_blocking(move || read_logouts(&replica));
        let logouts = read.await.map_err(job_error)??;

        due.retain(|(operation, _)| must_cancel(operation, &users, &logouts));
        for (mut one, revision) in due {
            one.status.is_cancelled = true;
            one.status.is_revoked = true;
            let command = Command::Txn(transaction(
                &[Condition::Modified(one.key(ACTIVE), revision)],
                &[Change::Put(one.key(ACTIVE), encode(&one), 0)],
            ));
            let (outcome, _) =
                self.0.commit_if_permitted(&command, |_| Ok(())).await.map_err(job_error)?;
            if matches!(outcome, Outcome::Txn(result) if result.succeeded) {
                tracing::info!(
                    operation = one.request.id,
                    "cancelling an operation, because its user has lost the right to it"
                );
            }
        }
        Ok(())
    }
}

impl LeaderJob for Revoker {
    const NAME: &'static str = "operation_rights";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Err(error) = run_as(Principal::Member, self.round()).await {
                tracing::warn!(%error, "cannot check the rights to the operations; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use synod_jobs::permission_keys::jobs_key;
    use synod_kv_coordination::{REVOKED_PREFIX, txn::single_key};
    use synod_kv_state::{RangeGrant, User};
    use synod_s3::bucket_grant_prefix;

    #[test]
    fn recovery_of_a_bucket_ends_with_any_right_that_it_needs() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        let bucket = prefix_range(bucket_grant_prefix("own").as_bytes());
        for (role, range) in [("jobs", single_key(jobs_key("shop"))), ("bucket", bucket)] {
            users.roles.insert(role.into(), vec![RangeGrant { range, read: true, write: true }]);
        }
        let request = json!({
            "id": "1", "kind": "backup_recover", "application": "shop", "options": { "bucket": "own" }
        });
        let record = json!({
            "request": request, "user": "ann", "is_confined": true, "submitted_ms": 0, "status": {}
        });
        let one: Operation = serde_json::from_value(record).unwrap();
        assert!(must_cancel(&one, &users, &[]), "the user was deleted");
        assert!(must_cancel(&Operation { is_confined: false, ..one.clone() }, &users, &[]));
        assert!(!must_cancel(&Operation { user: None, ..one.clone() }, &users, &[]));
        for (names, is_cancelled) in [("jobs bucket", false), ("jobs", true), ("bucket", true)] {
            let roles = names.split(' ').map(String::from).collect();
            users.users.insert("ann".into(), User { roles, ..User::default() });
            assert_eq!(must_cancel(&one, &users, &[]), is_cancelled, "{names}");
        }
        users.users.get_mut("ann").unwrap().roles.insert("jobs".into());
        users.roles.insert(format!("{REVOKED_PREFIX}1f"), Vec::new());
        assert!(!must_cancel(&one, &users, &[]), "the record names no credential");

        for (serial, is_cancelled) in [("1f", true), ("2e", false)] {
            let identity = Some(json!(["ann", 0, format!("{REVOKED_PREFIX}{serial}")]).to_string());
            let operation = Operation { identity, ..one.clone() };
            assert_eq!(must_cancel(&operation, &users, &[]), is_cancelled, "{serial}");
            assert_eq!(must_cancel(&operation, &users, &["3d".into()]), is_cancelled);

            let logouts = [serial.to_owned()];
            let nobody = AuthStore { enabled: true, ..AuthStore::default() };
            assert!(!must_cancel(&operation, &users, &logouts));
            assert!(must_cancel(&operation, &nobody, &logouts));
        }
    }
}
