//! Parses a request's token or password.

use base64::Engine;
use http::HeaderMap;
use http::header::AUTHORIZATION;

/// The credentials in a request's headers.
#[derive(PartialEq, Eq)]
pub(crate) enum Credentials {
    /// No credentials.
    None,
    Token(String),
    /// Name and password.
    Password(String, String),
}

/// Parses etcd-style credentials (`token`, or `authorization` with or without `Bearer`) and HTTP
/// Basic authentication.
pub(crate) fn parse_credentials(headers: &HeaderMap) -> Credentials {
    let text = |name: &str| headers.get(name)?.to_str().ok().map(str::trim);
    let Some(value) = text("token").or_else(|| text(AUTHORIZATION.as_str())) else {
        return Credentials::None;
    };
    let (scheme, rest) = value.split_once(' ').unwrap_or(("", value));
    if scheme.eq_ignore_ascii_case("basic") {
        let pair = base64::prelude::BASE64_STANDARD.decode(rest.trim()).ok();
        let pair = pair.and_then(|pair| String::from_utf8(pair).ok()).unwrap_or_default();
        let (name, password) = pair.split_once(':').unwrap_or((&pair, ""));
        return Credentials::Password(name.into(), password.into());
    }
    Credentials::Token(rest.trim().into())
}

/// Interprets the token of a Consul client, which is `NAME:PASSWORD` or a token from a login.
pub(crate) fn from_consul_token(token: String) -> Credentials {
    match token.split_once(':') {
        Some((name, password)) => Credentials::Password(name.into(), password.into()),
        None => Credentials::Token(token),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_parsed_from_headers() {
        let parse_header = |name: &'static str, value: &'static str| {
            parse_credentials(&HeaderMap::from_iter([(
                http::HeaderName::from_static(name),
                http::HeaderValue::from_static(value),
            )]))
        };
        assert!(parse_header("token", "t.1") == Credentials::Token("t.1".into()));
        assert!(parse_header("authorization", "t.1") == Credentials::Token("t.1".into()));
        assert!(parse_header("authorization", "Bearer t.1") == Credentials::Token("t.1".into()));
        assert!(
            parse_header("authorization", "Basic YW5uOmE6Yg==")
                == Credentials::Password("ann".into(), "a:b".into())
        );
        assert!(parse_header("x", "y") == Credentials::None);
    }
}
