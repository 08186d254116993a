//! Answers the requests that a balancer relays from the console's host.
//!
//! **Invariants**
//! - A request runs as its session's user, and never with the balancer's rights.
//! - No header of the visitor reaches an API, so no password or token works here.
//! - No response is a stream, so none outlasts its session.

use super::session::id_of;
use super::{Refusal, Service, body_of, parse};
use crate::json;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, header};
use serde::Deserialize;
use std::net::SocketAddr;
use std::time::Duration;
use synod_api_records::console::{
    COOKIE, GATEWAY_PATH, LOGIN_PATH, NODE_PATH, RANGE_PATH, RESPONSE_BYTES_MAX, RequestKind,
    STATUS_HEADER, VISITOR_HEADER, Visitor,
};
use synod_client::Access;
use synod_http::{Body, Caller, Principal, Request};
use synod_kv_coordination::is_secret;
use synod_tls::audit::Entry;

/// How long an unknown cookie waits for this node to learn of a new session.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The address of in-process requests, which is never dialed.
const OWN_ADDRESS: &str = "localhost:1";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SignIn {
    token: String,
    /// Only asks whose link it is.
    #[serde(default)]
    dry_run: bool,
}

/// Refuses to read the S3 key pair and its like, which would be a credential that outlasts the session.
fn check_range(body: &[u8]) -> Result<(), Refusal> {
    #[derive(Deserialize)]
    struct Range {
        key: String,
    }
    let key = BASE64_STANDARD.decode(parse::<Range>(body)?.key).map_err(Refusal::invalid)?;
    match is_secret(&key) {
        true => Err(Refusal::invalid("the console's host does not show the cluster's own secrets")),
        false => Ok(()),
    }
}

impl Service {
    /// Answers a balancer. The visitor's status is in a header, so that it does not count against the balancer.
    pub(super) async fn relay(&self, request: Request) -> Response<Body> {
        let path = request.uri().path().strip_prefix(GATEWAY_PATH).unwrap_or_default();
        let kind = RequestKind::of(request.method().as_str(), path);
        if matches!(kind, Some(RequestKind::Change | RequestKind::SignIn))
            && let Err(error) = self.keyspace.reject_on_learner()
        {
            // Without the header, the balancer knows that nothing has run, and asks another node.
            let _ = body_of(request).await;
            return Refusal::unavailable(error).into_response();
        }
        let mut response = self.visit(request, kind).await.unwrap_or_else(Refusal::into_response);
        let status = std::mem::replace(response.status_mut(), StatusCode::OK);
        response.headers_mut().insert(STATUS_HEADER, HeaderValue::from(status.as_u16()));
        response
    }

    async fn visit(
        &self,
        request: Request,
        kind: Option<RequestKind>,
    ) -> Result<Response<Body>, Refusal> {
        let method = request.method().clone();
        let uri = request.uri().clone();
        let described = request.headers().get(VISITOR_HEADER).map(HeaderValue::as_bytes);
        let visitor: Visitor = parse(described.unwrap_or_default())?;
        let body = body_of(request).await?;
        let path = uri.path().strip_prefix(GATEWAY_PATH).unwrap_or_default();
        let is_own_host = self.state()?.host == visitor.host;
        let kind = kind.filter(|_| is_own_host);
        let kind =
            kind.ok_or_else(|| Refusal(StatusCode::NOT_FOUND, "404 page not found".into()))?;
        let identity = match kind {
            RequestKind::File => Principal::Anonymous,
            _ if !visitor.is_own_page() => {
                let refusal = Refusal(StatusCode::FORBIDDEN, "cross-origin request denied".into());
                return Err(self.refuse(&visitor, "ConsoleRequest", refusal));
            }
            RequestKind::SignIn => {
                let result = self.sign_in(parse(&body)?, &visitor).await;
                return result.map_err(|refusal| self.refuse(&visitor, "ConsoleSignIn", refusal));
            }
            RequestKind::Read | RequestKind::Change => self.authenticate(&visitor, kind).await?,
        };
        match path {
            LOGIN_PATH => return Ok(self.login(&identity, visitor.cookie.as_deref().map(id_of))),
            // The nodes' addresses are of no use to a visitor.
            NODE_PATH => return Ok(self.node(false)),
            RANGE_PATH => check_range(&body)?,
            _ => {}
        }
        let caller = Caller {
            address: SocketAddr::new(visitor.address, 0),
            certificate: None,
            encrypted: true,
            tls_version: None,
            identity,
            job: None,
        };
        let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        self.call_as(caller, method, &target, body).await
    }

    /// Counts and audits a refusal.
    fn refuse(&self, visitor: &Visitor, method: &str, refusal: Refusal) -> Refusal {
        self.refusals.inc();
        let address = Some(visitor.address);
        let code = refusal.0.as_str();
        Entry { user: None, address, method, key: None, code }.log_refusal(Some(&refusal.1));
        refusal
    }

    async fn authenticate(
        &self,
        visitor: &Visitor,
        kind: RequestKind,
    ) -> Result<Principal, Refusal> {
        let signed_out = || Refusal(StatusCode::UNAUTHORIZED, "you are not signed in".into());
        let cookie = visitor.cookie.as_deref().ok_or_else(signed_out)?;
        if kind == RequestKind::Change {
            self.catch_up_for(cookie, false).await?;
        } else if let Some((_, user)) = self.find(cookie, false)? {
            return Ok(Principal::User(user));
        } else {
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.catch_up()).await;
        }
        let user = self.find(cookie, false)?.map(|(_, user)| Principal::User(user));
        user.ok_or_else(|| self.refuse(visitor, "ConsoleRequest", signed_out()))
    }

    async fn sign_in(&self, request: SignIn, visitor: &Visitor) -> Result<Response<Body>, Refusal> {
        if request.dry_run {
            self.catch_up_for(&request.token, true).await?;
            let user = self.find_link(&request.token)?.info.user;
            return Ok(json(&serde_json::json!({ "user": user })));
        }
        let (info, cookie) = self.redeem(&request.token, visitor).await?;
        self.sign_ins.inc();
        let ids = format!("{} {}", id_of(&request.token), info.id);
        let user = Some(info.user.as_str());
        let address = Some(visitor.address);
        Entry { user, address, method: "ConsoleSignIn", key: Some(&ids), code: "OK" }.log_change();
        let seconds = info.expires_ms.saturating_sub(info.created_ms).div_ceil(1_000);
        // Some browsers withhold a strict cookie from a page that another app has opened.
        let line =
            format!("{COOKIE}={cookie}; Path=/; Max-Age={seconds}; Secure; HttpOnly; SameSite=Lax");
        let mut response = json(&info);
        let line = HeaderValue::try_from(line).map_err(Refusal::unavailable)?;
        response.headers_mut().insert(header::SET_COOKIE, line);
        Ok(response)
    }

    /// Sends a request to this node's own APIs, whose guard checks the caller's rights.
    async fn call_as(
        &self,
        caller: Caller,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<Response<Body>, Refusal> {
        let starting = || Refusal::unavailable("this node is still starting");
        let in_process = self.in_process.get().ok_or_else(starting)?.clone();
        let access = Access::default().with_inside(move || in_process.connect_for(&caller));
        let request = access.request(method, OWN_ADDRESS, target);
        let request = request.header("synod-console", "1").header("synod-action", "1").body(body);
        let response = access.exchange(OWN_ADDRESS, request, RESPONSE_BYTES_MAX).await;
        let mut response = response.map_err(Refusal::unavailable)?;
        // The router may compress the body.
        response.headers_mut().remove(header::CONTENT_LENGTH);
        response.headers_mut().remove(header::TRANSFER_ENCODING);
        Ok(response.map(|bytes| Body::Full(Some(bytes), None)))
    }
}
