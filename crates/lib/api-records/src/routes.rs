//! The keys and records of routes, and of their certificates.

mod front_proxy;
mod hosts;
mod options;
mod stored;

pub use front_proxy::{FRONT_PROXY, FRONT_PROXY_COPY, FrontProxy, HEALTH_PATH};
pub use hosts::{HOST_GRANTS, HostGrants, covering_grants, host_of, wildcard_of};
pub use options::{
    PAGE_BYTES_MAX, POLICIES, RouteOptions, check_changes, check_restrictions, parse_network,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
pub use stored::{ROUTE_SCHEMA, StoredRoutes, read_route};
use synod_diagnose::CERTIFICATES;
pub use synod_kv_coordination::ROUTES;

/// How often a change is checked and tried while other routes change too.
pub const CHANGE_ATTEMPTS_MAX: usize = 32;

/// Maximum length of host and path in bytes.
const PATTERN_MAX: usize = 1_024;
const HOST_MAX: usize = 253;

/// The key prefix under which a balancer claims the order of a host's certificate.
pub const CERTIFICATE_ORDERS: &str = "synod/acme/order/";

/// The header of a balancer's status page that is 1 while it serves current routes, and 0 otherwise.
pub const SERVING_HEADER: &str = "synod-serving";

/// Wildcard host.
pub const ANY_HOST: &str = "*";

/// The ports at which balancers, and the nodes and workers of `synod init`, listen.
const OWN_PORTS: [u16; 6] = [80, 443, 2378, 2379, 2380, 2382];

/// The traffic that a route matches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RouteKind<'a> {
    /// `HOST/PATH`: HTTP requests.
    Http,
    /// `tls:HOST`: the connections to the HTTPS listener that ask for this host.
    Tls(&'a str),
    /// `tcp:PORT`: the connections to this port of each public balancer.
    Tcp(u16),
}

impl RouteKind<'_> {
    pub fn of(route: &str) -> RouteKind<'_> {
        match route.split_once(':') {
            Some(("tls", host)) => RouteKind::Tls(host),
            Some(("tcp", port)) => port.parse().map_or(RouteKind::Http, RouteKind::Tcp),
            _ => RouteKind::Http,
        }
    }
}

/// A route's destination.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteTarget {
    pub service: String,
    /// Whether to strip the route's path prefix before forwarding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strip: bool,
    /// The path that probes request in place of the route's own, or [`NO_PROBE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<String>,
    #[serde(default, skip_serializing_if = "RouteOptions::is_empty")]
    pub options: RouteOptions,
}

/// A change of several routes, all or none.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteChanges {
    /// The new targets. `None` removes a route.
    pub targets: BTreeMap<String, Option<RouteTarget>>,
    /// The options from which they were derived, so that no concurrent restriction is undone.
    pub seen: BTreeMap<String, RouteOptions>,
}

impl RouteChanges {
    /// Fails if a route's stored value has other options than were seen.
    pub fn check_unchanged(&self, route: &str, stored: Option<&[u8]>) -> Result<(), String> {
        let Some(seen) = self.seen.get(route) else { return Ok(()) };

        if *seen != read_route(route, stored).known()?.unwrap_or_default().options {
            return Err(format!("the route for {route} was changed concurrently; try again"));
        }
        Ok(())
    }
}

/// The job API's request to serve a route's host with the user's own certificate.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequest {
    pub route: String,
    pub service: String,
    /// The chain and the private key. `None` deletes the host's certificate.
    pub pem: Option<String>,
    pub dry_run: bool,
}

/// The value of [`RouteTarget::probe`] that turns a route's probes off.
pub const NO_PROBE: &str = "off";

impl RouteTarget {
    /// Checks that a balancer would obey all settings, as the target of `route`.
    pub fn validate(&self, route: &str) -> Result<(), String> {
        let has_path = self.strip || self.probe.as_ref().is_some_and(|path| path != NO_PROBE);
        if has_path && RouteKind::of(route) != RouteKind::Http {
            return Err(format!("route {route} passes connections through, so it has no paths"));
        }
        self.options.validate(route)
    }

    /// Returns the path that the probes of `route` request, if it has any. That of a TLS or TCP route
    /// sends no request.
    pub fn probe_path<'a>(&'a self, route: &'a str) -> Option<&'a str> {
        let path = route.find('/').map_or("/", |slash| &route[slash..]);
        let path = self.probe.as_deref().unwrap_or(path);
        let is_open = self.options.maintenance_s.is_none();
        (is_open && path.starts_with('/')).then_some(path)
    }
}

/// Stands for the route's revision in the access log, if the request's path has named the service.
pub const NO_ROUTE_REVISION: i64 = 0;

/// Returns the key of a route of any [`RouteKind`], or an error message.
pub fn route_key(pattern: &str) -> Result<String, String> {
    let key = match RouteKind::of(pattern) {
        RouteKind::Http => http_route_key(pattern)?,
        RouteKind::Tls(host) if !host.contains(['/', ':']) => {
            return Ok(format!("{ROUTES}tls:{}", &http_route_key(host)?[ROUTES.len()..]));
        }
        RouteKind::Tls(_) => {
            return Err(format!("{pattern:?}: expected tls:HOST, without a port or a path"));
        }
        RouteKind::Tcp(port) if port == 0 || OWN_PORTS.contains(&port) => {
            return Err(format!("port {port} is reserved for Synod; choose another port"));
        }
        RouteKind::Tcp(port) => return Ok(format!("{ROUTES}tcp:{port}")),
    };
    match key[ROUTES.len()..].split_once(':') {
        Some(("tls" | "tcp", _)) => Err(format!("{pattern:?}: expected tls:HOST or tcp:PORT")),
        _ => Ok(key),
    }
}

/// Returns the key of the route for `HOST/PATH`, or an error message. `*` matches all hosts. Any
/// port is dropped, since lookups ignore ports.
fn http_route_key(pattern: &str) -> Result<String, String> {
    let (host, path) = pattern.split_once('/').map_or((pattern, ""), |(host, path)| (host, path));
    if pattern.contains("://") {
        return Err(format!("{pattern:?} is a URL; expected HOST/PATH"));
    }
    let host = without_port(host);
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
    let is_domain = |name: &&str| name.contains('.') && !name.split('.').any(str::is_empty);
    let name = host.strip_prefix("*.").filter(is_domain).unwrap_or(host);
    if host != ANY_HOST && (name.is_empty() || !name.chars().all(is_host_char)) {
        return Err(format!(
            "{pattern:?} does not begin with a host name, a wildcard such as *.example.com, or * (any host); expected HOST/PATH"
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

/// Returns the key of the record for a route's host, or why no CA would certify that host.
pub fn certificate_key(route: &str) -> Result<String, String> {
    let host = without_port(route.split('/').next().unwrap_or_default()).to_ascii_lowercase();
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    let is_address = host.parse::<std::net::IpAddr>().is_ok();
    let name = host.strip_prefix("*.").unwrap_or(&host);
    if host.len() > HOST_MAX || !name.contains('.') || !name.split('.').all(is_label) || is_address
    {
        return Err(format!(
            "cannot get a certificate for {host:?}: expected a domain name such as shop.example.com"
        ));
    }
    Ok(format!("{CERTIFICATES}{host}"))
}

/// Returns the name of the cluster's file with a host's certificate and private key. No
/// application's name begins with a dot, so no application's role covers it.
pub fn certificate_file(host: &str) -> String {
    format!(".acme/certificate/{host}")
}
