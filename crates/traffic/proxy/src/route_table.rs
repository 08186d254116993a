//! User-defined routes from a host and path prefix to a service.
//!
//! Each route is a key, so all proxies of a cluster share it and changes drop no connections.

use crate::gate::Gate;
use crate::listen::Audience;
use crate::normal_path::{NormalPath, is_clean};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
pub use synod_api_records::routes::{
    ANY_HOST, NO_PROBE, RouteKind, RouteOptions, RouteTarget, check_restrictions, route_key,
};

use synod_api_records::routes::{HostGrants, host_of, wildcard_of};
pub use synod_kv_coordination::ROUTES;

/// The label that probes put in the place of a wildcard's `*`.
const PROBE_LABEL: &str = "synod-probe";
/// Maximum bytes of a host that a wildcard matches, as in DNS. It bounds the search for a grant.
const HOST_MAX: usize = 253;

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
    /// Those of them that have a route with a path.
    divided_hosts: BTreeSet<String>,
    /// The names that are not in their normal form, by that form.
    spellings: BTreeMap<String, String>,
    has_wildcards: bool,
    /// The services that have a route without an access log.
    unlogged: BTreeSet<String>,
    pub grants: HostGrants,
    pub console_host: Option<String>,
    pub has_tls_routes: bool,
    /// The ports of the TCP routes.
    pub ports: BTreeSet<u16>,
}

impl RouteTable {
    /// Parses routes from keys, values and revisions, and also returns the invalid keys.
    pub fn parse<'a>(
        entries: impl Iterator<Item = (&'a [u8], &'a [u8], i64)>,
    ) -> (RouteTable, Vec<String>) {
        let mut table = RouteTable::default();
        let mut bad = Vec::new();
        for (key, value, revision) in entries {
            let key = String::from_utf8_lossy(key);
            let Some(pattern) = key.strip_prefix(ROUTES) else { continue };
            let parsed = synod_facts::if_readable::<RouteTarget>(value);
            let parsed = parsed.filter(|target| target.validate(pattern).is_ok());
            if value == synod_api_records::console::ROUTE_VALUE {
                // A later copy of the value must not take the console from its host.
                if table
                    .console_host
                    .as_ref()
                    .is_none_or(|host| revision < table.rules[host].revision)
                {
                    table.console_host = Some(pattern.to_owned());
                }
            } else if parsed.is_none() {
                bad.push(key.to_string());
            }
            table.has_wildcards |= host_of(pattern).starts_with("*.");
            match RouteKind::of(pattern) {
                RouteKind::Http => table.hosts.extend(pattern.split('/').next().map(str::to_owned)),
                RouteKind::Tls(_) => table.has_tls_routes = true,
                RouteKind::Tcp(port) => table.ports.extend(parsed.is_some().then_some(port)),
            }
            table.add_path(pattern);
            // An invalid route leads to no service, so that a broader one does not get its visitors.
            let target = parsed.unwrap_or_default();
            table.unlogged.extend(target.options.no_access_log.then(|| target.service.clone()));
            let gate = Gate::new(&target.options).map(Arc::new);
            table.rules.insert(pattern.to_owned(), Rule { target, revision, gate });
        }
        (table, bad)
    }

    pub fn is_unlogged(&self, service: &str) -> bool {
        self.unlogged.contains(service)
    }

    fn add_path(&mut self, route: &str) {
        let Some(slash) = route.find('/') else { return };
        let (host, path) = route.split_at(slash);
        self.divided_hosts.insert(host.to_owned());

        if !is_clean(path)
            && let Ok(normal) = NormalPath::new(path)
            && !normal.has_dots
        {
            self.spellings.insert(format!("{host}{}", normal.text()), route.to_owned());
        }
    }

    /// Returns whether the path can decide which route a request for this host gets.
    pub fn divides(&self, host: &str) -> bool {
        let bare = host.trim_end_matches('.').to_ascii_lowercase();
        let mut names = wildcard_of(&bare).into_iter().chain([host.to_ascii_lowercase()]);
        self.divided_hosts.contains(ANY_HOST)
            || names.any(|name| self.divided_hosts.contains(&name))
    }

    /// Like [`RouteTable::find`], for a path as a client has spelled it.
    pub fn find_raw(&self, host: &str, path: &str, audience: Audience) -> Option<Matched<'_>> {
        let normal = (!is_clean(path)).then(|| NormalPath::new(path)).and_then(Result::ok);
        self.find(host, normal.map(|path| path.text()).as_deref().unwrap_or(path), audience)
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

    /// Returns whether an HTTP or TLS route has exactly this host.
    fn names(&self, host: &str) -> bool {
        self.hosts.contains(host)
            || self.has_tls_routes && self.rules.contains_key(&format!("tls:{host}"))
    }

    /// Returns whether a route has this host, or the wildcard above it. The route `*` names none.
    pub fn knows_host(&self, host: &str) -> bool {
        host != ANY_HOST && (self.names(host) || self.wildcard_for(host).is_some())
    }

    /// Returns the wildcard that matches a host, if a route has it.
    fn wildcard_for(&self, host: &str) -> Option<String> {
        self.has_wildcards.then(|| wildcard_of(host)).flatten().filter(|one| self.names(one))
    }

    /// Returns whether a rule for `wildcard` may get a host: it has no route, and is no other team's.
    fn is_free(&self, host: &str, wildcard: &str, rule: &Rule) -> bool {
        host.len() <= HOST_MAX
            && !self.names(host)
            && self.grants.admits(wildcard, &rule.target.service, host)
    }

    /// Returns the routed or granted hosts that do not belong to the services of the wildcard above them.
    pub fn foreign_hosts(&self) -> BTreeSet<String> {
        let mut services = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (route, rule) in &self.rules {
            services.entry(host_of(route)).or_default().insert(&rule.target.service);
        }
        let is_own = |host: &str| -> Option<bool> {
            let wildcard = wildcard_of(host)?;
            let owners = services.get(wildcard.as_str())?;
            Some(match services.get(host) {
                Some(routed) => routed.is_subset(owners) && self.find_tls(host).is_none(),
                None => owners.iter().any(|one| self.grants.admits(&wildcard, one, host)),
            })
        };
        let hosts = services.keys().copied().chain(self.grants.hosts.keys().map(String::as_str));
        hosts.filter(|&host| is_own(host) != Some(true)).map(str::to_owned).collect()
    }

    /// Returns the host that a route's probes ask for.
    pub fn probe_host(&self, route: &str) -> String {
        let host = route.split('/').next().unwrap_or_default();
        let Some(domain) = host.strip_prefix("*.") else { return host.to_owned() };
        // Any other host would get only the redirect.
        let main = self.rules.get(route).and_then(|rule| rule.target.options.redirect_to.clone());
        main.filter(|main| wildcard_of(main).as_deref() == Some(host) && !self.names(main))
            .unwrap_or_else(|| format!("{PROBE_LABEL}.{domain}"))
    }

    /// Returns the route of a TLS connection that asks for `name`, in lower case.
    pub fn find_tls(&self, name: &str) -> Option<&Rule> {
        if self.console_host.as_deref() == Some(name) {
            return None;
        }
        self.rules.get(&format!("tls:{name}")).or_else(|| {
            let wildcard = self.wildcard_for(name).unwrap_or_else(|| ANY_HOST.to_owned());
            self.rules
                .get(&format!("tls:{wildcard}"))
                .filter(|rule| self.is_free(name, &wildcard, rule))
        })
    }

    pub fn find_tcp(&self, port: u16) -> Option<&Rule> {
        self.rules.get(&format!("tcp:{port}"))
    }

    /// Returns the route of a normal path. An exact host beats `*.DOMAIN`, which beats `*`; then the longest path wins.
    pub fn find(&self, host: &str, path: &str, audience: Audience) -> Option<Matched<'_>> {
        if self.rules.is_empty() {
            return None;
        }
        self.longest_match(host, path).or_else(|| {
            self.find_wildcard(&host.trim_end_matches('.').to_ascii_lowercase(), path, audience)
        })
    }

    fn find_wildcard(&self, host: &str, path: &str, audience: Audience) -> Option<Matched<'_>> {
        let wildcard = self.wildcard_for(host);
        if let Some(wildcard) = &wildcard
            && let Some(found) = self.longest_match(wildcard, path)
            && self.is_free(host, wildcard, found.rule)
        {
            return Some(found);
        }
        let found = self.longest_match(ANY_HOST, path)?;
        let RouteTarget { service, options, .. } = &found.rule.target;
        let applies = if options.is_default {
            audience == Audience::Public
                && wildcard.is_none()
                && self.is_free(host, ANY_HOST, found.rule)
        } else {
            // An administrator's route such as `*/status` is meant for everybody's hosts.
            !self.grants.is_default_of_team(service)
                || host.len() <= HOST_MAX && self.grants.admits(ANY_HOST, service, host)
        };
        applies.then_some(found)
    }

    fn longest_match(&self, host: &str, path: &str) -> Option<Matched<'_>> {
        let mut end = path.trim_end_matches('/').len();
        let mut pattern = [host, &path[..end]].concat();
        pattern[..host.len()].make_ascii_lowercase();
        loop {
            pattern.truncate(host.len() + end);
            if let Some(rule) =
                self.rules.get(&pattern).filter(|rule| !rule.target.options.passthrough)
            {
                let prefix = if rule.target.strip { end } else { 0 };
                return Some(Matched { pattern, rule, prefix });
            }
            if let Some(name) = self.spellings.get(&pattern)
                && let Some(rule) = self.rules.get(name)
            {
                let prefix = if rule.target.strip { end } else { 0 };
                return Some(Matched { pattern: name.clone(), rule, prefix });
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
            ("*.Example.com/a", "synod/route/*.example.com/a"),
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
            "*.com",
            "a.*.com",
            "*.*.example.com",
            "*a.example.com",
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
    fn wildcards_leave_out_the_hosts_of_others() {
        let set = [
            ("*", r#"{"service":"default","options":{"is_default":true}}"#),
            ("tls:*", r#"{"service":"default","options":{"passthrough":true}}"#),
            ("*.a.test", r#"{"service":"shop"}"#),
            ("console.a.test", r#"{"console":true}"#),
            ("routed.a.test/x", r#"{"service":"blog"}"#),
        ];
        let set = set.map(|(pattern, value)| (format!("{ROUTES}{pattern}"), value));
        let (mut rules, _) =
            RouteTable::parse(set.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes(), 1)));
        let grants = r#"{"hosts":{"own.a.test":["shop"],"granted.a.test":[],"*.b.test":[]}}"#;
        rules.grants = serde_json::from_str(grants).unwrap();
        for (host, service) in [
            ("x.a.test", Some("shop")),
            ("own.a.test", Some("shop")),
            ("a.test", Some("default")),
            ("x.y.a.test", Some("default")),
            ("routed.a.test", None),
            ("granted.a.test", None),
            ("x.y.b.test", None),
        ] {
            for spelling in [host.to_owned(), format!("{}.", host.to_uppercase())] {
                let found = rules.find(&spelling, "/", Audience::Public);
                assert_eq!(
                    found.map(|one| one.rule.target.service.as_str()),
                    service,
                    "{spelling}"
                );
            }
            assert_eq!(rules.find_tls(host).is_some(), service == Some("default"), "{host}");
        }
        let foreign = ["x", "own", "routed", "granted"]
            .map(|label| rules.foreign_hosts().contains(&format!("{label}.a.test")));
        assert_eq!(foreign, [false, false, true, true]);
        let console = rules.console_host.as_deref().unwrap();
        assert!(rules.find_tls(console).is_none() && rules.foreign_hosts().contains(console));
        assert_eq!(rules.probe_host("*.a.test"), "synod-probe.a.test");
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
