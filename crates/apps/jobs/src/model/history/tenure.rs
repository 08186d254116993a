//! Tells an application's own past from that of an earlier application with its name.
//!
//! A removal can go unrecorded: an unreadable job names no application, and a full keyspace stores
//! nothing. A creation always names its application, and needs space anyway.
//!
//! **Invariants**
//! - An application that got an entry while it existed has a tenure, until its history is deleted. So
//!   a tenure without an application marks the history as an earlier owner's.
//! - Such a history is hidden, not deleted, because the application's jobs may only be unreadable.

use super::derive::application_in;
use super::store::{get, removed_ms, scan};
use crate::model::state::keys;
use crate::model::state::records::{decode, encode};
use crate::{DEFAULT_APPLICATION, JobError, ReadRange};
use serde::{Deserialize, Serialize};
use synod_client::Change;

const TENURES: &str = "synod/keyring/history/tenure/";

#[derive(Serialize, Deserialize, Default)]
struct Tenure {
    /// The time of the application's creation, or 0 if that was not recorded.
    since_ms: u64,
    /// Whether older entries are an earlier owner's. Otherwise they are preparations, such as secrets.
    hides_older: bool,
}

pub(super) fn key(application: &str) -> String {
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

/// Returns the change that begins the tenure of a new application.
pub(super) fn begin(
    read: ReadRange<'_>,
    application: &str,
    now_ms: u64,
) -> Result<Change, JobError> {
    let key = key(application);
    let tenure = Tenure { since_ms: now_ms, hides_older: get(read, &key)?.is_some() };
    Ok(Change::Put(key, encode(&tenure), 0))
}

/// Returns the change that gives a tenure to an application which an older version has created.
pub(super) fn adopt(read: ReadRange<'_>, application: &str) -> Result<Option<Change>, JobError> {
    let key = key(application);
    if get(read, &key)?.is_some() || !application_exists(read, application)? {
        return Ok(None);
    }
    Ok(Some(Change::Put(key, encode(&Tenure::default()), 0)))
}

/// Returns the revision from which the entries under a name belong to its present team.
pub(super) fn first_revision(read: ReadRange<'_>, application: &str) -> Result<i64, JobError> {
    let Some(stored) = scan(read, &key(application), 1)?.into_values().next() else { return Ok(0) };
    if !application_exists(read, application)? {
        return Ok(i64::MAX);
    }

    let hides_older = decode::<Tenure>(&stored.value).is_none_or(|tenure| tenure.hides_older);
    Ok(if hides_older { stored.modified } else { 0 })
}

/// Returns the time from which the past of an [existing](application_exists) application is its own.
pub fn owned_since_ms(read: ReadRange<'_>, application: &str) -> Result<u64, JobError> {
    let created_ms = match get(read, &key(application))? {
        Some(value) => decode::<Tenure>(&value).map_or(u64::MAX, |tenure| tenure.since_ms),
        None => 0,
    };
    let vacated_ms = removed_ms(read, application)?.map_or(0, |at_ms| at_ms.saturating_add(1));
    Ok(created_ms.max(vacated_ms))
}
