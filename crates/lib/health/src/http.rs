//! Sends the request of an HTTP check.

use crate::{CheckFailure, CheckRules};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, LOCATION, USER_AGENT};
use http::{HeaderValue, Request, StatusCode, Uri};
use http_body_util::Full;
use hyper_rustls::{
    ConfigBuilderExt, FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder,
};
use hyper_util::rt::TokioExecutor;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::sync::{Arc, OnceLock};
use synod_tls::InsecureVerifier;

const REDIRECTS_MAX: usize = 10;

type HttpClient = hyper_util::client::legacy::Client<HttpsConnector<crate::Reach>, Full<Bytes>>;

/// The request of an HTTP check. Consul's catalog stores it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HttpTarget {
    pub url: String,
    pub method: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub tls_server_name: String,
    pub tls_skip_verify: bool,
    pub disable_redirects: bool,
}

/// Returns a TLS configuration that trusts the system's CAs, or any server with `skip_verify`.
fn tls_config(skip_verify: bool, rules: CheckRules) -> Result<ClientConfig, String> {
    static VERIFYING: OnceLock<ClientConfig> = OnceLock::new();
    let provider = Arc::new(synod_tls::provider());
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|reason| reason.to_string())?;
    if skip_verify {
        let verifier = Arc::new(InsecureVerifier(provider));
        return Ok(builder
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth());
    }
    // Synod's own checks are plain HTTP, and follow no redirect.
    if rules == CheckRules::Synod {
        return Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth());
    }
    // Fall back to no root CAs: plain HTTP needs none, and HTTPS then fails with an unknown issuer.
    let verifying = VERIFYING.get_or_init(|| {
        let roots = builder.clone().with_native_roots();
        let roots =
            roots.unwrap_or_else(|_| builder.with_root_certificates(RootCertStore::empty()));
        roots.with_no_client_auth()
    });
    Ok(verifying.clone())
}

fn http_client(target: &HttpTarget, rules: CheckRules) -> Result<HttpClient, String> {
    let config = tls_config(target.tls_skip_verify, rules)?;
    let mut connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
    if !target.tls_server_name.is_empty() {
        let name = ServerName::try_from(target.tls_server_name.clone());
        let name = name.map_err(|reason| format!("TLSServerName: {reason}"))?;
        connector = connector.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    let mut client = hyper_util::client::legacy::Client::builder(TokioExecutor::new());
    Ok(client
        .pool_max_idle_per_host(0)
        .build(connector.enable_http1().wrap_connector(rules.reach())))
}

fn root_cause(mut error: &(dyn Error + 'static)) -> CheckFailure {
    while let Some(source) = error.source() {
        error = source;
    }
    error
        .downcast_ref::<std::io::Error>()
        .map_or_else(|| error.to_string().into(), CheckFailure::from)
}

/// Resolves a redirect's `Location`.
fn resolve_redirect(from: &Uri, location: &str) -> Option<Uri> {
    let (scheme, host, path) = (from.scheme_str()?, from.authority()?, from.path());
    let url = match location.split(['/', '?']).next()? {
        first if first.ends_with(':') => location.to_owned(),
        _ if location.starts_with("//") => format!("{scheme}:{location}"),
        _ if location.starts_with('/') => format!("{scheme}://{host}{location}"),
        "" => format!("{scheme}://{host}{path}{location}"),
        _ => format!("{scheme}://{host}{}/{location}", path.rsplit_once('/')?.0),
    };
    url.parse().ok()
}

/// Returns the `Authorization` header for a URL that has a user and a password.
fn basic_credentials(uri: &Uri) -> Option<String> {
    let (user, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let decoded: Vec<u8> = percent_encoding::percent_decode_str(user).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(decoded)))
}

impl HttpTarget {
    /// Returns a GET request.
    pub fn get(url: String) -> HttpTarget {
        HttpTarget { url, method: "GET".into(), ..HttpTarget::default() }
    }

    /// Returns the URL without its user, password and query, which may be secrets.
    pub fn redacted_url(&self) -> String {
        let Ok(uri) = self.url.parse::<Uri>() else { return String::new() };
        let host = uri.authority().and_then(|authority| authority.as_str().rsplit('@').next());
        format!(
            "{}://{}{}",
            uri.scheme_str().unwrap_or_default(),
            host.unwrap_or_default(),
            uri.path()
        )
    }

    /// Returns the status of the last response, after any redirects. Each call opens a new
    /// connection, so that a server that has stopped accepting connections fails.
    pub async fn fetch(&self, rules: CheckRules) -> Result<StatusCode, CheckFailure> {
        let client = http_client(self, rules)?;
        let follows_redirects = rules == CheckRules::Consul { follow_redirects: true };
        let original_uri = self.url.parse::<Uri>().map_err(|reason| reason.to_string())?;
        let (mut uri, mut method, mut body) =
            (original_uri.clone(), self.method.as_str(), &*self.body);
        for _ in 0..REDIRECTS_MAX {
            let mut request = Request::builder().method(method).uri(uri.clone());
            // The headers may hold credentials, which must not be sent to other hosts.
            if uri.authority() == original_uri.authority() {
                for (name, value) in &self.headers {
                    request = request.header(name, value);
                }
                if let Some(credentials) = basic_credentials(&original_uri) {
                    request = request.header(AUTHORIZATION, credentials);
                }
            }
            let request = request.body(Full::from(body.to_owned()));
            let mut request = request.map_err(|reason| reason.to_string())?;
            if rules != CheckRules::Synod {
                for (name, value) in
                    [(USER_AGENT, "Consul Health Check"), (ACCEPT, "text/plain, text/*, */*")]
                {
                    request.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
                }
            }
            let response = client.request(request).await.map_err(|reason| root_cause(&reason))?;
            let code = response.status();
            let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            match (code.as_u16(), location) {
                (number @ (301..=303 | 307 | 308), Some(location)) if follows_redirects => {
                    uri = resolve_redirect(&uri, location)
                        .ok_or_else(|| "the redirect has an invalid Location header".to_owned())?;
                    if number <= 303 {
                        (method, body) = ("GET", "");
                    }
                }
                _ => return Ok(code),
            }
        }
        Err(format!("stopped after {REDIRECTS_MAX} redirects").into())
    }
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
            ("?r", "https://a:1/x/y?r"),
            ("z", "https://a:1/x/z"),
        ] {
            assert_eq!(resolve_redirect(&from, location), Some(Uri::from_static(expected)));
        }
    }

    #[test]
    fn output_has_no_credentials() {
        let target = HttpTarget::get("http://ann:secret@a:1/x?token=secret".into());
        assert_eq!(target.redacted_url(), "http://a:1/x");
    }
}
