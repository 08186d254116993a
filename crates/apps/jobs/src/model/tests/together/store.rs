//! The keyspace, with a snapshot that is always current.

use crate::model::releases::Cluster;
use crate::model::state::keys::{self, Key};
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::{Entries, JobError, JobSnapshot};
use bytes::Bytes;
use std::collections::BTreeSet;
use synod_client::{Change, Condition};

#[derive(Clone, Default)]
pub struct Store {
    pub keys: FakeKeyspace,
    pub view: JobSnapshot,
    /// Counts the changes, except for those of offers, which never cease.
    pub changes: u64,
    last_id: i64,
}

impl Store {
    pub fn write(&mut self, conditions: &[Condition], changes: Vec<Change>) -> bool {
        let has_held = self.keys.write(conditions, changes);
        self.refresh();
        has_held
    }

    pub fn put(&mut self, key: String, value: Bytes, session: i64) {
        self.keys.put(key, value, session);
        self.refresh();
    }

    /// Returns a new number for a session, a request or a version. It is even, because the automatic
    /// rollback of a release takes the next.
    pub fn new_id(&mut self) -> i64 {
        self.last_id += 2;
        self.last_id
    }

    pub fn end_session(&mut self, session: i64) {
        self.keys.end_session(session);
        self.refresh();
    }

    /// Replaces the keys with those of a backup, which has no sessions.
    pub fn restore(&mut self, keys: FakeKeyspace) {
        self.view = keys.snapshot();
        self.keys = keys;

        let sessions = BTreeSet::from_iter(self.keys.entries.values().map(|entry| entry.session));
        sessions.range(1..).for_each(|session| self.end_session(*session));
    }

    fn refresh(&mut self) {
        for key in std::mem::take(&mut self.keys.changed) {
            let Some(parsed) = keys::parse(&key) else { continue };
            self.changes += u64::from(!matches!(parsed, Key::Offer(_)));
            self.view.apply(parsed, self.keys.entries.get(&key));
        }
    }

    pub fn with_cluster<T>(&self, now_ms: u64, work: impl FnOnce(Cluster<'_>) -> T) -> T {
        let read = |from: Bytes, to: Bytes, _| -> Result<Entries, JobError> {
            let range = self.keys.entries.range(from..to);
            Ok(range.map(|(key, entry)| (key.clone(), entry.clone())).collect())
        };
        work(Cluster { jobs: &self.view, read: &read, now_ms })
    }
}
