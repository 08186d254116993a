//! Resets the keys in which Patroni remembers a database, so that it accepts other data.

use crate::Job;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_facts::Change;

/// The keys under an application's [`crate::etcd_prefix`].
pub type ApplicationKeys = BTreeMap<String, Bytes>;

/// The keys that say who leads, who may lead, and how far the WAL has come.
const ELECTION_KEYS: [&str; 7] =
    ["leader", "failover", "status", "optime/leader", "sync", "history", "failsafe"];
/// Those of them that make a replica wait for others.
const PEER_KEYS: [&str; 5] = ["failover", "status", "optime/leader", "sync", "failsafe"];

/// Returns whether a text has the name of one of a job's instances, or of its replication slot.
fn names_instance(text: &str, job: &Job) -> bool {
    let as_slot = |name: &str| name.replace(['-', '.'], "_");
    let prefix = as_slot(&job.name) + "_";
    as_slot(text)
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .any(|word| word.strip_prefix(&prefix).is_some_and(|number| number.parse::<u32>().is_ok()))
}

/// Removes `pause` from Patroni's settings, because a paused Patroni starts nothing.
fn unpaused(config: &Bytes) -> Bytes {
    match serde_json::from_slice::<serde_json::Map<_, _>>(config) {
        Ok(mut settings) if settings.contains_key("pause") => {
            settings.remove("pause");
            serde_json::Value::Object(settings).to_string().into()
        }
        _ => config.clone(),
    }
}

/// Returns the prefixes of the keys of a job's Patroni.
fn scopes<'a>(
    job: &Job,
    is_alone: bool,
    live: &'a ApplicationKeys,
    saved: &'a ApplicationKeys,
) -> Result<BTreeSet<&'a str>, String> {
    let pairs = || live.iter().chain(saved);
    let all: BTreeSet<&str> =
        pairs().filter_map(|(key, _)| key.strip_suffix("/initialize")).collect();
    let is_own = |scope: &&str| {
        let prefix = format!("{scope}/");
        pairs().any(|(key, value)| match key.strip_prefix(&prefix) {
            Some(name) if ELECTION_KEYS.contains(&name) => {
                names_instance(&String::from_utf8_lossy(value), job)
            }
            Some(name) => name.starts_with("members/") && names_instance(name, job),
            None => false,
        })
    };
    let mut scopes: BTreeSet<&str> = all.iter().copied().filter(is_own).collect();
    if scopes.is_empty() && !all.is_empty() {
        if !is_alone {
            return Err(format!(
                "cannot tell which of Patroni's keys are those of {}: name its members $SYNOD_INSTANCE",
                job.name
            ));
        }
        scopes = all;
    }
    Ok(scopes)
}

/// Returns the changes after which a running replica may lead, although it reaches no other and may lag.
pub fn forget_peers(
    job: &Job,
    is_alone: bool,
    live: &ApplicationKeys,
) -> Result<Vec<Change>, String> {
    let delete = |scope: &str| PEER_KEYS.map(|name| Change::Delete(format!("{scope}/{name}")));
    Ok(scopes(job, is_alone, live, live)?.into_iter().flat_map(delete).collect())
}

/// Returns the changes after which the only replica with data becomes the primary. There are none if
/// the application has no Patroni. `is_alone` says that no other service uses the application's keys.
pub(super) fn reset(
    job: &Job,
    is_alone: bool,
    live: &ApplicationKeys,
    saved: &ApplicationKeys,
) -> Result<Vec<Change>, String> {
    let mut changes = Vec::new();
    for scope in scopes(job, is_alone, live, saved)? {
        changes.extend(ELECTION_KEYS.map(|name| Change::Delete(format!("{scope}/{name}"))));
        changes.push(Change::DeleteAll(format!("{scope}/members/")));
        // Without this key, an empty replica would create a new database. While it is empty, the
        // replica with data fills in its own system ID.
        changes.push(Change::Put(format!("{scope}/initialize"), Bytes::new(), 0));
        let key = format!("{scope}/config");
        let config = saved.get(&key).or(live.get(&key));
        changes.extend(config.map(|config| Change::Put(key, unpaused(config), 0)));
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(pairs: &[(&str, &'static str)]) -> ApplicationKeys {
        pairs.iter().map(|(key, value)| (key.to_string(), Bytes::from(*value))).collect()
    }

    #[test]
    fn only_the_keys_of_this_database_are_reset() {
        let live = keys(&[
            ("/a/db/initialize", "1"),
            ("/a/db/config", "{}"),
            ("/a/db/sync", r#"{"leader":"shop-db-1"}"#),
            ("/a/db-2/initialize", "2"),
            ("/a/db-2/members/shop-db-2-0", "{}"),
        ]);
        let saved = keys(&[("/a/db/config", r#"{"pause":true,"ttl":20}"#)]);
        let changes = reset(&Job::service("shop-db"), false, &live, &saved).unwrap();
        assert!(!format!("{changes:?}").contains("db-2"), "{changes:?}");
        assert!(changes.contains(&Change::Put("/a/db/initialize".into(), Bytes::new(), 0)));
        assert!(changes.contains(&Change::Put("/a/db/config".into(), r#"{"ttl":20}"#.into(), 0)));
        assert!(reset(&Job::service("shop-other"), false, &live, &saved).is_err());
    }
}
