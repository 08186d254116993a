//! The options of a route.
//!
//! **Invariant**: a balancer that does not know one of them cannot read the route, and so does not serve it.

use super::{ANY_HOST, RouteKind, RouteTarget, host_of};
use crate::availability::Objective;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Not, RangeInclusive};
use std::time::Duration;

const TIMEOUT_MS_MAX: u64 = 24 * 3_600_000;
/// Maximum users, and maximum networks, of a route.
const ENTRIES_MAX: usize = 100;
/// Maximum bytes of a user's name or a host name.
const NAME_MAX: usize = 253;
/// The costs of bcrypt that a balancer spends on a password. The highest takes about a second.
const COSTS: RangeInclusive<u8> = 4..=14;
const RATE_MAX: u32 = 1_000_000;
/// Maximum bytes of the names and values of a route's response headers.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// The headers that describe a connection or a body's bytes, and one that would replace a site's cookies.
const RESERVED_HEADERS: [&str; 11] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-range",
    "keep-alive",
    "proxy-connection",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Maximum size of a page. Each route and each release has its own copy.
pub const PAGE_BYTES_MAX: usize = 32 << 10;

/// The names of the balancing policies.
pub const POLICIES: [&str; 5] = ["least", "round_robin", "random", "peak_ewma", "hash"];

/// How a route differs from a plain one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouteOptions {
    /// Marks a TLS or TCP route.
    #[serde(skip_serializing_if = "Not::not")]
    pub passthrough: bool,
    /// Marks the route `*` of the default application. It gets no host that another route names, and the
    /// internal listener ignores it.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_default: bool,
    /// Keeps its requests out of the access log.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_access_log: bool,
    /// How long an instance may take to begin its response, or pause within it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The host to which the requests for any other host are redirected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect_to: Option<String>,
    /// The addresses and CIDR blocks of the only clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// The only users, each as `NAME:HASH` with a hash of bcrypt.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub basic_auth: Vec<String>,
    /// The only paths that need a password, each with all below it. Without any, all paths do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub basic_auth_paths: Vec<String>,
    /// The maximum bytes of a request's body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body: Option<u64>,
    /// The headers that replace those of a response, by lowercase name. An empty value removes one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub response_headers: BTreeMap<String, String>,
    /// The requests that each client may make, such as `100/m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<String>,
    /// Whether responses are compressed for the clients that accept it.
    #[serde(skip_serializing_if = "Not::not")]
    pub compress: bool,
    /// The balancing policy, in place of the balancer's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// What keeps a client with one instance: `cookie`, `address`, `cookie:NAME` or `header:NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sticky: Option<String>,
    /// Set during maintenance, to the seconds after which clients should try again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance_s: Option<u64>,
    /// The addresses and CIDR blocks of the clients that are served during maintenance.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub maintenance_allow: Vec<String>,
    /// The HTML that visitors get during maintenance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance_page: Option<String>,
    /// The HTML of the balancer's own responses with the status 502, 503 or 504.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_page: Option<String>,
    /// The share of requests that must succeed, such as `99.9%` or `99% within 300ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objective: Option<String>,
}

/// Returns the address and the prefix length of an address or a CIDR block.
pub fn parse_network(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
    let address = address.parse::<IpAddr>().ok()?.to_canonical();
    let bits = if address.is_ipv4() { 32 } else { 128 };
    Some((address, length.map_or(Ok(bits), str::parse).ok().filter(|length| *length <= bits)?))
}

fn is_user(entry: &str) -> bool {
    let Some((name, hash)) = entry.split_once(':') else { return false };
    let ["", "2a" | "2b" | "2y", cost, digest] = Vec::from_iter(hash.split('$'))[..] else {
        return false;
    };
    (1..=NAME_MAX).contains(&name.len())
        && !name.contains(char::is_control)
        && cost.len() == 2
        && cost.parse::<u8>().is_ok_and(|cost| COSTS.contains(&cost))
        && digest.len() == 53
        && digest.chars().all(|c| c.is_ascii_alphanumeric() || "./".contains(c))
}

/// Returns whether a path is plain. A pattern or an encoding would match nothing, and so protect nothing.
fn is_plain_path(path: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~@+,=:".contains(c);
    let is_dots = |segment: &str| !segment.is_empty() && segment.bytes().all(|b| b == b'.');

    path.starts_with('/')
        && path.len() <= NAME_MAX
        && path.chars().all(is_plain)
        && !path.split('/').any(is_dots)
}

fn check_headers(headers: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, value) in headers {
        let is_name_char = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_');
        if name.is_empty() || !name.chars().all(is_name_char) {
            return Err(format!("{name:?}: expected the name of a header, in lower case"));
        }
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(format!("a route cannot change the header {name}"));
        }
        if !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) || value.trim() != value {
            return Err(format!("the header {name}: expected one line of printable ASCII"));
        }
    }

    let bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > HEADER_BYTES_MAX || headers.len() > ENTRIES_MAX {
        return Err(format!(
            "it can have at most {ENTRIES_MAX} response headers, with {} KiB in all",
            HEADER_BYTES_MAX >> 10
        ));
    }
    Ok(())
}

fn is_affinity(text: &str) -> bool {
    match text.split_once(':') {
        Some(("cookie" | "header", name)) => is_host(name),
        _ => matches!(text, "cookie" | "address"),
    }
}

fn is_host(text: &str) -> bool {
    (1..=NAME_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

/// Checks that no route of the same host, or of any host, leads around the users or addresses of one of a
/// service's routes. A server may take `//admin` or `/open/../admin` for `/admin`.
pub fn check_restrictions(
    routes: &BTreeMap<String, RouteTarget>,
    service: &str,
) -> Result<(), String> {
    let own = Vec::from_iter(routes.iter().filter(|(_, to)| to.service == service));
    let overlaps = |open: &str, restricted: &str| {
        // A TLS connection can carry requests for any host.
        matches!(RouteKind::of(open), RouteKind::Tls(_))
            || host_of(open) == ANY_HOST
            || open.split('/').next() == restricted.split('/').next()
    };
    for (restricted, RouteTarget { options, .. }) in
        own.iter().filter(|(_, to)| !to.options.passthrough)
    {
        let is_laxer = |other: &RouteOptions| {
            !options.allow.is_empty() && other.allow != options.allow
                || !options.basic_auth.is_empty() && other.basic_auth != options.basic_auth
                || !options.basic_auth.is_empty()
                    && other.basic_auth_paths != options.basic_auth_paths
        };
        if let Some((open, _)) =
            own.iter().find(|(open, to)| is_laxer(&to.options) && overlaps(open, restricted))
        {
            return Err(format!(
                "the route {open} would reach {service} without the users or addresses that {restricted} requires: give both the same (by hand, with --all-paths), or remove one of them"
            ));
        }
    }
    Ok(())
}

/// Checks that a route's redirect does not lead back. Browsers remember a
/// permanent redirect, so a mistake would outlast its correction.
fn check_redirect(routes: &BTreeMap<String, RouteTarget>, route: &str) -> Result<(), String> {
    let redirect_of =
        |route: &str| Some(routes.get(route)?.options.redirect_to.as_ref()?.to_ascii_lowercase());
    let Some(main) = redirect_of(route) else { return Ok(()) };
    let own = host_of(route);
    if main != own && redirect_of(&main).is_some_and(|back| back == own) {
        return Err(format!("route {route} redirects to {main}, which redirects back"));
    }
    Ok(())
}

/// Applies changes to the routes, where `None` removes one, and checks that the result fits together.
pub fn check_changes(
    mut routes: BTreeMap<String, RouteTarget>,
    changes: &BTreeMap<String, Option<RouteTarget>>,
) -> Result<(), String> {
    let mut redirected = Vec::new();
    for (route, target) in changes {
        let old = routes.remove(route).unwrap_or_default();
        if let Some(target) = target {
            redirected
                .extend((old.options.redirect_to != target.options.redirect_to).then_some(route));
            routes.insert(route.clone(), target.clone());
        }
    }
    redirected.into_iter().try_for_each(|route| check_redirect(&routes, route))?;
    let services = BTreeSet::from_iter(changes.values().flatten().map(|target| &target.service));
    services.into_iter().try_for_each(|service| check_restrictions(&routes, service))
}

impl RouteOptions {
    /// Returns the pages that are set.
    pub fn pages(&self) -> impl Iterator<Item = &String> {
        self.maintenance_page.iter().chain(&self.error_page)
    }

    pub fn is_empty(&self) -> bool {
        *self == RouteOptions::default()
    }

    /// Checks the values, and that they apply to the route's kind.
    pub fn validate(&self, route: &str) -> Result<(), String> {
        if self.passthrough == (RouteKind::of(route) == RouteKind::Http) {
            return Err(format!(
                "route {route}: expected HOST/PATH for requests, and tls:HOST or tcp:PORT for connections"
            ));
        }
        let needs_http = self.redirect_to.is_some()
            || self.rate_limit.is_some()
            || !self.basic_auth.is_empty()
            || self.compress
            || self.max_body.is_some()
            || !self.response_headers.is_empty()
            || self.policy.is_some()
            || self.sticky.is_some()
            || self.objective.is_some()
            || self.pages().next().is_some();
        let lists =
            [&self.allow, &self.basic_auth, &self.basic_auth_paths, &self.maintenance_allow];
        let mut networks = self.allow.iter().chain(&self.maintenance_allow);

        let problem: String = if self.passthrough && needs_http {
            "it passes connections through, so only a timeout and allowed addresses apply".into()
        } else if self.timeout_ms.is_some_and(|ms| !(1..=TIMEOUT_MS_MAX).contains(&ms)) {
            "the timeout must be above 0, and at most 24h".into()
        } else if lists.iter().any(|list| list.len() > ENTRIES_MAX) {
            format!("a list of users, networks or paths can have at most {ENTRIES_MAX} entries")
        } else if let Some(bad) = networks.find(|text| parse_network(text).is_none()) {
            format!("{bad:?}: expected an IP address, or a CIDR block such as 10.0.0.0/8")
        } else if !self.basic_auth.iter().all(|entry| is_user(entry)) {
            // The entry may be a password.
            format!(
                "expected each user as `htpasswd -nB NAME` prints it, with a cost of at most {}. In a Compose file, write each $ as $$",
                COSTS.end()
            )
        } else if self.basic_auth.is_empty() && !self.basic_auth_paths.is_empty() {
            "the paths that need a password also need users: add `basic_auth`".into()
        } else if let Some(bad) = self.basic_auth_paths.iter().find(|path| !is_plain_path(path)) {
            format!("{bad:?}: expected a plain path such as /admin, which covers all below it")
        } else if self.max_body == Some(0) {
            "the limit on bodies must be above 0".into()
        } else if let Err(problem) = check_headers(&self.response_headers) {
            problem
        } else if self.pages().any(|page| !(1..=PAGE_BYTES_MAX).contains(&page.len())) {
            format!("a page cannot be empty, or larger than {} KiB", PAGE_BYTES_MAX >> 10)
        } else if self.rate_limit.is_some() && self.rate().is_none() {
            "expected a rate limit such as 10/s, 100/m or 1000/h".into()
        } else if let Some(Err(problem)) = self.objective.as_deref().map(Objective::parse) {
            problem
        } else if self.policy.as_deref().is_some_and(|name| !POLICIES.contains(&name)) {
            format!("expected one of these policies: {}", POLICIES.join(", "))
        } else if self.sticky.as_deref().is_some_and(|text| !is_affinity(text)) {
            "expected sticky sessions by cookie, address, cookie:NAME or header:NAME".into()
        } else if self.sticky.is_some() && self.policy.as_deref().is_some_and(|name| name != "hash")
        {
            "sticky sessions use the policy hash: remove the policy".into()
        } else if self.redirect_to.as_deref().is_some_and(|host| !is_host(host)) {
            "expected a host name to redirect to, without a scheme, a port or a path".into()
        } else {
            return Ok(());
        };
        Err(format!("route {route}: {problem}"))
    }

    /// Returns each user's name and hash.
    pub fn users(&self) -> impl Iterator<Item = (&str, &str)> {
        self.basic_auth.iter().filter_map(|entry| entry.split_once(':'))
    }

    /// Returns the requests that a client may make, and their period.
    pub fn rate(&self) -> Option<(u32, Duration)> {
        let (count, unit) = self.rate_limit.as_ref()?.split_once('/')?;
        let (_, seconds) =
            [("s", 1), ("m", 60), ("h", 3_600)].into_iter().find(|one| one.0 == unit)?;
        let count = count.parse::<u32>().ok().filter(|count| (1..=RATE_MAX).contains(count))?;
        Some((count, Duration::from_secs(seconds)))
    }

    /// Describes each option that is set, without the hashes.
    pub fn describe(&self) -> Vec<String> {
        let users = Vec::from_iter(self.users().map(|(name, _)| name));
        let headers = Vec::from_iter(self.response_headers.keys().map(String::as_str));
        let listed = |label: &str, list: &[String]| {
            (!list.is_empty()).then(|| format!("{label} {}", list.join(" ")))
        };

        let notes = [
            self.maintenance_s.map(|_| "in maintenance".to_owned()),
            self.passthrough.then(|| "connections are passed through".to_owned()),
            self.is_default.then(|| "the default application".to_owned()),
            self.no_access_log.then(|| "no access log".to_owned()),
            self.timeout_ms.map(|ms| format!("timeout: {:?}", Duration::from_millis(ms))),
            self.redirect_to.as_ref().map(|host| format!("redirects to {host}")),
            listed("only from", &self.allow),
            (!users.is_empty()).then(|| format!("only for {}", users.join(" "))),
            listed("a password only at", &self.basic_auth_paths),
            listed("past maintenance from", &self.maintenance_allow),
            self.max_body.map(|bytes| format!("bodies of at most {bytes} bytes")),
            (!headers.is_empty()).then(|| format!("response headers: {}", headers.join(" "))),
            self.rate_limit.as_ref().map(|rate| format!("rate limit: {rate}")),
            self.compress.then(|| "compressed".to_owned()),
            self.policy.as_ref().map(|name| format!("policy: {name}")),
            self.sticky.as_ref().map(|source| format!("sticky by {source}")),
            self.maintenance_page.as_ref().map(|_| "own maintenance page".to_owned()),
            self.error_page.as_ref().map(|_| "own error page".to_owned()),
            self.objective.as_ref().map(|objective| format!("objective: {objective}")),
        ];
        notes.into_iter().flatten().collect()
    }
}
