//! User-defined routes from a host and path prefix to a service.
//!
//! Each route is a key, so all proxies of a cluster share it and changes drop no connections.

use crate::route::Route;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Key prefix of routes; host and path follow.
pub const ROUTES: &str = "synod/route/";
/// Wildcard host.
const ANY: &str = "*";
/// Maximum length of host and path in bytes.
const PLACE_MAX: usize = 1_024;

/// A route's destination.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Goal {
    /// Target service.
    pub service: String,
    /// Whether to strip the route's path prefix before forwarding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strip: bool,
}

/// Returns the key of the route for `HOST/PATH`, or an error message. `*` matches all hosts. Any
/// port is dropped, since lookups ignore ports.
pub fn route_key(place: &str) -> Result<String, String> {
    let (host, path) = place.split_once('/').map_or((place, ""), |(host, path)| (host, path));
    if place.contains("://") {
        return Err(format!("{place:?} is a URL: say HOST/PATH"));
    }
    let host = without_port(host);
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
    if host != ANY && (host.is_empty() || !host.chars().all(plain)) {
        return Err(format!("{place:?} does not begin with a host, or * for all: say HOST/PATH"));
    }
    let path = path.trim_end_matches('/');
    if place.len() > PLACE_MAX || path.chars().any(|c| c.is_control() || c == '?' || c == '#') {
        return Err(format!(
            "the path in {place:?} has ?, # or a control character, or it is longer than {PLACE_MAX} bytes"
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

/// All routes, by host and path.
#[derive(Default, Debug)]
pub(crate) struct Rules(BTreeMap<String, Goal>);

impl Rules {
    /// Parses routes from key-value pairs, and also returns the invalid keys.
    pub fn read<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> (Rules, Vec<String>) {
        let (mut rules, mut bad) = (BTreeMap::new(), Vec::new());
        for (key, value) in pairs {
            let key = String::from_utf8_lossy(key).into_owned();
            match (key.strip_prefix(ROUTES), serde_json::from_slice(value)) {
                (Some(place), Ok(goal)) => drop(rules.insert(place.to_owned(), goal)),
                _ => bad.push(key),
            }
        }
        (Rules(rules), bad)
    }

    /// Returns the matching route and its pattern. An exact host beats the wildcard; then the
    /// longest path wins.
    pub fn find(&self, host: &str, path: &str) -> Option<(String, Route)> {
        if self.0.is_empty() {
            return None;
        }
        let host = host.to_ascii_lowercase();
        [host.as_str(), ANY].into_iter().find_map(|host| self.longest(host, path))
    }

    fn longest(&self, host: &str, path: &str) -> Option<(String, Route)> {
        let mut end = path.trim_end_matches('/').len();
        loop {
            let place = format!("{host}{}", &path[..end]);
            if let Some(goal) = self.0.get(&place) {
                let prefix = if goal.strip { end } else { 0 };
                return Some((place, Route { service: goal.service.clone(), prefix }));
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
    fn a_place_has_one_key() {
        for (place, key) in [
            ("Shop.example.com", "synod/route/shop.example.com"),
            ("shop.example.com/", "synod/route/shop.example.com"),
            ("shop.example.com/Api/v1/", "synod/route/shop.example.com/Api/v1"),
            ("*/api", "synod/route/*/api"),
            ("shop.example.com:8080/x", "synod/route/shop.example.com/x"),
            ("[::1]:80", "synod/route/[::1]"),
        ] {
            assert_eq!(route_key(place).as_deref(), Ok(key));
        }
        for bad in ["", "/api", "a b", "x/y?z", "*.example.com", "http://x/"] {
            assert!(route_key(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_nearest_route_counts() {
        let goal = |service: &str, strip| {
            serde_json::to_vec(&Goal { service: service.into(), strip }).expect("JSON")
        };
        let set = [
            ("shop.example.com", goal("shop", false)),
            ("shop.example.com/api", goal("api", true)),
            ("*/api", goal("all", false)),
            ("broken", b"x".to_vec()),
        ];
        let set = set.map(|(place, value)| (format!("{ROUTES}{place}"), value));
        let pairs = set.iter().map(|(key, value)| (key.as_bytes(), &value[..]));
        let (rules, bad) = Rules::read(pairs);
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
