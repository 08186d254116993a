//! Chooses a request's proxy from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.

use crate::{Failure, Login};
use http::Uri;
use percent_encoding::percent_decode_str;
use std::net::IpAddr;

/// An HTTP or HTTPS URL, with its `USER:PASSWORD@` split off so that the rest can be printed.
#[derive(Clone)]
pub struct LoginUrl {
    pub uri: Uri,
    pub login: Option<Login>,
}

impl LoginUrl {
    pub fn parse(text: &str, default_scheme: &str) -> Option<LoginUrl> {
        let (scheme, rest) = text.split_once("://").unwrap_or((default_scheme, text));
        let (login, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let uri: Uri = format!("{scheme}://{address}").parse().ok()?;
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (name, password) = login.split_once(':').unwrap_or((login, ""));
        let login = (!login.is_empty())
            .then(|| Login { username: decode(name), password: decode(password) });
        // `Uri` takes any text after a colon, which may be a password whose host was forgotten.
        let has_valid_port = uri.port().is_some() || uri.authority()?.as_str() == uri.host()?;
        (matches!(uri.scheme_str(), Some("http" | "https")) && has_valid_port)
            .then_some(LoginUrl { uri, login })
    }

    /// Returns `HOST` or `HOST:PORT`.
    pub fn address(&self) -> &str {
        self.uri.authority().map_or("", |authority| authority.as_str())
    }
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

/// Returns whether a URL's host is this machine's loopback.
pub fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default();
    host.eq_ignore_ascii_case("localhost") || parse_ip(host).is_some_and(|ip| ip.is_loopback())
}

fn is_in_network(address: IpAddr, network: IpAddr, prefix_bits: u32) -> bool {
    let equal_bits = match (address, network) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    equal_bits >= prefix_bits
}

/// Returns whether an entry of `NO_PROXY` covers a host, as it would in either curl or Go. Both
/// texts are in lower case.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    if let Some((network, bits)) = entry.split_once('/') {
        return match (parse_ip(host), parse_ip(network), bits.parse()) {
            (Some(address), Some(network), Ok(bits)) => is_in_network(address, network, bits),
            _ => false,
        };
    }
    let name = match entry.rsplit_once(':').filter(|_| parse_ip(entry).is_none()) {
        Some((name, only_port)) if only_port.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    if name == "*" {
        return true;
    }
    if let Some(address) = parse_ip(host) {
        return parse_ip(name) == Some(address);
    }
    let domain = name.trim_start_matches('*').trim_matches('.');
    let subdomain = host.trim_end_matches('.').strip_suffix(domain);
    subdomain.is_some_and(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
}

/// The proxies by the scheme of the request. An invalid one fails only the requests that need it.
#[derive(Default)]
pub(super) struct Proxies {
    http: Option<Result<LoginUrl, Failure>>,
    https: Option<Result<LoginUrl, Failure>>,
    exceptions: String,
}

impl Proxies {
    pub fn from_env(variable: impl Fn(&str) -> Option<String>) -> Proxies {
        let get = |name: &str| {
            [name.to_owned(), name.to_ascii_lowercase()].into_iter().find_map(|name| {
                let value = variable(&name)?.trim().to_owned();
                (!value.is_empty()).then_some((name, value))
            })
        };
        // The error leaves out the value, which may hold a password.
        let parse = |(name, value): (String, String)| {
            LoginUrl::parse(&value, "http").ok_or_else(|| {
                Failure::Permanent(format!(
                    "{name} must be http://[USER:PASSWORD@]HOST:PORT, or the same with https: \
                     correct it, or add the server to NO_PROXY"
                ))
            })
        };
        Proxies {
            http: get("HTTP_PROXY").map(parse),
            https: get("HTTPS_PROXY").map(parse),
            exceptions: get("NO_PROXY").unwrap_or_default().1.to_ascii_lowercase(),
        }
    }

    /// Returns the proxy for a request, if it needs one.
    pub fn select(&self, uri: &Uri) -> Result<Option<&LoginUrl>, Failure> {
        let (proxy, default_port) = match uri.scheme_str() {
            Some("https") => (&self.https, 443),
            _ => (&self.http, 80),
        };
        let Some(proxy) = proxy else { return Ok(None) };
        let host = uri.host().unwrap_or_default().to_ascii_lowercase();
        let port = uri.port_u16().unwrap_or(default_port);
        let mut entries = self.exceptions.split([',', ' ']).filter(|entry| !entry.is_empty());
        if is_loopback(uri) || entries.any(|entry| covers(entry, &host, port)) {
            return Ok(None);
        }
        proxy.as_ref().map(Some).map_err(Failure::clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(variables: &[(&str, &str)], url: &str) -> Result<Option<String>, String> {
        let proxies = Proxies::from_env(|name| {
            variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
        });
        Ok(proxies.select(&url.parse().unwrap())?.map(|proxy| proxy.uri.to_string()))
    }

    #[test]
    fn each_scheme_has_its_variable() {
        let variables = [
            ("HTTPS_PROXY", "https://upper"),
            ("https_proxy", "lower:1"),
            ("HTTP_PROXY", ""),
            ("http_proxy", "ann:secret@plain:3128"),
        ];
        assert_eq!(select(&variables, "https://a/"), Ok(Some("https://upper/".into())));
        assert_eq!(select(&variables, "http://a/"), Ok(Some("http://plain:3128/".into())));
        assert_eq!(select(&variables[..2], "http://a/"), Ok(None));
        for local in ["https://localhost/", "http://127.0.0.2:9000/", "https://[::1]:1/"] {
            assert_eq!(select(&variables, local), Ok(None), "{local}");
        }
    }

    #[test]
    fn no_proxy_is_read_as_in_curl_and_go() {
        for (list, url, is_direct) in [
            ("*", "https://10.0.0.1/", true),
            ("a, Example.com", "https://example.COM./", true),
            ("a example.com", "https://s3.example.com/", true),
            ("example.com", "https://notexample.com/", false),
            (".example.com", "https://example.com/", true),
            ("*.example.com", "https://a.b.example.com/", true),
            ("example.com:443", "https://example.com/", true),
            ("example.com:443", "https://example.com:5000/", false),
            ("10.0.0.0/8", "https://10.1.2.3:9000/", true),
            ("10.0.0.0/8", "https://11.0.0.1/", false),
            ("10.0.0.1:9000", "https://10.0.0.1:9000/", true),
            ("0.1", "https://10.0.0.1/", false),
            ("fd00::/8", "https://[fd12::1]/", true),
            ("fd00::1", "https://[fd00:0::1]/", true),
            ("[fd00::1]:443", "https://[fd00::1]/", true),
            (",.,", "https://example.com/", false),
        ] {
            let chosen = select(&[("HTTPS_PROXY", "p:1"), ("no_proxy", list)], url);
            assert_eq!(chosen.unwrap().is_none(), is_direct, "{list} and {url}");
        }
    }

    #[test]
    fn passwords_are_decoded_and_never_printed() {
        let login = LoginUrl::parse("http://a%40b:c@d%3A@p:1", "http").unwrap().login.unwrap();
        assert_eq!((&*login.username, &*login.password), ("a@b", "c@d:"));
        for invalid in ["socks5://ann:secret@p:1", "http://ann:secret"] {
            let error = select(&[("https_proxy", invalid)], "https://a/").unwrap_err();
            assert!(error.starts_with("https_proxy") && !error.contains("secret"), "{error}");
            assert_eq!(select(&[("https_proxy", invalid)], "https://localhost/"), Ok(None));
        }
    }
}
