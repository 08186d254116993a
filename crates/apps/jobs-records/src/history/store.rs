//! The keys of the histories.
//!
//! | key below `synod/keyring/history/` | content |
//! |---|---|
//! | `entry/APPLICATION/LANE/POSITION-HASH` | an entry. Positions count down, so the newest comes first |
//! | `removal/HASH` | the entry for the last removal of an application, by the hash of its name |
//! | `tenure/APPLICATION/start` | where the present application's own past begins, and a key that lasts as long as the application |
//!
//! Concurrent changes may take the same position. They do not conflict, because their hashes differ.

use super::derive::{application_of_job, service_of_route};
use super::{Entry, Kind, Setting, Verb, tenure};
use crate::state::records::{decode, encode};
use crate::{Entries, JobError, ReadRange, Visibility};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use synod_base::hash64;
use synod_client::Change;
use synod_kv_coordination::{ROUTES, prefix_range};

pub const ENTRIES: &str = "synod/keyring/history/entry/";
const REMOVALS: &str = "synod/keyring/history/removal/";
/// Frequent events have their own lane, so that they displace no change of a setting.
const CHANGES: &str = "change";
const ACTIVITY: &str = "activity";
const LANE_ENTRIES_MAX: usize = 500;
const LANE_BYTES_MAX: usize = 512 << 10;
const SETTINGS_MAX: usize = 30;
/// A removal must outlast the incidents that it hides.
const REMOVAL_RETENTION_MS: u64 = 2 * synod_notify::RETENTION_DAYS * 86_400_000;
const PAGE_ENTRIES_MAX: usize = 2 * LANE_ENTRIES_MAX;

/// A `limit` of 0 reads all keys.
pub(super) fn scan(read: ReadRange<'_>, prefix: &str, limit: usize) -> Result<Entries, JobError> {
    let range = prefix_range(prefix.as_bytes());
    read(range.key, range.end, limit)
}

pub(super) fn stored_at(
    read: ReadRange<'_>,
    key: &str,
) -> Result<Option<synod_client::Entry>, JobError> {
    let found = read(key.to_owned().into(), format!("{key}\0").into(), 0)?;
    Ok(found.into_values().next())
}

pub fn get(read: ReadRange<'_>, key: &str) -> Result<Option<Bytes>, JobError> {
    Ok(stored_at(read, key)?.map(|stored| stored.value))
}

fn lane_prefix(application: &str, lane: &str) -> String {
    format!("{ENTRIES}{application}/{lane}/")
}

fn lane_of(entry: &Entry) -> &'static str {
    match (entry.kind, entry.verb) {
        (Kind::Job | Kind::Command | Kind::Instance | Kind::Operation, _) => ACTIVITY,
        (Kind::Service, Verb::Scaled) if entry.author.is_synod => ACTIVITY,
        _ => CHANGES,
    }
}

fn removal_key(application: &str) -> String {
    format!("{REMOVALS}{}", crate::releases::hash(application.as_bytes()))
}

fn delete(key: &[u8]) -> Change {
    Change::Delete(String::from_utf8_lossy(key).into_owned())
}

/// Returns the changes that record something which writes no key, such as a command.
pub fn append(read: ReadRange<'_>, entry: Entry) -> Result<Vec<Change>, JobError> {
    let mut changes = Vec::from_iter(tenure::renew(read, &[], &entry.application, entry.at_ms)?);
    changes.extend(insert(read, vec![entry])?);
    Ok(changes)
}

/// Returns the changes that store entries, and delete the oldest ones beyond the limits.
pub fn insert(read: ReadRange<'_>, entries: Vec<Entry>) -> Result<Vec<Change>, JobError> {
    let mut changes = Vec::new();
    let mut lanes = BTreeMap::<String, Vec<Bytes>>::new();
    for mut entry in entries {
        entry.omitted = entry.settings.len().saturating_sub(SETTINGS_MAX);
        let kept = entry.settings.into_iter().take(SETTINGS_MAX);
        entry.settings = kept.map(Setting::without_private_values).collect();
        let prefix = lane_prefix(&entry.application, lane_of(&entry));
        lanes.entry(prefix).or_default().push(encode(&entry));
    }

    for (prefix, values) in lanes {
        let stored = scan(read, &prefix, 0)?;
        let newest = stored.keys().find_map(|key| {
            let (position, _) = std::str::from_utf8(&key[prefix.len()..]).ok()?.split_once('-')?;
            u64::from_str_radix(position, 16).ok()
        });

        let mut count = 0;
        let mut bytes = 0;
        let mut has_room = |value: &Bytes| {
            count += 1;
            bytes += value.len();
            count <= LANE_ENTRIES_MAX && bytes <= LANE_BYTES_MAX
        };

        let mut position = newest.unwrap_or(u64::MAX);
        for value in values {
            if has_room(&value) {
                position = position.saturating_sub(1);
                let key = format!("{prefix}{position:016x}-{:016x}", hash64(&[&value[..]]));
                changes.push(Change::Put(key, value, 0));
            }
        }
        for (key, old) in &stored {
            if !has_room(&old.value) {
                changes.push(delete(key));
            }
        }
    }
    Ok(changes)
}

/// Returns the changes that replace an application's history with the entry for its removal.
pub(super) fn close(read: ReadRange<'_>, removal: &Entry) -> Result<Vec<Change>, JobError> {
    let own_key = removal_key(&removal.application);
    let mut changes = vec![
        Change::DeleteAll(format!("{ENTRIES}{}/", removal.application)),
        Change::Delete(tenure::key(&removal.application)),
    ];

    let earlier = scan(read, REMOVALS, 0)?.into_iter();
    let earlier = Vec::from_iter(earlier.filter_map(|(key, stored)| {
        Some((key, decode(&stored.value).map(|old: Entry| old.at_ms)?))
    }));

    // This removal's time may come from a wrong clock, so an earlier one must confirm the age.
    let confirmed_ms = earlier.iter().map(|(_, at_ms)| *at_ms).max().min(Some(removal.at_ms));
    for (key, at_ms) in earlier {
        if key != own_key && confirmed_ms > Some(at_ms + REMOVAL_RETENTION_MS) {
            changes.push(delete(&key));
        }
    }

    changes.push(Change::Put(own_key, encode(removal), 0));
    Ok(changes)
}

/// Returns when an application of this name was last removed. All that happened until then belongs to
/// its earlier owner.
pub fn removed_ms(read: ReadRange<'_>, application: &str) -> Result<Option<u64>, JobError> {
    let key = removal_key(application);
    let Some(value) = get(read, &key)? else { return Ok(None) };
    let damaged = || JobError::Invalid(format!("the record {key:?} is damaged"));
    Ok(Some(decode::<Entry>(&value).ok_or_else(damaged)?.at_ms))
}

/// An unreadable entry keeps its place, so that an older one is not taken for the last.
fn entry_in(application: &str, value: &[u8]) -> Entry {
    decode(value).unwrap_or_else(|| Entry::new(application, Kind::Unknown, "", Verb::Changed))
}

/// The entries of an application, newest first, without those of its name's earlier owners.
#[derive(Clone, Debug, Default)]
pub struct History(pub Vec<Entry>);

impl History {
    pub fn read(read: ReadRange<'_>, application: &str) -> Result<History, JobError> {
        let stored = scan(read, &format!("{ENTRIES}{application}/"), 0)?;
        let mut stored = Vec::from_iter(stored.into_values());

        let first = tenure::first_revision(read, application)?;
        stored.retain(|stored| stored.created >= first);
        stored.sort_by_key(|stored| Reverse(stored.created));
        Ok(History(stored.iter().map(|stored| entry_in(application, &stored.value)).collect()))
    }

    /// Reads the history of a job's application. It is empty if there is no such job.
    pub fn of_job(read: ReadRange<'_>, job: &str) -> Result<History, JobError> {
        match application_of_job(read, job)? {
            Some(application) => History::read(read, &application),
            None => Ok(History::default()),
        }
    }

    /// Reads the history of the application to which a route leads.
    pub fn of_route(read: ReadRange<'_>, route: &str) -> Result<History, JobError> {
        match get(read, &format!("{ROUTES}{route}"))?.and_then(|value| service_of_route(&value)) {
            Some(service) => History::of_job(read, &service),
            None => Ok(History::default()),
        }
    }

    /// Returns the newest entry about something that passes a test, unless an unreadable one is newer.
    pub fn last(&self, kind: Kind, name: &str, test: impl Fn(&Entry) -> bool) -> Option<&Entry> {
        let mut readable = self.0.iter().take_while(|entry| entry.kind != Kind::Unknown);
        readable.find(|entry| entry.kind == kind && entry.name == name && test(entry))
    }

    /// Returns the entry that has last changed a setting, such as a route's `rate_limit`.
    pub fn last_setting(&self, kind: Kind, name: &str, setting: &str) -> Option<&Entry> {
        let lists = |entry: &Entry| entry.settings.iter().any(|listed| listed.name == setting);
        let may_set =
            |entry: &Entry| lists(entry) || entry.omitted > 0 || entry.verb == Verb::Added;
        self.last(kind, name, may_set).filter(|entry| lists(entry))
    }

    /// Returns the entry that has stopped a service, unless it was started since.
    pub fn last_stop(&self, job: &str) -> Option<&Entry> {
        let switches =
            |entry: &Entry| matches!(entry.verb, Verb::Added | Verb::Started | Verb::Stopped);
        self.last(Kind::Service, job, switches).filter(|entry| entry.verb == Verb::Stopped)
    }
}

/// The request of the job API's method `history`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Query {
    /// By default, all that the caller may see.
    pub application: Option<String>,
    /// Nodes of all versions take a request's field `job` for a spec, before they look at the method.
    #[serde(rename = "job_name")]
    pub job: Option<String>,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub limit: Option<usize>,
}

/// The newest entries that match a query, newest first.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct Page {
    #[serde(serialize_with = "with_descriptions")]
    pub entries: Vec<Entry>,
    pub has_more: bool,
}

fn with_descriptions<S: serde::Serializer>(entries: &[Entry], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(entries.iter().map(Entry::to_json))
}

fn applications(read: ReadRange<'_>) -> Result<Vec<String>, JobError> {
    let mut range = prefix_range(ENTRIES.as_bytes());
    let mut names = Vec::new();
    while let Some(key) = read(range.key.clone(), range.end.clone(), 1)?.into_keys().next() {
        let rest = String::from_utf8_lossy(&key[ENTRIES.len()..]);
        let name = rest.split('/').next().unwrap_or_default();
        range.key = prefix_range(format!("{ENTRIES}{name}/").as_bytes()).end;
        names.push(name.to_owned());
    }
    Ok(names)
}

impl Query {
    fn matches(&self, entry: &Entry) -> bool {
        let times = self.since_ms.unwrap_or(0)..=self.until_ms.unwrap_or(u64::MAX);
        let is_wanted =
            times.contains(&entry.at_ms) && (self.job.is_none() || self.job == entry.job);
        is_wanted || entry.kind == Kind::Unknown
    }

    pub fn answer(
        &self,
        read: ReadRange<'_>,
        visibility: Visibility<'_>,
    ) -> Result<Page, JobError> {
        let limit = self.limit.unwrap_or(PAGE_ENTRIES_MAX).min(PAGE_ENTRIES_MAX);
        let is_filtered = self.job.is_some() || self.until_ms.is_some();
        let keys_max = if is_filtered { 0 } else { limit + 1 };
        let sees_all = matches!(visibility, Visibility::All);

        let mut names = applications(read)?;
        names.retain(|name| self.application.as_ref().is_none_or(|wanted| wanted == name));
        let mut sources = Vec::new();
        for name in names.iter().filter(|name| visibility.includes(name)) {
            let first = if sees_all { 0 } else { tenure::first_revision(read, name)? };
            for lane in [CHANGES, ACTIVITY] {
                sources.push((name.as_str(), lane_prefix(name, lane), keys_max, first));
            }
        }

        // A removal names a member of the earlier team.
        if sees_all {
            sources.push((
                "",
                self.application.as_deref().map_or(REMOVALS.into(), removal_key),
                0,
                0,
            ));
        }

        let mut found = Vec::<(i64, Entry)>::new();
        for (name, prefix, keys_max, first) in sources {
            let oldest = found.get(limit).map_or(0, |(revision, _)| *revision);
            for stored in scan(read, &prefix, keys_max)?.into_values() {
                // A later removal replaces an earlier one. Only a migration rewrites any other entry.
                let revision = if name.is_empty() { stored.modified } else { stored.created };
                if revision <= oldest || revision < first {
                    continue;
                }

                let entry = entry_in(name, &stored.value);
                if self.matches(&entry) {
                    found.push((revision, entry));
                }
            }

            found.sort_by_key(|(revision, _)| Reverse(*revision));
            found.truncate(limit + 1);
        }

        let has_more = found.len() > limit;
        let entries = found.into_iter().take(limit).map(|(_, entry)| entry).collect();
        Ok(Page { entries, has_more })
    }
}
