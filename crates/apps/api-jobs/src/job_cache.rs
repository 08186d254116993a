//! Keeps one decoded snapshot of all jobs on each member, and applies the changes to it. Without it,
//! every round and many requests would decrypt and decode all records.
//!
//! **Invariant**: the result equals a snapshot that is decoded at the caller's revision.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use synod_client::Entry;
use synod_jobs::model::spec::private;
use synod_jobs::model::state::keys;
use synod_jobs::{Entries, JobError, JobSnapshot};

/// The job state at one revision, with all private values.
pub(crate) trait Source {
    fn revision(&self) -> i64;
    fn read_all(&self) -> Result<Entries, JobError>;
    fn read_one(&self, key: &[u8]) -> Result<Option<Entry>, JobError>;
    /// Lists the job keys that were written after one revision and up to another, if that is known.
    fn changed_keys(&self, after: i64, up_to: i64) -> Option<BTreeSet<Bytes>>;
}

#[derive(Clone)]
struct Cached {
    revision: i64,
    jobs: Arc<JobSnapshot>,
    /// The records with values that did not decrypt. They open without a write when the node gets its key.
    sealed: BTreeSet<Bytes>,
}

fn is_sealed(key: &[u8], entry: &Entry) -> bool {
    private::holds_specs(key) && str::from_utf8(&entry.value).is_ok_and(private::has_tokens)
}

impl Cached {
    fn read(source: &dyn Source) -> Result<Cached, JobError> {
        let entries = source.read_all()?;
        let sealed = entries.iter().filter(|(key, entry)| is_sealed(key, entry));
        Ok(Cached {
            revision: source.revision(),
            sealed: sealed.map(|(key, _)| key.clone()).collect(),
            jobs: Arc::new(JobSnapshot::from_entries(&entries)),
        })
    }

    /// Moves to the source's revision, which may also be an earlier one.
    fn follow(mut self, source: &dyn Source) -> Result<Cached, JobError> {
        let old = self.revision;
        let new = source.revision();
        let Some(changed) = source.changed_keys(old.min(new), old.max(new)) else {
            return Cached::read(source);
        };

        for key in changed.union(&std::mem::take(&mut self.sealed)) {
            let Some(parsed) = keys::parse(key) else { continue };
            let entry = source.read_one(key)?;

            if entry.as_ref().is_some_and(|entry| is_sealed(key, entry)) {
                self.sealed.insert(key.clone());
            }

            // This copies the snapshot only while a reader holds the earlier one.
            Arc::make_mut(&mut self.jobs).apply(parsed, entry.as_ref());
        }

        self.revision = new;
        Ok(self)
    }
}

#[derive(Default)]
pub(crate) struct JobCache(Mutex<Option<Cached>>);

impl JobCache {
    /// Returns all jobs at the source's revision. Blocks.
    pub fn read(&self, source: &dyn Source) -> Result<Arc<JobSnapshot>, JobError> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);

        // A caller with a later revision has come first.
        if let Some(ahead) = slot.as_ref().filter(|cached| cached.revision > source.revision()) {
            let ahead = ahead.clone();
            drop(slot);
            return Ok(ahead.follow(source)?.jobs);
        }

        let current = match slot.take() {
            Some(cached) => cached.follow(source)?,
            None => Cached::read(source)?,
        };
        Ok(slot.insert(current).jobs.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use synod_jobs::model::state::records::encode;
    use synod_jobs::{Job, JobRecord};

    /// Each revision's write: a job's name, and its record or its deletion.
    type Write = (&'static str, Option<Bytes>);

    struct History<'a> {
        writes: &'a [Write],
        revision: usize,
        /// The feed has lost the changes up to this revision.
        evicted: i64,
        full_reads: &'a Cell<usize>,
    }

    impl History<'_> {
        fn entries(&self) -> Entries {
            let mut entries = Entries::new();
            for (modified, (name, value)) in (1..).zip(&self.writes[..self.revision]) {
                let key = Bytes::from(keys::job(name));
                match value.clone() {
                    Some(value) => {
                        entries.insert(key, Entry { value, created: 1, modified, session: 0 })
                    }
                    None => entries.remove(&key),
                };
            }
            entries
        }
    }

    impl Source for History<'_> {
        fn revision(&self) -> i64 {
            self.revision as i64
        }

        fn read_all(&self) -> Result<Entries, JobError> {
            self.full_reads.update(|count| count + 1);
            Ok(self.entries())
        }

        fn read_one(&self, key: &[u8]) -> Result<Option<Entry>, JobError> {
            Ok(self.entries().remove(key))
        }

        fn changed_keys(&self, after: i64, up_to: i64) -> Option<BTreeSet<Bytes>> {
            let writes = self.writes[after as usize..up_to as usize].iter();
            (after >= self.evicted)
                .then(|| writes.map(|(name, _)| keys::job(name).into()).collect())
        }
    }

    fn job(name: &'static str, word: &str) -> Write {
        let job = Job { name: name.into(), command: vec![word.into()], ..Job::default() };
        (name, Some(encode(&JobRecord::from_submission(&job, None, 0))))
    }

    #[test]
    fn any_order_of_readers_sees_what_a_full_read_would() {
        let damaged = ("web", Some("{".into()));
        let writes = [job("web", "1"), job("db", "1"), damaged, ("db", None), job("web", "2")];

        for evicted in [0, 3] {
            for order in 0..6_usize.pow(3) {
                let cache = JobCache::default();
                let full_reads = Cell::new(0);
                let mut held = Vec::new();

                for revision in [order % 6, order / 6 % 6, order / 36] {
                    let source =
                        History { writes: &writes, revision, evicted, full_reads: &full_reads };
                    held.push((
                        cache.read(&source).unwrap(),
                        JobSnapshot::from_entries(&source.entries()),
                    ));
                }
                assert!(held.iter().all(|(cached, expected)| **cached == *expected), "{order}");
                assert!(evicted > 0 || full_reads.get() == 1);
            }
        }
    }

    #[test]
    fn record_opens_without_a_write() {
        let cache = JobCache::default();
        let full_reads = Cell::new(0);

        for word in ["(sealed:AAAA)", "(sealed:AAAA)", "sesame"] {
            let writes = [job("web", word)];
            let source =
                History { writes: &writes, revision: 1, evicted: 0, full_reads: &full_reads };
            assert_eq!(cache.read(&source).unwrap().jobs["web"].record.job.command, [word]);
        }
    }
}
