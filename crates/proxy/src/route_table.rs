//! User-defined routes from a host and path prefix to a service.
//!
//! Each route is a key, so all proxies of a cluster share it and changes drop no connections.

use crate::route::RouteMatch;
use std::collections::BTreeMap;
pub use synod_api_records::routes::{ANY_HOST, NO_PROBE, RouteTarget, route_key};

pub use synod_kv_coordination::ROUTES;

/// All routes by host and path, each with the revision of its last change.
#[derive(Default, Debug)]
pub(crate) struct RouteTable(BTreeMap<String, (RouteTarget, i64)>);

impl RouteTable {
    /// Parses routes from keys, values and revisions, and also returns the invalid keys.
    pub fn parse<'a>(
        entries: impl Iterator<Item = (&'a [u8], &'a [u8], i64)>,
    ) -> (RouteTable, Vec<String>) {
        let (mut rules, mut bad) = (BTreeMap::new(), Vec::new());
        for (key, value, revision) in entries {
            let key = String::from_utf8_lossy(key).into_owned();
            match (key.strip_prefix(ROUTES), serde_json::from_slice(value)) {
                (Some(pattern), Ok(target)) => {
                    drop(rules.insert(pattern.to_owned(), (target, revision)))
                }
                _ => bad.push(key),
            }
        }
        (RouteTable(rules), bad)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &(RouteTarget, i64))> {
        self.0.iter()
    }

    /// Returns the matching route and its pattern. An exact host beats the wildcard; then the
    /// longest path wins.
    pub fn find(&self, host: &str, path: &str) -> Option<(String, RouteMatch)> {
        if self.0.is_empty() {
            return None;
        }
        let host = host.to_ascii_lowercase();
        [host.as_str(), ANY_HOST].into_iter().find_map(|host| self.longest_match(host, path))
    }

    fn longest_match(&self, host: &str, path: &str) -> Option<(String, RouteMatch)> {
        let mut end = path.trim_end_matches('/').len();
        loop {
            let pattern = format!("{host}{}", &path[..end]);
            if let Some((target, _)) = self.0.get(&pattern) {
                let prefix = if target.strip { end } else { 0 };
                return Some((pattern, RouteMatch { service: target.service.clone(), prefix }));
            }
            // Drop the last path segment.
            end = path[..end].rfind('/')?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_keys_are_normalized() {
        for (pattern, key) in [
            ("Shop.example.com", "synod/route/shop.example.com"),
            ("shop.example.com/", "synod/route/shop.example.com"),
            ("shop.example.com/Api/v1/", "synod/route/shop.example.com/Api/v1"),
            ("*/api", "synod/route/*/api"),
            ("shop.example.com:8080/x", "synod/route/shop.example.com/x"),
            ("[::1]:80", "synod/route/[::1]"),
        ] {
            assert_eq!(route_key(pattern).as_deref(), Ok(key));
        }
        for bad in ["", "/api", "a b", "x/y?z", "*.example.com", "http://x/"] {
            assert!(route_key(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn most_specific_route_wins() {
        let target = |service: &str, strip| {
            serde_json::to_vec(&RouteTarget { service: service.into(), strip, probe: None })
                .unwrap()
        };
        let set = [
            ("shop.example.com", target("shop", false)),
            ("shop.example.com/api", target("api", true)),
            ("*/api", target("all", false)),
            ("broken", b"x".to_vec()),
        ];
        let set = set.map(|(pattern, value)| (format!("{ROUTES}{pattern}"), value));
        let pairs = set.iter().map(|(key, value)| (key.as_bytes(), &value[..], 1));
        let (rules, bad) = RouteTable::parse(pairs);
        assert_eq!(bad, ["synod/route/broken"]);
        let find = |host, path| rules.find(host, path).map(|(_, r)| (r.service, r.prefix));
        let to = |service: &str, prefix| Some((service.to_owned(), prefix));
        assert_eq!(find("SHOP.example.com", "/"), to("shop", 0));
        assert_eq!(find("shop.example.com", "/api/x"), to("api", 4));
        assert_eq!(find("shop.example.com", "/api"), to("api", 4));
        assert_eq!(find("shop.example.com", "/apis"), to("shop", 0));
        assert_eq!(find("other", "/api/x"), to("all", 0));
        assert_eq!(find("other", "/"), None);
        assert_eq!(find("other", "*"), None);
    }
}
