//! The router that dispatches requests to APIs by path.

use crate::body::{Body, drain_body};
use crate::cors;
use crate::gzip::{accepts_gzip, compress_response};
use crate::load;
use crate::rebinding::{foreign_name, foreign_name_error, host_name};
use crate::stats::{BadCredentials, ClientError, IdleTime, ServerStats};
use crate::usage;
use http::header::{CONTENT_TYPE, DATE, HOST, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version};
use hyper::body::Incoming;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};
use synod_kv_coordination::{ClientCertificate, ErrorCode, Principal, RequiredAccess};
use synod_metrics::{Collector, MetricsPage};

/// The threshold for logging a non-gRPC request as slow, in microseconds to the response headers.
const SLOW_US: u64 = 1_000_000;

/// Returns whether a path is under a prefix. `/a` and `/a/b` are under `/a`, but `/ab` is not.
fn is_under(path: &str, prefix: &str) -> bool {
    // A request is compared with most routes, and this byte rules out nearly all of them.
    let next = path.as_bytes().get(prefix.len());
    let is_boundary = matches!(next, None | Some(b'/')) || prefix.ends_with('/');

    is_boundary && path.starts_with(prefix)
}

/// A request with a streaming body.
pub type Request = http::Request<Incoming>;
/// A boxed response future.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;
/// A future that resolves when a client's permission to stay connected is revoked.
pub type RevocationFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The client of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The connection's remote address.
    pub address: SocketAddr,
    /// The client certificate, if any.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
    /// The connection's TLS version, such as `1.3`.
    pub tls_version: Option<&'static str>,
    /// The identity that the guard authenticated.
    pub identity: Principal,
    /// The job that opened the connection, if it runs on this machine. This grants no permissions.
    pub job: Option<Arc<str>>,
}

/// A guard's rejection of a request: an error kind and a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection(pub ErrorCode, pub String);

impl Rejection {
    /// Returns the rejection as a plain HTTP response.
    pub fn to_response(&self) -> Response<Body> {
        let status = match self.0 {
            ErrorCode::PermissionDenied => StatusCode::FORBIDDEN,
            ErrorCode::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::UNAUTHORIZED,
        };
        let mut response = text_response(status, &format!("{}\n", self.1));
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"synod\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

/// Builds a plain text response.
fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(text.to_owned()));
    *response.status_mut() = status;
    response
}

/// A guard's decision on a request.
pub enum Admission {
    /// The request is admitted.
    Admit,
    /// The request is rejected.
    Reject(Rejection),
    /// The decision is asynchronous, and yields the caller's identity.
    Deferred(Pin<Box<dyn Future<Output = Result<Principal, Rejection>> + Send>>),
}

/// Returns whether a request is gRPC.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Requires exactly one `Host` in HTTP/1.1 (RFC 9112, section 3.2). Otherwise a proxy and this
/// server could pick different hosts.
fn check_host(request: &Request) -> Result<(), &'static str> {
    if request.version() > Version::HTTP_11 {
        return Ok(());
    }
    match request.headers().get_all(HOST).iter().count() {
        0 if request.version() == Version::HTTP_11 => Err("missing Host header\n"),
        0 | 1 => Ok(()),
        _ => Err("multiple Host headers\n"),
    }
}

/// Returns whether the method is `GET` or `HEAD`.
pub fn is_read_only(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// Returns the permission that a node status endpoint requires: `READ_NODE` to read, and `root` for
/// anything else.
pub fn node_permission(request: &Request) -> RequiredAccess {
    if is_read_only(request.method()) { RequiredAccess::READ_NODE } else { RequiredAccess::Root }
}

/// The paths that a listener serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServedPaths {
    /// All APIs, subject to the guard.
    #[default]
    All,
    /// Only these paths, without authentication. A path that ends in `/` includes everything under
    /// it.
    Only(&'static [&'static str]),
}

impl ServedPaths {
    fn includes(self, path: &str) -> bool {
        let is_match =
            |known: &&str| path == *known || known.ends_with('/') && path.starts_with(*known);
        match self {
            ServedPaths::All => true,
            ServedPaths::Only(paths) => paths.iter().any(is_match),
        }
    }
}

/// The authentication and authorization check that runs before an API sees a request.
pub trait Guard: Send + Sync + 'static {
    /// Authenticates the request, records the identity in `caller`, and checks the permission
    /// `need`.
    fn admit(&self, request: &Request, need: RequiredAccess, caller: &mut Caller) -> Admission;

    /// Returns whether a browser may call a listener that serves these paths under a name that is not
    /// the machine's. That is harmless if every request needs credentials.
    fn admits_name(&self, _name: &str, _serves: ServedPaths) -> bool {
        true
    }

    /// Returns a future that resolves when connections with this certificate must be closed, or
    /// `None` if that never happens.
    fn revocation(&self, _certificate: &Arc<ClientCertificate>) -> Option<RevocationFuture> {
        None
    }
}

/// A guard that admits every request.
pub struct AllowAll;

impl Guard for AllowAll {
    fn admit(&self, _: &Request, _: RequiredAccess, _: &mut Caller) -> Admission {
        Admission::Admit
    }
}

/// A handler for the requests under a path. Async functions implement this trait.
pub trait Api: Send + Sync + 'static {
    /// Handles one request.
    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture;

    /// Renders a guard's rejection in this API's error format.
    fn reject(&self, _request: &Request, reason: &Rejection) -> Response<Body> {
        reason.to_response()
    }
}

impl<F, A> Api for F
where
    F: Fn(Request, Caller) -> A + Send + Sync + 'static,
    A: Future<Output = Response<Body>> + Send + 'static,
{
    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        Box::pin(self(request, caller))
    }
}

struct Route {
    prefix: String,
    permission: fn(&Request) -> RequiredAccess,
    api: Arc<dyn Api>,
}

/// The router for a node's APIs.
pub struct Router {
    pub(crate) guard: Box<dyn Guard>,
    /// Sorted by longest prefix first.
    routes: Vec<Route>,
    cors: Vec<String>,
    /// The prefix of API names in request metrics.
    name: &'static str,
    passes_preflights: bool,
    sources: MetricSources,
    pub(crate) stats: Arc<ServerStats>,
}

/// The metrics sources that a router's APIs have registered.
pub type MetricSources = Arc<RwLock<Vec<Collector>>>;

impl Router {
    /// Creates an empty router that is protected by `guard`. `cors` lists the allowed origins (`*`
    /// for all), and `stats` receives the connection metrics.
    pub fn new(guard: impl Guard, cors: Vec<String>, stats: Arc<ServerStats>) -> Router {
        Router {
            guard: Box::new(guard),
            routes: Vec::new(),
            cors,
            name: "",
            passes_preflights: false,
            sources: MetricSources::default(),
            stats,
        }
    }

    /// Sets the name that distinguishes this router's request metrics from another's.
    pub fn set_name(&mut self, name: &'static str) {
        self.name = name;
    }

    /// Leaves CORS to the APIs: they receive `OPTIONS` requests, which the router otherwise
    /// handles, and their responses are not compressed.
    pub fn pass_preflights(&mut self) {
        self.passes_preflights = true;
    }

    /// Routes the paths under `prefix` to `api`. The longest prefix wins. `permission` returns the
    /// permission that a request requires.
    pub fn route(
        &mut self,
        prefix: &str,
        permission: fn(&Request) -> RequiredAccess,
        api: impl Api,
    ) {
        tracing::debug!(api = prefix, "added a route");
        self.routes.push(Route { prefix: prefix.to_owned(), permission, api: Arc::new(api) });
        self.routes.sort_by_key(|route| std::cmp::Reverse(route.prefix.len()));
    }

    /// Registers a source for the metrics page.
    pub fn register_metrics(&self, source: impl Fn(&mut MetricsPage) + Send + Sync + 'static) {
        self.sources.write().unwrap_or_else(PoisonError::into_inner).push(Box::new(source));
    }

    /// Returns the registered sources, for the API that serves the metrics page.
    pub fn sources(&self) -> MetricSources {
        self.sources.clone()
    }

    /// Returns the name under which a browser has come, if a stranger's page may be behind it.
    fn refused_name(&self, serves: ServedPaths, headers: &HeaderMap) -> Option<String> {
        let name = foreign_name(headers)?;
        let is_admitted = cors::allowed_origin(&self.cors, headers).is_some()
            || self.cors.iter().any(|origin| host_name(origin) == name)
            || self.guard.admits_name(&name, serves);

        (!is_admitted).then_some(name)
    }

    /// Handles a request from a listener that serves `serves`.
    pub(crate) async fn dispatch(
        &self,
        serves: ServedPaths,
        request: Request,
        mut caller: Caller,
    ) -> Response<Body> {
        if let Err(reason) = check_host(&request) {
            drain_body(request.into_body()).await;
            return text_response(StatusCode::BAD_REQUEST, reason);
        }
        if !caller.encrypted
            && let Some(name) = self.refused_name(serves, request.headers())
        {
            drain_body(request.into_body()).await;
            let reason = foreign_name_error(&name) + ", or add this origin to the `cors` setting\n";
            return text_response(StatusCode::FORBIDDEN, &reason);
        }

        let is_grpc = is_grpc(request.headers());
        let lacks_date = !is_grpc && request.version() == Version::HTTP_2;
        let origin =
            if is_grpc { None } else { cors::allowed_origin(&self.cors, request.headers()) };
        let path = request.uri().path();
        let route = self.routes.iter().find(|route| is_under(path, &route.prefix));
        let is_plain_http = !is_grpc && !self.passes_preflights;
        let route = route.filter(|_| serves.includes(path));
        let is_preflight = *request.method() == Method::OPTIONS;
        // A browser lets any page read from a WebSocket, so that is guarded like a write.
        let is_upgrade = || request.headers().contains_key(http::header::UPGRADE);
        let is_mutating =
            is_plain_http && !is_preflight && (!is_read_only(request.method()) || is_upgrade());
        // On a restricted listener, other paths get 404 rather than 403.
        let is_served = route.is_some() || serves == ServedPaths::All;
        if is_mutating && is_served && cors::is_cross_origin(&self.cors, request.headers()) {
            drain_body(request.into_body()).await;
            let reason = "cross-origin request denied: allow the origin with the `cors` setting\n";
            return text_response(StatusCode::FORBIDDEN, reason);
        }
        let admission = if is_preflight || serves != ServedPaths::All {
            Admission::Admit
        } else {
            let need = route.map_or(RequiredAccess::Root, |route| (route.permission)(&request));
            self.guard.admit(&request, need, &mut caller)
        };
        let denial = match admission {
            Admission::Admit => None,
            Admission::Reject(rejection) => Some(rejection),
            Admission::Deferred(found) => found.await.map(|id| caller.identity = id).err(),
        };
        let from = caller.address.ip();
        let api = route.map_or("", |route| &route.prefix);
        // Browsers first try without credentials, which does not count as a failed login.
        let has_credentials =
            !is_grpc && request.headers().contains_key(http::header::AUTHORIZATION);
        let account = self.stats.usage().account(&caller);
        let mut response = match (denial, route) {
            (Some(reason), route) => {
                let rejection = match route {
                    Some(route) => route.api.reject(&request, &reason),
                    None => reason.to_response(),
                };
                // Some HTTP/2 clients lose a response that arrives before they finish sending.
                if !is_grpc {
                    drain_body(request.into_body()).await;
                }
                rejection
            }
            _ if is_preflight && !self.passes_preflights => Response::new(Body::empty()),
            // gRPC requests are counted by the API, which knows their keys.
            (None, Some(route)) if is_grpc => {
                usage::scope(account, route.api.handle(request, caller)).await
            }
            // Boxed so that it does not enlarge the future of every gRPC call.
            (None, Some(route)) => {
                usage::scope(
                    account,
                    Box::pin(self.handle_http(route, request, caller, is_plain_http)),
                )
                .await
            }
            (None, None) => {
                if !is_grpc {
                    drain_body(request.into_body()).await;
                }
                text_response(StatusCode::NOT_FOUND, "404 page not found\n")
            }
        };
        if has_credentials && response.status() == StatusCode::UNAUTHORIZED
            || !is_grpc && response.extensions().get::<BadCredentials>().is_some()
        {
            let kind = load::LoadKey::new(from, None, &format!("{}{api}", self.name), b"");
            self.stats.client_errors(ClientError::Credentials).record_unsampled(0, kind);
        }
        if let Some(origin) = origin {
            cors::set_headers(response.headers_mut(), origin);
        }
        if lacks_date && let Ok(now) = httpdate::fmt_http_date(SystemTime::now()).try_into() {
            response.headers_mut().entry(DATE).or_insert(now);
        }
        response
    }

    /// Handles a non-gRPC request, records its metrics and, if `compress` is set, compresses the
    /// response for clients that accept gzip.
    async fn handle_http(
        &self,
        route: &Route,
        request: Request,
        caller: Caller,
        compress: bool,
    ) -> Response<Body> {
        let started = Instant::now();
        let gzip_accepted = compress && accepts_gzip(request.headers());
        let from = caller.address.ip();
        let user = caller.identity.user().cloned();
        let path = request.uri().path().to_owned();
        let response = route.api.handle(request, caller).await;
        let idle = response.extensions().get::<IdleTime>().map_or(Duration::ZERO, |idle| idle.0);
        let us = started.elapsed().saturating_sub(idle).as_micros() as u64;
        self.stats.load().record(us, || Some(load::LoadKey::new(from, user, &path, b"")));
        let api = format!("{}{}", self.name, route.prefix);
        self.stats.record_response(&api, response.status().as_u16(), us);
        if us >= SLOW_US {
            let seconds = us as f64 / 1e6;
            let address = from;
            tracing::info!(target: "synod::slow", api, seconds, %address, "slow request");
        }
        if compress { compress_response(gzip_accepted, response).await } else { response }
    }
}
