//! Addresses, credentials and redirects in URLs.

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderValue, Uri};
use url::Url;

/// A user name with its password or access token.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub username: String,
    pub password: String,
}

impl Login {
    /// Returns the value of an `Authorization` header.
    pub fn basic(&self) -> String {
        basic_auth(format!("{}:{}", self.username, self.password).as_bytes())
    }
}

/// Returns the value of an `Authorization` header for `USER:PASSWORD`.
pub fn basic_auth(credentials: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(credentials))
}

/// Returns a URL's decoded `USER:PASSWORD`.
pub fn url_credentials(uri: &Uri) -> Option<Vec<u8>> {
    let (credentials, _) = uri.authority()?.as_str().rsplit_once('@')?;
    Some(percent_encoding::percent_decode_str(credentials).collect())
}

/// Removes the user and password from a URL, and returns them as an `Authorization` header.
pub fn take_url_credentials(uri: &mut Uri) -> Result<Option<HeaderValue>, String> {
    let Some(credentials) = url_credentials(uri) else { return Ok(None) };
    let mut pair = String::from_utf8_lossy(&credentials).into_owned();
    if !pair.contains(':') {
        pair.push(':');
    }

    let mut value =
        HeaderValue::try_from(basic_auth(pair.as_bytes())).map_err(|e| e.to_string())?;
    value.set_sensitive(true);

    let host = uri.authority().and_then(|authority| authority.as_str().rsplit('@').next());
    let mut parts = uri.clone().into_parts();
    parts.authority = host.map(str::parse).transpose().map_err(|e| format!("an address: {e}"))?;
    *uri = Uri::from_parts(parts).map_err(|e| e.to_string())?;
    Ok(Some(value))
}

/// Returns a URL's host without the brackets of IPv6, and its port or that of its scheme.
pub fn host_and_port(uri: &Uri) -> (&str, u16) {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
    (host, uri.port_u16().unwrap_or(default_port))
}

/// Resolves a redirect's `Location`. The result may be no valid URL.
pub fn resolve_redirect(from: &Uri, location: &str) -> String {
    let resolved = Url::parse(&from.to_string()).and_then(|from| from.join(location));
    resolved.map_or_else(|_| location.to_owned(), String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_are_resolved_against_the_request() {
        let from = Uri::from_static("https://a:1/x/y?q");
        for (location, expected) in [
            ("http://b/", "http://b/"),
            ("//b/z", "https://b/z"),
            ("/z", "https://a:1/z"),
            ("/z?next=http://b/", "https://a:1/z?next=http://b/"),
            ("?r", "https://a:1/x/y?r"),
            ("z", "https://a:1/x/z"),
            ("../z", "https://a:1/z"),
        ] {
            assert_eq!(resolve_redirect(&from, location), expected);
        }
    }
}
