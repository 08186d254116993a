//! Parses and checks the URL lists in settings.

use crate::CliResult;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use synod_formats::Address;

/// Splits a comma-separated list.
pub fn split_list(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|u| !u.is_empty()).map(str::to_owned).collect()
}

/// Parses an initial cluster into names and URLs.
pub fn parse_initial_cluster(list: &str) -> CliResult<Vec<(String, String)>> {
    let pair = |m: String| match m.split_once('=') {
        Some((name, url)) if url.contains("://") => Ok((name.to_owned(), url.to_owned())),
        _ => Err(format!("initial-cluster: {m:?} is not NAME=URL")),
    };
    split_list(list).into_iter().map(pair).collect()
}

/// Returns whether a list contains a wildcard address such as `0.0.0.0`, which cannot be
/// advertised.
pub(crate) fn any_unspecified(list: &str) -> bool {
    let unspecified = |url: String| {
        let ip = Address::parse(&url).and_then(|address| address.host().parse::<IpAddr>().ok());
        ip.is_some_and(|ip| ip.is_unspecified())
    };
    split_list(list).into_iter().any(unspecified)
}

/// Returns the path of a `unix::PATH` or `unix://PATH` URL.
pub(crate) fn socket_file(url: &str) -> Option<PathBuf> {
    url.strip_prefix("unix://").or_else(|| url.strip_prefix("unix:")).map(PathBuf::from)
}

/// Resolves a list of URLs to listen addresses.
pub fn resolve_urls(setting: &str, list: &str) -> CliResult<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for url in split_list(list) {
        let http_rest = url.strip_prefix("http://");
        let Some(rest) = http_rest.or_else(|| url.strip_prefix("https://")) else {
            return Err(format!(
                "{setting}: {url:?} is neither an http:// nor an https:// \
                 URL (only listen-client-urls also accepts unix://)"
            ));
        };
        let rest = rest.trim_end_matches('/');
        let found = rest.to_socket_addrs().map_err(|e| match e.kind() {
            // The system's message would blame the host name.
            std::io::ErrorKind::InvalidInput => {
                format!("{setting}: {url:?} has no port; expected http://HOST:PORT")
            }
            _ => format!("{setting}: cannot resolve the host in {url:?}: {e}"),
        })?;
        addresses.extend(prefer_ipv4(found));
    }
    Ok(addresses)
}

/// Prefers IPv4, as etcd's clients do, when a name such as localhost has two addresses.
fn prefer_ipv4(found: impl Iterator<Item = SocketAddr>) -> Option<SocketAddr> {
    found.min_by_key(|address| !address.is_ipv4())
}

/// Removes loopback URLs, which would point other machines at themselves, unless the list has no
/// others.
pub(crate) fn without_loopback(list: &str) -> String {
    let urls = split_list(list);
    let is_loopback = |url: &&String| {
        let found = resolve_urls("", url);
        found.is_ok_and(|found| !found.is_empty() && found.iter().all(|a| a.ip().is_loopback()))
    };
    let external: Vec<&str> =
        urls.iter().filter(|url| !is_loopback(url)).map(String::as_str).collect();
    if external.is_empty() { list.to_owned() } else { external.join(",") }
}

/// Returns whether `url` appears to reach one of this node's listen addresses.
pub(crate) fn reaches_listener(url: &str, listening: &[SocketAddr]) -> bool {
    let port = url.trim_end_matches('/').rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let ips =
        resolve_urls("", url).map(|found| found.iter().map(SocketAddr::ip).collect::<Vec<_>>());
    listening.iter().any(|listener| {
        let same_host = match &ips {
            // The name may resolve only on other machines.
            Err(_) => true,
            Ok(ips) => listener.ip().is_unspecified() || ips.contains(&listener.ip()),
        };
        port == Some(listener.port()) && same_host
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_address_is_preferred_over_ipv6() {
        let addresses = ["[::1]:2379", "127.0.0.1:2379"].map(|text| text.parse().unwrap());
        assert_eq!(prefer_ipv4(addresses.into_iter()), Some(addresses[1]));
        assert_eq!(prefer_ipv4([addresses[0]].into_iter()), Some(addresses[0]));
    }
}
