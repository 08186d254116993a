//! `/synod/services`: the registered instances that a caller may see, in the JSON of the service
//! API. That API needs READ on a whole range of services, which a team does not have.

use crate::viewer::{Viewers, allows};
use crate::{error_response, json, query_param};
use http::{Response, StatusCode};
use serde_json::{Value, json};
use synod_http::{Body, Caller, Request, RequiredAccess, Router};
use synod_jobs_records::TaskRecord;
use synod_jobs_records::state::keys;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    APPLICATIONS, AuthAction, Instance, ServiceMode, keys_of_service, prefix_range,
};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::registry;
use synod_kv_state::KeyPermission;

/// Returns the error of a deployed instance's health check. It can quote the program, so it is kept
/// with the task and not in the registry.
pub fn check_output(handle: &MemberHandle, service: &str, instance: &str) -> Option<String> {
    let key = single_key(keys::task(service, instance.split_once('@')?.0.parse().ok()?));
    let stored = handle.published().page(&key, 1, usize::MAX).ok()?.pop()?;
    let task: TaskRecord = synod_facts::if_readable(&stored.value)?;
    Some(task.health_error).filter(|error| !error.is_empty())
}

fn to_json(instance: &Instance) -> Value {
    let record = &instance.record;
    json!({
        "service": instance.service,
        "instance": instance.instance,
        "session": instance.session.to_string(),
        "address": record.address,
        "mode": match record.mode {
            ServiceMode::ActiveActive => "ACTIVE_ACTIVE",
            ServiceMode::ActivePassive => "ACTIVE_PASSIVE",
        },
        "health": record.healthy.map(|healthy| if healthy { "HEALTHY" } else { "FAILING" }),
        "why": record.why,
        "active": instance.is_active(),
        "silent": instance.silent,
        "since_ms": record.since_ms.to_string(),
        "version": record.version,
        "weight": record.weight,
        "needs": record.needs,
        "tags": record.tags,
    })
}

async fn list(viewers: Viewers, service: String, caller: Caller) -> Response<Body> {
    let audience = viewers.of(&caller.identity).await.audience;
    let list = move || {
        let handle = viewers.handle();
        let state = viewers.handle().published();
        let may = |action: AuthAction<'_>| allows(state.users(), &caller.identity, action);
        let ranges = [keys_of_service(""), prefix_range(APPLICATIONS.as_bytes())];
        if !ranges.iter().any(|range| may(AuthAction::AnyKey(range, KeyPermission::Read))) {
            return error_response(StatusCode::FORBIDDEN, "permission denied");
        }
        let mut instances = match registry::list_local(handle, &service) {
            Ok(instances) => instances,
            Err(e) => return error_response(StatusCode::SERVICE_UNAVAILABLE, &e.to_string()),
        };
        instances.retain(|Instance { service, .. }| {
            audience.own_jobs.contains(service)
                || may(AuthAction::Keys(&keys_of_service(service), KeyPermission::Read))
        });
        for Instance { service, instance, record, .. } in &mut instances {
            if record.healthy == Some(false)
                && audience.reads_output(service)
                && let Some(output) = check_output(handle, service, instance)
            {
                record.why = output;
            }
        }
        json(&instances.iter().map(to_json).collect::<Vec<_>>())
    };
    let listed = synod_task::spawn_blocking(list).await;
    listed.unwrap_or_else(|e| error_response(StatusCode::INTERNAL_SERVER_ERROR, &e.to_string()))
}

pub(crate) fn route(router: &mut Router, viewers: &Viewers) {
    let viewers = viewers.clone();
    router.route(
        "/synod/services",
        |_| RequiredAccess::User,
        move |request: Request, caller| {
            list(viewers.clone(), query_param(&request, "service").unwrap_or_default(), caller)
        },
    );
}
