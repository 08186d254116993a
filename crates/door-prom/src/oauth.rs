//! OAuth 2.0 client credentials grant (RFC 6749, section 4.4): exchanges a client ID and secret for
//! an expiring access token.

use crate::client::{Client, header, secret};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_prom_yaml::{Http, OAuth2};
use tokio::sync::Mutex;

/// Tokens are refreshed this long before they expire, to allow for request time.
const MARGIN: Duration = Duration::from_secs(10);
/// Maximum size of a token response.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Fetches and caches access tokens. Cheap to clone.
#[derive(Clone)]
pub(crate) struct OAuth(Arc<Inner>);

struct Inner {
    settings: OAuth2,
    client: Client,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    /// The `Authorization` header value and its expiry.
    token: Option<(HeaderValue, Option<Instant>)>,
    /// Whether the server expects the credentials in the body instead of a header.
    in_body: bool,
}

/// The token endpoint's response.
#[derive(serde::Deserialize)]
struct Answer {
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
        let client = Client::new(&http).map_err(|why| format!("oauth2: {why}"))?;
        Ok(OAuth(Arc::new(Inner { settings: settings.clone(), client, held: Mutex::default() })))
    }

    /// Returns the `Authorization` header value, fetching a new token if needed.
    pub async fn authorization(&self) -> Result<HeaderValue, String> {
        let mut held = self.0.held.lock().await;
        if let Some((token, until)) = &held.token
            && until.is_none_or(|until| Instant::now() + MARGIN < until)
        {
            return Ok(token.clone());
        }
        let begun = Instant::now();
        let mut answer = self.ask(held.in_body).await?;
        if answer.status().is_client_error() {
            // Try the other way of sending credentials, and remember it if it works.
            let other = self.ask(!held.in_body).await?;
            if other.status().is_success() {
                held.in_body = !held.in_body;
                answer = other;
            }
        }
        if !answer.status().is_success() {
            return Err(format!("oauth2: the token's server answered {}", answer.status()));
        }
        let token: Answer = serde_json::from_slice(answer.body())
            .map_err(|_| "oauth2: the token's server answered no token".to_owned())?;
        let kind = match &*token.token_type {
            "" => "Bearer",
            kind if kind.eq_ignore_ascii_case("bearer") => "Bearer",
            kind => kind,
        };
        let lasts = match &token.expires_in {
            serde_json::Value::String(text) => text.parse().ok(),
            number => number.as_u64(),
        };
        let until = lasts.filter(|s| *s > 0).map(|seconds| begun + Duration::from_secs(seconds));
        let value = header(&format!("{kind} {}", token.access_token))?;
        held.token = Some((value.clone(), until));
        Ok(value)
    }

    async fn ask(&self, in_body: bool) -> Result<Response<Bytes>, String> {
        let request = self.request(in_body)?;
        // Boxed because `Client::send` and this function are mutually recursive.
        let answer = Box::pin(self.0.client.send(request, ANSWER_BYTES_MAX)).await;
        answer.map_err(|why| format!("oauth2: asking for a token: {why}"))
    }

    fn request(&self, in_body: bool) -> Result<Request<Bytes>, String> {
        let settings = &self.0.settings;
        let password = secret(&settings.client_secret, &settings.client_secret_file)?;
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
            let basic = format!("Basic {}", crate::client::base64(pair));
            request = request.header(AUTHORIZATION, header(&basic)?);
        }
        let request = request.body(Bytes::from(form.finish()));
        request.map_err(|e| format!("oauth2: token_url: {e}"))
    }
}
