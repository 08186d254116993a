//! The rights of a machine's other users in a local cluster without users.
//!
//! **Invariant**: a guest changes nothing that decides what runs, and reads nothing that would let
//! it. So `synod/` is closed, except for the prefixes listed here. A guest registers no service or
//! check either, because the balancer and the nodes would call its address as the cluster's owner.

use crate::discovery::instance::SERVICES;
use crate::{AuthAction, CONSUL_KEYS, RequiredAccess, prefix_range};
use synod_kv_state::{KeyPermission, KeyRange};

const OWN_KEYS: &str = "synod/";
const WRITABLE: [&str; 1] = [CONSUL_KEYS];
const READABLE: [&str; 3] = [SERVICES, "synod/api/metrics", "synod/api/series"];

/// Returns whether a guest may perform an action.
pub(crate) fn allows(action: AuthAction<'_>) -> bool {
    match action {
        AuthAction::Call(RequiredAccess::Public | RequiredAccess::User) => true,
        AuthAction::Call(
            RequiredAccess::Api(key, permission)
            | RequiredAccess::ApiOrApplication(key, permission),
        ) => permission == KeyPermission::Read && READABLE.contains(&key),
        AuthAction::Keys(range, permission) | AuthAction::AnyKey(range, permission) => {
            allows_keys(range, permission)
        }
        AuthAction::Call(RequiredAccess::Root | RequiredAccess::Worker)
        | AuthAction::OwnedBy(_)
        | AuthAction::ReadRole(_) => false,
    }
}

fn allows_keys(range: &KeyRange, permission: KeyPermission) -> bool {
    let is_within = |prefix: &str| {
        let is_bounded = range.end != b"\0"[..] && range.end <= prefix_range(prefix.as_bytes()).end;
        range.key.starts_with(prefix.as_bytes()) && is_bounded
    };

    !range.overlaps(&prefix_range(OWN_KEYS.as_bytes()))
        || WRITABLE.into_iter().any(is_within)
        || permission == KeyPermission::Read && READABLE.into_iter().any(is_within)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_uses_only_ranges_that_cannot_reach_synods_own_keys() {
        for (key, end, reads, writes) in [
            ("app/x", "", true, true),
            ("app/", "app0", true, true),
            ("synod0", "\0", true, true),
            ("synod/consul/kv/a", "", true, true),
            ("synod/consul/kv/", "synod/consul/kv0", true, true),
            ("synod/service/web/", "synod/service/web0", true, false),
            ("synod/consul/kv/a", "\0", false, false),
            ("synod/consul/kv/a", "synod/k", false, false),
            ("synod/job/job/a", "", false, false),
            ("synod/s3/access", "", false, false),
            ("synod/not-invented-yet", "", false, false),
            ("a", "t", false, false),
            ("\0", "\0", false, false),
        ] {
            let range = KeyRange { key: key.into(), end: end.into() };
            assert_eq!(allows_keys(&range, KeyPermission::Read), reads, "{range:?}");
            assert_eq!(allows_keys(&range, KeyPermission::Write), writes, "{range:?}");
        }
    }
}
