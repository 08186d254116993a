//! Applies a route's options to its clients. A plain route has no gate, and pays nothing for one.

mod body_limit;
mod compression;
mod encoder;
mod passwords;
mod protected_paths;
mod rate;
mod refusals;
mod response_headers;

pub(crate) use body_limit::{LimitedBody, Overflow};
pub(crate) use encoder::Compressed;
pub(crate) use rate::RateLimiter;
pub(crate) use refusals::{Setting, render_refusals};
pub(crate) use response_headers::ResponseHeaders;

use crate::body::{RequestBody, ResponseBody};
use crate::error::ProxyError;
use crate::fields::Name;
use crate::forwarding::Networks;
use crate::message::{Request, Response};
use crate::route::without_port;
use crate::route_table::RouteOptions;
use crate::settings::HashBy;
use encoder::Coding;
use http::header::{AUTHORIZATION, HeaderName};
use passwords::Passwords;
use protected_paths::ProtectedPaths;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_metrics::Counter;
use synod_proxy_balance::Policy;

/// The cookie by which the balancer keeps a client with one instance.
pub(crate) const AFFINITY_COOKIE: &str = "synod_affinity";
const MAINTENANCE_PAGE: &str = "<!doctype html>\n<title>Maintenance</title>\n\
    <h1>This site is down for maintenance</h1>\n<p>Please try again later.</p>\n";
/// The headers from which some frameworks take the path.
static PATH_HEADERS: [HeaderName; 2] =
    [HeaderName::from_static("x-original-url"), HeaderName::from_static("x-rewrite-url")];

type Outcome = Result<(Response, ResponseBody), ProxyError>;

/// The options of one route, and what it remembers about its clients.
pub(crate) struct Gate {
    pub timeout: Option<Duration>,
    pub policy: Option<Policy>,
    /// What the policy `hash` hashes, in place of the balancer's setting.
    pub hash_by: Option<HashBy>,
    /// Whether a client without [`AFFINITY_COOKIE`] is given one.
    pub sets_cookie: bool,
    redirect_to: Option<String>,
    allowed: Option<Networks>,
    limiter: Option<Mutex<RateLimiter>>,
    passwords: Option<Passwords>,
    /// The only paths that need a password.
    protected_paths: Option<ProtectedPaths>,
    max_body: Option<u64>,
    response_headers: Option<Arc<ResponseHeaders>>,
    compresses: bool,
    /// The response to every request, during maintenance.
    maintenance: Option<ProxyError>,
    /// The clients that are served during maintenance.
    staff: Networks,
    error_page: Option<String>,
    /// Indexed by [`Setting`].
    refusals: [Counter; 5],
}

impl Gate {
    pub fn new(options: &RouteOptions) -> Option<Gate> {
        let RouteOptions { passthrough, is_default, no_access_log, .. } = *options;
        let is_plain = *options
            == RouteOptions { passthrough, is_default, no_access_log, ..RouteOptions::default() };
        let paths = &options.basic_auth_paths;
        let headers = &options.response_headers;

        (!is_plain).then(|| Gate {
            timeout: options.timeout_ms.map(Duration::from_millis),
            policy: match options.sticky {
                Some(_) => Some(Policy::Hash),
                None => options.policy.as_ref().and_then(|name| name.parse().ok()),
            },
            hash_by: match options.sticky.as_deref() {
                Some("cookie") => Some(HashBy::Cookie(AFFINITY_COOKIE.into())),
                other => other.and_then(|text| text.parse().ok()),
            },
            sets_cookie: options.sticky.as_deref() == Some("cookie"),
            redirect_to: options.redirect_to.clone(),
            allowed: (!options.allow.is_empty()).then(|| Networks::from_list(&options.allow)),
            limiter: options
                .rate()
                .map(|(count, period)| Mutex::new(RateLimiter::new(count, period))),
            passwords: (!options.basic_auth.is_empty()).then(|| Passwords::new(options.users())),
            protected_paths: (!paths.is_empty()).then(|| ProtectedPaths::new(paths)),
            max_body: options.max_body,
            response_headers: (!headers.is_empty())
                .then(|| Arc::new(ResponseHeaders(headers.clone()))),
            compresses: options.compress,
            staff: Networks::from_list(&options.maintenance_allow),
            maintenance: options.maintenance_s.map(|seconds| {
                let page = options.maintenance_page.as_deref().unwrap_or(MAINTENANCE_PAGE);
                ProxyError::maintenance(seconds).with_page(Some(page))
            }),
            error_page: options.error_page.clone(),
            refusals: Default::default(),
        })
    }

    /// Fails during maintenance, unless `client` returns an address of the staff.
    pub fn check_maintenance(
        &self,
        client: impl FnOnce() -> Option<IpAddr>,
    ) -> Result<(), ProxyError> {
        let Some(error) = &self.maintenance else { return Ok(()) };
        if client().is_some_and(|address| self.staff.contains(address)) {
            return Ok(());
        }
        Err(self.decorate(self.refuse(Setting::Maintenance, error.clone())))
    }

    /// Gives the balancer's own response the route's headers and its error page.
    pub fn decorate(&self, mut error: ProxyError) -> ProxyError {
        error.route_headers.clone_from(&self.response_headers);
        error.with_page(self.error_page.as_deref())
    }

    /// Limits a body of unknown length. [`Gate::admit`] has checked a declared one.
    pub fn limit(&self, request: &Request, body: RequestBody) -> (RequestBody, Option<Overflow>) {
        let Some(bytes_max) = self.max_body.filter(|_| request.length.is_none()) else {
            return (body, None);
        };
        let (body, overflow) = LimitedBody::wrap(body, bytes_max);
        (body, Some(overflow))
    }

    pub fn refuse_body(&self) -> ProxyError {
        self.refuse(Setting::MaxBody, ProxyError::too_large())
    }

    /// Undoes what compression did to the tags in a request. [`Gate::finish`] takes the result.
    pub fn restore_tags(&self, request: &mut Request) -> Option<Coding> {
        self.compresses.then(|| compression::restore_tags(&mut request.fields)).flatten()
    }

    /// Applies the route's headers, and compresses an instance's response.
    pub fn finish(&self, request: &Request, outcome: Outcome, cached: Option<Coding>) -> Outcome {
        let (mut response, mut body) = outcome.map_err(|error| self.decorate(error))?;
        if let Some(headers) = &self.response_headers {
            headers.apply(&mut response.fields);
        }
        if self.maintenance.is_some() {
            // A cache in front would show the staff's pages to everybody.
            response_headers::forbid_caching(&mut response.fields);
        }
        if self.compresses {
            body = compression::apply(request, &mut response, body, cached);
        }
        Ok((response, body))
    }

    pub fn allows(&self, client: IpAddr) -> bool {
        self.allowed.as_ref().is_none_or(|networks| networks.contains(client))
    }

    /// Fails with a redirect if the request names another host than the route's main one.
    pub fn check_host(&self, request: &Request, is_secure: bool) -> Result<(), ProxyError> {
        let authority = request.fields.text(Name::Host).unwrap_or_default();
        let (host, port) = authority.split_at(without_port(authority).len());
        let Some(main) = self.redirect_to.as_ref().filter(|main| !main.eq_ignore_ascii_case(host))
        else {
            return Ok(());
        };
        let scheme = if is_secure { "https" } else { "http" };
        let path = request.target.strip_prefix('/').unwrap_or_default();
        Err(ProxyError::moved(format!("{scheme}://{main}{port}/{path}")))
    }

    /// Returns whether a request needs a password, with or without the `prefix` that is stripped.
    fn is_protected(&self, request: &Request, prefix: usize) -> bool {
        let Some(paths) = &self.protected_paths else { return true };
        let path = request.path();

        paths.contains(path)
            || prefix > 0 && path.get(prefix..).is_none_or(|rest| paths.contains(rest))
            || PATH_HEADERS.iter().any(|name| request.fields.get_by_name(name).is_some())
    }

    /// Checks the client's address, its rate, the body's length and the password, the cheapest first.
    pub async fn admit(
        &self,
        request: &Request,
        prefix: usize,
        client: IpAddr,
    ) -> Result<(), ProxyError> {
        if !self.allows(client) {
            return Err(self.refuse(Setting::Allow, ProxyError::forbidden(client)));
        }
        if let Some(limiter) = &self.limiter {
            let admitted = limiter
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .admit(client, Instant::now());
            admitted.map_err(|wait| {
                let error = ProxyError::too_many("the client exceeds the route's rate limit", wait);
                self.refuse(Setting::RateLimit, error)
            })?;
        }
        if self.max_body.zip(request.length).is_some_and(|(limit, length)| length > limit) {
            return Err(self.refuse_body());
        }

        let header = request.fields.get_by_name(&AUTHORIZATION);
        match self.passwords.as_ref().filter(|_| self.is_protected(request, prefix)) {
            Some(passwords) => passwords
                .check(header.unwrap_or_default(), client)
                .await
                .map_err(|error| self.refuse(Setting::BasicAuth, error)),
            None => Ok(()),
        }
    }
}
