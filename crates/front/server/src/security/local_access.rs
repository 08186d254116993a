//! Limits for callers of a cluster without users: the machine's other users, and browsers.

use synod_http::{Caller, host_name};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{ROUTES, prefix_range};
use synod_kv_services::access::{AuthAction, RequiredAccess, authorize_caller};
use synod_kv_services::{Keyspace, Result};
use synod_kv_state::AuthStore;

/// Synod's pages that show each caller only what that caller may see.
const FILTERED_PAGES: [&str; 4] =
    ["/synod/login", "/synod/rights", "/synod/services", "/synod/consul"];

/// Returns whether a path belongs to an API that checks each key. Synod's other APIs trust an
/// anonymous caller while there are no users, and issue no tickets.
fn checks_keys(path: &str) -> bool {
    let is_coordination = path.starts_with("/synod.v1.")
        || path.starts_with("/synod/v1/") && !path.starts_with("/synod/v1/job/");

    !path.starts_with("/synod") || is_coordination || FILTERED_PAGES.contains(&path)
}

/// Checks the request of somebody who does not own this local cluster.
pub(super) fn check_guest(
    users: &AuthStore,
    path: &str,
    need: RequiredAccess,
    caller: &Caller,
) -> Result<()> {
    let need = match need {
        RequiredAccess::Public | RequiredAccess::User if !checks_keys(path) => RequiredAccess::Root,
        need => need,
    };

    let from = Some(caller.address.ip());
    authorize_caller(users, &caller.identity, from, Some(path), AuthAction::Call(need))
}

/// Returns whether a member advertises this host name, or a route has it.
pub(super) fn is_cluster_name(keyspace: &Keyspace, name: &str) -> bool {
    let published = keyspace.handle().published();
    let mut urls = published.members().values().flat_map(|member| &member.client_urls);
    if urls.any(|url| host_name(url) == name) {
        return true;
    }

    let parent = name.split_once('.').map_or(name, |(_, parent)| parent);
    let routes = [
        single_key(format!("{ROUTES}{name}")),
        single_key(format!("{ROUTES}*.{parent}")),
        prefix_range(format!("{ROUTES}{name}/").as_bytes()),
    ];
    routes
        .iter()
        .any(|range| published.page(range, 1, usize::MAX).is_ok_and(|found| !found.is_empty()))
}
