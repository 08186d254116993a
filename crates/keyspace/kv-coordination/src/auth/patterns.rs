//! Grants that cover the applications whose names match a pattern, such as `shop-pr-*`.
//!
//! Such a grant has the permissions of an ordinary one, with the pattern in place of the name. An
//! access to one application's keys is allowed if the same access to the pattern's keys is. A
//! pattern therefore gives only what was granted, and a node that knows no patterns gives nothing.

use crate::APPLICATIONS;
use crate::file::FILES;
use bytes::Bytes;
use synod_kv_state::{AuthStore, KeyPermission, KeyRange, RangeGrant};

/// The prefixes that an application's name follows: those of its placeholder keys, secret files,
/// image repositories and containers' keys.
pub const APPLICATION_ROOTS: [&str; 4] =
    [APPLICATIONS, FILES, "synod/s3/synod-images/", "/synod/applications/"];

/// Returns what precedes the `*` of a pattern. It ends with a separator, so no pattern matches the
/// application `default`.
pub fn pattern_prefix(pattern: &str) -> Option<&str> {
    pattern.strip_suffix('*').filter(|prefix| prefix.len() > 1 && prefix.ends_with(['-', '_']))
}

/// Returns whether a name matches a pattern. The `*` stands for no dot and no capital, because a
/// service's name is also a host name.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    let rest = pattern_prefix(pattern).and_then(|prefix| name.strip_prefix(prefix));
    rest.is_some_and(|rest| !rest.is_empty() && rest.chars().all(is_plain))
}

/// Returns the name or pattern whose jobs a permission is about.
fn subject(grant: &RangeGrant) -> Option<&str> {
    std::str::from_utf8(&grant.range.key).ok()?.strip_prefix(APPLICATIONS)?.strip_suffix("/jobs")
}

fn owned_names(role: &[RangeGrant]) -> impl Iterator<Item = &str> {
    role.iter().filter(|grant| grant.write).filter_map(subject)
}

/// Returns whether another role's grant by name keeps an application out of a role's pattern. A
/// grant of `shop-pr-1` also reserves `shop-pr-1-x`, whose jobs would have the names of its own.
fn is_reserved(users: &AuthStore, role: &[RangeGrant], pattern: &str, application: &str) -> bool {
    let reserves = |name: &&str| {
        let rest = application.strip_prefix(name).filter(|_| name.len() + 2 >= pattern.len());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '_']))
    };
    let names = users.roles.values().flat_map(|other| owned_names(other));
    names.filter(reserves).any(|name| owned_names(role).all(|own| own != name))
}

/// Returns the patterns of a role that cover an application, each with its permission on the jobs.
pub fn covering_patterns<'a>(
    users: &'a AuthStore,
    role: &'a [RangeGrant],
    application: &'a str,
) -> impl Iterator<Item = (&'a str, &'a RangeGrant)> {
    let subjects = role.iter().filter_map(|grant| Some((subject(grant)?, grant)));
    subjects.filter(move |(pattern, _)| {
        matches_pattern(pattern, application) && !is_reserved(users, role, pattern, application)
    })
}

/// Returns the root and the name of the application that has all keys of a range.
fn application_of(range: &KeyRange) -> Option<(&'static str, &str)> {
    let root = APPLICATION_ROOTS.into_iter().find(|root| range.key.starts_with(root.as_bytes()))?;
    let name = range.key[root.len()..].split(|byte| *byte == b'/').next()?;
    let (own, rest) = range.key.split_at(root.len() + name.len());
    // `NAME0` is the end of the prefix `NAME/`.
    let ends_inside = |end: &[u8]| !rest.is_empty() && (end.starts_with(b"/") || end == b"0");
    let is_inside = range.end.is_empty() || range.end.strip_prefix(own).is_some_and(ends_inside);
    Some((root, std::str::from_utf8(name).ok().filter(|_| is_inside)?))
}

/// Returns whether a pattern of one of the user's roles gives a permission on a range.
pub(crate) fn is_permitted(
    users: &AuthStore,
    user: &str,
    range: &KeyRange,
    permission: KeyPermission,
) -> bool {
    let Some((root, application)) = application_of(range) else { return false };
    let roles = users.users.get(user).into_iter().flat_map(|user| &user.roles);
    let roles = roles.filter_map(|role| users.roles.get(role));
    roles.flat_map(|role| covering_patterns(users, role, application)).any(|(pattern, _)| {
        let rename = |key: &Bytes| match key.get(root.len() + application.len()..) {
            Some(rest) => [root.as_bytes(), pattern.as_bytes(), rest].concat().into(),
            None => Bytes::new(),
        };
        let renamed = KeyRange { key: rename(&range.key), end: rename(&range.end) };
        users.is_permitted(user, &renamed, permission)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prefix_range;
    use crate::txn::single_key;
    use synod_kv_state::User;

    fn jobs(name: &str) -> KeyRange {
        single_key(format!("{APPLICATIONS}{name}/jobs"))
    }

    fn grant(users: &mut AuthStore, role: &str, name: &str, write: bool) {
        let ranges = [jobs(name), prefix_range(format!("{FILES}{name}/").as_bytes())];
        let grants = ranges.map(|range| RangeGrant { range, read: true, write });
        users.roles.entry(role.into()).or_default().extend(grants);
        users.users.insert(role.into(), User { roles: [role.into()].into(), ..User::default() });
    }

    fn writes(users: &AuthStore, range: &KeyRange) -> bool {
        is_permitted(users, "ci", range, KeyPermission::Write)
    }

    #[test]
    fn pattern_gives_only_what_was_granted() {
        let mut users = AuthStore::default();
        grant(&mut users, "ci", "shop-pr-*", true);
        grant(&mut users, "ci", "*", true);
        grant(&mut users, "ci", "def*", true);
        assert!(writes(&users, &jobs("shop-pr-7")) && writes(&users, &jobs("shop-pr-fix_a-b")));
        for name in ["shop", "shop-pr-", "shop-pr-a.com", "shop-pr-A", "shop-prod", "default"] {
            assert!(!writes(&users, &jobs(name)), "{name}");
        }
        for power in ["unconfined", "network/edge", "host/shop.example.com"] {
            assert!(!writes(&users, &single_key(format!("{APPLICATIONS}shop-pr-7/{power}"))));
        }
        assert!(!writes(&users, &prefix_range(b"/synod/applications/shop-pr-7/")));
        assert!(writes(&users, &prefix_range(b"synod/file/shop-pr-7/")));
        assert!(writes(&users, &prefix_range(b"synod/file/shop-pr-7/a/")));
        for (key, end) in [("7", "70"), ("7", "8"), ("7/", "8/"), ("7/", "70/")] {
            let [key, end] = [key, end].map(|rest| format!("{FILES}shop-pr-{rest}").into());
            assert!(!writes(&users, &KeyRange { key, end }));
        }
        assert!(!writes(&users, &KeyRange { key: jobs("shop-pr-7").key, end: "\0".into() }));
    }

    #[test]
    fn grant_by_name_to_another_role_takes_precedence() {
        let mut users = AuthStore::default();
        grant(&mut users, "ci", "shop-pr-*", true);
        grant(&mut users, "team", "shop", true);
        grant(&mut users, "team", "shop-pr-1", true);
        grant(&mut users, "auditor", "shop-pr-2", false);
        let names = ["shop-pr-1", "shop-pr-1-web", "shop-pr-10", "shop-pr-2"];
        assert_eq!(names.map(|name| writes(&users, &jobs(name))), [false, false, true, true]);
        grant(&mut users, "ci", "shop-*", true);
        assert!(!writes(&users, &jobs("shop-web")));
        grant(&mut users, "ci", "shop", true);
        assert!(writes(&users, &jobs("shop-web")) && !writes(&users, &jobs("shop-pr-1")));
    }

    #[test]
    fn read_only_pattern_gives_no_write() {
        let mut users = AuthStore::default();
        grant(&mut users, "ci", "shop-pr-*", false);
        assert!(is_permitted(&users, "ci", &jobs("shop-pr-1"), KeyPermission::Read));
        assert!(!writes(&users, &jobs("shop-pr-1")));
    }
}
