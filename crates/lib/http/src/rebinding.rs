//! Recognizes a browser that comes under a foreign name.
//!
//! A web page can point its own name at this machine (DNS rebinding). The browser then lets it read and
//! write here as at its own origin, and only the `Host` header gives it away. Programs may use any name.

use http::header::{ACCEPT_LANGUAGE, HOST, HeaderMap, ORIGIN, USER_AGENT};
use http::uri::Authority;
use std::net::IpAddr;
use std::sync::LazyLock;

static MACHINE_NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().to_ascii_lowercase();
    let host_name = read("/proc/sys/kernel/hostname");
    machine_names(host_name.trim(), &read("/etc/hosts"), &read("/etc/resolv.conf"))
});

/// Returns the names under which a machine knows itself.
fn machine_names(host_name: &str, hosts: &str, resolv_conf: &str) -> Vec<String> {
    let short = host_name.split('.').next().unwrap_or_default();
    let mut names = vec![host_name.to_owned(), short.to_owned(), format!("{short}.local")];

    for line in hosts.lines() {
        let entry = line.split('#').next().unwrap_or_default();
        let aliases = Vec::from_iter(entry.split_whitespace().skip(1));
        if aliases.iter().any(|alias| [host_name, short, "localhost"].contains(alias)) {
            names.extend(aliases.into_iter().map(str::to_owned));
        }
    }

    for line in resolv_conf.lines() {
        let mut words = line.split_whitespace();
        if matches!(words.next(), Some("search" | "domain")) {
            names.extend(words.map(|domain| format!("{short}.{}", domain.trim_end_matches('.'))));
        }
    }
    names
}

/// Returns whether a browser has sent the request.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let claims_to_be = agent.starts_with("Mozilla/") && !agent.contains("PowerShell");

    // A page's plain GET has neither `Origin` nor `Sec-Fetch-Site`, and Firefox lets it choose the
    // agent. It cannot remove the languages, nor add the header that Node's `fetch` sends with them.
    let has_languages =
        headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode");

    claims_to_be
        || has_languages
        || headers.contains_key(ORIGIN)
        || headers.contains_key("sec-fetch-site")
}

/// Returns the host of a URL or of `HOST:PORT`, in the form in which names are compared.
pub fn host_name(url: &str) -> String {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/');
    let parsed = authority.parse::<Authority>();
    let host = parsed.as_ref().map_or(authority, Authority::host);

    host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase()
}

/// Returns the name under which a browser has sent a request, unless that is an address or one of this
/// machine's names. A request over TLS needs no such check, because the certificate proves the name.
pub fn foreign_name(headers: &HeaderMap) -> Option<String> {
    let host = headers.get(HOST).filter(|_| is_browser(headers))?;
    let name = host_name(&String::from_utf8_lossy(host.as_bytes()));

    let is_own = name.parse::<IpAddr>().is_ok()
        || name == "localhost"
        || name.ends_with(".localhost")
        || MACHINE_NAMES.contains(&name);
    (!is_own).then_some(name)
}

/// Explains the refusal of a [`foreign_name`].
pub fn foreign_name_error(name: &str) -> String {
    format!("a browser may not call this port as {name:?}: use the machine's address or host name")
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderName, HeaderValue};

    fn is_refused(host: &'static str, others: &[(&'static str, &'static str)]) -> bool {
        let pairs = others.iter().copied().chain([("host", host)]);
        let headers = pairs
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        foreign_name(&headers.collect()).is_some()
    }

    #[test]
    fn browsers_are_told_from_programs() {
        let refuses = |headers| is_refused("foreign.test:2379", headers);
        assert!(refuses(&[("origin", "http://foreign.test:2379")]));
        assert!(refuses(&[("user-agent", "Mozilla/5.0 (X11; Linux x86_64)")]));
        assert!(refuses(&[("user-agent", "curl/8"), ("accept-language", "")]));
        assert!(refuses(&[("sec-fetch-site", "same-origin"), ("sec-fetch-mode", "cors")]));

        assert!(!refuses(&[("user-agent", "Go-http-client/1.1")]));
        assert!(!refuses(&[("user-agent", "Mozilla/5.0 (Linux) PowerShell/7.4.0")]));
        assert!(!refuses(&[("accept-language", "*"), ("sec-fetch-mode", "cors")]));
    }

    #[test]
    fn addresses_and_local_names_are_not_foreign() {
        let browser = [("user-agent", "Mozilla/5.0")];
        for host in ["127.0.0.1:2379", "[::1]:80", "192.0.2.1", "LOCALHOST.:1", "a.localhost"] {
            assert!(!is_refused(host, &browser), "{host}");
        }
        for host in ["127.0.0.1.foreign.test", "localhost.foreign.test:1", "xlocalhost", "a{b"] {
            assert!(is_refused(host, &browser), "{host}");
        }
    }

    #[test]
    fn machine_has_only_the_aliases_of_its_own_entries() {
        let hosts = "127.0.1.1 box.example box # old\n127.0.0.1 foreign.test\n";
        let names = machine_names("box", hosts, "nameserver 192.0.2.1\nsearch lan.\n");
        assert_eq!(names, ["box", "box", "box.local", "box.example", "box", "box.lan"]);
    }
}
