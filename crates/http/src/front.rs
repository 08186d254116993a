//! Who answers which path.

use crate::body::{Body, pass_over};
use crate::cors;
use crate::counts::{BadCredentials, Counts, Mistake};
use crate::demand;
use crate::packed::{packed, takes_gzip};
use http::header::{CONTENT_TYPE, DATE, HOST, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version};
use hyper::body::Incoming;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Instant, SystemTime};
use synod_coord::{Certificate, Kind, Need, Who};
use synod_metrics::{Page, Source};

/// A page that takes so long until its answer begins is logged, microseconds.
const SLOW_US: u64 = 1_000_000;

/// Whether an API answers this path. `/a` and `/a/b` are below `/a`, and `/ab` is not.
fn is_below(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/'))
}

/// What is asked, its body still coming.
pub type Request = http::Request<Incoming>;
/// What will answer it.
pub type Answer = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// Who asks.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Where the connection comes from.
    pub address: SocketAddr,
    /// The certificate that it showed.
    pub certificate: Option<Arc<Certificate>>,
    /// Nobody else can read what it says: it came by TLS.
    pub encrypted: bool,
    /// On whose behalf it asks, as the guard found.
    pub who: Who,
}

/// Why no API sees a request: for callers a kind, for people the words.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal(pub Kind, pub String);

impl Refusal {
    /// What a page says of it.
    pub fn page(&self) -> Response<Body> {
        let status = match self.0 {
            Kind::PermissionDenied => StatusCode::FORBIDDEN,
            Kind::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::UNAUTHORIZED,
        };
        let mut response = page(status, &format!("{}\n", self.1));
        if status == StatusCode::UNAUTHORIZED {
            let how = HeaderValue::from_static("Basic realm=\"synod\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, how);
        }
        response
    }
}

/// A short answer for people.
fn page(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(text.to_owned()));
    *response.status_mut() = status;
    response
}

/// Whether a request may go on to an API.
pub enum Admission {
    /// It may.
    Yes,
    /// It may not.
    No(Refusal),
    /// That takes a while; then it says who asks.
    Later(Pin<Box<dyn Future<Output = Result<Who, Refusal>> + Send>>),
}

/// Whether a request is spoken by gRPC.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// A request of HTTP/1.1 has one `Host` (RFC 9112, section 3.2): what stands before this server could go by
/// another than it does.
fn check_host(request: &Request) -> Result<(), &'static str> {
    if request.version() > Version::HTTP_11 {
        return Ok(());
    }
    match request.headers().get_all(HOST).iter().count() {
        0 if request.version() == Version::HTTP_11 => Err("there is no Host header\n"),
        0 | 1 => Ok(()),
        _ => Err("there are several Host headers\n"),
    }
}

/// Whether a request only reads.
pub fn only_reads(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// What a page about a node needs: who may see how it is reads it, and `root` alone has it do something.
pub fn about_node(request: &Request) -> Need {
    if only_reads(request.method()) { Need::SEE_NODE } else { Need::Root }
}

/// What an address serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Serves {
    /// All APIs, to those whom the guard admits.
    #[default]
    All,
    /// These paths alone, to everybody. One that ends with `/` stands for all below it.
    Only(&'static [&'static str]),
}

impl Serves {
    fn has(self, path: &str) -> bool {
        let is_meant =
            |known: &&str| path == *known || known.ends_with('/') && path.starts_with(*known);
        match self {
            Serves::All => true,
            Serves::Only(paths) => paths.iter().any(is_meant),
        }
    }
}

/// What every request passes before an API sees it.
pub trait Guard: Send + Sync + 'static {
    /// Finds out who asks (and notes it in `caller`), and whether he may ask for what needs this.
    fn admit(&self, request: &Request, need: Need, caller: &mut Caller) -> Admission;
}

/// No users: everybody may ask for everything.
pub struct Open;

impl Guard for Open {
    fn admit(&self, _: &Request, _: Need, _: &mut Caller) -> Admission {
        Admission::Yes
    }
}

/// What answers the requests below a path. Functions are.
pub trait Api: Send + Sync + 'static {
    /// Answers one request.
    fn answer(&self, request: Request, caller: Caller) -> Answer;

    /// Says in its clients' terms why it does not see a request.
    fn refuse(&self, _request: &Request, why: &Refusal) -> Response<Body> {
        why.page()
    }
}

impl<F, A> Api for F
where
    F: Fn(Request, Caller) -> A + Send + Sync + 'static,
    A: Future<Output = Response<Body>> + Send + 'static,
{
    fn answer(&self, request: Request, caller: Caller) -> Answer {
        Box::pin(self(request, caller))
    }
}

struct Route {
    prefix: String,
    needs: fn(&Request) -> Need,
    api: Arc<dyn Api>,
}

/// All APIs of a node, by path.
pub struct Front {
    guard: Box<dyn Guard>,
    /// The longest prefix first.
    routes: Vec<Route>,
    cors: Vec<String>,
    /// What stands before an API's path where its calls are counted.
    name: &'static str,
    passes_preflights: bool,
    sources: Sources,
    pub(crate) counts: Arc<Counts>,
}

/// What the APIs of a front show of themselves on the page of metrics.
pub type Sources = Arc<RwLock<Vec<Source>>>;

impl Front {
    /// No API yet, and none will be reached past `guard`. Pages of these origins may let a
    /// browser ask (`*`: all); connections are counted in `counts`.
    pub fn new(guard: impl Guard, cors: Vec<String>, counts: Arc<Counts>) -> Front {
        let (guard, routes, sources) = (Box::new(guard), Vec::new(), Sources::default());
        Front { guard, routes, cors, name: "", passes_preflights: false, sources, counts }
    }

    /// Its calls are counted beside those of another front, under this name.
    pub fn called(&mut self, name: &'static str) {
        self.name = name;
    }

    /// The APIs say themselves which pages may let a browser ask: they get its `OPTIONS` requests,
    /// which the front answers otherwise. Their answers go as they are.
    pub fn pass_preflights(&mut self) {
        self.passes_preflights = true;
    }

    /// From now on `api` answers what is asked below this path, unless another has a longer
    /// part of it. `needs` tells what a request needs of whoever sends it.
    pub fn route(&mut self, prefix: &str, needs: fn(&Request) -> Need, api: impl Api) {
        self.routes.push(Route { prefix: prefix.to_owned(), needs, api: Arc::new(api) });
        self.routes.sort_by_key(|route| std::cmp::Reverse(route.prefix.len()));
    }

    /// From now on the page of metrics has what this writes, too.
    pub fn show(&self, source: impl Fn(&mut Page) + Send + Sync + 'static) {
        self.sources.write().unwrap_or_else(PoisonError::into_inner).push(Box::new(source));
    }

    /// For the API that answers with the page.
    pub fn sources(&self) -> Sources {
        self.sources.clone()
    }

    /// Answers what was asked at an address that serves this.
    pub(crate) async fn answer(
        &self,
        serves: Serves,
        request: Request,
        mut caller: Caller,
    ) -> Response<Body> {
        if let Err(why) = check_host(&request) {
            pass_over(request.into_body()).await;
            return page(StatusCode::BAD_REQUEST, why);
        }
        let is_grpc = is_grpc(request.headers());
        let lacks_date = !is_grpc && request.version() == Version::HTTP_2;
        let origin = match is_grpc {
            true => None,
            false => cors::allowed(&self.cors, request.headers()),
        };
        let path = request.uri().path();
        let route = self.routes.iter().find(|route| is_below(path, &route.prefix));
        let own = !is_grpc && !self.passes_preflights;
        let route = route.filter(|_| serves.has(path));
        let asks_leave = *request.method() == Method::OPTIONS;
        let changes = own && !asks_leave && !only_reads(request.method());
        // At an address that serves some paths there is nothing else.
        let is_here = route.is_some() || serves == Serves::All;
        if changes && is_here && cors::is_foreign(&self.cors, request.headers()) {
            pass_over(request.into_body()).await;
            let why = "a page of another origin asks for this: the setting `cors` can allow it\n";
            return page(StatusCode::FORBIDDEN, why);
        }
        let admission = match asks_leave || serves != Serves::All {
            true => Admission::Yes,
            false => {
                let need = route.map_or(Need::Root, |route| (route.needs)(&request));
                self.guard.admit(&request, need, &mut caller)
            }
        };
        let refused = match admission {
            Admission::Yes => None,
            Admission::No(refusal) => Some(refusal),
            Admission::Later(found) => match found.await {
                Ok(who) => {
                    caller.who = who;
                    None
                }
                Err(refusal) => Some(refusal),
            },
        };
        let (from, api) = (caller.address.ip(), route.map_or("", |route| &route.prefix));
        // A browser first asks without credentials, and is told to show some.
        let shows = !is_grpc && request.headers().contains_key(http::header::AUTHORIZATION);
        let mut response = match (refused, route) {
            (Some(why), route) => {
                let refusal = match route {
                    Some(route) => route.api.refuse(&request, &why),
                    None => why.page(),
                };
                // Some clients of HTTP/2 lose an answer that comes before they have sent all.
                if !is_grpc {
                    pass_over(request.into_body()).await;
                }
                refusal
            }
            _ if asks_leave && !self.passes_preflights => Response::new(Body::empty()),
            // What is spoken by gRPC is counted where its keys are known.
            (None, Some(route)) if is_grpc => route.api.answer(request, caller).await,
            // In a box: otherwise each call of gRPC would carry the room for it.
            (None, Some(route)) => Box::pin(self.answer_page(route, request, caller, own)).await,
            (None, None) => {
                if !is_grpc {
                    pass_over(request.into_body()).await;
                }
                page(StatusCode::NOT_FOUND, "404 page not found\n")
            }
        };
        if shows && response.status() == StatusCode::UNAUTHORIZED
            || !is_grpc && response.extensions().get::<BadCredentials>().is_some()
        {
            let kind = demand::Kind::new(from, None, &format!("{}{api}", self.name), b"");
            self.counts.mistakes(Mistake::Credentials).note_each(0, kind);
        }
        if let Some(origin) = origin {
            cors::tell(response.headers_mut(), origin);
        }
        if lacks_date && let Ok(now) = httpdate::fmt_http_date(SystemTime::now()).try_into() {
            response.headers_mut().entry(DATE).or_insert(now);
        }
        response
    }

    /// What is no gRPC: it is counted here and, if `packs`, compressed for who takes it so.
    async fn answer_page(
        &self,
        route: &Route,
        request: Request,
        caller: Caller,
        packs: bool,
    ) -> Response<Body> {
        let (begun, takes_gzip) = (Instant::now(), packs && takes_gzip(request.headers()));
        let (from, user) = (caller.address.ip(), caller.who.user().cloned());
        let path = request.uri().path().to_owned();
        let response = route.api.answer(request, caller).await;
        let us = begun.elapsed().as_micros() as u64;
        self.counts.demand().note(us, || Some(demand::Kind::new(from, user, &path, b"")));
        let api = format!("{}{}", self.name, route.prefix);
        self.counts.answered(&api, response.status().as_u16(), us);
        if us >= SLOW_US {
            let (seconds, address) = (us as f64 / 1e6, from);
            tracing::info!(target: "synod::slow", api, seconds, %address, "slow request");
        }
        if packs { packed(takes_gzip, response).await } else { response }
    }
}
