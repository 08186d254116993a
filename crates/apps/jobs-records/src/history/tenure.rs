//! Tells an application's own past from that of an earlier application with its name.
//!
//! A removal can go unrecorded: an unreadable job names no application, and a full keyspace stores
//! nothing. So a tenure names one of the application's keys, its *anchor*, and lasts only as long as
//! that very key.
//!
//! **Invariants**
//! - An application that got an entry while it existed has a tenure, until its history is deleted.
//! - A recorded write that ends the anchor of a remaining application names another one. So a tenure
//!   without its anchor marks the history as an earlier owner's.
//! - Such a history is hidden, not deleted, because the application's jobs may only be unreadable.

use super::derive::{Write, application_in};
use super::store::{get, removed_ms, scan, stored_at};
use crate::state::keys;
use crate::state::records::{decode, encode};
use crate::{DEFAULT_APPLICATION, JobError, JobRecord, ReadRange};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_client::Change;

const TENURES: &str = "synod/keyring/history/tenure/";

#[derive(Serialize, Deserialize)]
struct Tenure {
    /// The time of the application's creation, or 0 if that was not recorded.
    since_ms: u64,
    /// Entries before this revision are an earlier owner's. `None` is the revision of this record.
    first_revision: Option<i64>,
    /// The key of the application's releases, or else of one of its jobs.
    anchor: String,
}

enum Standing {
    /// No application of this name has had an entry. Preparations, such as secrets, may have one.
    Unclaimed,
    Held(Tenure),
    /// The application may have been removed, so one with its name may be another team's.
    Lapsed,
}

pub fn key(application: &str) -> String {
    format!("{TENURES}{application}/start")
}

/// Returns whether an application has releases, or a readable job.
pub fn application_exists(read: ReadRange<'_>, application: &str) -> Result<bool, JobError> {
    if application == DEFAULT_APPLICATION || get(read, &keys::target(application))?.is_some() {
        return Ok(true);
    }

    // Most jobs are named after their application, which spares reading all.
    for (prefix, limit) in [(keys::job(application), 1), (keys::JOBS.to_owned(), 0)] {
        let jobs = scan(read, &prefix, limit)?;
        if jobs.values().any(|job| application_in(&job.value).as_deref() == Some(application)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a key with this value shows that an application exists.
fn is_anchor(application: &str, key: &str, value: &[u8]) -> bool {
    key == keys::target(application) || application_in(value).as_deref() == Some(application)
}

fn standing(read: ReadRange<'_>, application: &str) -> Result<Standing, JobError> {
    let Some(stored) = stored_at(read, &key(application))? else {
        return Ok(Standing::Unclaimed);
    };
    let Some(mut tenure) = decode::<Tenure>(&stored.value) else { return Ok(Standing::Lapsed) };

    // A namesake may have created the same key again.
    let is_original = |anchor: synod_client::Entry| {
        anchor.created <= stored.modified && is_anchor(application, &tenure.anchor, &anchor.value)
    };
    if !stored_at(read, &tenure.anchor)?.is_some_and(is_original) {
        return Ok(Standing::Lapsed);
    }

    tenure.first_revision.get_or_insert(stored.modified);
    Ok(Standing::Held(tenure))
}

/// Returns the value that a transaction gives to a key, if it writes that key.
fn written<'a>(writes: &'a [Write], key: &str) -> Option<&'a Option<Bytes>> {
    writes.iter().find(|(written, _)| written == key).map(|(_, [_, after])| after)
}

/// Returns the longest-lived key that an application has after a transaction.
fn choose_anchor(
    read: ReadRange<'_>,
    writes: &[Write],
    application: &str,
) -> Result<Option<String>, JobError> {
    let target = keys::target(application);
    let has_target = match written(writes, &target) {
        Some(after) => after.is_some(),
        None => get(read, &target)?.is_some(),
    };
    if has_target {
        return Ok(Some(target));
    }

    let stored = scan(read, keys::JOBS, 0)?.into_iter();
    let mut jobs = BTreeMap::from_iter(stored.map(|(key, job)| (key, Some(job.value))));
    for (key, [_, after]) in writes {
        if key.starts_with(keys::JOBS.as_bytes()) {
            jobs.insert(key.clone(), after.clone());
        }
    }

    // A finished job is pruned, perhaps by a node that records nothing.
    let own = jobs.into_iter().filter_map(|(key, value)| {
        let JobRecord { job, .. } = decode(&value?)?;
        (job.application_name() == application).then_some((job.is_lasting(), key))
    });
    Ok(own.max().map(|(_, key)| String::from_utf8_lossy(&key).into_owned()))
}

/// Returns the change that gives an application a tenure which outlasts a transaction, if it needs one.
pub(super) fn renew(
    read: ReadRange<'_>,
    writes: &[Write],
    application: &str,
    now_ms: u64,
) -> Result<Option<Change>, JobError> {
    // This application is never removed.
    if application == DEFAULT_APPLICATION {
        return Ok(None);
    }

    let (since_ms, first_revision) = match standing(read, application)? {
        Standing::Held(Tenure { since_ms, first_revision, anchor }) => {
            let is_kept = |after: &Bytes| is_anchor(application, &anchor, after);
            let loses_anchor =
                written(writes, &anchor).is_some_and(|after| !after.as_ref().is_some_and(is_kept));

            let target = keys::target(application);
            let gains_target = anchor != target && written(writes, &target).is_some();
            if !loses_anchor && !gains_target {
                return Ok(None);
            }
            (since_ms, first_revision)
        }
        // Its creation is not recorded.
        Standing::Unclaimed if application_exists(read, application)? => (0, Some(0)),
        Standing::Unclaimed => (now_ms, Some(0)),
        Standing::Lapsed => (now_ms, None),
    };

    let Some(anchor) = choose_anchor(read, writes, application)? else { return Ok(None) };
    let tenure = Tenure { since_ms, first_revision, anchor };
    Ok(Some(Change::Put(key(application), encode(&tenure), 0)))
}

/// Returns the revision from which the entries under a name belong to its present team.
pub(super) fn first_revision(read: ReadRange<'_>, application: &str) -> Result<i64, JobError> {
    Ok(match standing(read, application)? {
        Standing::Unclaimed => 0,
        Standing::Held(tenure) => tenure.first_revision.unwrap_or(i64::MAX),
        Standing::Lapsed => i64::MAX,
    })
}

/// Returns the time from which the past of an [existing](application_exists) application is its own.
pub fn owned_since_ms(read: ReadRange<'_>, application: &str) -> Result<u64, JobError> {
    let created_ms = match standing(read, application)? {
        Standing::Unclaimed => 0,
        Standing::Held(tenure) => tenure.since_ms,
        Standing::Lapsed => u64::MAX,
    };

    let vacated_ms = removed_ms(read, application)?.map_or(0, |at_ms| at_ms.saturating_add(1));
    Ok(created_ms.max(vacated_ms))
}
