//! Host names and addresses. Names are in lower case, without a final dot.

use core::net::IpAddr;

/// DNS allows 253 bytes, of which the labels of markers and challenges need some.
const NAME_BYTES_MAX: usize = 230;
const LABEL_BYTES_MAX: usize = 63;

/// Returns whether this is a host name. It has no underscore, so it is never a marker's name.
pub fn is_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && label.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label)
}

/// Returns the host or the wildcard that a route names, if DNS can have it.
pub fn host_of_route(route: &str) -> Option<&str> {
    let host = route.strip_prefix("tls:").unwrap_or(route).split('/').next()?;
    is_name(host.strip_prefix("*.").unwrap_or(host)).then_some(host)
}

pub(crate) fn is_within(name: &str, zone: &str) -> bool {
    name.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Returns the innermost zone that contains a host.
pub fn zone_of<'a>(host: &str, zones: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    zones.filter(|zone| is_within(host, zone)).max_by_key(|zone| zone.len())
}

/// Returns whether an address is one that the Internet routes.
pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..] | [198, 18..=19, ..]);
            !(ip.is_private() || ip.is_link_local() || is_shared)
        }
        IpAddr::V6(ip) => !(ip.is_unique_local() || ip.is_unicast_link_local()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_belong_to_the_innermost_zone() {
        let zones = ["a.test", "eu.a.test"].map(String::from);
        for (route, expected) in [
            ("a.test/api", Some("a.test")),
            ("tls:git.a.test", Some("a.test")),
            ("*.eu.a.test", Some("eu.a.test")),
            ("banana.test", None),
            ("_synod.a.test", None),
            ("*/a.test", None),
            ("tcp:22", None),
        ] {
            let zone = host_of_route(route).and_then(|host| zone_of(host, zones.iter()));
            assert_eq!(zone.map(String::as_str), expected, "{route}");
        }
    }
}
