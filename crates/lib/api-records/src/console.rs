//! The console's host name: its records, its API, and the requests that it takes.
//!
//! The host has a route with the value [`ROUTE_VALUE`]. The public DNS and wildcard routes therefore treat it
//! as any routed host, and a balancer learns of it together with the other routes.

use crate::routes::{certificate_key, host_of, wildcard_of};
use serde::{Deserialize, Serialize};
pub use synod_kv_coordination::CONSOLE_ROUTE as ROUTE_VALUE;

/// The key of the host name. No client can write below the keyring.
pub const HOST_KEY: &str = "synod/keyring/console/host";
/// The key prefix of each [`BalancerReport`]. The name of the balancer's presence follows.
pub const REPORTS: &str = "synod/acme/dns/console/";

/// The paths of a node's API.
pub const STATUS_PATH: &str = "/synod/console";
pub const HOST_PATH: &str = "/synod/console/host";
pub const LINK_PATH: &str = "/synod/console/link";
pub const END_PATH: &str = "/synod/console/end";
pub const LOGIN_PATH: &str = "/synod/login";
/// The state of the node that serves the console.
pub const NODE_PATH: &str = "/synod/console/node";
/// This path exists only on the host.
pub const SIGN_IN_PATH: &str = "/synod/console/sign-in";
/// A balancer puts this before a visitor's path.
pub const GATEWAY_PATH: &str = "/synod/console/gateway";

/// The header in which a balancer sends the [`Visitor`], as JSON.
pub const VISITOR_HEADER: &str = "synod-visitor";
/// The header with the status for the visitor. A response without it is the node's refusal of the balancer.
pub const STATUS_HEADER: &str = "synod-status";
/// The prefix makes browsers refuse a cookie of this name that a sibling host sets for the whole domain.
pub const COOKIE: &str = "__Host-synod-console";

pub const REQUEST_BYTES_MAX: usize = 128 << 10;
pub const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The kinds of requests that the host takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    /// A file that is the same in every cluster.
    File,
    SignIn,
    Read,
    Change,
}

/// In these lists, `*` stands for one segment of a path.
const FILES: &[&str] = &["/console", "/console/", "/console/*", "/console/dashboards/*"];
const READS: &[&str] = &[
    STATUS_PATH,
    LOGIN_PATH,
    NODE_PATH,
    "/api/v1/alerts",
    "/api/v1/label/*/values",
    "/api/v1/labels",
    "/api/v1/query",
    "/api/v1/query_range",
    "/api/v1/rules",
    "/api/v1/series",
    "/api/v1/status/runtimeinfo",
    "/synod/applications",
    "/synod/applications/*",
    "/synod/changes",
    "/synod/checks",
    "/synod/consul",
    "/synod/diagnosis",
    "/synod/error-records",
    "/synod/event/query",
    "/synod/incident-records",
    "/synod/incidents",
    "/synod/job/errors",
    "/synod/job/lines",
    "/synod/jobs",
    "/synod/monitor/availability",
    "/synod/monitor/document",
    "/synod/monitor/documents",
    "/synod/monitor/history",
    "/synod/monitor/nodes",
    "/synod/node/events",
    "/synod/node/log",
    "/synod/notify",
    "/synod/objects",
    "/synod/problems",
    "/synod/rights",
    "/synod/services",
    "/synod/silences",
    "/synod/usage",
    "/synod/what-if",
    "/synod/zookeeper",
];
/// The one read that can return the cluster's own secrets.
pub const RANGE_PATH: &str = "/v3/kv/range";
const POSTED_READS: &[&str] = &[
    RANGE_PATH,
    "/synod/v1/cell/list",
    "/synod/v1/job/history",
    "/synod/v1/job/operations",
    "/synod/v1/lock/describe",
    "/synod/v1/session/list",
];
const CHANGES: &[&str] = &[
    END_PATH,
    "/synod/action/*",
    "/synod/action/plan/*",
    "/synod/monitor/change",
    "/synod/silences/add",
    "/synod/silences/remove",
];

fn matches(pattern: &str, path: &str) -> bool {
    let Some((start, end)) = pattern.split_once('*') else { return pattern == path };
    path.strip_prefix(start).and_then(|rest| rest.strip_suffix(end)).is_some_and(|segment| {
        segment.starts_with(|c: char| c != '.')
            && segment.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    })
}

impl RequestKind {
    /// Returns `None` for a request that the host does not take.
    pub fn of(method: &str, path: &str) -> Option<RequestKind> {
        let is_in = |list: &[&str]| list.iter().any(|pattern| matches(pattern, path));
        match method {
            "GET" if is_in(FILES) => Some(RequestKind::File),
            "GET" if is_in(READS) => Some(RequestKind::Read),
            "POST" if is_in(POSTED_READS) => Some(RequestKind::Read),
            "POST" if is_in(CHANGES) => Some(RequestKind::Change),
            "POST" if path == SIGN_IN_PATH => Some(RequestKind::SignIn),
            _ => None,
        }
    }
}

/// All that a node learns from a visitor's connection and headers.
#[derive(Serialize, Deserialize)]
pub struct Visitor {
    pub host: String,
    pub address: std::net::IpAddr,
    pub agent: String,
    /// The value of [`COOKIE`].
    pub cookie: Option<String>,
    pub origin: Option<String>,
    /// The value of `Sec-Fetch-Site`.
    pub site: Option<String>,
    /// Whether the request has the header `synod-console`.
    pub is_marked: bool,
}

impl Visitor {
    /// Returns whether the console's own page has sent the request. A sibling host is the same site, so
    /// the cookie's `SameSite` does not stop it.
    pub fn is_own_page(&self) -> bool {
        // Under `no-referrer`, some browsers hide even the page's own origin.
        let origin = self.origin.as_deref().filter(|one| *one != "null" || self.site.is_none());
        self.is_marked
            && self.site.as_deref().is_none_or(|site| site == "same-origin")
            && origin.is_none_or(|one| one.strip_prefix("https://") == Some(self.host.as_str()))
    }
}

/// Returns the address of the console on a host.
pub fn url(host: &str) -> String {
    format!("https://{host}/console")
}

/// Returns a host name in lower case, or why the console cannot have it.
pub fn parse_host(text: &str) -> Result<String, String> {
    match !text.contains(['*', '/', ':']) && certificate_key(text).is_ok() {
        true => Ok(text.to_ascii_lowercase()),
        false => Err("expected a host name such as console.example.com, without a port".into()),
    }
}

/// Fails if a route could get the visitors of the console's `host`. An HTTP wildcard leaves that host out.
/// But behind a TLS wildcard, a service has a certificate for it, and browsers would reuse its connections.
pub fn check_route(host: &str, route: &str) -> Result<(), String> {
    let named = host_of(route).trim_end_matches('.');
    let is_above = route.starts_with("tls:") && wildcard_of(host).as_deref() == Some(named);
    match named.eq_ignore_ascii_case(host) || is_above {
        true => Err(format!("the route {route} and the console cannot share the host {host}")),
        false => Ok(()),
    }
}

/// The response of [`STATUS_PATH`].
#[derive(Serialize, Deserialize)]
pub struct Status {
    pub host: Option<String>,
    /// The caller's sessions and unused links. The role `root` sees everybody's.
    pub sessions: Vec<SessionInfo>,
}

/// A session, or a link that has not been used. Times are in Unix ms.
#[derive(Serialize, Deserialize, Clone, Default)]
pub struct SessionInfo {
    pub id: String,
    pub user: String,
    pub is_link: bool,
    pub created_ms: u64,
    pub expires_ms: u64,
    /// The address and the `User-Agent` with which it began.
    pub address: String,
    pub agent: String,
}

/// The request to [`LINK_PATH`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkRequest {
    /// The time from now until the session ends.
    pub ttl_s: u64,
}

/// Its response.
#[derive(Serialize, Deserialize)]
pub struct Link {
    pub url: String,
    pub user: String,
    pub expires_ms: u64,
    pub session_expires_ms: u64,
}

/// A balancer's last attempt to serve the console.
#[derive(Serialize, Deserialize, PartialEq, Eq)]
pub struct BalancerReport {
    pub host: String,
    pub problem: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_takes_only_the_requests_of_the_console() {
        assert_eq!(RequestKind::of("GET", "/console/api.js"), Some(RequestKind::File));
        assert_eq!(RequestKind::of("GET", "/api/v1/label/job/values"), Some(RequestKind::Read));
        assert_eq!(RequestKind::of("POST", "/synod/action/stop"), Some(RequestKind::Change));
        assert_eq!(RequestKind::of("POST", "/synod/action/plan/revert"), Some(RequestKind::Change));
        assert_eq!(RequestKind::of("GET", "/synod/action/stop"), None);
        let others = "/v3/kv/txn /v3/auth/authenticate /etcdserverpb.KV/Range /synod/job/exec \
            /synod/objects/key /console/.. /console/%2e%2e /console/../metrics //synod/jobs";
        for path in others.split(' ').chain([LINK_PATH, HOST_PATH, GATEWAY_PATH]) {
            for method in ["GET", "POST", "OPTIONS"] {
                assert_eq!(RequestKind::of(method, path), None, "{method} {path}");
            }
        }
    }

    #[test]
    fn sibling_host_is_not_the_own_page() {
        for (origin, site, is_marked, is_own) in [
            (Some("https://c.a.test"), Some("same-origin"), true, true),
            (None, None, true, true),
            (None, Some("same-origin"), false, false),
            (None, Some("same-site"), true, false),
            (Some("https://shop.a.test"), None, true, false),
            (Some("https://c.a.test:8443"), None, true, false),
            (Some("null"), None, true, false),
            (Some("null"), Some("same-origin"), true, true),
        ] {
            let visitor = Visitor {
                host: "c.a.test".into(),
                address: std::net::Ipv4Addr::LOCALHOST.into(),
                agent: String::new(),
                cookie: None,
                origin: origin.map(str::to_owned),
                site: site.map(str::to_owned),
                is_marked,
            };
            assert_eq!(visitor.is_own_page(), is_own, "{origin:?} {site:?}");
        }
    }

    #[test]
    fn no_route_shares_the_host() {
        for route in ["c.a.test", "c.a.test/x", "c.a.test.", "tls:c.a.test", "tls:*.a.test"] {
            assert!(check_route("c.a.test", route).is_err(), "{route}");
        }
        for route in ["a.test", "x.c.a.test", "*.a.test", "*", "tcp:25"] {
            assert!(check_route("c.a.test", route).is_ok(), "{route}");
        }
        assert_eq!(parse_host("C.a.test").as_deref(), Ok("c.a.test"));
        for text in ["", "*.a.test", "a.test/x", "a.test:443", "192.0.2.1", "localhost"] {
            assert!(parse_host(text).is_err(), "{text}");
        }
    }
}
