//! An in-memory keyspace for tests.

use crate::JobSnapshot;
use crate::model::state::keys;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Condition, Entry};

/// A fake keyspace with conditional writes and sessions.
#[derive(Clone, Default)]
pub(crate) struct FakeKeyspace {
    pub entries: BTreeMap<Bytes, Entry>,
    /// The keys that were written or deleted since a test last emptied this set.
    pub changed: BTreeSet<Bytes>,
    revision: i64,
    /// The last snapshot, after the entries that it was made from.
    decoded: RefCell<(BTreeMap<Bytes, Entry>, JobSnapshot)>,
}

impl FakeKeyspace {
    pub fn write(&mut self, conditions: &[Condition], changes: Vec<Change>) -> bool {
        let entry_at = |key: &String| self.entries.get(key.as_bytes());
        let is_satisfied = |condition: &Condition| match condition {
            Condition::Created(key, revision) => {
                entry_at(key).map_or(0, |e| e.created) == *revision
            }
            Condition::Modified(key, revision) => {
                entry_at(key).map_or(0, |e| e.modified) == *revision
            }
        };
        assert!(
            conditions.len() <= 128 && changes.len() <= 128,
            "transaction exceeds the server's limit of 128 conditions or changes"
        );
        if !conditions.iter().all(is_satisfied) {
            return false;
        }
        self.revision += 1;
        for change in changes {
            match change {
                Change::Put(key, value, session) => {
                    let created = create_revision_or(&self.entries, &key, self.revision);
                    let entry = Entry { value, created, modified: self.revision, session };
                    self.changed.insert(key.clone().into());
                    self.entries.insert(key.into(), entry);
                }
                Change::Delete(key) => {
                    self.entries.remove(key.as_bytes());
                    self.changed.insert(key.into());
                }
                Change::DeleteAll(prefix) => {
                    self.delete_if(|key, _| key.starts_with(prefix.as_bytes()));
                }
            }
        }
        true
    }

    pub fn put(&mut self, key: String, value: Bytes, session: i64) {
        assert!(self.write(&[], vec![Change::Put(key, value, session)]));
    }

    /// Decodes only the entries that have changed. Decoding all would take most of a test's time.
    pub fn snapshot(&self) -> JobSnapshot {
        let mut decoded = self.decoded.borrow_mut();
        let (seen, view) = &mut *decoded;
        if *seen != self.entries {
            let deleted = seen.keys().filter(|key| !self.entries.contains_key(*key));
            let written =
                self.entries.keys().filter(|key| seen.get(*key) != self.entries.get(*key));
            for key in deleted.chain(written) {
                if let Some(parsed) = keys::parse(key) {
                    view.apply(parsed, self.entries.get(key));
                }
            }
            seen.clone_from(&self.entries);
        }
        view.clone()
    }

    /// Ends a session and deletes its keys.
    pub fn end_session(&mut self, session: i64) {
        self.delete_if(|_, entry| entry.session == session);
    }

    fn delete_if(&mut self, should_delete: impl Fn(&Bytes, &Entry) -> bool) {
        let removed = self.entries.extract_if(.., |key, entry| should_delete(key, entry));
        self.changed.extend(removed.map(|(key, _)| key));
    }
}

fn create_revision_or(entries: &BTreeMap<Bytes, Entry>, key: &str, revision: i64) -> i64 {
    entries.get(key.as_bytes()).map_or(revision, |entry| entry.created)
}

/// Asserts that a test fails with the injected bug.
#[cfg(feature = "planted")]
pub(crate) fn assert_bug_found((bug, test): (&'static str, fn())) {
    synod_base::plant(bug);
    let found = std::panic::catch_unwind(test).is_err();
    synod_base::plant("");
    assert!(found, "{bug}");
}
