//! The job API's method that reports applications: their records, owners and usage.

use crate::access::granted_applications;
use crate::replica::{Replica, unavailable};
use crate::service::JobApi;
use std::collections::{BTreeMap, BTreeSet};
use synod_http::Caller;
use synod_jobs::api::{ApplicationStatus, ApplicationsRequest, ApplicationsResponse};
use synod_jobs::model::history::{application_exists, owned_since_ms};
use synod_jobs::model::state::{keys, records::decode};
use synod_jobs::permission_keys::jobs_key;
use synod_jobs::{Application, JobError, JobSnapshot, QuotaKind, Scope, Visibility};
use synod_kv_coordination::covering_patterns;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_services::file::{QuotaCheck, directory_bytes};
use synod_kv_services::key_quota::application_bytes;
use synod_kv_state::AuthStore;
use synod_s3_records::cluster::IMAGES;

/// The largest write of keys that an unknown quota admits. A database gives up its primary if it
/// cannot write its state.
const SMALL_WRITE_BYTES: u64 = 4 << 10;

/// Returns an application's quota and the function that checks it, from this node's replica.
pub fn find_quota(first: &MemberHandle, name: &str, kind: QuotaKind) -> Option<(u64, QuotaCheck)> {
    let stored = first.published().page(&single_key(keys::application(name)), 1, usize::MAX);
    let record = match stored {
        Ok(mut found) => decode(&found.pop()?.value),
        Err(_) => None,
    };
    quota_in(record, name.to_owned(), kind)
}

/// Without a readable record, the quota is unknown: usage may not grow, and none of it is in excess.
fn quota_in(
    record: Option<Application>,
    name: String,
    kind: QuotaKind,
) -> Option<(u64, QuotaCheck)> {
    let Some(record) = record else {
        let slack = if kind == QuotaKind::Keys { SMALL_WRITE_BYTES } else { 0 };
        let check = move |used: u64, needed: u64| match needed.saturating_sub(used) <= slack {
            true => Ok(()),
            false => Err(format!("the quotas of application {name} cannot be read")),
        };
        return Some((u64::MAX, Box::new(check)));
    };
    let quota = *record.quota.get(&kind)?;
    Some((quota, Box::new(move |used, needed| record.check_quota(&name, kind, used, needed))))
}

/// Returns the applications that have a record, a grant, a release, a job or a volume.
pub(crate) fn known_names<'a>(view: &'a JobSnapshot, users: &'a AuthStore) -> BTreeSet<&'a str> {
    let mut names: BTreeSet<&str> = granted_applications(users).collect();
    names.extend(view.applications.keys().map(String::as_str));
    names.extend(view.targets.keys().map(|name| synod_jobs::owner_of_releases(name)));
    names.extend(view.jobs.values().map(|job| job.record.job.application_name()));
    names.extend(view.volumes.values().map(|volume| volume.record.application_name()));
    names
}

/// Returns the roles whose grant on an application is, or is not, read-only, with their users.
fn roles_of(
    users: &AuthStore,
    application: &str,
    is_read_only: bool,
) -> BTreeMap<String, Vec<String>> {
    let key = jobs_key(application);
    let roles = users.roles.iter().filter(|(_, grants)| {
        let by_name = grants.iter().filter(|grant| grant.range.key == key);
        let by_pattern = covering_patterns(users, grants, application).map(|(_, grant)| grant);
        by_name.chain(by_pattern).any(|grant| grant.write != is_read_only)
    });
    let members = |role: &String| {
        let members = users.users.iter().filter(|(_, user)| user.roles.contains(role));
        members.map(|(name, _)| name.to_string()).collect()
    };
    roles.map(|(role, _)| (role.clone(), members(role))).collect()
}

/// Reports all that the replica knows of an application. Blocks.
fn status(
    keyspace: &Keyspace,
    view: &JobSnapshot,
    users: &AuthStore,
    name: &str,
) -> ApplicationStatus {
    let mut usage = view.reserved_by(name);
    // An amount without its quota would read as unlimited.
    if view.check_application_readable(name).is_err() {
        usage.clear();
    }
    usage.extend(directory_bytes(keyspace, name).ok().map(|bytes| (QuotaKind::Files, bytes)));
    usage.extend(application_bytes(keyspace, name).ok().map(|bytes| (QuotaKind::Keys, bytes)));
    let on_nodes = view.offers.values().filter_map(|offer| offer.record.volume_bytes.get(name));
    usage
        .insert(QuotaKind::Volumes, on_nodes.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes)));
    ApplicationStatus {
        name: name.to_owned(),
        record: view.application(name),
        revision: view.applications.get(name).map_or(0, |stored| stored.modified),
        owners: roles_of(users, name, false),
        viewers: roles_of(users, name, true),
        usage,
        environment: view.targets.get(name).and_then(|stored| stored.record.environment.clone()),
        has_only_events: false,
    }
}

/// Returns the time from which a name's events are its team's, unless it has jobs or releases.
fn vacant_since_ms(keyspace: &Keyspace, name: &str) -> Result<Option<u64>, JobError> {
    let replica = Replica::from_keyspace(keyspace);
    match application_exists(replica.reader(), name)? {
        true => Ok(None),
        false => owned_since_ms(replica.reader(), name).map(Some),
    }
}

impl JobApi {
    /// Returns whether an application has nothing that runs, but events that its team would see.
    pub(crate) async fn has_only_events(
        &self,
        name: &str,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        let keyspace = self.keyspace.clone();
        let owned = name.to_owned();
        match self.with_state(caller, move |_, _| vacant_since_ms(&keyspace, &owned)).await? {
            Some(since_ms) => {
                self.events.has_events(name, since_ms).await.map_err(|e| unavailable(e.to_string()))
            }
            None => Ok(false),
        }
    }

    /// Reports the applications that the caller may see, and that have a record, a grant, a job, a
    /// volume or events.
    pub(super) async fn applications(
        &self,
        ApplicationsRequest { name: wanted }: ApplicationsRequest,
        caller: &Caller,
    ) -> Result<ApplicationsResponse, JobError> {
        let logs = self.events.usage().await.ok();

        // The latest events of a name are in no file yet, so a name that is asked for may have any.
        let senders = logs.iter().flatten().map(|(name, usage)| (name.clone(), usage.newest_ms));
        let mut senders = BTreeMap::from_iter(senders);
        senders.extend(wanted.clone().map(|name| (name, u64::MAX)));

        let keyspace = self.keyspace.clone();
        let report = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let view = replica.view(&Scope::All, Visibility::All)?;
                let users = permissions.users;
                if let Some(name) = wanted.as_deref().filter(|name| visibility.includes(name)) {
                    view.check_application_readable(name).map_err(JobError::Invalid)?;
                }
                let known = known_names(&view, users);
                let mut names = known.clone();
                names.extend(senders.keys().map(String::as_str));
                names.retain(|name| {
                    visibility.includes(name) && wanted.as_deref().is_none_or(|w| w == *name)
                });

                let mut found = Vec::new();
                for name in names {
                    // Most names with events have jobs, or were removed after their last event.
                    let since_ms = match senders.get(name) {
                        Some(_) if view.jobs_of(name).next().is_some() => None,
                        Some(newest_ms) => {
                            vacant_since_ms(&keyspace, name)?.filter(|ms| ms <= newest_ms)
                        }
                        None => None,
                    };
                    let is_known = known.contains(name);
                    if is_known || since_ms.is_some() {
                        found.push((status(&keyspace, &view, users, name), is_known, since_ms));
                    }
                }
                Ok(found)
            })
        });

        let mut applications = Vec::new();
        for (mut status, is_known, since_ms) in report.await? {
            if let Some(since_ms) = since_ms {
                let has_events = self.events.has_events(&status.name, since_ms).await;
                status.has_only_events = has_events.map_err(|e| unavailable(e.to_string()))?;
            }
            if is_known || status.has_only_events {
                applications.push(status);
            }
        }

        let registry = (self.open_bucket)(IMAGES);
        for ApplicationStatus { name, usage, .. } in &mut applications {
            if let Some(logs) = &logs {
                usage.insert(QuotaKind::Logs, logs.get(name).map_or(0, |usage| usage.bytes));
            }
            if let Some(registry) = &registry {
                let bytes = registry.image_bytes(name).await;
                usage.extend(bytes.ok().map(|bytes| (QuotaKind::Images, bytes)));
            }
            usage.extend((self.series_of)(name).map(|count| (QuotaKind::Series, count)));
        }
        Ok(ApplicationsResponse { applications })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_quota_admits_no_growth_and_evicts_nothing() {
        assert!(quota_in(decode(b"{}"), "shop".into(), QuotaKind::Images).is_none());
        let (bytes, check) = quota_in(decode(b"{"), "shop".into(), QuotaKind::Images).unwrap();
        assert_eq!((bytes, check(5, 5).is_ok(), check(5, 6).is_ok()), (u64::MAX, true, false));
    }
}
