//! `/synod/applications`: the applications that a caller may see, from this node's replica.

pub(crate) mod details;
mod masking;
mod protection;
mod state;

use crate::access::Permissions;
use crate::output;
use crate::replica::Replica;
use crate::status::read_production;
use http::StatusCode;
use serde_json::{Value, json};
use synod_api_records::routes::{ROUTES, RouteTarget};
use synod_http::{Caller, Request, Router, query_param, respond};
use synod_jobs::model::releases::Cluster;
use synod_jobs::model::status::overview::{ApplicationOverview, application_overviews};
use synod_jobs::{Visibility, now_ms};
use synod_kv_coordination::{AuthAction, ResourcePolicy, check_access, prefix_range};
use synod_kv_services::Keyspace;
use synod_kv_state::{KeyPermission, KeyValue};

pub(crate) const PATH: &str = "/synod/applications";
/// Maximum routes read.
const ROUTES_MAX: usize = 10_000;

fn with_routes(application: &ApplicationOverview, routes: &[(String, RouteTarget)]) -> Value {
    let is_own = |service: &String| application.parts.iter().any(|part| part.job == *service);
    let mut value = json!(application);
    let own = || routes.iter().filter(|(_, target)| is_own(&target.service));
    value["routes"] = json!(Vec::from_iter(own().map(|(route, target)| (route, &target.service))));
    value["is_in_maintenance"] = own().any(|(_, to)| to.options.maintenance_s.is_some()).into();
    value
}

/// Returns all applications, or with details the one that is named or that has `job`. Blocks.
fn report(
    keyspace: &Keyspace,
    caller: &Caller,
    name: Option<String>,
    job: Option<String>,
) -> Option<Value> {
    let view = read_production(keyspace.handle())?;
    let users = keyspace.users();
    let owner = |job: String| view.jobs.get(&job).map_or("", |it| it.record.job.application_name());
    let name = name.as_deref().or(job.map(owner));
    let range = prefix_range(ROUTES.as_bytes());
    let stored = keyspace.handle().published().page(&range, ROUTES_MAX, usize::MAX).ok()?;
    let route = |kv: &KeyValue| {
        let target: RouteTarget = synod_facts::if_readable(&kv.value)?;
        Some((String::from_utf8_lossy(&kv.key[ROUTES.len()..]).into_owned(), target))
    };
    let routes: Vec<(String, RouteTarget)> = stored.iter().filter_map(route).collect();
    let action = AuthAction::Keys(&range, KeyPermission::Read);
    let reads_routes =
        check_access(&users, &caller.identity, action, ResourcePolicy::Abstains).is_ok();
    let permissions = Permissions { users: &users, principal: &caller.identity };
    // Without a leader, no record says that a machine has died.
    let is_stale = keyspace.handle().leader().is_none();
    let replica = Replica::from_keyspace(keyspace);
    let cluster = Cluster { jobs: &view, read: replica.reader(), now_ms: now_ms() };
    let describe = |visibility: Visibility<'_>| {
        let is_wanted = |it: &str| name.is_none_or(|name| name == it) && visibility.includes(it);
        let all = application_overviews(&view, is_wanted, name.is_some()).into_iter();
        Ok(Value::from_iter(all.map(|mut it| {
            cluster.offer_rollback(&mut it);
            let sees_routes =
                reads_routes || permissions.has_application(&it.name, KeyPermission::Read);
            let mut value = with_routes(&it, if sees_routes { &routes } else { &[] });
            let target = view.targets.get(&it.name);
            value["environment"] = json!(target.and_then(|one| one.record.environment.as_ref()));
            let parts = value["parts"].as_array_mut().into_iter().flatten();
            parts.for_each(|part| part["is_stale"] = is_stale.into());
            value
        })))
    };
    Some(permissions.with_visibility(describe).unwrap_or(json!([])))
}

pub(crate) fn route(router: &mut Router, keyspace: &Keyspace) {
    let keyspace = keyspace.clone();
    router.route(PATH, output::permission, move |request: Request, caller: Caller| {
        let [name, job] = ["name", "job"].map(|name| query_param(&request, name));
        let keyspace = keyspace.clone();
        let work = synod_task::spawn_blocking(move || report(&keyspace, &caller, name, job));
        async move {
            match work.await.ok().flatten() {
                Some(all) => respond(StatusCode::OK, "application/json", all.to_string()),
                None => {
                    let reason = "this node cannot read its copy of the keyspace\n";
                    respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", reason)
                }
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_is_in_maintenance_only_through_its_own_routes() {
        let mut shop =
            ApplicationOverview { parts: vec![Default::default()], ..Default::default() };
        shop.parts[0].job = "shop-web".into();
        let route = |name: &str, maintenance_s: Option<u64>| {
            let mut target = RouteTarget { service: format!("{name}-web"), ..Default::default() };
            target.options.maintenance_s = maintenance_s;
            (format!("{name}.test/"), target)
        };
        for own in [None, Some(60)] {
            let value = with_routes(&shop, &[route("blog", Some(60)), route("shop", own)]);
            assert_eq!(value["routes"], json!([["shop.test/", "shop-web"]]));
            assert_eq!(value["is_in_maintenance"], own.is_some());
        }
    }
}
