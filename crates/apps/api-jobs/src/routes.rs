//! Routes, for callers who are limited to applications. Others write the route keys themselves.

use crate::access::Permissions;
use crate::replica::Replica;
use crate::service::{JobApi, job_error};
use bytes::Bytes;
use serde_json::json;
use std::collections::BTreeMap;
use synod_api_records::console::{HOST_KEY, check_route};
use synod_api_records::routes::{CHANGE_ATTEMPTS_MAX, RouteChanges, check_changes, host_of};
use synod_api_records::routes::{ROUTES, RouteTarget, StoredRoutes, read_route, route_key};
use synod_http::Caller;
use synod_jobs::api::{Empty, RoutesResponse};
use synod_jobs::model::releases::{BalancerPorts, Cluster, Submission};
use synod_jobs::{JobError, Scope, Visibility, now_ms};
use synod_kv_coordination::{Principal, check_service_name, prefix_range, txn};
use synod_kv_services::access::run_as;
use synod_kv_state::{KeyPermission, KeyRange, KeyValue, RangeRequest};

/// Maximum routes that one request changes, which is within the limit of a transaction.
const CHANGES_MAX: usize = 100;
/// Maximum size of the pages of all routes that a release changes. Its records hold them too.
const PAGES_BYTES_MAX: usize = 256 << 10;

/// An unreadable route has no service, so no team may see, change or remove it.
fn service_of(route: &KeyValue) -> Option<String> {
    synod_facts::if_readable::<RouteTarget>(&route.value).map(|target| target.service)
}

/// Returns the routes whose names begin with `prefix`.
pub(crate) fn stored_routes(replica: &Replica, prefix: &str) -> Result<StoredRoutes, JobError> {
    let range = prefix_range(format!("{ROUTES}{prefix}").as_bytes());
    let entries = replica.reader()(range.key, range.end, 0)?;
    Ok(StoredRoutes::new(&mut entries.iter().map(|(key, entry)| (&key[..], &entry.value[..]))))
}

/// Checks that changes fit the stored routes.
fn check_fit(
    replica: &Replica,
    changes: &BTreeMap<String, Option<RouteTarget>>,
) -> Result<(), JobError> {
    check_console(replica, changes)?;

    let routes = stored_routes(replica, "")?;
    routes.check_claims(changes)?;
    check_changes(routes.readable, changes).map_err(JobError::Invalid)
}

/// Returns the console's host name, if it has one.
pub(crate) fn console_host(replica: &Replica) -> Result<Option<String>, JobError> {
    let stored = replica.get(HOST_KEY.as_bytes())?;
    Ok(stored.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()))
}

/// Checks that changes leave the console's host alone.
fn check_console(
    replica: &Replica,
    changes: &BTreeMap<String, Option<RouteTarget>>,
) -> Result<(), JobError> {
    let Some(host) = console_host(replica)? else { return Ok(()) };
    let mut claims = changes.iter().filter(|(route, target)| target.is_some() || **route == host);
    claims.try_for_each(|(route, _)| check_route(&host, route)).map_err(JobError::Invalid)
}

/// Returns the application that has a service, or for which its name is reserved.
pub(crate) fn owner_of(
    replica: &Replica,
    permissions: Permissions<'_>,
    service: &str,
) -> Result<Option<String>, JobError> {
    let view = replica.view(&Scope::Job(service.into()), Visibility::All)?;
    let owner = view.jobs.get(service).map(|one| one.record.job.application_name().to_owned());
    Ok(owner.or_else(|| permissions.owner_of_name(service)))
}

/// Checks that the caller may add or remove a route from a host to a service. `owner` is the
/// application of the job with the service's name, if there is one.
fn check_target(
    permissions: Permissions<'_>,
    host: &str,
    service: &str,
    owner: Option<&String>,
) -> Result<(), JobError> {
    let owner = owner.cloned().or_else(|| permissions.owner_of_name(service));
    if owner.as_ref().is_some_and(|owner| permissions.has_host(owner, host)) {
        return Ok(());
    }
    // Another team's application is neither named nor advised.
    let own = owner.filter(|owner| permissions.has_application(owner, KeyPermission::Write));
    let host_name = host.trim_start_matches("tls:");
    let grant = synod_advice::role_grant_host(own.as_deref().unwrap_or("APPLICATION"), host_name);
    Err(JobError::Denied(format!(
        "the host name {host:?}, the service it routes to now and the new service must all belong \
         to the user's application; an administrator can grant a host with {grant}, and the \
         grant's earlier options"
    )))
}

/// Checks that the routes after a release keep each other's restrictions.
pub(crate) fn check_release(replica: &Replica, submission: &Submission) -> Result<(), JobError> {
    let mut changes = BTreeMap::<String, Option<RouteTarget>>::new();
    for (name, value) in &submission.routes {
        changes.insert(name.clone(), read_route(name, value.as_deref()).known()?);
    }
    let pages = changes.values().flatten().flat_map(|target| target.options.pages());
    if pages.map(String::len).sum::<usize>() > PAGES_BYTES_MAX {
        return Err(JobError::Invalid(format!(
            "the maintenance and error pages exceed {} KiB, counted once for each route",
            PAGES_BYTES_MAX >> 10
        )));
    }
    check_fit(replica, &changes)
}

/// Checks a running release's routes again, because others may have been set since its plan.
pub(crate) fn check_pending(
    replica: &Replica,
    cluster: Cluster<'_>,
    application: &str,
) -> Result<(), JobError> {
    let mut changes = BTreeMap::new();
    for (route, value) in cluster.pending_routes(application)? {
        let target = read_route(&route, value.as_deref()).known()?;
        changes.insert(route, target);
    }

    check_fit(replica, &changes)
}

/// Refuses a new route for the requests of a host whose TLS connections go to another application.
fn check_hosts_stay_whole(
    routes: &BTreeMap<String, RouteTarget>,
    changes: &BTreeMap<String, Option<RouteTarget>>,
    owner: impl Fn(&str) -> Result<Option<String>, JobError>,
) -> Result<(), JobError> {
    for (route, target) in changes.iter().filter(|(route, _)| !routes.contains_key(*route)) {
        let host = host_of(route);
        if let (Some(new), Some(rival)) = (target, routes.get(&format!("tls:{host}")))
            && owner(&new.service)? != owner(&rival.service)?
        {
            return Err(JobError::Invalid(format!(
                "the TLS connections for {host} go to another application; use a host of your own"
            )));
        }
    }
    Ok(())
}

impl JobApi {
    async fn read_routes(&self, range: KeyRange) -> Result<Vec<KeyValue>, JobError> {
        let read = self.keyspace.read(RangeRequest { range, ..RangeRequest::default() });
        Ok(run_as(Principal::Member, read).await.map_err(job_error)?.0.kvs)
    }

    /// Returns each service with the application of the job of that name, if there is one.
    async fn owners(
        &self,
        services: Vec<String>,
        caller: &Caller,
    ) -> Result<Vec<(String, Option<String>)>, JobError> {
        let find = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|_| Ok(()))?;
            let owner = |service: String| -> Result<_, JobError> {
                let view = replica.view(&Scope::Job(service.clone()), Visibility::All)?;
                let stored = view.jobs.get(&service);
                let owner = stored.map(|stored| stored.record.job.application_name().to_owned());
                Ok((service, owner))
            };
            services.into_iter().map(owner).collect::<Result<Vec<_>, JobError>>()
        });
        find.await
    }

    /// Returns the targets of the routes that lead to the caller's applications, by route.
    pub(super) async fn routes(&self, caller: &Caller) -> Result<RoutesResponse, JobError> {
        let all_routes = self.read_routes(prefix_range(ROUTES.as_bytes())).await?;
        let services =
            all_routes.iter().map(|route| service_of(route).unwrap_or_default()).collect();
        let owners = self.owners(services, caller).await?;
        let users = self.keyspace.users();
        let permissions = Permissions { users: &users, principal: &caller.identity };
        let mut routes = BTreeMap::new();
        for (route, (service, owner)) in all_routes.iter().zip(owners) {
            let owner = owner.or_else(|| permissions.owner_of_name(&service));
            if owner.is_some_and(|owner| permissions.has_application(&owner, KeyPermission::Read)) {
                let name = String::from_utf8_lossy(&route.key[ROUTES.len()..]).into_owned();
                routes.insert(name, synod_facts::decode(&route.key, &route.value)?);
            }
        }
        Ok(RoutesResponse { routes })
    }

    /// Lets a caller who has any application ask about the balancers.
    async fn with_balancers<T: Send + 'static>(
        &self,
        caller: &Caller,
        ask: impl FnOnce(Cluster<'_>) -> Result<T, JobError> + Send + 'static,
    ) -> Result<T, JobError> {
        let answer = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|_| Ok(()))?;
            let jobs = replica.view(&Scope::Capacity, Visibility::All)?;
            ask(Cluster { jobs: &jobs, read: replica.reader(), now_ms: now_ms() })
        });
        answer.await
    }

    /// Returns the ports at which the public balancers listen.
    pub(super) async fn balancer_ports(&self, caller: &Caller) -> Result<BalancerPorts, JobError> {
        let store = self.keyspace.users();
        let ports = self.with_balancers(caller, move |cluster| {
            cluster.balancer_ports(|user| store.users.contains_key(user))
        });
        ports.await
    }

    /// Sets or removes routes, all or none.
    pub(super) async fn change_routes(
        &self,
        mut request: RouteChanges,
        caller: &Caller,
    ) -> Result<Empty, JobError> {
        if !(1..=CHANGES_MAX).contains(&request.targets.len()) {
            return Err(JobError::Invalid(format!("expected 1 to {CHANGES_MAX} routes")));
        }
        let mut changes = BTreeMap::<String, Option<RouteTarget>>::new();
        for (route, target) in std::mem::take(&mut request.targets) {
            changes.insert(
                route_key(&route).map_err(JobError::Invalid)?.split_off(ROUTES.len()),
                target,
            );
        }
        let mut conditions = Vec::new();
        let mut writes = Vec::new();
        let mut claims = Vec::<(String, String, Option<String>)>::new();
        let mut unchanged = Ok(());
        for (route, target) in &changes {
            let key = format!("{ROUTES}{route}");
            let host = route.split('/').next().unwrap_or_default();
            let current = self.read_routes(txn::single_key(key.clone())).await?.into_iter().next();
            // Only a release creates a team's TLS route, because it checks who has the host's requests.
            let host = host.strip_prefix("tls:").filter(|_| current.is_some()).unwrap_or(host);
            let mut services =
                Vec::from_iter(current.as_ref().map(|r| service_of(r).unwrap_or_default()));
            let write = match target {
                Some(target) => {
                    check_service_name("service", &target.service).map_err(JobError::Invalid)?;
                    target.validate(route).map_err(JobError::Invalid)?;
                    services.push(target.service.clone());
                    txn::put(key.clone(), Bytes::from(json!(target).to_string()), 0)
                }
                None if current.is_some() => txn::delete(txn::single_key(key.clone())),
                None => return Err(JobError::Invalid(format!("route {route} not found"))),
            };
            writes.push(write);
            let stored = current.as_ref().map(|one| &one.value[..]);
            unchanged = unchanged.and(request.check_unchanged(route, stored));
            conditions.push(txn::mod_revision_eq(key, current.map_or(0, |one| one.mod_revision)));
            for (service, owner) in self.owners(services, caller).await? {
                claims.push((host.to_owned(), service, owner));
            }
        }
        let check = |permissions: Permissions<'_>| {
            claims.iter().try_for_each(|(host, name, owner)| {
                check_target(permissions, host, name, owner.as_ref())
            })
        };
        // The rights come first, because the next check's errors name a service's routes.
        check(Permissions { users: &self.keyspace.users(), principal: &caller.identity })?;
        unchanged.map_err(JobError::Invalid)?;
        let names = Vec::from_iter(changes.keys().cloned()).join(", ");
        for _ in 0..CHANGE_ATTEMPTS_MAX {
            let changes = changes.clone();
            let fits = self.with_state(caller, move |replica, permissions| {
                check_console(replica, &changes)?;
                let routes = stored_routes(replica, "")?;
                let owner = |service: &str| owner_of(replica, permissions, service);
                routes.check_claims(&changes)?;
                check_hosts_stay_whole(&routes.readable, &changes, owner)?;
                check_changes(routes.readable, &changes).map_err(JobError::Invalid)?;
                Ok(replica.revision)
            });
            // The check holds only for the routes that it has seen.
            let revision = fits.await?;
            let mut conditions = conditions.clone();
            conditions.push(txn::unwritten_since(prefix_range(ROUTES.as_bytes()), revision));
            let write = txn::change_if(conditions, writes.clone());
            if self.commit_for(caller, write, ("RouteWrite", names.as_str()), check).await? {
                return Ok(Empty {});
            }
        }
        Err(JobError::Invalid(format!("the route for {names} was changed concurrently; try again")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::permission_keys::jobs_key;
    use synod_kv_state::{AuthStore, RangeGrant, User};

    #[test]
    fn refusal_of_a_host_advises_a_whole_command() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        let range = txn::single_key(jobs_key("shop"));
        users.roles.insert("team".into(), vec![RangeGrant { range, read: true, write: true }]);
        users.users.insert("ann".into(), User { roles: ["team".into()].into(), ..User::default() });
        let ann = Permissions { users: &users, principal: &Principal::User("ann".into()) };
        for (owner, named) in [("shop", "shop"), ("bank", "APPLICATION")] {
            let error = check_target(ann, "a.test", "web", Some(&owner.to_owned())).unwrap_err();
            let advice = format!("`synod role grant-application ROLE {named} --host a.test`");
            assert!(error.to_string().contains(&advice), "{error}");
        }
    }

    #[test]
    fn requests_of_a_host_stay_with_the_application_that_has_its_connections() {
        let to = |service: &str| RouteTarget { service: service.into(), ..RouteTarget::default() };
        let routes = BTreeMap::from([("tls:a.test".to_owned(), to("shop-web"))]);
        let allows = |route: &str, service: &str| {
            let changes = BTreeMap::from([(route.to_owned(), Some(to(service)))]);
            check_hosts_stay_whole(&routes, &changes, |name| Ok(Some(name[..4].to_owned()))).is_ok()
        };
        assert!(allows("a.test/x", "shop-api") && allows("b.test", "blog-web"));
        assert!(!allows("a.test/x", "blog-web"));
    }
}
