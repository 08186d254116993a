//! Reads the applications' histories from this node's replica, which needs no quorum.

use bytes::Bytes;
use synod_diagnose::{ChangeEvent, ChangeKind};
use synod_jobs_records::history::{self, Entry, History, Kind, Verb};
use synod_jobs_records::{Entries, JobError, ReadRange};
use synod_kv_coordination::txn::between;
use synod_kv_runtime::MemberHandle;

/// The timeline notices a change within this time. An older entry belongs to another change.
const DETECTION_MS: u64 = 15_000;
/// The same for the registered versions of a service, which change throughout a rollout.
const ROLLOUT_MS: u64 = 600_000;

/// Lets `work` read the latest state. Blocks.
pub fn with_reader<T>(handle: &MemberHandle, work: impl FnOnce(ReadRange<'_>) -> T) -> T {
    let state = handle.published();
    let read = |from: Bytes, to: Bytes, limit: usize| -> Result<Entries, JobError> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let pairs = state.page(&between(from, to), limit, usize::MAX);

        let mut entries = Entries::new();
        for mut pair in pairs.map_err(|error| JobError::Invalid(error.to_string()))? {
            handle.open(&mut pair);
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
/// or if there is no such application, none of it does.
pub fn owned_since_ms(handle: &MemberHandle, application: &str) -> u64 {
    match with_reader(handle, |read| history::application_exists(read, application)) {
        Ok(true) => tenure_start_ms(handle, application),
        Ok(false) | Err(_) => u64::MAX,
    }
}

/// Like [`owned_since_ms`], for an application that is known to exist.
pub(crate) fn tenure_start_ms(handle: &MemberHandle, application: &str) -> u64 {
    with_reader(handle, |read| history::owned_since_ms(read, application)).unwrap_or(u64::MAX)
}

/// Adds what the history knows to a change that the timeline has just noticed.
pub(crate) fn sign(handle: &MemberHandle, change: &mut ChangeEvent) {
    let Some(entry) = entry_of(handle, change) else { return };

    if entry.author.has_name() {
        change.summary += &format!(", by {}", entry.author);
    }
    if entry.kind == Kind::Service && entry.verb != Verb::Added {
        change.settings = entry.settings.into_iter().map(|setting| setting.name).collect();
    }
}

fn entry_of(handle: &MemberHandle, change: &ChangeEvent) -> Option<Entry> {
    let name = change.object.as_str();
    let kind = match change.kind {
        ChangeKind::Deployment | ChangeKind::Service => Kind::Service,
        ChangeKind::Job => Kind::Job,
        ChangeKind::Route => Kind::Route,
        _ => return None,
    };

    let history = with_reader(handle, |read| match kind {
        Kind::Route => History::of_route(read, name),
        _ => History::of_job(read, name),
    });
    let history = history.ok()?;

    let is_rollout = change.kind == ChangeKind::Service;
    let last = history.last(kind, name, |entry| !is_rollout || entry.verb != Verb::Scaled)?;
    let lag_ms = if is_rollout { ROLLOUT_MS } else { DETECTION_MS };
    (last.at_ms.abs_diff(change.at_ms) <= lag_ms).then(|| last.clone())
}
