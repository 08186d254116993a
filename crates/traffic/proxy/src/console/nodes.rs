//! Sends a visitor's request to a node, over one HTTP/2 connection for each node.

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, header};
use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_api_records::console::{
    GATEWAY_PATH, RESPONSE_BYTES_MAX, RequestKind, STATUS_HEADER, VISITOR_HEADER, Visitor,
};
use synod_client::http::read_body;
use synod_client::{Access, Client, address_of};
use synod_http_client::{Body, Http2Sender, Stream};
use tokio::time::timeout;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pings find a lost node before the visitor's page gives up.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a node that has failed is tried last.
const PENALTY: Duration = Duration::from_secs(30);

pub(super) struct Visit {
    pub kind: RequestKind,
    pub method: Method,
    pub target: String,
    pub visitor: Visitor,
    pub encodings: String,
    pub body: Bytes,
}

impl Visit {
    fn to_request(&self, access: &Access, endpoint: &str) -> Result<Request<Body>> {
        let visitor = HeaderValue::from_bytes(&serde_json::to_vec(&self.visitor)?);
        let mut visitor = visitor.map_err(Error::other)?;
        visitor.set_sensitive(true);
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(format!("http://{}{GATEWAY_PATH}{}", address_of(endpoint), self.target))
            .header(VISITOR_HEADER, visitor)
            .header(header::ACCEPT_ENCODING, self.encodings.as_str());
        if let Some(credentials) = access.header_at(endpoint) {
            request = request.header(header::AUTHORIZATION, credentials);
        }
        request.body(Body::full(self.body.clone())).map_err(Error::other)
    }
}

#[derive(Default)]
struct State {
    client: Option<Client>,
    senders: BTreeMap<String, Http2Sender>,
    failures: BTreeMap<String, Instant>,
}

#[derive(Default)]
pub(crate) struct Nodes(Mutex<State>);

impl Nodes {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Uses a client's nodes and credentials from now on.
    pub fn set_client(&self, client: &Client) {
        *self.state() = State { client: Some(client.clone()), ..State::default() };
    }

    /// Returns the nodes to try. The client's own comes first, since the client leaves a node that is cut off.
    fn candidates(&self) -> Option<(Access, Vec<String>)> {
        let state = self.state();
        let (access, mut endpoints) = state.client.as_ref()?.http_endpoints();
        let now = Instant::now();
        endpoints.sort_by_key(|one| state.failures.get(one).is_some_and(|at| now < *at + PENALTY));
        Some((access, endpoints))
    }

    async fn connect(&self, access: &Access, endpoint: &str) -> Result<Http2Sender> {
        let known = self.state().senders.get(endpoint).cloned();
        if let Some(sender) = known.filter(|sender| !sender.is_closed()) {
            return Ok(sender);
        }
        let stream = timeout(DIAL_TIMEOUT, access.dial(endpoint, "h2")).await??;
        let handshake = Http2Sender::handshake(Stream::new(stream), PING_INTERVAL, PING_TIMEOUT);
        let sender = handshake.await.map_err(Error::other)?;
        self.state().senders.insert(endpoint.to_owned(), sender.clone());
        Ok(sender)
    }

    /// Returns the first answer. A change that a node may have got is not sent to another.
    pub(super) async fn send(&self, visit: &Visit) -> Result<Response<Bytes>> {
        let (access, endpoints) = self.candidates().unwrap_or_default();
        let mut failure = "no node is known".to_owned();
        for endpoint in endpoints {
            let request = visit.to_request(&access, &endpoint)?;
            let (reason, may_have_run) = match self.connect(&access, &endpoint).await {
                Err(e) => (e.to_string(), false),
                Ok(mut sender) => match sender.send_request(request).await {
                    Err(e) => (e.to_string(), true),
                    Ok(response) if response.headers().contains_key(STATUS_HEADER) => {
                        return read_body(response, RESPONSE_BYTES_MAX).await;
                    }
                    Ok(_) => ("it refuses this balancer".into(), false),
                },
            };
            failure = format!("{}: {reason}", address_of(&endpoint));
            self.state().senders.remove(&endpoint);
            self.state().failures.insert(endpoint, Instant::now());
            if may_have_run && matches!(visit.kind, RequestKind::Change | RequestKind::SignIn) {
                break;
            }
        }
        Err(Error::other(failure))
    }
}
