//! Evaluates operations on keys as Consul does, and plans the transaction that commits them.

use crate::error::{Error, Result};
use crate::layout::{self, Entry, entry_key, entry_range, held_key, not_written_after};
use crate::limits::{READ_BYTES_MAX, READ_KEYS_MAX};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use synod_kv_coordination::txn::{
    change_if, compare_eq, delete, key_exists, mod_revision_eq, put, single_key,
};
use synod_kv_state::{Compare, CompareTarget, Op, TxnRequest};

/// A placeholder for the index of the planned transaction, which is known only once it has
/// committed.
const PENDING: u64 = u64::MAX;

/// A verb of Consul's transactions, with its index or session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verb {
    Set,
    Cas(u64),
    Lock(String),
    Unlock(String),
    Get,
    GetOrEmpty,
    GetTree,
    CheckIndex(u64),
    CheckSession(String),
    CheckNotExists,
    Delete,
    DeleteCas(u64),
    DeleteTree,
}

impl Verb {
    pub fn is_write(&self) -> bool {
        use Verb::{Cas, Delete, DeleteCas, DeleteTree, Lock, Set, Unlock};
        matches!(self, Set | Cas(_) | Lock(_) | Unlock(_) | Delete | DeleteCas(_) | DeleteTree)
    }

    /// Returns whether the operation's key is a prefix.
    pub fn is_tree(&self) -> bool {
        matches!(self, Verb::GetTree | Verb::DeleteTree)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KvOp {
    pub verb: Verb,
    pub key: String,
    pub value: Bytes,
    pub flags: u64,
}

/// The state that a list of operations depends on, at one revision.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub revision: i64,
    /// The entries that the operations name, except those that only `delete-tree` covers.
    pub entries: BTreeMap<String, Entry>,
    /// The revision of the keys' deletion marker, or 0 if it is missing.
    pub deletion_revision: i64,
    /// The live sessions among those that `lock` operations name.
    pub live_sessions: BTreeSet<String>,
    /// The keys of `lock` operations that are in a lock delay.
    pub delayed: BTreeSet<String>,
}

/// The reason why an operation failed, with Consul's message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// A condition does not hold. Outside a transaction, the answer is `false`.
    Condition(String),
    /// The operation is invalid. Outside a transaction, the answer is an error.
    Invalid(String),
}

/// The answer to a list of operations. If one has failed, there are no results.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnOutcome {
    pub results: Vec<Entry>,
    /// The failures, each with the position of its operation.
    pub failures: Vec<(usize, Failure)>,
}

impl TxnOutcome {
    /// Fills in the revision at which the planned transaction has committed.
    pub fn committed_at(mut self, revision: i64) -> TxnOutcome {
        for entry in &mut self.results {
            for index in [&mut entry.create_index, &mut entry.modify_index] {
                if *index == PENDING {
                    *index = revision as u64;
                }
            }
        }
        self
    }
}

/// Returns the answer, and the transaction that must succeed first if the operations change anything.
pub fn plan(ops: &[KvOp], snapshot: &Snapshot) -> Result<(TxnOutcome, Option<TxnRequest>)> {
    let mut draft = Draft {
        snapshot,
        entries: snapshot.entries.clone(),
        written: BTreeSet::new(),
        deletions: Vec::new(),
    };
    let mut outcome = TxnOutcome::default();
    let mut bytes = 0;
    for (position, op) in ops.iter().enumerate() {
        match draft.apply(op) {
            Ok(results) => {
                bytes += results
                    .iter()
                    .map(|result| result.key.len() + result.value.len())
                    .sum::<usize>();
                outcome.results.extend(results);
                check_read_size(outcome.results.len(), bytes)?;
            }
            Err(failure) => outcome.failures.push((position, failure)),
        }
    }
    if !outcome.failures.is_empty() {
        outcome.results.clear();
        return Ok((outcome, None));
    }
    let writes = draft.into_writes();
    let txn = (!writes.is_empty()).then(|| change_if(guards(ops, snapshot), writes));
    Ok((outcome, txn))
}

/// Refuses a read of more keys or bytes than the limits allow.
pub fn check_read_size(keys: usize, bytes: usize) -> Result<()> {
    if keys > READ_KEYS_MAX {
        Err(Error::TooLarge("the result", READ_KEYS_MAX, "keys"))
    } else if bytes >= READ_BYTES_MAX {
        Err(Error::TooLarge("the result", READ_BYTES_MAX, "bytes"))
    } else {
        Ok(())
    }
}

/// Returns the conditions under which the snapshot still gives the operations the same effect.
fn guards(ops: &[KvOp], snapshot: &Snapshot) -> Vec<Compare> {
    // A lone write to an unlocked key does not depend on its value, so such writes never conflict.
    if let [KvOp { verb: Verb::Set | Verb::Delete, key, .. }] = ops
        && let Some(entry) = snapshot.entries.get(key).filter(|entry| entry.session.is_empty())
    {
        let created = CompareTarget::Create(entry.create_index as i64);
        return vec![layout::is_unlocked(key), compare_eq(entry_key(key), created)];
    }
    let unchanged = |key: String| not_written_after(single_key(key), snapshot.revision);
    let mut guards = Vec::new();
    for op in ops {
        if !op.verb.is_tree() {
            let index = snapshot.entries.get(&op.key).map_or(0, |entry| entry.modify_index);
            guards.push(mod_revision_eq(entry_key(&op.key), index as i64));
        }
        match &op.verb {
            Verb::GetTree => guards.extend([
                not_written_after(entry_range(&op.key), snapshot.revision),
                mod_revision_eq(layout::key_deletion_marker(), snapshot.deletion_revision),
            ]),
            Verb::Lock(id) => guards.extend([
                key_exists(layout::session_key(id, layout::TTL)),
                key_exists(layout::session_key(id, layout::NODE)),
                unchanged(layout::delay_key(&op.key)),
            ]),
            _ => {}
        }
    }
    guards
}

/// The entries as the operations so far have left them.
struct Draft<'a> {
    snapshot: &'a Snapshot,
    entries: BTreeMap<String, Entry>,
    /// The keys that were written or deleted one by one.
    written: BTreeSet<String>,
    deletions: Vec<Op>,
}

fn condition_failed<T>(reason: String) -> Result<T, Failure> {
    Err(Failure::Condition(reason))
}

fn without_value(entry: Entry) -> Vec<Entry> {
    vec![Entry { value: Bytes::new(), ..entry }]
}

impl Draft<'_> {
    fn apply(&mut self, op: &KvOp) -> Result<Vec<Entry>, Failure> {
        let key = &op.key;
        if key.is_empty() && !op.verb.is_tree() {
            return Err(Failure::Invalid("Must provide key".into()));
        }
        let found = self.entries.get(key).cloned();
        let exists = found.is_some();
        let old = found.unwrap_or_else(|| Entry { key: key.clone(), ..Entry::default() });
        match &op.verb {
            Verb::Cas(index) if *index != old.modify_index => {
                condition_failed(format!("failed to set key {key:?}, index is stale"))
            }
            // Consul keeps the holder, but resets the lock index.
            Verb::Set | Verb::Cas(_) => Ok(self.write(op, 0, &old.session)),
            Verb::Lock(id) | Verb::Unlock(id) if id.is_empty() => {
                Err(Failure::Invalid("missing session".into()))
            }
            Verb::Lock(id) => self.lock(op, id, &old),
            Verb::Unlock(id) if *id == old.session => Ok(self.write(op, old.lock_index, "")),
            Verb::Unlock(_) => condition_failed(format!(
                "failed to unlock key {key:?}, lock isn't held, or is held by another session"
            )),
            Verb::Get if !exists => condition_failed(format!("key {key:?} doesn't exist")),
            Verb::Get | Verb::GetOrEmpty => Ok(vec![old]),
            Verb::GetTree => {
                let from = (Bound::Included(key.as_str()), Bound::Unbounded);
                let after = self.entries.range::<str, _>(from).map(|(_, entry)| entry);
                Ok(after.take_while(|entry| entry.key.starts_with(key.as_str())).cloned().collect())
            }
            Verb::CheckIndex(_) if !exists => {
                condition_failed(format!("failed to check index, key {key:?} doesn't exist"))
            }
            Verb::CheckIndex(index) if *index != old.modify_index => condition_failed(format!(
                "failed index check for key {key:?}, current modify index {} != {index}",
                old.modify_index
            )),
            Verb::CheckSession(_) if !exists => {
                condition_failed(format!("failed to check session, key {key:?} doesn't exist"))
            }
            Verb::CheckSession(id) if *id != old.session => condition_failed(format!(
                "failed session check for key {key:?}, current session {:?} != {id:?}",
                old.session
            )),
            Verb::CheckIndex(_) | Verb::CheckSession(_) => Ok(without_value(old)),
            Verb::CheckNotExists if exists => condition_failed(format!("key {key:?} exists")),
            Verb::CheckNotExists => Ok(Vec::new()),
            Verb::DeleteCas(index) if exists && *index != old.modify_index => {
                condition_failed(format!("failed to delete key {key:?}, index is stale"))
            }
            Verb::Delete | Verb::DeleteCas(_) => {
                if self.entries.remove(key).is_some() {
                    self.written.insert(key.clone());
                    self.deletions.push(delete(single_key(entry_key(key))));
                }
                Ok(Vec::new())
            }
            Verb::DeleteTree => {
                self.entries.retain(|name, _| !name.starts_with(key.as_str()));
                self.deletions.push(delete(entry_range(key)));
                Ok(Vec::new())
            }
        }
    }

    fn lock(&mut self, op: &KvOp, id: &str, old: &Entry) -> Result<Vec<Entry>, Failure> {
        let key = &op.key;
        if self.snapshot.delayed.contains(key) {
            condition_failed(format!("failed to lock key {key:?} due to lock delay"))
        } else if !self.snapshot.live_sessions.contains(id) {
            // Patroni matches this message, and creates a new session.
            Err(Failure::Invalid(format!("invalid session {id:?}")))
        } else if old.session == id {
            Ok(self.write(op, old.lock_index, id))
        } else if old.session.is_empty() {
            Ok(self.write(op, old.lock_index + 1, id))
        } else {
            condition_failed(format!("failed to lock key {key:?}, lock is already held"))
        }
    }

    /// Stores the operation's value and flags. A write that changes nothing keeps the index.
    fn write(&mut self, op: &KvOp, lock_index: u64, session: &str) -> Vec<Entry> {
        let old = self.entries.get(&op.key);
        let mut entry = Entry {
            key: op.key.clone(),
            value: op.value.clone(),
            flags: op.flags,
            lock_index,
            session: session.to_owned(),
            create_index: old.map_or(PENDING, |old| old.create_index),
            modify_index: old.map_or(PENDING, |old| old.modify_index),
        };
        if old != Some(&entry) {
            entry.modify_index = PENDING;
            self.written.insert(op.key.clone());
            self.entries.insert(op.key.clone(), entry.clone());
        }
        without_value(entry)
    }

    /// Returns the net writes. Deletions come first, because a key may be deleted and then put
    /// again.
    fn into_writes(self) -> Vec<Op> {
        let mut writes = self.deletions;
        if !writes.is_empty() {
            writes.push(put(layout::key_deletion_marker(), "", 0));
        }
        for key in &self.written {
            let old = self.snapshot.entries.get(key);
            let new = self.entries.get(key);
            writes.extend(new.map(|entry| put(entry_key(key), entry.encode(), 0)));
            let [old_session, new_session] =
                [old, new].map(|entry| entry.map_or("", |entry| entry.session.as_str()));
            if old_session != new_session && !old_session.is_empty() {
                writes.push(delete(single_key(held_key(old_session, key))));
            }
            if old_session != new_session && !new_session.is_empty() {
                writes.push(put(held_key(new_session, key), "", 0));
            }
        }
        writes
    }
}

/// Shortens sorted keys to the first separator after the prefix, and drops the duplicates.
pub fn fold_keys<'a>(
    keys: impl Iterator<Item = &'a str>,
    prefix: &str,
    separator: &str,
) -> Vec<&'a str> {
    let fold = |key: &'a str| match key.get(prefix.len()..).and_then(|rest| rest.find(separator)) {
        Some(pos) if !separator.is_empty() => &key[..prefix.len() + pos + separator.len()],
        _ => key,
    };
    let mut folded: Vec<&str> = keys.map(fold).collect();
    folded.dedup();
    folded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(verb: Verb, key: &str, value: &'static str) -> KvOp {
        KvOp { verb, key: key.into(), value: value.into(), flags: 0 }
    }

    fn entry(key: &str, session: &str) -> Entry {
        Entry {
            key: key.into(),
            value: "old".into(),
            flags: 0,
            lock_index: u64::from(!session.is_empty()),
            session: session.into(),
            create_index: 3,
            modify_index: 5,
        }
    }

    /// Has the unlocked key `free` and the key `held`, whose holder is `a`. Session `b` is alive, too.
    fn snapshot() -> Snapshot {
        let entries = [entry("free", ""), entry("held", "a")];
        Snapshot {
            deletion_revision: 1,
            revision: 8,
            entries: entries.map(|entry| (entry.key.clone(), entry)).into(),
            live_sessions: ["a".to_owned(), "b".to_owned()].into(),
            delayed: ["delayed".to_owned()].into(),
        }
    }

    fn run(ops: &[KvOp]) -> (TxnOutcome, Option<TxnRequest>) {
        let (outcome, txn) = plan(ops, &snapshot()).expect("within the limits");
        (outcome.committed_at(9), txn)
    }

    #[test]
    fn acquisition_is_guarded_by_the_key_the_session_and_the_delay() {
        let (outcome, txn) = run(&[op(Verb::Lock("b".into()), "free", "new")]);
        let locked = Entry { value: "new".into(), modify_index: 9, ..entry("free", "b") };
        let compare = vec![
            mod_revision_eq("synod/consul/kv/free", 5),
            key_exists("synod/consul/session/b/ttl"),
            key_exists("synod/consul/session/b/node"),
            not_written_after(single_key("synod/consul/meta/delay/free"), 8),
        ];
        let success = vec![
            put("synod/consul/kv/free", locked.encode(), 0),
            put("synod/consul/meta/held/b/free", "", 0),
        ];
        assert_eq!(txn, Some(change_if(compare, success)));
        assert_eq!(outcome.results, without_value(locked));
    }

    #[test]
    fn unmet_conditions_write_nothing() {
        for (verb, key) in [
            (Verb::Lock("b".into()), "held"),
            (Verb::Lock("b".into()), "delayed"),
            (Verb::Unlock("b".into()), "held"),
            (Verb::Unlock("a".into()), "missing"),
            (Verb::Cas(0), "free"),
            (Verb::Cas(4), "free"),
            (Verb::Cas(5), "missing"),
            (Verb::DeleteCas(0), "free"),
            (Verb::Get, "missing"),
            (Verb::CheckIndex(0), "missing"),
            (Verb::CheckSession("b".into()), "held"),
            (Verb::CheckNotExists, "free"),
        ] {
            let (outcome, txn) = run(&[op(Verb::Set, "other", ""), op(verb.clone(), key, "")]);
            assert!(matches!(outcome.failures[..], [(1, Failure::Condition(_))]), "{verb:?} {key}");
            assert!(txn.is_none() && outcome.results.is_empty(), "{verb:?} {key}");
        }
        let (outcome, _) = run(&[op(Verb::Lock("dead".into()), "free", "")]);
        assert_eq!(outcome.failures, [(0, Failure::Invalid("invalid session \"dead\"".into()))]);
    }

    #[test]
    fn writes_that_change_nothing_succeed_without_a_transaction() {
        for (verb, key) in
            [(Verb::Set, "free"), (Verb::Lock("a".into()), "held"), (Verb::DeleteCas(7), "missing")]
        {
            let (outcome, txn) = run(&[op(verb, key, "old")]);
            assert!(outcome.failures.is_empty() && txn.is_none(), "{key}");
        }
    }

    #[test]
    fn plain_put_keeps_the_holder_and_release_keeps_the_lock_index() {
        let (outcome, txn) = run(&[op(Verb::Set, "held", "new")]);
        assert_eq!((outcome.results[0].session.as_str(), outcome.results[0].lock_index), ("a", 0));
        assert_eq!(txn.unwrap().compare, [mod_revision_eq(entry_key("held"), 5)]);
        let (outcome, txn) = run(&[op(Verb::Unlock("a".into()), "held", "new")]);
        assert_eq!((outcome.results[0].session.as_str(), outcome.results[0].lock_index), ("", 1));
        assert!(txn.unwrap().success.contains(&delete(single_key(held_key("a", "held")))));
    }

    #[test]
    fn lone_put_requires_only_that_the_key_is_still_unlocked() {
        let (_, txn) = run(&[op(Verb::Set, "free", "new")]);
        let created = compare_eq(entry_key("free"), CompareTarget::Create(3));
        assert_eq!(txn.unwrap().compare, [layout::is_unlocked("free"), created]);
    }

    #[test]
    fn operations_see_earlier_ones() {
        let ops = [
            op(Verb::DeleteTree, "", ""),
            op(Verb::Cas(0), "free", "new"),
            op(Verb::GetTree, "", ""),
        ];
        let (outcome, txn) = run(&ops);
        let new =
            Entry { value: "new".into(), create_index: 9, modify_index: 9, ..entry("free", "") };
        let writes = [
            delete(entry_range("")),
            put(layout::key_deletion_marker(), "", 0),
            put(entry_key("free"), new.encode(), 0),
        ];
        assert_eq!(txn.unwrap().success, writes);
        assert_eq!(outcome.results[1..], [new]);
    }

    #[test]
    fn repeated_reads_count_against_the_limit() {
        let mut snapshot = snapshot();
        let large_entry = Entry { value: vec![0; 1 << 20].into(), ..entry("large", "") };
        snapshot.entries.insert("large".into(), large_entry);
        let ops = vec![op(Verb::GetTree, "l", ""); 100];
        assert!(matches!(plan(&ops, &snapshot), Err(Error::TooLarge(..))));
    }

    #[test]
    fn keys_fold_at_the_separator() {
        let keys = ["d/e/f", "d/e/g", "d/h"];
        assert_eq!(fold_keys(keys.into_iter(), "d", "/"), ["d/"]);
        assert_eq!(fold_keys(keys.into_iter(), "d/", "/"), ["d/e/", "d/h"]);
        assert_eq!(fold_keys(keys.into_iter(), "d/", ""), keys);
    }
}
