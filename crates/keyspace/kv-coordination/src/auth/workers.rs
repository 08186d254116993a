//! The identity of a worker that has joined with a token, and the job keys that it may write.
//!
//! A joined worker is the user `worker:NAME` with the role [`WORKER_ROLE`]. The role is read-only,
//! because all workers share it. A worker's write permissions are derived from its name.

use crate::discovery::instance::SERVICES;
use crate::lock::txns::JOBS;
use crate::txn::between;
use crate::{Principal, prefix_range};
use synod_kv_state::{
    AuthStore, Compare, CompareResult, CompareTarget, KeyRange, Op, RangeGrant, TxnRequest,
};

/// The role of every worker that has joined.
pub const WORKER_ROLE: &str = "synod:worker";
/// The prefix of the hashes of join tokens, and of the records of the workers that used them.
pub const JOINS: &str = "synod/join/";
const USER_PREFIX: &str = "worker:";

/// Returns the name of a worker's user.
pub fn worker_user(worker: &str) -> String {
    format!("{USER_PREFIX}{worker}")
}

/// Returns the caller's worker name, if the caller is a joined worker and is not revoked.
pub fn worker_name<'a>(users: &AuthStore, principal: &'a Principal) -> Option<&'a str> {
    let Principal::User(id) = principal else { return None };
    let name = id.name().strip_prefix(USER_PREFIX)?;
    let has_role = users.users.get(&**id.name())?.roles.contains(WORKER_ROLE);
    (has_role && id.exists(users) && !id.is_revoked(users)).then_some(name)
}

/// Returns the permissions of [`WORKER_ROLE`].
pub fn worker_role_grants() -> Vec<RangeGrant> {
    // The bare prefix stands for the job API and the output of all tasks, so it is left out.
    let jobs = between(format!("{JOBS}a"), prefix_range(JOBS.as_bytes()).end);
    let prefixes = [SERVICES, "synod/s3/node/", "synod/s3/synod-images/"];
    let ranges = prefixes.into_iter().map(|prefix| prefix_range(prefix.as_bytes())).chain([jobs]);
    ranges.map(|range| RangeGrant { range, read: true, write: false }).collect()
}

/// Returns the key that an operation writes, if it writes exactly one.
fn written_key(op: &Op) -> Option<&[u8]> {
    match op {
        Op::Put(put) => Some(&put.key[..]),
        Op::Delete(delete) if delete.range.end.is_empty() => Some(&delete.range.key[..]),
        Op::Delete(_) | Op::Range(_) | Op::Txn(_) => None,
    }
}

/// Splits a job key into its kind and the rest.
fn split_job_key(key: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(key).ok()?.strip_prefix(JOBS)?.split_once('/')
}

fn requires_key(txn: &TxnRequest, key: &[u8]) -> bool {
    txn.compare.iter().any(|Compare { range, target, result }| {
        range.key == key
            && *result == CompareResult::Equal
            && matches!(target, CompareTarget::Create(1..) | CompareTarget::Mod(1..))
    })
}

/// Returns the revision at which a transaction requires a key to have been modified last.
fn required_revision(txn: &TxnRequest, key: &[u8]) -> Option<i64> {
    txn.compare.iter().find_map(|compare| match (&compare.target, compare.result) {
        (CompareTarget::Mod(at), CompareResult::Equal) if compare.range.key == key => Some(*at),
        _ => None,
    })
}

fn is_own_write(worker: &str, txn: &TxnRequest, op: &Op) -> Option<bool> {
    let key = written_key(op)?;
    // Another worker's name may start with this worker's name and a slash, but job names contain no
    // slashes.
    let is_task = |task: &str| task.matches('/').count() == 1;
    Some(match split_job_key(key)? {
        ("offer" | "node", name) => name == worker,
        // A worker that could create a grant could give itself any job, and that job's secrets.
        ("grant", rest) => {
            is_task(rest.strip_prefix(worker)?.strip_prefix('/')?)
                && (matches!(op, Op::Delete(_)) || requires_key(txn, key))
        }
        ("task", task) => {
            is_task(task) && requires_key(txn, format!("{JOBS}grant/{worker}/{task}").as_bytes())
        }
        ("volume", _) => requires_key(txn, key),
        _ => false,
    })
}

/// Returns whether a transaction writes only a worker's own offer and record, its existing grants,
/// the tasks of these grants, and existing volumes. The caller must check that the worker may read
/// the conditions' keys, and that it may make the changes in [`written_volumes`].
pub fn is_worker_txn(worker: &str, txn: &TxnRequest) -> bool {
    let is_job_key = |range: &KeyRange| range.end.is_empty() && split_job_key(&range.key).is_some();
    txn.failure.is_empty()
        && txn.compare.iter().all(|compare| is_job_key(&compare.range))
        && txn.success.iter().all(|op| is_own_write(worker, txn, op) == Some(true))
}

/// A write to a volume's record.
pub struct VolumeWrite<'a> {
    pub key: &'a [u8],
    pub op: &'a Op,
    /// The revision of the record that it replaces, if the transaction requires one.
    pub revision: Option<i64>,
}

/// Returns a transaction's writes to volume records, if its conditions hold.
pub fn written_volumes(txn: &TxnRequest) -> impl Iterator<Item = VolumeWrite<'_>> {
    txn.success.iter().filter_map(move |op| {
        let key = written_key(op)?;
        let is_volume = matches!(split_job_key(key), Some(("volume", _)));
        is_volume.then(|| VolumeWrite { key, op, revision: required_revision(txn, key) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::{change_if, delete, mod_revision_eq, put, single_key};

    fn allows(conditions: &[(&str, i64)], op: Op) -> bool {
        let compare = conditions
            .iter()
            .map(|(key, revision)| mod_revision_eq(format!("{JOBS}{key}"), *revision));
        is_worker_txn("w1", &change_if(compare.collect(), vec![op]))
    }

    fn write(key: &str) -> Op {
        put(format!("{JOBS}{key}"), "", 0)
    }

    #[test]
    fn worker_writes_only_its_own_offer_and_record() {
        assert!(allows(&[], write("offer/w1")) && allows(&[], write("node/w1")));
        for key in ["offer/w10", "node/w2", "job/web", "drain/w1", "standby/1", "turn", "office/1"]
        {
            assert!(!allows(&[(key, 5)], write(key)), "{key}");
        }
        assert!(!allows(&[], put("offer/w1", "", 0)));
        assert!(!allows(&[], delete(prefix_range(b"synod/job/offer/w1"))));
    }

    #[test]
    fn worker_cannot_create_a_grant() {
        let own_grant = "grant/w1/web/0";
        assert!(allows(&[(own_grant, 5)], write(own_grant)));
        assert!(allows(&[], delete(single_key(format!("{JOBS}{own_grant}")))));
        assert!(!allows(&[], write(own_grant)) && !allows(&[(own_grant, 0)], write(own_grant)));
        assert!(!allows(&[(own_grant, 5)], write("grant/w1/db/0")));
        for other in ["grant/w2/web/0", "grant/w10/web/0", "grant/w1/b/web/0"] {
            assert!(!allows(&[(other, 5)], write(other)), "{other}");
        }
        let mut txn = change_if(vec![mod_revision_eq(format!("{JOBS}{own_grant}"), 5)], Vec::new());
        txn.failure.push(write(own_grant));
        assert!(!is_worker_txn("w1", &txn));
    }

    #[test]
    fn worker_writes_a_task_only_with_its_grant() {
        assert!(allows(&[("grant/w1/web/0", 5)], write("task/web/0")));
        for grant in [("grant/w1/web/0", 0), ("grant/w1/web/1", 5), ("grant/w2/web/0", 5)] {
            assert!(!allows(&[grant], write("task/web/0")), "{grant:?}");
        }
    }
}
