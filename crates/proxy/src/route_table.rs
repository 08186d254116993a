//! User-defined routes from a host and path prefix to a service.
//!
//! Each route is a key, so all proxies of a cluster share it and changes drop no connections.

use crate::gate::Gate;
use crate::listen::Audience;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
pub use synod_api_records::routes::{
    ANY_HOST, NO_PROBE, RouteKind, RouteOptions, RouteTarget, check_restrictions, route_key,
};

pub use synod_kv_coordination::ROUTES;

/// A route, ready for requests.
pub(crate) struct Rule {
    pub target: RouteTarget,
    /// The revision of its last change.
    pub revision: i64,
    pub gate: Option<Arc<Gate>>,
}

impl Rule {
    /// Returns its revision, if its requests belong in the access log.
    pub fn logged_revision(&self) -> Option<i64> {
        let RouteTarget { service, options, .. } = &self.target;
        (!options.no_access_log && !service.is_empty()).then_some(self.revision)
    }
}

/// The route that a request matches.
pub(crate) struct Matched<'a> {
    pub pattern: String,
    pub rule: &'a Rule,
    /// The length of the path prefix to strip.
    pub prefix: usize,
}

/// All routes by name.
#[derive(Default)]
pub(crate) struct RouteTable {
    rules: BTreeMap<String, Rule>,
    /// The hosts that HTTP routes name.
    hosts: BTreeSet<String>,
    pub has_tls_routes: bool,
    /// The ports of the TCP routes.
    pub ports: BTreeSet<u16>,
}

impl RouteTable {
    /// Parses routes from keys, values and revisions, and also returns the invalid keys.
    pub fn parse<'a>(
        entries: impl Iterator<Item = (&'a [u8], &'a [u8], i64)>,
    ) -> (RouteTable, Vec<String>) {
        let (mut table, mut bad) = (RouteTable::default(), Vec::new());
        for (key, value, revision) in entries {
            let key = String::from_utf8_lossy(key);
            let Some(pattern) = key.strip_prefix(ROUTES) else { continue };
            let parsed = serde_json::from_slice::<RouteTarget>(value).ok();
            let parsed = parsed.filter(|target| target.validate(pattern).is_ok());
            bad.extend(parsed.is_none().then(|| key.to_string()));
            match RouteKind::of(pattern) {
                RouteKind::Http => table.hosts.extend(pattern.split('/').next().map(str::to_owned)),
                RouteKind::Tls(_) => table.has_tls_routes = true,
                RouteKind::Tcp(port) => table.ports.extend(parsed.is_some().then_some(port)),
            }
            // An invalid route leads to no service, so that a broader one does not get its visitors.
            let target = parsed.unwrap_or_default();
            let gate = Gate::new(&target.options).map(Arc::new);
            table.rules.insert(pattern.to_owned(), Rule { target, revision, gate });
        }
        (table, bad)
    }

    /// Takes over the rates and verified passwords of the routes whose options are unchanged.
    pub fn keep_gates(&mut self, earlier: &RouteTable) {
        for (name, rule) in &mut self.rules {
            if let Some(old) =
                earlier.rules.get(name).filter(|old| old.target.options == rule.target.options)
            {
                rule.gate.clone_from(&old.gate);
            }
        }
    }

    /// Returns the valid routes.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Rule)> {
        self.rules.iter().filter(|(_, rule)| !rule.target.service.is_empty())
    }

    /// Returns the route of a TLS connection that asks for `name`, in lower case. The default never gets
    /// a host that an HTTP route names.
    pub fn find_tls(&self, name: &str) -> Option<&Rule> {
        let default = || self.rules.get("tls:*").filter(|_| !self.hosts.contains(name));
        self.rules.get(&format!("tls:{name}")).or_else(default)
    }

    pub fn find_tcp(&self, port: u16) -> Option<&Rule> {
        self.rules.get(&format!("tcp:{port}"))
    }

    /// Returns a request's route. An exact host beats the wildcard; then the longest path wins.
    pub fn find(&self, host: &str, path: &str, audience: Audience) -> Option<Matched<'_>> {
        if self.rules.is_empty() {
            return None;
        }
        let host = host.to_ascii_lowercase();
        let is_named = || {
            let host = host.trim_end_matches('.');
            self.hosts.contains(host)
                || self.has_tls_routes && self.rules.contains_key(&format!("tls:{host}"))
        };
        // The default application gets nothing of a host that has other routes.
        let any = || {
            let found = self.longest_match(ANY_HOST, path)?;
            let yields = found.rule.target.options.is_default
                && (audience == Audience::Internal || is_named());
            (!yields).then_some(found)
        };
        self.longest_match(&host, path).or_else(any)
    }

    fn longest_match(&self, host: &str, path: &str) -> Option<Matched<'_>> {
        let mut end = path.trim_end_matches('/').len();
        loop {
            let pattern = format!("{host}{}", &path[..end]);
            if let Some(rule) =
                self.rules.get(&pattern).filter(|rule| !rule.target.options.passthrough)
            {
                let prefix = if rule.target.strip { end } else { 0 };
                return Some(Matched { pattern, rule, prefix });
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
            ("tls:Shop.example.com", "synod/route/tls:shop.example.com"),
            ("tcp:025", "synod/route/tcp:25"),
            ("[::1]:80", "synod/route/[::1]"),
        ] {
            assert_eq!(route_key(pattern).as_deref(), Ok(key));
        }
        for bad in [
            "",
            "/api",
            "a b",
            "x/y?z",
            "*.example.com",
            "http://x/",
            "tls:a/b",
            "tcp:2379",
            "tcp:2379:1",
            "TLS:a",
        ] {
            assert!(route_key(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn most_specific_route_wins() {
        let target = |service: &str, strip| {
            serde_json::to_vec(&RouteTarget {
                service: service.into(),
                strip,
                ..Default::default()
            })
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
        let find = |host, path| {
            rules
                .find(host, path, Audience::Public)
                .map(|r| (r.rule.target.service.clone(), r.prefix))
        };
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
