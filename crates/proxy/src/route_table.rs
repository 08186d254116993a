//! User-defined routes from a host and path prefix to a service.
//!
//! Each route is a key, so all proxies of a cluster share it and changes drop no connections.

use crate::route::RouteMatch;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use synod_kv_coordination::ROUTES;
/// Wildcard host.
const ANY_HOST: &str = "*";
/// Maximum length of host and path in bytes.
const PATTERN_MAX: usize = 1_024;

/// A route's destination.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteTarget {
    pub service: String,
    /// Whether to strip the route's path prefix before forwarding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strip: bool,
    /// The path that probes request in place of the route's own, or [`NO_PROBE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<String>,
}

/// The value of [`RouteTarget::probe`] that turns a route's probes off.
pub const NO_PROBE: &str = "off";

impl RouteTarget {
    /// Returns the path that the probes of `route` request, if it has any.
    pub fn probe_path<'a>(&'a self, route: &'a str) -> Option<&'a str> {
        let (host, path) = route.find('/').map_or((route, "/"), |slash| route.split_at(slash));
        let path = self.probe.as_deref().unwrap_or(path);
        (host != ANY_HOST && path.starts_with('/')).then_some(path)
    }
}

/// Returns the key of the route for `HOST/PATH`, or an error message. `*` matches all hosts. Any
/// port is dropped, since lookups ignore ports.
pub fn route_key(pattern: &str) -> Result<String, String> {
    let (host, path) = pattern.split_once('/').map_or((pattern, ""), |(host, path)| (host, path));
    if pattern.contains("://") {
        return Err(format!("{pattern:?} is a URL; expected HOST/PATH"));
    }
    let host = without_port(host);
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
    if host != ANY_HOST && (host.is_empty() || !host.chars().all(is_host_char)) {
        return Err(format!(
            "{pattern:?} does not begin with a host name or * (any host); expected HOST/PATH"
        ));
    }
    let path = path.trim_end_matches('/');
    if pattern.len() > PATTERN_MAX || path.chars().any(|c| c.is_control() || c == '?' || c == '#') {
        return Err(format!(
            "the path in {pattern:?} contains ?, # or a control character, or is longer than {PATTERN_MAX} bytes"
        ));
    }
    let slash = if path.is_empty() { "" } else { "/" };
    Ok(format!("{ROUTES}{}{slash}{path}", host.to_ascii_lowercase()))
}

/// Strips a port. An IPv6 address has one only after brackets.
fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port))
            if port.parse::<u16>().is_ok() && (!name.contains(':') || name.ends_with(']')) =>
        {
            name
        }
        _ => host,
    }
}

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
