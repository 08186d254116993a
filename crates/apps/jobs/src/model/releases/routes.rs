//! Compares the balancers' routes with those of a release.

use super::access::{ALLOW, AUTH_PATHS, BASIC_AUTH, unprotected_paths};
use super::archive::{Archive, CHANGES_MAX, read_key, read_prefix};
use super::record::{RouteEdit, hash};
use super::{Cluster, Content, Route, RouteOptions, Target};
use crate::JobError;
use crate::model::scheduling::decide::Transaction;
use crate::model::spec::routed::{TLS_ROUTE, port_of_route};
use crate::model::state::records::{decode, encode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_client::{Change, Condition, Entry};
use synod_kv_coordination::{CONSOLE_ROUTE, ROUTES};

/// Identifies an option's value, which may be a whole page. An absent option has the empty hash.
pub(super) fn option_hash(options: &RouteOptions, option: &str) -> String {
    options.get(option).map_or(String::new(), |value| hash(&encode(value)))
}

pub(super) fn set_option(
    options: &mut RouteOptions,
    option: &str,
    value: Option<serde_json::Value>,
) {
    match value {
        Some(value) => options.insert(option.to_owned(), value),
        None => options.remove(option),
    };
}

/// A route as the balancers read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Default)]
pub(super) struct StoredRoute {
    pub service: String,
    #[serde(default, skip_serializing_if = "RouteOptions::is_empty")]
    pub options: RouteOptions,
    /// The settings that only `synod route set` writes.
    #[serde(flatten)]
    rest: BTreeMap<String, serde_json::Value>,
}

impl StoredRoute {
    pub fn leading_to(service: &str) -> StoredRoute {
        StoredRoute { service: service.to_owned(), ..StoredRoute::default() }
    }

    pub fn read(route: &str, entry: &Entry) -> Result<StoredRoute, JobError> {
        decode(&entry.value).ok_or_else(|| unreadable(route))
    }

    /// Returns whether it has an allow list and `other` has none, or a password where `other` has none.
    fn restricts_beyond(&self, other: &StoredRoute) -> bool {
        self.options.contains_key(ALLOW) && !other.options.contains_key(ALLOW)
            || !unprotected_paths(&self.options, &other.options).is_empty()
    }

    fn is_stricter_than(&self, other: &StoredRoute) -> bool {
        self.restricts_beyond(other) && !other.restricts_beyond(self)
    }

    /// Makes an edit. Without one, replaces what an `earlier` release has set.
    fn updated(
        mut self,
        edit: Option<&RouteEdit>,
        earlier: Option<&Route>,
        wanted: &Route,
    ) -> StoredRoute {
        if let Some(edit) = edit {
            // Users who were set meanwhile keep the paths that they were meant for.
            let planned_users = edit.options.get(BASIC_AUTH);
            let has_new_users =
                planned_users.is_some_and(|seen| *seen != option_hash(&self.options, BASIC_AUTH));

            for (option, seen) in &edit.options {
                let is_overruled = has_new_users && option == AUTH_PATHS;
                if option_hash(&self.options, option) == *seen && !is_overruled {
                    set_option(&mut self.options, option, wanted.options.get(option).cloned());
                }
            }
        } else {
            self.options.retain(|name, value| {
                earlier.is_none_or(|own| own.options.get(name) != Some(&*value))
            });
            self.options.extend(wanted.options.clone());
        }

        if !self.options.contains_key(BASIC_AUTH) {
            self.options.remove(AUTH_PATHS);
        }
        if self.service != wanted.service {
            (self.service, self.rest) = (wanted.service.clone(), BTreeMap::new());
        }
        self
    }
}

pub(super) fn unreadable(route: &str) -> JobError {
    JobError::Invalid(format!("{route} has a route that cannot be read"))
}

pub(super) fn host_of(route: &str) -> &str {
    route.split('/').next().unwrap_or(route)
}

/// Returns the hosts whose service ends TLS itself. A certificate of the balancers would never be
/// presented, and its redirect to HTTPS would keep the challenges of the service's authority away.
pub(super) fn passed_through(routes: &BTreeMap<String, Route>) -> Vec<String> {
    let is_certified =
        |host: &str| routes.iter().any(|(name, route)| route.certificate && host_of(name) == host);
    let hosts = routes.keys().filter_map(|route| route.strip_prefix(TLS_ROUTE));
    hosts.filter(|&host| host != "*" && !is_certified(host)).map(str::to_owned).collect()
}

/// Advises no command, because a copy of an application would take the original's visitors.
pub(super) fn conflict(route: &str, other: &str, service: &str) -> JobError {
    JobError::Invalid(match port_of_route(route) {
        Some(port) => format!(
            "every machine serves port {port} for service {other:?}; publish another port for {service}"
        ),
        None if route.trim_start_matches(TLS_ROUTE) == "*" => format!(
            "service {other:?} is the default, which gets the visitors of all hosts without a route; give {service} a host of its own with `x-synod: {{ hosts: [NAME] }}`"
        ),
        None => format!(
            "{route} is routed to service {other:?}; give {service} a host of its own, or remove that route if it is no longer needed"
        ),
    })
}

/// A difference between a route and a release.
pub(super) struct RouteChange {
    pub route: String,
    /// The revision of the route's key, or 0.
    pub revision: i64,
    /// Its new value, or `None` to delete it.
    pub to: Option<StoredRoute>,
    /// Whether only its options change.
    pub keeps_service: bool,
    /// Whether the route serves visitors who must not notice a release that fails.
    pub is_in_use: bool,
}

impl Cluster<'_> {
    /// Returns the service of each route that leads to one of an application's jobs. An unreadable
    /// route leads nowhere, and fails only the application whose target lists it.
    pub(super) fn routes_to(
        &self,
        application: &str,
    ) -> Result<BTreeMap<String, String>, JobError> {
        let mut routes = BTreeMap::new();
        for (key, entry) in read_prefix(self.read, ROUTES)? {
            let service = decode::<StoredRoute>(&entry.value).map(|route| route.service);
            let record = service.as_ref().and_then(|service| self.jobs.record(service));
            if let Some(record) = record.filter(|one| one.job.belongs_to(application)) {
                let route = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
                routes.insert(route, record.job.name.clone());
            }
        }
        Ok(routes)
    }

    /// Returns what the routes lack of a release. Fails if one leads to a service that keeps it.
    pub(super) fn route_changes<Spec>(
        &self,
        application: &str,
        target: &Target,
        content: &Content<Spec>,
    ) -> Result<Vec<RouteChange>, JobError> {
        let mut changes = Vec::new();
        let dropped = target.routes.keys().filter(|route| !content.routes.contains_key(*route));
        for route in content.routes.keys().chain(dropped) {
            let entry = read_key(self.read, &format!("{ROUTES}{route}"))?;
            if entry.as_ref().is_some_and(|entry| entry.value == CONSOLE_ROUTE) {
                if content.routes.contains_key(route) {
                    return Err(JobError::Invalid(format!("{route} is the console's host")));
                }
                continue;
            }
            let old = entry.as_ref().map(|entry| StoredRoute::read(route, entry)).transpose()?;

            let edit = target.route_edits.as_ref().and_then(|edits| edits.get(route));
            let is_planned = edit.is_some_and(|edit| edit.creates || old.is_some());
            if target.route_edits.is_some() && content.routes.contains_key(route) && !is_planned {
                continue;
            }

            let from = old.as_ref().map(|old| old.service.clone());
            let update = |wanted| {
                old.clone().unwrap_or_default().updated(edit, target.routes.get(route), wanted)
            };
            let to = content.routes.get(route).map(update);
            let keeps_service = from.as_ref() == to.as_ref().map(|new| &new.service);
            let holder = from.as_ref().and_then(|service| self.jobs.record(service));
            let is_claimed = target.routes.get(route).map(|own| &own.service) == from.as_ref();
            let is_leaving = holder.is_some_and(|holder| {
                holder.job.belongs_to(application)
                    && (holder.stopped || content.service(&holder.job.name).is_none())
            });
            match (&from, &to) {
                _ if old == to => continue,
                (Some(_), None) if !is_claimed => continue,
                (Some(other), Some(new)) if !keeps_service && !is_claimed && !is_leaving => {
                    return Err(conflict(route, other, &new.service));
                }
                _ => {}
            }
            let is_in_use = match (port_of_route(route), &from, &to) {
                (Some(port), _, None) => !self.waits_for_port(application, port),
                (Some(port), None, _) => self.may_return_to_port(application, port),
                // The host's HTTPS must work until an instance can take its connections.
                (None, None, _) => route
                    .strip_prefix(TLS_ROUTE)
                    .is_some_and(|host| target.routes.keys().any(|own| host_of(own) == host)),
                // The new version may rely on a new restriction.
                (_, _, Some(new))
                    if keeps_service
                        && old.as_ref().is_some_and(|old| new.is_stricter_than(old)) =>
                {
                    false
                }
                _ => to.is_none() || holder.is_some_and(|holder| !holder.stopped),
            };
            let revision = entry.map_or(0, |entry| entry.modified);
            changes.push(RouteChange {
                route: route.clone(),
                revision,
                to,
                keeps_service,
                is_in_use,
            });
        }
        Ok(changes)
    }

    /// Returns the routes that an application's release has yet to write, with `None` for a deletion.
    /// Fails if another application has taken a part of a host since the release was planned.
    pub fn pending_routes(
        &self,
        application: &str,
    ) -> Result<BTreeMap<String, Option<Bytes>>, JobError> {
        let mut pending = BTreeMap::new();
        let Some(stored) = self.jobs.targets.get(application) else { return Ok(pending) };
        let target = &stored.record;
        let archive = Archive { read: self.read, application };
        let Some(run) = target.release.as_ref().filter(|run| run.state.is_active()) else {
            return Ok(pending);
        };
        let content = archive.release(run.number())?.content;
        for change in self.route_changes(application, target, &content)? {
            if let (0, Some(new)) = (change.revision, &change.to) {
                self.check_host_is_whole(application, target, &change.route, &new.service)?;
            }
            pending.insert(change.route, change.to.as_ref().map(encode));
        }
        Ok(pending)
    }

    /// Notes that a route of the target is gone, and whether its host's certificate can go too.
    pub(super) fn retire(&self, target: &mut Target, route: &str) -> Result<(), JobError> {
        let host = host_of(route);
        target.adopted_routes.remove(route);
        if target.routes.remove(route).is_some_and(|own| own.certificate) {
            let key = format!("{ROUTES}{host}");
            let has_path = !read_prefix(self.read, &format!("{key}/"))?.is_empty();
            if !has_path && read_key(self.read, &key)?.is_none() {
                target.retired_hosts.insert(host.to_owned());
            }
        }
        Ok(())
    }
}

/// Adds as many changes to a transaction as it can take, and records the new routes in the target.
pub(super) fn apply(
    changes: Vec<RouteChange>,
    wanted: &BTreeMap<String, Route>,
    target: &mut Target,
    txn: &mut Transaction,
) {
    for RouteChange { route, revision, to, .. } in changes.into_iter().take(CHANGES_MAX) {
        if let Some(edits) = &mut target.route_edits {
            edits.remove(&route);
        }
        // A port is freed before the release has succeeded, which must not look like a removal by hand.
        if to.is_none() && port_of_route(&route).is_some() {
            target.routes.remove(&route);
            target.adopted_routes.remove(&route);
        }

        let key = format!("{ROUTES}{route}");
        txn.conditions.push(Condition::Modified(key.clone(), revision));
        txn.changes.push(match to {
            Some(stored) => Change::Put(key, encode(&stored), 0),
            None => Change::Delete(key),
        });
        target.routes.extend(wanted.get(&route).map(|own| (route.clone(), own.clone())));
    }
}
