//! Sends the request of an HTTP check.

use crate::{CheckFailure, CheckRules};
use http::header::{ACCEPT, AUTHORIZATION, LOCATION, USER_AGENT};
use http::{HeaderValue, Request, StatusCode, Uri};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::sync::OnceLock;
use synod_http_client::{
    Body, Client, Verify, basic_auth, resolve_redirect, root_cause, url_credentials,
};

const REDIRECTS_MAX: usize = 10;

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
fn tls_config(skip_verify: bool) -> Result<ClientConfig, String> {
    static VERIFYING: OnceLock<Result<ClientConfig, String>> = OnceLock::new();

    if skip_verify {
        return Verify::Nothing.config();
    }

    VERIFYING.get_or_init(|| Verify::SystemRoots.config()).clone()
}

fn http_client(target: &HttpTarget, rules: CheckRules) -> Result<Client, String> {
    let config = tls_config(target.tls_skip_verify)?;
    let name = Some(target.tls_server_name.clone()).filter(|name| !name.is_empty());
    let name = name.map(ServerName::try_from).transpose();
    let name = name.map_err(|reason| format!("TLSServerName: {reason}"))?;

    Ok(Client::unpooled(rules.reach().dialer().with_tls(config, name)))
}

fn to_failure(error: &(dyn Error + 'static)) -> CheckFailure {
    let error = root_cause(error);
    error
        .downcast_ref::<std::io::Error>()
        .map_or_else(|| error.to_string().into(), CheckFailure::from)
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
        let mut uri = original_uri.clone();
        let mut method = self.method.as_str();
        let mut body = &*self.body;
        for _ in 0..REDIRECTS_MAX {
            let mut request = Request::builder().method(method).uri(uri.clone());
            // The headers may hold credentials, which must not be sent to other hosts.
            if uri.authority() == original_uri.authority() {
                for (name, value) in &self.headers {
                    request = request.header(name, value);
                }
                if let Some(credentials) = url_credentials(&original_uri) {
                    request = request.header(AUTHORIZATION, basic_auth(&credentials));
                }
            }
            let request = request.body(Body::full(body.to_owned().into()));
            let mut request = request.map_err(|reason| reason.to_string())?;
            if rules != CheckRules::Synod {
                for (name, value) in
                    [(USER_AGENT, "Consul Health Check"), (ACCEPT, "text/plain, text/*, */*")]
                {
                    request.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
                }
            }
            let response = client.request(request).await.map_err(|reason| to_failure(&reason))?;
            let code = response.status();
            let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            match (code.as_u16(), location) {
                (number @ (301..=303 | 307 | 308), Some(location)) if follows_redirects => {
                    uri = resolve_redirect(&uri, location)
                        .parse()
                        .map_err(|_| "the redirect has an invalid Location header".to_owned())?;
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
    fn output_has_no_credentials() {
        let target = HttpTarget::get("http://ann:secret@a:1/x?token=secret".into());
        assert_eq!(target.redacted_url(), "http://a:1/x");
    }
}
