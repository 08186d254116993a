//! Tells the unusual changes of a volume's files from its routine. It does no I/O.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use synod_jobs::digest::{FileChange, FileEvent};

/// A change is routine from this many occasions on, which are at least `OCCASION_MS` apart.
const ROUTINE_MIN: u32 = 4;
const OCCASION_MS: u64 = 10_000;
/// How long a change is kept, and the pause that ends a routine.
const RETENTION_MS: u64 = 3_600_000;
const HABITS_MAX: usize = 8_192;
/// Maximum changes that are kept, and that are named for one kind of event in one poll.
const CHANGES_MAX: usize = 20;
const NAMED_MAX: usize = 2;

/// Identifies the same change of the same file, and of any file in its directory. Directories that only
/// spread files by a hash or a date count as one.
fn habit_keys(path: &str, event: FileEvent) -> [u64; 2] {
    let dirs = path.rsplit('/').skip(1).filter(|dir| !dir.chars().all(|c| c.is_ascii_hexdigit()));
    [(true, vec![path]), (false, dirs.collect())].map(|place| {
        let mut hasher = DefaultHasher::new();
        (place, event).hash(&mut hasher);
        hasher.finish()
    })
}

#[derive(Default)]
pub(super) struct FileHistory {
    /// The number of occasions, and the time of the last one.
    habits: BTreeMap<u64, (u32, u64)>,
    /// The oldest comes first.
    pub changes: Vec<FileChange>,
}

impl FileHistory {
    fn is_routine(&self, path: &str, event: FileEvent) -> bool {
        let is_habit = |key: &u64| self.habits.get(key).is_some_and(|one| one.0 >= ROUTINE_MIN);
        habit_keys(path, event).iter().any(is_habit)
    }

    fn count(&mut self, key: u64, now_ms: u64) {
        let (count, last_ms) = self.habits.entry(key).or_insert((1, now_ms));
        if now_ms >= *last_ms + OCCASION_MS {
            (*count, *last_ms) = (*count + 1, now_ms);
        }
    }

    pub fn record(&mut self, events: Vec<(String, FileEvent)>, now_ms: u64) {
        self.changes.retain(|one| now_ms < one.at_ms + RETENTION_MS);
        if events.is_empty() {
            return;
        }
        self.habits.retain(|_, (_, last_ms)| now_ms < *last_ms + RETENTION_MS);
        for count_min in [ROUTINE_MIN, u32::MAX] {
            if self.habits.len() > HABITS_MAX {
                self.habits.retain(|_, (count, _)| *count >= count_min);
            }
        }
        let mut changes = std::mem::take(&mut self.changes);
        for (path, event) in events {
            let [file, dir] = habit_keys(&path, event);
            // One busy file must not hide its neighbours.
            if !self.habits.contains_key(&file) {
                self.count(dir, now_ms);
            }
            self.count(file, now_ms);
            let is_undone = |one: &FileChange| {
                (one.event, event) == (FileEvent::Created, FileEvent::Deleted)
                    && one.path == path
                    && now_ms < one.at_ms + OCCASION_MS
            };
            if let Some(temporary) = changes.iter().position(is_undone) {
                changes.remove(temporary);
            } else if !self.is_routine(&path, event) {
                let is_alike = |one: &&mut FileChange| (one.at_ms, one.event) == (now_ms, event);
                match changes.iter_mut().filter(is_alike).nth(NAMED_MAX - 1) {
                    Some(last) => last.others += 1,
                    None => changes.push(FileChange { path, event, at_ms: now_ms, others: 0 }),
                }
            }
        }
        changes.retain(|one| !self.is_routine(&one.path, one.event));
        self.changes = changes.split_off(changes.len().saturating_sub(CHANGES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FileEvent::{Created, Deleted, Emptied, Written};

    #[test]
    fn routine_is_left_out_and_hides_no_other_change() {
        let mut history = FileHistory::default();
        for round in 0..5 {
            let session = format!("sessions/{round}/s{round}");
            history.record(vec![("db".into(), Written), (session, Created)], round * OCCASION_MS);
        }
        history.record(vec![("config".into(), Written), ("tmp".into(), Created)], 60_000);
        history.record(vec![("db".into(), Deleted), ("tmp".into(), Deleted)], 62_000);
        history.record((0..9).map(|n| (format!("o{n}"), Emptied)).collect(), 64_000);
        let found = Vec::from_iter(history.changes.iter().map(|one| (&*one.path, one.others)));
        assert_eq!(found, [("config", 0), ("db", 0), ("o0", 0), ("o1", 7)]);
        history.record(Vec::new(), 2 * RETENTION_MS);
        assert!(history.changes.is_empty());
    }
}
