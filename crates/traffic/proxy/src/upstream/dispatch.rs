//! Picks an instance for a request and retries on others.

use crate::body::{RequestBody, UpstreamBody};
use crate::catalog::Catalog;
use crate::error::{AttemptFailure, FailureKind, ProxyError};
use crate::fields::Name;
use crate::gate::{Gate, Overflow};
use crate::http1::server::Connection;
use crate::message::{Request, Response};
use crate::request_series::RequestRecord;
use crate::settings::Timeouts;
use crate::trace::Attempt;
use crate::upstream::connection::Http1Connection;
use crate::upstream::service::{PickedInstance, SLOW_RESPONSE, Service, micros};
use crate::upstream::stream::InstanceStream;
use crate::{headers, http2};
use http::StatusCode;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_proxy_balance::{EndpointId, Outcome, PickError};
use tokio::time::timeout_at;

/// Maximum instances tried per request.
const ATTEMPTS_MAX: usize = 4;
/// Maximum requests of a service that wait for a planned restart.
const HELD_MAX: i64 = 4_096;

/// The instance selection and retry state of one request.
pub(crate) struct Dispatcher<'a> {
    catalog: &'a Catalog,
    service: &'a Arc<Service>,
    key: u64,
    tried: Vec<EndpointId>,
    failures: usize,
    last_failure: Option<AttemptFailure>,
    attempts: &'a mut Vec<Attempt>,
    /// The client's address, for an instance that is to see it.
    pub visitor: Option<IpAddr>,
    /// Whether the request waits for a planned restart.
    pub may_hold: bool,
    /// The time for an instance to start its response.
    pub first_byte: Duration,
    /// The route's policy, if it has one.
    pub policy: Option<synod_proxy_balance::Policy>,
    /// The gate that limits the request's body, and its signal.
    pub body_limit: Option<(&'a Gate, Overflow)>,
}

/// The outcome of one attempt.
enum AttemptResult {
    Answered(Response, UpstreamBody),
    /// The instance never saw the request, so it can be retried with this body.
    NotDelivered(RequestBody, AttemptFailure),
    /// The instance may have processed the request.
    MaybeDelivered(AttemptFailure),
    /// The client aborted or malformed the request; the instance is not to blame.
    ClientFault(String),
}

/// Returns whether a request is safe to retry even if an instance has processed it.
fn is_retryable(request: &Request) -> bool {
    request.method.is_idempotent() && !request.has_body() && !headers::is_grpc(request)
}

impl<'a> Dispatcher<'a> {
    pub fn new(
        catalog: &'a Catalog,
        service: &'a Arc<Service>,
        key: u64,
        attempts: &'a mut Vec<Attempt>,
    ) -> Dispatcher<'a> {
        Dispatcher {
            catalog,
            service,
            key,
            tried: Vec::new(),
            failures: 0,
            last_failure: None,
            attempts,
            visitor: None,
            may_hold: true,
            policy: None,
            body_limit: None,
            first_byte: catalog.settings.timeouts.first_byte,
        }
    }

    /// Opens a raw TCP connection. Nothing has been sent, so every failure is retryable.
    pub async fn connect(
        &mut self,
        routed: Option<u16>,
    ) -> Result<(InstanceStream, PickedInstance), ProxyError> {
        loop {
            let pick = self.pick_instance().await?;
            let started = Instant::now();
            let limit = self.catalog.settings.timeouts.connect;
            let visitor = pick.target().shown_visitor(self.visitor, routed);
            let failure = match pick.target().connect_for(routed, visitor, limit).await {
                Ok(stream) => {
                    pick.record_outcome(Outcome::Answered(micros(started)));
                    return Ok((stream, pick));
                }
                Err(failure) => failure,
            };
            pick.record_failure(&failure, started);
            self.failures += 1;
            self.tried.push(pick.id);
            if self.failures >= ATTEMPTS_MAX {
                return Err(self.give_up(&failure));
            }
            self.last_failure = Some(failure);
            self.service.counters.redispatches.inc();
        }
    }

    /// Sends the request, with retries, and returns the response head and body.
    pub async fn run(
        &mut self,
        request: &Request,
        mut body: RequestBody,
        interim_to: Option<&Connection>,
        record: &mut RequestRecord<'_>,
    ) -> Result<(Response, UpstreamBody, PickedInstance), ProxyError> {
        loop {
            let pick = self.pick_instance().await?;
            let attempt = Attempt::start(&pick.target().name);
            let started = attempt.started;
            self.attempts.push(attempt);
            record.start_attempt(&pick.target().requests, started);
            let waiting = pick.start_waiting();
            let sent = match headers::is_grpc(request) {
                // Boxed so that other requests do not pay for this large, rare future.
                true => Box::pin(self.send_grpc(&pick, request, body)).await,
                false => self.send(&pick, request, body, interim_to).await,
            };
            waiting.disarm();
            if let Some((gate, overflow)) = self.body_limit.clone()
                && overflow.has_happened()
            {
                // The instance is not to blame.
                self.finish_attempt("the client's request was too large");
                return Err(gate.refuse_body());
            }

            let (next, failure) = match sent {
                AttemptResult::Answered(response, _)
                    if response.status == StatusCode::SWITCHING_PROTOCOLS
                        && !request.fields.has(Name::Upgrade) =>
                {
                    let reason = format!(
                        "{} responded with 101 Switching Protocols, but the client did not request an upgrade",
                        pick.target().name
                    );
                    (None, AttemptFailure { kind: FailureKind::Broken, reason })
                }
                AttemptResult::Answered(response, content) => {
                    // Read the clock once for the trace, the record and the balancer.
                    let us = micros(started);
                    if let Some(attempt) = self.attempts.last_mut() {
                        attempt.took = Some(Duration::from_micros(us));
                    }
                    record.set_latency(us);
                    pick.target().counters.responses.add(response.status);
                    pick.record_outcome(match headers::is_unavailable(&response) {
                        true => Outcome::Failed(us),
                        false => Outcome::Answered(us),
                    });
                    return Ok((response, content, pick));
                }
                AttemptResult::ClientFault(reason) => {
                    self.finish_attempt("the client's request was incomplete");
                    return Err(ProxyError::malformed(&reason));
                }
                AttemptResult::NotDelivered(unsent, failure) => (Some(unsent), failure),
                AttemptResult::MaybeDelivered(failure) => {
                    // Do not retry after a timeout: the client has waited long enough.
                    let retry = is_retryable(request) && failure.kind != FailureKind::TimedOut;
                    ((retry && self.service.try_retry()).then_some(RequestBody::Empty), failure)
                }
            };
            self.finish_attempt(&failure.reason);
            pick.record_failure(&failure, started);
            self.failures += 1;
            self.tried.push(pick.id);
            body = match next {
                Some(next) if self.failures < ATTEMPTS_MAX => next,
                _ => return Err(self.give_up(&failure)),
            };
            self.last_failure = Some(failure);
            self.service.counters.redispatches.inc();
        }
    }

    fn finish_attempt(&mut self, failure: &str) {
        if let Some(attempt) = self.attempts.last_mut() {
            attempt.finish(failure);
        }
    }

    fn give_up(&self, failure: &AttemptFailure) -> ProxyError {
        ProxyError::failed(&self.service.name, self.failures, failure)
    }

    /// Picks an untried instance. If there is none, waits briefly for one to become active, or
    /// longer during a planned restart.
    async fn pick_instance(&mut self) -> Result<PickedInstance, ProxyError> {
        let Timeouts { wait, hold, .. } = self.catalog.settings.timeouts;
        let mut waiting = None;
        loop {
            let refusal = match self.service.pick(self.policy, self.key, &self.tried) {
                Ok(pick) => return Ok(pick),
                Err(refusal) => refusal,
            };
            let Some((changes, since, _)) = &mut waiting else {
                // Pick again after subscribing, in case the table just changed.
                let since = tokio::time::Instant::now();
                self.may_hold &= self.service.counters.waiting.get() < HELD_MAX;
                waiting =
                    Some((self.catalog.subscribe(), since, self.service.counters.waiting.track()));
                continue;
            };
            let left = if self.may_hold { self.service.hold_left(hold) } else { Duration::ZERO };
            let wait = (since.elapsed() + left).min(hold).max(wait);
            if timeout_at(*since + wait, changes.changed()).await.is_err() {
                return Err(match (&self.last_failure, refusal) {
                    (Some(failure), _) => self.give_up(failure),
                    (None, PickError::Full(limit)) => {
                        ProxyError::overloaded(&self.service.name, limit)
                    }
                    (None, _) => ProxyError::no_instance_available(
                        &self.service.name,
                        &self.service.unavailable_reasons(),
                        wait,
                    ),
                });
            }
            // The table changed, so failed instances may have recovered.
            self.tried.clear();
        }
    }

    async fn send(
        &self,
        pick: &PickedInstance,
        request: &Request,
        mut body: RequestBody,
        interim_to: Option<&Connection>,
    ) -> AttemptResult {
        let target = pick.target();
        let retryable = is_retryable(request);
        let visitor = target.shown_visitor(self.visitor, None);
        let mut pooled = target.take_idle(retryable, visitor);
        loop {
            let was_pooled = pooled.is_some();
            let mut connection = match pooled.take() {
                Some(connection) => connection,
                None => {
                    match Box::pin(target.connect(visitor, self.catalog.settings.timeouts.connect))
                        .await
                    {
                        Ok(stream) => Http1Connection::new(stream),
                        Err(failure) => return AttemptResult::NotDelivered(body, failure),
                    }
                }
            };
            connection.send_request(request, body);
            // Most responses arrive within this time, which avoids subscribing to table changes.
            let slow_threshold = self.first_byte.min(SLOW_RESPONSE);
            let result = match connection.read_response(slow_threshold, interim_to).await {
                Some(result) => Ok(result),
                None => {
                    Box::pin(self.await_slow_response(pick, &mut connection, retryable, interim_to))
                        .await
                }
            };
            let error = match result {
                Ok(Ok(response)) => {
                    return AttemptResult::Answered(response, UpstreamBody::Http1(connection));
                }
                Ok(Err(error)) if connection.has_lost_client() => {
                    return AttemptResult::ClientFault(error.to_string());
                }
                Ok(Err(error)) => error,
                Err(failure) => return AttemptResult::MaybeDelivered(failure),
            };
            // An instance may close a pooled connection at any time. That says nothing about its
            // health, so retry on a new one.
            let failure = || connection_broken(&target.name, &error.to_string());
            body = match connection.into_unsent_body() {
                Some(unsent) if was_pooled => unsent,
                None if was_pooled && retryable => RequestBody::Empty,
                Some(unsent) => return AttemptResult::NotDelivered(unsent, failure()),
                None => return AttemptResult::MaybeDelivered(failure()),
            };
            self.service.counters.retries.inc();
        }
    }

    /// Waits for a slow response head. Upload progress extends the timeout. A retryable request
    /// stops waiting once the instance is unhealthy.
    async fn await_slow_response(
        &self,
        pick: &PickedInstance,
        connection: &mut Http1Connection,
        retryable: bool,
        interim_to: Option<&Connection>,
    ) -> Result<io::Result<Response>, AttemptFailure> {
        let name = &pick.target().name;
        let limit = self.first_byte;
        tokio::select! {
            result = connection.read_response(limit, interim_to) => result.ok_or_else(|| {
                let reason = format!("{name} did not respond within {limit:?}");
                AttemptFailure { kind: FailureKind::TimedOut, reason }
            }),
            () = pick.until_excluded(self.catalog.subscribe()), if retryable => {
                let reason = format!("{name} is not responding, and its health checks are failing");
                Err(AttemptFailure { kind: FailureKind::Broken, reason })
            }
        }
    }

    /// Forwards a gRPC call without a timeout: calls may run for hours and carry their own
    /// deadline.
    async fn send_grpc(
        &self,
        pick: &PickedInstance,
        request: &Request,
        body: RequestBody,
    ) -> AttemptResult {
        let uri = match http2::uri(request) {
            Ok(uri) => uri,
            Err(e) => return AttemptResult::ClientFault(format!("its host: {e}")),
        };
        let target = pick.target();
        let visitor = target.shown_visitor(self.visitor, None);
        let mut call =
            match target.start_call(visitor, self.catalog.settings.timeouts.connect).await {
                Ok(call) => call,
                Err(failure) => return AttemptResult::NotDelivered(body, failure),
            };
        match call.send(http2::grpc_request(request, uri, body)).await {
            Ok(response) => {
                let (response, body) = http2::split_response(response);
                AttemptResult::Answered(response, UpstreamBody::Grpc(Box::new((body, call))))
            }
            Err(mut error) => {
                let unsent = error.take_message();
                let failure = connection_broken(&target.name, &cause(error.error()));
                match unsent {
                    Some(unsent) => AttemptResult::NotDelivered(unsent.into_body(), failure),
                    None => AttemptResult::MaybeDelivered(failure),
                }
            }
        }
    }
}

fn connection_broken(name: &str, reason: &str) -> AttemptFailure {
    AttemptFailure { kind: FailureKind::Broken, reason: format!("{name} broke off: {reason}") }
}

fn cause(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
