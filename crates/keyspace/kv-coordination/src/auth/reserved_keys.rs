//! The single table of Synod's reserved keys, and the rules for client writes that touch them.

use crate::discovery::instance::{HANDOVERS, LEADER_LOCKS, REPORTS, SERVICES, SILENCES};
use crate::file::{FILES, no_files};
use crate::lock::election::CANDIDATES;
use crate::lock::txns::{CLAIMS, JOB_LEADER_LOCK, JOBS, RELEASES, SESSIONS};
use crate::prefix_range;
use synod_kv_state::{Compare, CompareResult, CompareTarget, KeyRange, Op, ZNODES};

/// The API that owns a reserved key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyOwner {
    /// The session, lock, service and election APIs, including etcd's v3lock and v3election.
    Records,
    /// The APIs of `Records`, and requests with [`crate::JOBS_HEADER`].
    Jobs,
    /// The file API. Any other write would bypass cache invalidation.
    Files,
    /// The S3 API.
    Objects,
    /// The ZooKeeper API.
    Znodes,
    /// The Consul API.
    Consul,
    /// The rotation of secrets.
    Sealing,
    /// The calls that manage join tokens and joined workers.
    Joins,
}

/// The common prefix of all reserved keys.
const ROOT: &[u8] = b"synod/";

/// The reserved prefixes. Ordinary locks are not reserved, because clients name them and etcd
/// clients write their keys directly.
const RESERVED: [(&str, KeyOwner); 31] = [
    (SESSIONS, KeyOwner::Records),
    (CLAIMS, KeyOwner::Records),
    (CANDIDATES, KeyOwner::Records),
    (LEADER_LOCKS, KeyOwner::Records),
    (SERVICES, KeyOwner::Records),
    (SILENCES, KeyOwner::Records),
    (REPORTS, KeyOwner::Records),
    (HANDOVERS, KeyOwner::Records),
    (JOBS, KeyOwner::Jobs),
    (RELEASES, KeyOwner::Records),
    (FILES, KeyOwner::Files),
    (S3_BUCKETS, KeyOwner::Objects),
    ("synod/s3/blob/", KeyOwner::Objects),
    ("synod/s3/node/", KeyOwner::Objects),
    ("synod/s3/null/", KeyOwner::Objects),
    ("synod/s3/object/", KeyOwner::Objects),
    ("synod/s3/part/", KeyOwner::Objects),
    ("synod/s3/repair/", KeyOwner::Objects),
    ("synod/s3/setting/", KeyOwner::Objects),
    ("synod/s3/trash/", KeyOwner::Objects),
    ("synod/s3/upload/", KeyOwner::Objects),
    ("synod/s3/version/", KeyOwner::Objects),
    (S3_SECRET, KeyOwner::Objects),
    (S3_USERS, KeyOwner::Objects),
    ("synod/s3/_worker/", KeyOwner::Objects),
    (ZNODES, KeyOwner::Znodes),
    (CONSUL_KEYS, KeyOwner::Consul),
    (CONSUL_META, KeyOwner::Consul),
    (CONSUL_SESSIONS, KeyOwner::Consul),
    (KEYRING, KeyOwner::Sealing),
    (crate::JOINS, KeyOwner::Joins),
];

/// The encrypted keys with which secrets are sealed.
pub const KEYRING: &str = "synod/keyring";
/// The prefix of the console's sign-in links and sessions.
pub const CONSOLE_SESSIONS: &str = "synod/keyring/console/session/";

/// The prefix of the keys of Consul's clients.
pub const CONSUL_KEYS: &str = "synod/consul/kv/";
/// The prefix of Consul sessions.
pub const CONSUL_SESSIONS: &str = "synod/consul/session/";
/// The prefix of the Consul API's bookkeeping, some of which outlasts all keys and sessions.
pub const CONSUL_META: &str = "synod/consul/meta/";

/// The key prefix of S3 buckets. Objects exist only within buckets.
pub const S3_BUCKETS: &str = "synod/s3/bucket/";
/// The cluster's S3 key pair. Clients may write it.
pub const S3_ACCESS: &str = "synod/s3/access";
/// The bucket with all images. A right to the keys of a repository in it is the right to its images.
pub const S3_IMAGES_BUCKET: &str = "synod-images";
/// The secret from which users' S3 key pairs and the nodes' authentication proofs are derived.
pub const S3_SECRET: &str = "synod/s3/secret";
/// The prefix of one key per user name. Its value is the auth revision just before that user was
/// added, in decimal. Grants made up to that revision belong to an earlier user with the same name.
pub const S3_USERS: &str = "synod/s3/_user/";

/// Returns whether the key's value is one of Synod's own secrets.
pub fn is_secret(key: &[u8]) -> bool {
    key == S3_ACCESS.as_bytes()
        || key == S3_SECRET.as_bytes()
        || key.starts_with(CONSOLE_SESSIONS.as_bytes())
}

/// Returns whether the range includes a key whose value is a secret.
pub fn covers_secret(range: &KeyRange) -> bool {
    [S3_ACCESS, S3_SECRET].into_iter().any(|key| range.overlaps(&crate::txn::single_key(key)))
        || range.overlaps(&prefix_range(CONSOLE_SESSIONS.as_bytes()))
}

/// Returns the prefixes in which a deleted range must not start. Files are checked separately.
fn protected_prefixes() -> impl Iterator<Item = (&'static str, KeyOwner)> {
    RESERVED.into_iter().filter(|(_, owner)| *owner != KeyOwner::Files)
}

fn owner_of(key: &[u8]) -> Option<KeyOwner> {
    protected_prefixes()
        .find(|(prefix, _)| key.starts_with(prefix.as_bytes()))
        .map(|(_, owner)| owner)
}

/// Returns the prefixes that must be empty for a deletion that spans reserved keys.
fn record_prefixes() -> impl Iterator<Item = &'static str> {
    let is_record_range = |(prefix, owner): &&(&str, KeyOwner)| match owner {
        KeyOwner::Files | KeyOwner::Sealing => false,
        // Other S3 keys depend on their bucket, and leftovers may be deleted.
        KeyOwner::Objects => *prefix == S3_BUCKETS,
        KeyOwner::Consul => *prefix != CONSUL_META,
        KeyOwner::Records | KeyOwner::Jobs | KeyOwner::Znodes | KeyOwner::Joins => true,
    };
    RESERVED.iter().filter(is_record_range).map(|(prefix, _)| *prefix)
}

/// Returns whether a lock name is forbidden because its queue would overlap Synod's own keys. The
/// leader locks of services and of the job scheduler are allowed.
pub fn is_reserved(name: &[u8]) -> bool {
    let is_leader_lock =
        name.starts_with(LEADER_LOCKS.as_bytes()) || name == JOB_LEADER_LOCK.as_bytes();
    name == b"synod" || name.starts_with(ROOT) && !is_leader_lock
}

/// How a deletion overlaps reserved keys, excluding file keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReservedOverlap {
    /// Only client keys.
    Disjoint,
    /// A range that may include reserved keys.
    Partial,
    /// The range starts in a reserved prefix.
    Inside,
}

/// Classifies a write or deletion of this range.
pub fn reserved_overlap(range: &KeyRange) -> ReservedOverlap {
    if owner_of(&range.key).is_some() {
        // A range that starts in a reserved prefix is rejected even if it extends beyond it.
        return ReservedOverlap::Inside;
    }
    let overlaps =
        |(reserved, _): (&str, KeyOwner)| range.overlaps(&prefix_range(reserved.as_bytes()));
    if !range.end.is_empty() && protected_prefixes().any(overlaps) {
        ReservedOverlap::Partial
    } else {
        ReservedOverlap::Disjoint
    }
}

/// Returns whether the range contains only job keys.
pub fn is_job_range(range: &KeyRange) -> bool {
    let ends_within_jobs =
        || range.end != b"\0"[..] && range.end <= prefix_range(JOBS.as_bytes()).end;
    range.key.starts_with(JOBS.as_bytes()) && (range.end.is_empty() || ends_within_jobs())
}

/// The kinds of reserved keys that a request's deletions could remove.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AffectedReserved {
    /// Sessions, their locks and other internal records.
    pub records: bool,
    pub files: bool,
    pub keyring: bool,
}

impl AffectedReserved {
    /// Returns whether no reserved keys are affected.
    pub fn is_empty(self) -> bool {
        self == AffectedReserved::default()
    }

    /// Returns the conditions that no such keys exist, which must guard the request.
    pub fn absence_guards(self) -> Vec<Compare> {
        let is_empty_guard = |reserved| Compare {
            range: prefix_range(str::as_bytes(reserved)),
            target: CompareTarget::Create(1),
            result: CompareResult::Less,
        };
        let mut guards = Vec::new();
        if self.records {
            guards.extend(record_prefixes().map(is_empty_guard));
        }
        if self.files {
            guards.push(no_files());
        }
        if self.keyring {
            guards.push(is_empty_guard(KEYRING));
        }
        guards
    }
}

/// Splits a range that spans the keyring into the parts before and after it. Returns `None` for
/// any other range.
pub fn split_around_keyring(range: &KeyRange) -> Option<Vec<KeyRange>> {
    let keyring = prefix_range(KEYRING.as_bytes());
    if range.end.is_empty() || range.key >= keyring.key || !range.overlaps(&keyring) {
        return None;
    }
    let mut parts = vec![KeyRange { key: range.key.clone(), end: keyring.key }];
    if range.end == b"\0"[..] || range.end > keyring.end {
        parts.push(KeyRange { key: keyring.end, end: range.end.clone() });
    }
    Some(parts)
}

/// Returns the reserved keys that a client operation could delete, or the owner of a reserved key
/// that it would write. `has_jobs_header` says whether the request carries the jobs header.
pub fn affected_reserved(op: &Op, has_jobs_header: bool) -> Result<AffectedReserved, KeyOwner> {
    match op {
        Op::Range(_) => Ok(AffectedReserved::default()),
        Op::Put(put) if !put.key.starts_with(ROOT) => Ok(AffectedReserved::default()),
        Op::Put(put) => {
            let mut reserved = RESERVED.iter();
            match reserved.find(|(prefix, _)| put.key.starts_with(prefix.as_bytes())) {
                Some((_, KeyOwner::Jobs)) if has_jobs_header => Ok(AffectedReserved::default()),
                Some((_, owner)) => Err(*owner),
                None => Ok(AffectedReserved::default()),
            }
        }
        Op::Delete(delete) => {
            let range = &delete.range;
            let records = match reserved_overlap(range) {
                _ if has_jobs_header && is_job_range(range) => false,
                ReservedOverlap::Disjoint => false,
                ReservedOverlap::Partial => true,
                ReservedOverlap::Inside => {
                    return Err(owner_of(&range.key).unwrap_or(KeyOwner::Records));
                }
            };
            let files = if range.end.is_empty() {
                range.key.starts_with(FILES.as_bytes())
            } else {
                range.overlaps(&prefix_range(FILES.as_bytes()))
            };
            Ok(AffectedReserved { records, files, keyring: split_around_keyring(range).is_some() })
        }
        Op::Txn(txn) => {
            let mut total = AffectedReserved::default();
            for op in txn.success.iter().chain(&txn.failure) {
                let affected = affected_reserved(op, has_jobs_header)?;
                total.records |= affected.records;
                total.files |= affected.files;
                total.keyring |= affected.keyring;
            }
            Ok(total)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{DeleteRequest, PutRequest, TxnRequest};

    fn put(key: &'static str) -> Op {
        Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })
    }

    fn delete(key: &'static str, end: &'static str) -> Op {
        let range = KeyRange { key: key.into(), end: end.into() };
        Op::Delete(DeleteRequest { range, prev_kv: false })
    }

    #[test]
    fn client_writes_reserved_keys_only_when_permitted() {
        assert!(RESERVED.iter().all(|(prefix, _)| prefix.as_bytes().starts_with(ROOT)));
        for (key, jobs, owner) in [
            ("synod/session/1", true, KeyOwner::Records),
            ("synod/job/a", false, KeyOwner::Jobs),
            ("synod/file/x", true, KeyOwner::Files),
            ("synod/s3/object/b/k", true, KeyOwner::Objects),
            ("synod/znode/c/a", true, KeyOwner::Znodes),
            ("synod/consul/kv/a", true, KeyOwner::Consul),
        ] {
            assert_eq!(affected_reserved(&put(key), jobs), Err(owner), "{key}");
            let txn = TxnRequest { failure: vec![put(key)], ..TxnRequest::default() };
            assert_eq!(
                affected_reserved(&Op::Txn(txn), jobs),
                Err(owner),
                "{key} in a transaction"
            );
        }
        for (key, jobs) in [("a", false), ("synod/s3/access", false), ("synod/job/a", true)] {
            assert_eq!(
                affected_reserved(&put(key), jobs),
                Ok(AffectedReserved::default()),
                "{key}"
            );
        }
    }

    #[test]
    fn no_reserved_key_can_be_deleted_unchecked() {
        for (prefix, owner) in RESERVED {
            let whole_range = prefix_range(prefix.as_bytes());
            let single = KeyRange { key: format!("{prefix}x").into(), end: Default::default() };
            let before = prefix[..prefix.len() - 1].to_owned();
            let spanning = KeyRange { key: before.into(), end: whole_range.end.clone() };
            let classify = |range| {
                affected_reserved(&Op::Delete(DeleteRequest { range, prev_kv: false }), false)
            };
            for range in [whole_range, single] {
                match owner {
                    KeyOwner::Files => {
                        assert!(classify(range).is_ok_and(|affected| affected.files))
                    }
                    _ => assert_eq!(classify(range), Err(owner), "{prefix}"),
                }
            }
            assert!(classify(spanning).is_ok_and(|affected| !affected.is_empty()), "{prefix}");
        }
        assert_eq!(
            affected_reserved(&delete(S3_ACCESS, ""), false),
            Ok(AffectedReserved::default())
        );
    }

    #[test]
    fn delete_reports_reserved_ranges_it_overlaps() {
        let affected = |records, files| Ok(AffectedReserved { records, files, keyring: false });
        for (key, end, jobs, found) in [
            ("a", "b", false, affected(false, false)),
            ("\0", "\0", false, Ok(AffectedReserved { records: true, files: true, keyring: true })),
            ("synod/office", "synod/p", false, affected(true, false)),
            ("synod/f", "synod/g", false, affected(false, true)),
            ("synod/file/node/01/n", "", false, affected(false, true)),
            ("synod/job/", "synod/job0", true, affected(false, false)),
            ("synod/job/", "synod/job0", false, Err(KeyOwner::Jobs)),
            ("synod/job/", "\0", true, Err(KeyOwner::Jobs)),
        ] {
            assert_eq!(affected_reserved(&delete(key, end), jobs), found, "{key:?} to {end:?}");
        }
        let guard_count = |records, files| {
            AffectedReserved { records, files, keyring: files }.absence_guards().len()
        };
        assert_eq!(
            [guard_count(false, false), guard_count(false, true), guard_count(true, true)],
            [0, 2, 17]
        );
    }

    #[test]
    fn range_is_split_around_keyring() {
        let range =
            |key: &'static str, end: &'static str| KeyRange { key: key.into(), end: end.into() };
        let parts = vec![range("a", KEYRING), range("synod/keyrinh", "\0")];
        assert_eq!(split_around_keyring(&range("a", "\0")), Some(parts.clone()));
        assert_eq!(split_around_keyring(&range("a", "synod/keyring0")), Some(parts[..1].to_vec()));
        assert!(parts.iter().all(|part| split_around_keyring(part).is_none()));
        assert_eq!(split_around_keyring(&range("a", "")), None);
    }
}
