//! Maps locks, files and services to the key ranges whose permissions govern them. Roles grant
//! access to keys, but each such resource consists of many keys, some interleaved with those of
//! other resources.

use crate::discovery::instance::{HANDOVERS, LEADER_LOCKS, REPORTS, SERVICES, SILENCES};
use crate::file::{FILES, FilePath};
use crate::lock::queue::queue_prefix;
use crate::lock::txns::SESSIONS;
use crate::prefix_range;
use bytes::Bytes;
use std::borrow::Cow;
use synod_kv_state::KeyRange;

/// Returns the keys that govern a lock or an election.
pub fn keys_of_lock(name: &[u8]) -> KeyRange {
    governing_range(&prefix_range(&queue_prefix(name))).into_owned()
}

/// Returns the key that governs a file. It is a placeholder: the file is stored under another key.
pub fn key_of_file(path: &FilePath) -> KeyRange {
    KeyRange { key: format!("{FILES}{path}").into(), end: Bytes::new() }
}

/// Returns the keys that govern all files below a path.
pub fn keys_below_file(path: &FilePath) -> KeyRange {
    let separator = if path.is_root() { "" } else { "/" };
    prefix_range(format!("{FILES}{path}{separator}").as_bytes())
}

/// Returns the keys that govern a service, or all services if the name is empty.
pub fn keys_of_service(service: &str) -> KeyRange {
    let separator = if service.is_empty() { "" } else { "/" };
    prefix_range(format!("{SERVICES}{service}{separator}").as_bytes())
}

/// Returns the keys that govern all sessions.
pub fn keys_of_sessions() -> KeyRange {
    prefix_range(SESSIONS.as_bytes())
}

/// Returns the keys whose permissions govern `range`, usually `range` itself. A service's auxiliary
/// keys follow the service's permissions. Raw access to file records requires permission on all
/// files.
pub fn governing_range(range: &KeyRange) -> Cow<'_, KeyRange> {
    if range.end.is_empty() && !range.key.starts_with(b"synod/") {
        return Cow::Borrowed(range);
    }
    let files = prefix_range(FILES.as_bytes());
    if range.overlaps(&files) {
        let key = range.key.clone().min(files.key);
        let end = if range.end == b"\0"[..] {
            range.end.clone()
        } else {
            range.end.clone().max(files.end)
        };
        return Cow::Owned(KeyRange { key, end });
    }
    for prefix in [LEADER_LOCKS, SILENCES, REPORTS, HANDOVERS] {
        let to_service_key = |key: &Bytes| {
            Some([SERVICES.as_bytes(), key.strip_prefix(prefix.as_bytes())?].concat())
        };
        let Some(mut key) = to_service_key(&range.key) else { continue };
        if range.end.is_empty() {
            // A handover key is the bare service name, without a trailing slash.
            if prefix == HANDOVERS {
                key.push(b'/');
            }
            return Cow::Owned(KeyRange { key: key.into(), end: Bytes::new() });
        }
        if range.end == prefix_range(prefix.as_bytes()).end {
            return Cow::Owned(KeyRange {
                key: key.into(),
                end: prefix_range(SERVICES.as_bytes()).end,
            });
        }
        if let Some(end) = to_service_key(&range.end) {
            return Cow::Owned(KeyRange { key: key.into(), end: end.into() });
        }
    }
    Cow::Borrowed(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }

    #[test]
    fn service_records_use_permissions_of_service_keys() {
        let web = || range("synod/service/web/", "synod/service/web0");
        assert_eq!(keys_of_service("web"), web());
        assert_eq!(keys_of_lock(b"synod/office/web"), web());
        for (key, end, expected) in [
            ("synod/office/web/1f", "", range("synod/service/web/1f", "")),
            ("synod/handover/web", "", range("synod/service/web/", "")),
            ("synod/report/web/a", "", range("synod/service/web/a", "")),
            ("synod/silence/", "synod/silence0", range("synod/service/", "synod/service0")),
            ("synod/silence/web/", "synod/silence/web0", web()),
            // A range that extends elsewhere is unchanged.
            ("synod/office/web/", "synod/x", range("synod/office/web/", "synod/x")),
            ("web/", "web0", range("web/", "web0")),
            ("app", "", range("app", "")),
        ] {
            assert_eq!(*governing_range(&range(key, end)), expected, "{key} {end}");
        }
        assert_eq!(keys_of_lock(b"app/x"), range("app/x/", "app/x0"));
    }

    #[test]
    fn raw_file_records_need_permission_for_all_files() {
        let path: FilePath = "node/02/app".parse().unwrap();
        assert_eq!(key_of_file(&path), range("synod/file/node/02/app", ""));
        assert_eq!(keys_below_file(&FilePath::default()), range("synod/file/", "synod/file0"));
        let all_files = range("synod/file/", "synod/file0");
        for (key, end, expected) in [
            ("synod/file/node/02/app", "", all_files.clone()),
            ("synod/file/node/02/app/", "synod/file/node/02/app0", all_files),
            ("synod/f", "synod/g", range("synod/f", "synod/g")),
            ("synod/file/x", "\0", range("synod/file/", "\0")),
            ("a", "synod/file/x", range("a", "synod/file0")),
        ] {
            assert_eq!(*governing_range(&range(key, end)), expected, "{key} {end}");
        }
    }
}
