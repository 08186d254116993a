//! Limits for callers of a cluster without users: the machine's other users, and browsers.

use std::sync::atomic::{AtomicBool, Ordering};
use synod_http::{Caller, host_name};
use synod_jobs::model::state::keys::NODES;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{ROUTES, prefix_range};
use synod_kv_services::access::{AuthAction, RequiredAccess, authorize_caller};
use synod_kv_services::{Keyspace, Result};
use synod_kv_state::AuthStore;

/// Synod's pages that show each caller only what that caller may see.
const FILTERED_PAGES: [&str; 4] =
    ["/synod/login", "/synod/rights", "/synod/services", "/synod/consul"];

/// The calls with which etcd's clients maintain a store. They neither show nor change a current key.
const MAINTENANCE: [&str; 10] = [
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Maintenance/Defragment",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV",
    "/v3/kv/compaction",
    "/v3/maintenance/alarm",
    "/v3/maintenance/defragment",
    "/v3/maintenance/hash",
    "/v3/maintenance/hashkv",
];

/// Like the owner, this holds for the whole process.
static IS_PLAIN: AtomicBool = AtomicBool::new(false);

/// Marks this node as one that has an owner only because a worker may come.
pub(crate) fn mark_as_plain() {
    IS_PLAIN.store(true, Ordering::Relaxed);
}

/// Returns whether guests may also maintain the store, push series and register services. That ends
/// with the first worker, because they could then scale its services and attract their requests.
pub(crate) fn welcomes_guests(keyspace: &Keyspace) -> bool {
    let has_no_worker = || {
        let first =
            keyspace.handle().published().page(&prefix_range(NODES.as_bytes()), 1, usize::MAX);
        first.is_ok_and(|found| found.is_empty())
    };

    IS_PLAIN.load(Ordering::Relaxed) && !keyspace.users().enabled && has_no_worker()
}

/// Returns whether a guest makes this call with the owner's rights.
pub(super) fn is_open_call(keyspace: &Keyspace, path: &str, need: RequiredAccess) -> bool {
    (need == RequiredAccess::WRITE_SERIES || MAINTENANCE.contains(&path))
        && welcomes_guests(keyspace)
}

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
