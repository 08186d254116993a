//! Maps a request to a service by host name or path.

use std::collections::BTreeMap;

/// Suffix of host names that select a service.
const SUFFIX: &str = ".service.synod";

/// The routing result for a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RouteMatch {
    pub service: String,
    /// Length of the path prefix that selected the service: `/web` in `/web/index.html`.
    pub prefix: usize,
}

/// Finds the service by host (`web` or `web.service.synod`), or else by the first path segment.
/// `Err` holds the name that the request seems to ask for, if any. `capitalized` maps lowercase
/// names to service names with capitals.
pub(crate) fn route(
    host: Option<&str>,
    path: &str,
    exists: impl Fn(&str) -> bool,
    capitalized: &BTreeMap<String, String>,
) -> Result<RouteMatch, Option<String>> {
    let host = host.map(without_port).unwrap_or_default();
    let host = host.strip_suffix('.').unwrap_or(host);
    let by_host = |name: &str| {
        let exact = exists(name).then(|| name.to_owned());
        // Host names are case-insensitive.
        let service = exact.or_else(|| {
            let lowercase = name.to_ascii_lowercase();
            if exists(&lowercase) { Some(lowercase) } else { capitalized.get(&lowercase).cloned() }
        });
        service.map(|service| RouteMatch { service, prefix: 0 })
    };
    let suffix_start = host.len().saturating_sub(SUFFIX.len());
    if let (Some(name), Some(end)) = (host.get(..suffix_start), host.get(suffix_start..))
        && end.eq_ignore_ascii_case(SUFFIX)
    {
        return by_host(name).ok_or_else(|| Some(name.to_owned()));
    }
    if let Some(route) = by_host(host) {
        return Ok(route);
    }
    let first = path.strip_prefix('/').unwrap_or_default().split('/').next().unwrap_or_default();
    if exists(first) {
        return Ok(RouteMatch { service: first.to_owned(), prefix: first.len() + 1 });
    }
    Err(Some(first.to_owned()).filter(|first| !first.is_empty()))
}

/// Strips the port from a host such as `[::1]:80` or `a:80`. An IPv6 address has a port only after
/// brackets.
pub(crate) fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, _)) if name.contains(':') && !name.ends_with(']') => host,
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(host: &str, path: &str) -> Result<(String, usize), Option<String>> {
        let exists = |name: &str| ["web", "api.example.com", "Shop"].contains(&name);
        let capitalized = [("shop".to_owned(), "Shop".to_owned())].into();
        route(Some(host).filter(|h| !h.is_empty()), path, exists, &capitalized)
            .map(|r| (r.service, r.prefix))
    }

    #[test]
    fn an_ipv6_address_has_a_port_only_after_brackets() {
        let hosts = ["::1", "fe80::1:80", "[::1]", "[::1]:80", "a:80", "a"];
        assert_eq!(hosts.map(without_port), ["::1", "fe80::1:80", "[::1]", "[::1]", "a", "a"]);
    }

    #[test]
    fn host_takes_precedence_over_path() {
        let web = |prefix| Ok(("web".to_owned(), prefix));
        for host in ["web", "web:8080", "WEB", "web.service.synod", "Web.Service.Synod.:80"] {
            assert_eq!(find(host, "/web/x"), web(0), "{host}");
        }
        assert_eq!(find("api.example.com", "/"), Ok(("api.example.com".into(), 0)));
        for host in ["localhost:8080", "127.0.0.1", "[::1]:8080", "", "é"] {
            assert_eq!(find(host, "/web/x?y"), web(4), "{host}");
            assert_eq!(find(host, "/web"), web(4), "{host}");
        }
        assert_eq!(find("x", "/Shop/"), Ok(("Shop".into(), 5)));
        for host in ["shop", "SHOP:80", "shop.service.synod"] {
            assert_eq!(find(host, "/"), Ok(("Shop".into(), 0)), "{host}");
        }
    }

    #[test]
    fn unmatched_request_reports_the_missing_service() {
        assert_eq!(find("x", "/"), Err(None));
        assert_eq!(find("x", "*"), Err(None));
        assert_eq!(find("x", "/webs/"), Err(Some("webs".into())));
        // The host names the service, so the path is not used for routing.
        assert_eq!(find("cart.service.synod", "/web"), Err(Some("cart".into())));
    }
}
