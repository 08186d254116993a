//! Reads the applications' histories from this node's replica, which needs no quorum.

use bytes::Bytes;
use synod_diagnose::{ChangeEvent, ChangeKind};
use synod_jobs::model::history::{History, Kind, removed_ms};
use synod_jobs::{Entries, JobError, ReadRange};
use synod_kv_coordination::txn::between;
use synod_kv_runtime::MemberHandle;

/// The timeline notices a change within this time. An older entry belongs to another change.
const DETECTION_MS: u64 = 15_000;

/// Lets `work` read the latest state. Blocks.
pub fn with_reader<T>(handle: &MemberHandle, work: impl FnOnce(ReadRange<'_>) -> T) -> T {
    let state = handle.published();
    let read = |from: Bytes, to: Bytes, limit: usize| -> Result<Entries, JobError> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let pairs = state.page(&between(from, to), limit, usize::MAX);

        let mut entries = Entries::new();
        for pair in pairs.map_err(|error| JobError::Invalid(error.to_string()))? {
            let entry = synod_client::Entry {
                value: pair.value,
                created: pair.create_revision,
                modified: pair.mod_revision,
                session: pair.lease,
            };
            entries.insert(pair.key, entry);
        }
        Ok(entries)
    };

    work(&read)
}

/// Returns the time from which an application's past belongs to its present team. If that is unknown,
/// none of it does.
pub fn owned_since_ms(handle: &MemberHandle, application: &str) -> u64 {
    match with_reader(handle, |read| removed_ms(read, application)) {
        Ok(removal) => removal.map_or(0, |at_ms| at_ms.saturating_add(1)),
        Err(_) => u64::MAX,
    }
}

/// Returns who has made a change that the timeline has just noticed, if the history says so.
pub(crate) fn author_of(handle: &MemberHandle, change: &ChangeEvent) -> Option<String> {
    let name = change.object.as_str();
    let kind = match change.kind {
        ChangeKind::Deployment => Kind::Service,
        ChangeKind::Job => Kind::Job,
        ChangeKind::Route => Kind::Route,
        _ => return None,
    };

    let history = with_reader(handle, |read| match kind {
        Kind::Route => History::of_route(read, name),
        _ => History::of_job(read, name),
    });
    let history = history.ok()?;
    let last = history.last(kind, name, |_| true)?;

    let is_recent = last.at_ms.abs_diff(change.at_ms) <= DETECTION_MS;
    (is_recent && last.author.has_name()).then(|| last.author.to_string())
}
