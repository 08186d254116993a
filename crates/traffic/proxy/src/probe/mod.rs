//! Requests each route through this balancer's own public listeners, as a visitor would, so that a
//! failure shows without visitors. A balancer without such a listener uses its internal one.
//!
//! **Invariant**: a route whose key was written is probed at once, and the report's revision reaches that
//! write only with a result from after it. Releases rely on this.

mod excerpt;
mod grpc;
mod redirects;

use crate::access_log::now_us;
use crate::catalog::Catalog;
use crate::listen::Audience;
use crate::route_table::{ANY_HOST, RouteKind, Rule};
use http::response::Parts;
use http::{Request, Version, header};
use http_body_util::BodyExt;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use redirects::{Page, Site, Step};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use synod_diagnose::{PROBES_MAX, ProbeAnswer, ProbeReport};
use synod_http_client::{Body, Stream, Verify, send_once};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

/// The time between the probes of a route.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same for the first `RETRIES_MAX` failures, so that a short interruption is known to be short.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const RETRIES_MAX: u32 = 150;
/// The number of consecutive failures that are reported.
const FAILURES_MIN: u32 = 2;
/// The time for a probe with all its redirects.
const TIMEOUT: Duration = Duration::from_secs(10);
const REDIRECTS_MAX: usize = 10;
/// Maximum probes in flight, and the time between two looks for those that are due.
const IN_FLIGHT_MAX: usize = 64;
const TICK: Duration = Duration::from_secs(1);
/// The same while a release may wait for a result.
const SHORT_TICK: Duration = Duration::from_millis(100);
/// Maximum bytes of a reported reason.
const REASON_BYTES_MAX: usize = 200;
/// How much of an error page is read, and for how long. It may be large or endless.
const BODY_BYTES_MAX: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_millis(300);
/// The host that the probes of routes for `*` ask for. Nobody can own it (RFC 6761).
const UNROUTED_HOST: &str = "synod-probe.invalid";
const NOT_IN_TARGETS: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// Sends the probes of one balancer.
pub struct Prober {
    catalog: Arc<Catalog>,
    /// The listeners without and with TLS.
    listeners: [Option<SocketAddr>; 2],
    audience: Audience,
    /// For HTTP/1.1 and for HTTP/2.
    tls: [TlsConnector; 2],
    /// The routes that have last answered only gRPC, and whether that was over TLS. Each `GET` would
    /// count as a failure of an instance.
    grpc_routes: Mutex<BTreeMap<String, bool>>,
}

/// How a probe has ended.
struct Outcome {
    /// The status of its last response, unless that was a redirect that it has followed.
    status: Option<u16>,
    failure: Option<String>,
    /// Describes its error page or its redirect. The service has chosen these words.
    answer: Option<String>,
}

/// The probes of one route, since its last change.
#[derive(Default)]
struct Schedule {
    path: String,
    revision: i64,
    /// `None` while one is in flight.
    due: Option<Instant>,
    /// The number of consecutive failures.
    failures: u32,
    has_result: bool,
    /// The reason for the last failure that counts. It stands until there is a newer result.
    reason: Option<String>,
    status: Option<u16>,
    /// The answer to the first probe that has passed.
    usual: Option<(Option<u16>, Option<String>)>,
    /// The latest answer if it is another, and the time since which that has been so.
    unusual: Option<(String, u64)>,
}

impl Schedule {
    fn compare(&mut self, Outcome { status, failure, answer }: &Outcome, now_ms: u64) {
        let is_usual = failure.is_none() && {
            // The text of a refusal may have the time in it.
            let gist = (*status, answer.clone().filter(|_| status.is_some_and(|code| code < 400)));
            *self.usual.get_or_insert_with(|| gist.clone()) == gist
        };
        let since_ms = self.unusual.as_ref().map_or(now_ms, |(_, since_ms)| *since_ms);
        self.unusual = answer.clone().filter(|_| !is_usual).map(|answer| (answer, since_ms));
    }

    fn answer(&self, service: &str) -> Option<ProbeAnswer> {
        let (answer, since_ms) = self.unusual.clone()?;
        let path = self.path.split('?').next()?.into();
        let is_failure = self.failures > 0;
        Some(ProbeAnswer { service: service.into(), path, answer, is_failure, since_ms })
    }

    fn record(&mut self, Outcome { status, failure, .. }: Outcome, now: Instant) {
        self.failures = if failure.is_none() { 0 } else { self.failures.saturating_add(1) };
        if !(1..FAILURES_MIN).contains(&self.failures) {
            let shorten = |text: String| text[..text.floor_char_boundary(REASON_BYTES_MAX)].into();
            (self.has_result, self.status, self.reason) = (true, status, failure.map(shorten));
        }
        let is_retry = (1..RETRIES_MAX).contains(&self.failures);
        self.due = Some(now + if is_retry { RETRY_INTERVAL } else { INTERVAL });
    }
}

/// Returns an address at which a listener can be reached from its own machine.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}

/// Checks a certificate's name and dates. Its issuer may be one that only the visitors trust.
fn check_certificate(der: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), String> {
    let parsed = ParsedCertificate::try_from(der).map_err(|e| e.to_string())?;
    rustls::client::verify_server_name(&parsed, name)
        .map_err(|_| "gets a certificate for another host")?;
    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|e| e.to_string())?;
    let is_valid = certificate.validity().is_valid();
    is_valid.then_some(()).ok_or_else(|| "gets a certificate that has expired".into())
}

/// Returns the head of the response, and the first words of an error page.
async fn exchange(
    stream: Stream,
    request: Request<Body>,
    deadline: Instant,
) -> Result<(Parts, String), String> {
    let response =
        send_once(stream, request).await.map_err(|e| format!("gets no response: {e}"))?;
    let (head, mut body) = response.into_parts();

    // A slow body must not turn a response into a timeout.
    let deadline = (Instant::now() + BODY_TIMEOUT).min(deadline - BODY_TIMEOUT);
    let mut bytes = Vec::<u8>::new();
    let is_read = head.status.as_u16() >= 400 && excerpt::is_quotable(&head.headers);
    while is_read && bytes.len() < BODY_BYTES_MAX {
        let frame = tokio::time::timeout_at(deadline, body.frame()).await;
        let Ok(Some(Ok(frame))) = frame else { break };
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    bytes.truncate(BODY_BYTES_MAX);
    Ok((head, excerpt::of_body(&bytes)))
}

impl Prober {
    /// Takes the addresses of the public listener, and of the one with the certificates from ACME.
    pub fn new(
        catalog: Arc<Catalog>,
        public: SocketAddr,
        https: Option<SocketAddr>,
    ) -> Result<Prober, String> {
        let mut config = Verify::Nothing.config()?;
        // A resumed session would show the certificate of an earlier one.
        config.resumption = rustls::client::Resumption::disabled();
        let listeners = match catalog.settings.tls {
            Some(_) => [None, Some(public)],
            None => [Some(public), https],
        };
        let listeners = listeners.map(|listener| listener.map(reachable));

        let mut for_http2 = config.clone();
        for_http2.alpn_protocols = vec![b"h2".to_vec()];
        let tls = [config, for_http2].map(|config| Arc::new(config).into());
        let grpc_routes = Mutex::default();
        Ok(Prober { catalog, listeners, audience: Audience::Public, tls, grpc_routes })
    }

    fn grpc_routes(&self) -> MutexGuard<'_, BTreeMap<String, bool>> {
        self.grpc_routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the address of the internal listener, for a balancer that has no other.
    pub fn internal(catalog: Arc<Catalog>, listener: SocketAddr) -> Result<Prober, String> {
        Ok(Prober { audience: Audience::Internal, ..Prober::new(catalog, listener, None)? })
    }

    /// Probes for as long as the future is polled, and keeps the results in `report`.
    pub async fn run(self, report: &watch::Sender<ProbeReport>) {
        let prober = Arc::new(self);
        let mut probes = JoinSet::<(String, i64, Outcome)>::new();
        let mut schedules = BTreeMap::<String, Schedule>::new();
        loop {
            let is_awaited = schedules.values().any(|one| !one.has_result);
            tokio::time::sleep(if is_awaited { SHORT_TICK } else { TICK }).await;
            let (Some(routes), now) = (prober.catalog.loaded_rules(), Instant::now()) else {
                continue;
            };
            // A closed port says nothing about the routes.
            if prober.catalog.refusal.borrow().is_some() {
                continue;
            }
            let paths = routes.iter().filter_map(|(route, rule)| {
                Some((route, (rule.target.probe_path(route)?, rule.revision)))
            });
            let paths: BTreeMap<&String, (&str, i64)> = paths.take(PROBES_MAX).collect();
            schedules.retain(|route, _| paths.contains_key(route));
            prober.grpc_routes().retain(|route, _| paths.contains_key(route));
            for (route, (path, revision)) in paths {
                let one = schedules.entry(route.clone()).or_default();
                if (&*one.path, one.revision) != (path, revision) {
                    let path = path.to_owned();
                    let due = Some(now);
                    let reason = one.reason.take();
                    *one = Schedule { path, revision, due, reason, ..Schedule::default() };
                }
            }
            while let Some(Ok((route, revision, result))) = probes.try_join_next() {
                let current = schedules.get_mut(&route).filter(|one| one.revision == revision);
                if let Some(schedule) = current {
                    schedule.compare(&result, now_us() / 1_000);
                    schedule.record(result, now);
                }
            }
            // The longest wait goes first, so that routes that hang cannot starve the others.
            let mut due = Vec::from_iter(
                schedules.iter_mut().filter(|(_, one)| one.due.is_some_and(|at| at <= now)),
            );
            due.sort_by_key(|(_, one)| one.due);
            for (route, schedule) in
                due.into_iter().take(IN_FLIGHT_MAX.saturating_sub(probes.len()))
            {
                schedule.due = None;
                let prober = prober.clone();
                let route = route.clone();
                let path = schedule.path.clone();
                let revision = schedule.revision;
                let host = routes.probe_host(&route);
                probes.spawn(synod_task::boxed(async move {
                    let result = prober.probe(&route, &host, path).await;
                    let unanswered =
                        |reason| Outcome { status: None, failure: Some(reason), answer: None };
                    (route, revision, result.unwrap_or_else(unanswered))
                }));
            }
            let answers = routes
                .iter()
                .filter_map(|(route, rule)| schedules.get(route)?.answer(&rule.target.service));
            // The diagnosis is about what visitors get.
            if prober.audience == Audience::Public {
                prober.catalog.probe_answers.send_replace(answers.collect());
            }
            let failures = schedules
                .iter()
                .filter_map(|(route, one)| Some((route.clone(), one.reason.clone()?)))
                .collect();
            let statuses = schedules
                .iter()
                .filter_map(|(route, one)| Some((route.clone(), one.status.filter(|s| *s >= 400)?)))
                .collect();
            let awaited = schedules.values().filter(|one| !one.has_result);
            let awaited = awaited.map(|one| one.revision).min();
            let newest = routes.iter().map(|(_, rule)| rule.revision).max().unwrap_or(0);
            let revision = awaited.map_or(newest, |revision| revision - 1);
            report.send_if_modified(|report| {
                let is_ready = report.is_ready || awaited.is_none();
                let new = ProbeReport {
                    is_ready,
                    revision,
                    applied_revision: newest,
                    failures,
                    statuses,
                    ..report.clone()
                };
                std::mem::replace(report, new) != *report
            });
        }
    }

    /// Checks a route whose protocol is unknown: its service must have a healthy instance.
    fn check_instances(&self, name: &str, rule: Option<&Rule>) -> Option<String> {
        let services = self.catalog.services();
        let service = rule.and_then(|rule| services.get(&rule.target.service));
        let serves = service.is_some_and(|one| one.instances().iter().any(|(_, is_used)| *is_used));
        (!serves).then(|| format!("{name} leads to no healthy instance"))
    }

    /// Returns whether a page belongs to the service of `route`. Another one's may have other readers.
    fn is_own(&self, route: &str, host: &str, page: &Page) -> bool {
        let rules = self.catalog.rules();
        let probed = rules.iter().find(|(name, _)| *name == route);
        let both = probed.zip(rules.find_raw(host, page.path(), self.audience));
        both.is_some_and(|((_, rule), found)| rule.target.service == found.rule.target.service)
    }

    /// Returns whether an internal listener ignores a route.
    fn is_only_public(&self, route: &str) -> bool {
        let rules = self.catalog.rules();
        let is_default =
            rules.iter().any(|(name, rule)| name == route && rule.target.options.is_default);
        is_default || RouteKind::of(route) != RouteKind::Http
    }

    async fn probe(&self, route: &str, host: &str, target: String) -> Result<Outcome, String> {
        if self.audience == Audience::Internal && self.is_only_public(route) {
            return Err("it needs a balancer with --public-listen".into());
        }
        if let RouteKind::Tcp(port) = RouteKind::of(host) {
            let failure = self.catalog.port_failures.borrow().get(&port).cloned();
            let failure = failure.or(self.catalog.lost_ports.borrow().get(&port).cloned());
            let unserved =
                self.check_instances(&format!("port {port}"), self.catalog.rules().find_tcp(port));
            return Ok(Outcome { status: None, failure: failure.or(unserved), answer: None });
        }
        // Another program may answer at a port that this balancer has lost.
        if let Some(reason) = self.catalog.closed_reason() {
            return Err(reason);
        }
        if let RouteKind::Tls(_) = RouteKind::of(host) {
            let rules = self.catalog.rules();
            let rule = rules.iter().find(|(route, _)| *route == host).map(|(_, rule)| rule);
            let failure = self.check_instances(host, rule);
            return Ok(Outcome { status: None, failure, answer: None });
        }
        let host = if host == ANY_HOST { UNROUTED_HOST } else { host };
        let mut ports = self.listeners.map(|listener| listener.map(|address| address.port()));
        if ports[0].is_some() && host == UNROUTED_HOST {
            ports[1] = None;
        }
        // A load balancer in front serves HTTPS for the hosts that have no certificate here.
        if ports[0].is_some()
            && (!self.catalog.settings.trusted_proxies.is_empty() || self.catalog.front().is_some())
            && !self.catalog.certificates.has_certificate(host)
        {
            ports[1] = None;
        }
        // A service that ends TLS itself may ask for a client certificate.
        if ports[0].is_some() && self.catalog.rules().find_tls(host).is_some() {
            ports[1] = None;
        }
        let site = Site { host, ports };
        let deadline = Instant::now() + TIMEOUT;
        let passes_as_grpc = async |is_https| {
            let passes = self.answers_grpc(route, host, is_https, deadline).await;
            self.grpc_routes().extend(passes.then(|| (route.to_owned(), is_https)));
            passes.then_some(Outcome { status: None, failure: None, answer: None })
        };

        let last_grpc = self.grpc_routes().remove(route);
        if let Some(is_https) = last_grpc
            && let Some(passed) = passes_as_grpc(is_https).await
        {
            return Ok(passed);
        }

        let mut page = Page { is_https: ports[0].is_none(), target };
        let mut cookies = BTreeMap::new();
        let describe = |page: &Page, outcome: &str| {
            let scheme = if page.is_https { "https" } else { "http" };
            format!("GET {scheme}://{host}{} {outcome}", page.path())
        };
        let first = page.clone();
        let mut answer = None;
        for _ in 0..=REDIRECTS_MAX {
            let response = self.get(host, &page, &cookies, deadline);
            let response = tokio::time::timeout_at(deadline, response).await;
            let too_slow = |_| Err(format!("gets no response within {} s", TIMEOUT.as_secs()));
            let (head, text) =
                response.unwrap_or_else(too_slow).map_err(|reason| describe(&page, &reason))?;
            if grpc::may_be_needed(&head)
                && let Some(passed) = passes_as_grpc(page.is_https).await
            {
                return Ok(passed);
            }

            let Parts { status, headers, .. } = head;
            // Some sites redirect to the same page once they have set a cookie.
            let set = headers.get_all(header::SET_COOKIE).iter();
            let pairs =
                set.filter_map(|value| value.to_str().ok()?.split(';').next()?.split_once('='));
            cookies.extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
            let location = headers.get(header::LOCATION).and_then(|value| value.to_str().ok());
            let is_own = self.is_own(route, host, &page);
            if is_own && !text.is_empty() {
                answer = Some(format!("answers a probe with {} and \"{text}\"", status.as_u16()));
            } else if let Some(to) = location.filter(|_| is_own && status.is_redirection())
                && (page.is_https || to != format!("https://{host}{}", page.target))
            {
                let to = excerpt::of_text(to.split(['?', '#', ';']).next().unwrap_or_default());
                answer = Some(format!("redirects a probe to \"{to}\""));
            }
            let failure = match site.judge(&page, status, location) {
                Step::Pass => None,
                Step::Fail => {
                    Some(describe(&page, &format!("gets the status {}", status.as_u16())))
                }
                Step::Follow(next) => {
                    page = next;
                    continue;
                }
            };
            // A release that begins to refuse unknown hosts has lost no page.
            let status = (host != UNROUTED_HOST || failure.is_some()).then_some(status.as_u16());
            return Ok(Outcome { status, failure, answer });
        }
        let failure = Some(describe(&first, "is redirected in a loop"));
        // A verdict quotes only the answer, and one redirect alone looks harmless.
        let answer = answer.map(|answer| format!("{answer}, in a loop"));
        Ok(Outcome { status: None, failure, answer })
    }

    /// Begins a request that the balancer knows as its own probe.
    fn request(&self, host: &str) -> http::request::Builder {
        Request::builder()
            .header(header::HOST, host)
            .header(header::USER_AGENT, "synod-probe")
            .header(header::PROXY_AUTHORIZATION, self.catalog.probe_token(host))
            .header("x-request-id", &self.catalog.probe_id)
    }

    async fn get(
        &self,
        host: &str,
        page: &Page,
        cookies: &BTreeMap<String, String>,
        deadline: Instant,
    ) -> Result<(Parts, String), String> {
        let target = utf8_percent_encode(&page.target, NOT_IN_TARGETS).to_string();
        let mut request = self.request(host).uri(target).header(header::ACCEPT, "*/*");
        if !cookies.is_empty() {
            let pairs =
                Vec::from_iter(cookies.iter().map(|(name, value)| format!("{name}={value}")));
            request = request.header(header::COOKIE, pairs.join("; "));
        }
        let request =
            request.body(Body::empty()).map_err(|e| format!("is no valid request: {e}"))?;
        let stream = self.connect(host, page.is_https, Version::HTTP_11).await?;
        exchange(stream, request, deadline).await
    }

    async fn connect(
        &self,
        host: &str,
        is_https: bool,
        version: Version,
    ) -> Result<Stream, String> {
        let listener = self.listeners[usize::from(is_https)].ok_or("has no listener")?;
        let failed = |e: std::io::Error| format!("gets no connection: {e}");
        let mut stream = TcpStream::connect(listener).await.map_err(failed)?;
        if self.catalog.settings.expects_proxy_header(stream.local_addr().map_err(failed)?.ip()) {
            stream.write_all(b"PROXY UNKNOWN\r\n").await.map_err(failed)?;
        }
        if !is_https {
            return Ok(Stream::new(stream));
        }
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(|e| format!("is no valid request: {e}"))?;
        let stream =
            self.tls[usize::from(version == Version::HTTP_2)].connect(name.clone(), stream).await;
        let stream = stream.map_err(|e| format!("gets no certificate: {e}"))?;
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        if host != UNROUTED_HOST {
            check_certificate(leaf.ok_or("gets no certificate")?, &name)?;
        }
        Ok(Stream::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_redirect_is_not_reported() {
        let mut schedule = Schedule::default();
        let found = [(1, "/login"), (2, "/setup"), (3, "/setup"), (4, "/login")].map(|(ms, to)| {
            let outcome = Outcome { status: Some(200), failure: None, answer: Some(to.into()) };
            schedule.compare(&outcome, ms);
            schedule.answer("web").map(|one| one.since_ms)
        });
        assert_eq!(found, [None, Some(2), Some(2), None]);
    }
}
