//! OAuth 2.0 client credentials grant (RFC 6749, section 4.4): exchanges a client ID and secret for
//! an expiring access token.

use crate::transport::client::{Client, read_secret, sensitive_header};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_monitor_config::{Http, OAuth2};
use tokio::sync::Mutex;

/// Tokens are refreshed this long before they expire, to allow for request time.
const REFRESH_MARGIN: Duration = Duration::from_secs(10);
/// Maximum size of a token response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Fetches and caches access tokens. Cheap to clone.
#[derive(Clone)]
pub(crate) struct OAuth(Arc<Inner>);

struct Inner {
    settings: OAuth2,
    client: Client,
    cache: Mutex<TokenCache>,
}

#[derive(Default)]
struct TokenCache {
    /// The `Authorization` header value and its expiry.
    token: Option<(HeaderValue, Option<Instant>)>,
    /// Whether the server expects the credentials in the body instead of a header.
    in_body: bool,
}

/// The token endpoint's response.
#[derive(serde::Deserialize)]
struct TokenResponse {
    access_token: String,
    #[serde(default)]
    token_type: String,
    /// Lifetime in seconds. Some servers send it as a string.
    #[serde(default)]
    expires_in: serde_json::Value,
}

impl OAuth {
    pub fn new(settings: &OAuth2) -> Result<OAuth, String> {
        let http = Http {
            tls_config: settings.tls_config.clone(),
            proxy: settings.proxy(),
            follow_redirects: true,
            ..Http::default()
        };
        let client = Client::new(&http).map_err(|reason| format!("oauth2: {reason}"))?;
        Ok(OAuth(Arc::new(Inner { settings: settings.clone(), client, cache: Mutex::default() })))
    }

    /// Returns the `Authorization` header value, fetching a new token if needed.
    pub async fn authorization(&self) -> Result<HeaderValue, String> {
        let mut cache = self.0.cache.lock().await;
        if let Some((token, expiry)) = &cache.token
            && expiry.is_none_or(|expiry| Instant::now() + REFRESH_MARGIN < expiry)
        {
            return Ok(token.clone());
        }
        let started = Instant::now();
        let mut response = self.fetch_token(cache.in_body).await?;
        if response.status().is_client_error() {
            // Try the other way of sending credentials, and remember it if it works.
            let other = self.fetch_token(!cache.in_body).await?;
            if other.status().is_success() {
                cache.in_body = !cache.in_body;
                response = other;
            }
        }
        if !response.status().is_success() {
            return Err(format!("oauth2: the token endpoint returned {}", response.status()));
        }
        let token: TokenResponse = serde_json::from_slice(response.body())
            .map_err(|_| "oauth2: the token endpoint returned no token".to_owned())?;
        let kind = match &*token.token_type {
            "" => "Bearer",
            kind if kind.eq_ignore_ascii_case("bearer") => "Bearer",
            kind => kind,
        };
        let lifetime = match &token.expires_in {
            serde_json::Value::String(text) => text.parse().ok(),
            number => number.as_u64(),
        };
        let expiry =
            lifetime.filter(|s| *s > 0).map(|seconds| started + Duration::from_secs(seconds));
        let value = sensitive_header(&format!("{kind} {}", token.access_token))?;
        cache.token = Some((value.clone(), expiry));
        Ok(value)
    }

    async fn fetch_token(&self, in_body: bool) -> Result<Response<Bytes>, String> {
        let request = self.token_request(in_body)?;
        // Boxed because `Client::send` and this function are mutually recursive.
        let response = Box::pin(self.0.client.send(request, RESPONSE_BYTES_MAX)).await;
        response.map_err(|reason| format!("oauth2: token request failed: {reason}"))
    }

    fn token_request(&self, in_body: bool) -> Result<Request<Bytes>, String> {
        let settings = &self.0.settings;
        let password = read_secret(&settings.client_secret, &settings.client_secret_file)?;
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials");
        if !settings.scopes.is_empty() {
            form.append_pair("scope", &settings.scopes.join(" "));
        }
        form.extend_pairs(&settings.endpoint_params);
        let mut request = Request::post(&*settings.token_url)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        if in_body {
            form.append_pair("client_id", &settings.client_id);
            form.append_pair("client_secret", &password);
        } else {
            let encoded = |text: &str| -> String {
                form_urlencoded::byte_serialize(text.as_bytes()).collect()
            };
            let pair = format!("{}:{}", encoded(&settings.client_id), encoded(&password));
            let basic = synod_http_client::basic_auth(pair.as_bytes());
            request = request.header(AUTHORIZATION, sensitive_header(&basic)?);
        }
        let request = request.body(Bytes::from(form.finish()));
        request.map_err(|e| format!("oauth2: token_url: {e}"))
    }
}
