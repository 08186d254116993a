//! Picks an instance for a request and retries on others.

use crate::account::Attempt;
use crate::body::{Content, Upload};
use crate::directory::Directory;
use crate::fields::Name;
use crate::http1::server::Connection;
use crate::message::{Request, Response};
use crate::plain::Plain;
use crate::refusal::{Failure, FailureKind, Refused};
use crate::service::{PATIENCE, Place, Service, micros};
use crate::{headers, http2};
use http::StatusCode;
use std::io;
use std::sync::Arc;
use std::time::Instant;
use synod_balance::{EndpointId, Outcome, Refusal};
use tokio::net::TcpStream;
use tokio::time::timeout_at;

/// Maximum instances tried per request.
const ATTEMPTS_MAX: usize = 4;

/// The instance selection and retry state of one request.
pub(crate) struct Routing<'a> {
    directory: &'a Directory,
    service: &'a Arc<Service>,
    key: u64,
    tried: Vec<EndpointId>,
    failures: usize,
    last: Option<Failure>,
    attempts: &'a mut Vec<Attempt>,
}

/// The outcome of one attempt.
enum Sent {
    Answered(Response, Content),
    /// The instance never saw the request, so it can be retried with this body.
    Back(Upload, Failure),
    /// The instance may have processed the request.
    Lost(Failure),
    /// The client aborted or malformed the request; the instance is not to blame.
    Spoilt(String),
}

/// Returns whether a request is safe to retry even if an instance has processed it.
fn is_repeatable(request: &Request) -> bool {
    request.method.is_idempotent() && !request.has_body() && !headers::is_grpc(request)
}

impl<'a> Routing<'a> {
    pub fn new(
        directory: &'a Directory,
        service: &'a Arc<Service>,
        key: u64,
        attempts: &'a mut Vec<Attempt>,
    ) -> Routing<'a> {
        Routing { directory, service, key, tried: Vec::new(), failures: 0, last: None, attempts }
    }

    /// Opens a raw TCP connection. Nothing has been sent, so every failure is retryable.
    pub async fn connect(&mut self) -> Result<(TcpStream, Place), Refused> {
        loop {
            let (place, begun) = (self.place().await?, Instant::now());
            let failure = match place.target().open(self.directory.settings.times.connect).await {
                Ok(stream) => {
                    place.judge(Outcome::Answered(micros(begun)));
                    return Ok((stream, place));
                }
                Err(failure) => failure,
            };
            place.failed(&failure, begun);
            self.failures += 1;
            self.tried.push(place.id);
            if self.failures >= ATTEMPTS_MAX {
                return Err(self.give_up(&failure));
            }
            self.last = Some(failure);
            self.service.counters.redispatches.inc();
        }
    }

    /// Sends the request, with retries, and returns the response head and body.
    pub async fn run(
        &mut self,
        request: &Request,
        mut body: Upload,
        hints: Option<&Connection>,
    ) -> Result<(Response, Content, Place), Refused> {
        loop {
            let place = self.place().await?;
            let attempt = Attempt::begin(&place.target().name);
            let begun = attempt.begun;
            self.attempts.push(attempt);
            let waiting = place.wait();
            let sent = match headers::is_grpc(request) {
                // Boxed so that other requests do not pay for this large, rare future.
                true => Box::pin(self.call(&place, request, body)).await,
                false => self.send(&place, request, body, hints).await,
            };
            waiting.end();
            let (next, failure) = match sent {
                Sent::Answered(response, _)
                    if response.status == StatusCode::SWITCHING_PROTOCOLS
                        && !request.fields.has(Name::Upgrade) =>
                {
                    let why = format!("{} changed the protocol unasked", place.target().name);
                    (None, Failure { kind: FailureKind::Broken, why })
                }
                Sent::Answered(response, content) => {
                    self.note("");
                    place.target().counters.responses.add(response.status);
                    place.judge(match headers::says_unavailable(&response) {
                        true => Outcome::Failed(micros(begun)),
                        false => Outcome::Answered(micros(begun)),
                    });
                    return Ok((response, content, place));
                }
                Sent::Spoilt(why) => {
                    self.note("the client's request was not whole");
                    return Err(Refused::malformed(&why));
                }
                Sent::Back(whole, failure) => (Some(whole), failure),
                Sent::Lost(failure) => {
                    // Do not retry after a timeout: the client has waited long enough.
                    let again = is_repeatable(request) && failure.kind != FailureKind::Late;
                    ((again && self.service.may_repeat()).then_some(Upload::Nothing), failure)
                }
            };
            self.note(&failure.why);
            place.failed(&failure, begun);
            self.failures += 1;
            self.tried.push(place.id);
            body = match next {
                Some(next) if self.failures < ATTEMPTS_MAX => next,
                _ => return Err(self.give_up(&failure)),
            };
            self.last = Some(failure);
            self.service.counters.redispatches.inc();
        }
    }

    fn note(&mut self, failure: &str) {
        if let Some(attempt) = self.attempts.last_mut() {
            attempt.end(failure);
        }
    }

    fn give_up(&self, failure: &Failure) -> Refused {
        Refused::failed(&self.service.name, self.failures, failure)
    }

    /// Picks an untried instance. If there is none, waits briefly for one to become active.
    async fn place(&mut self) -> Result<Place, Refused> {
        let wait = self.directory.settings.times.wait;
        let mut waiting = None;
        loop {
            let refusal = match self.service.pick(self.key, &self.tried) {
                Ok(place) => return Ok(place),
                Err(refusal) => refusal,
            };
            let Some((news, until, _)) = &mut waiting else {
                // Pick again after subscribing, in case the table just changed.
                let until = tokio::time::Instant::now() + wait;
                waiting =
                    Some((self.directory.news(), until, self.service.counters.waiting.hold()));
                continue;
            };
            if timeout_at(*until, news.changed()).await.is_err() {
                return Err(match (&self.last, refusal) {
                    (Some(failure), _) => self.give_up(failure),
                    (None, Refusal::Full(limit)) => Refused::full(&self.service.name, limit),
                    (None, _) => {
                        Refused::none_up(&self.service.name, &self.service.why_none(), wait)
                    }
                });
            }
            // The table changed, so failed instances may have recovered.
            self.tried.clear();
        }
    }

    async fn send(
        &self,
        place: &Place,
        request: &Request,
        mut body: Upload,
        hints: Option<&Connection>,
    ) -> Sent {
        let (target, repeatable) = (place.target(), is_repeatable(request));
        let mut kept = target.idle(repeatable);
        loop {
            let was_kept = kept.is_some();
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => match Box::pin(target.open(self.directory.settings.times.connect)).await {
                    Ok(stream) => Plain::new(stream),
                    Err(failure) => return Sent::Back(body, failure),
                },
            };
            connection.ask(request, body);
            // Most responses arrive by then, which avoids subscribing to table changes.
            let soon = self.directory.settings.times.first_byte.min(PATIENCE);
            let answer = match connection.answer(soon, hints).await {
                Some(answer) => Ok(answer),
                None => Box::pin(self.wait_on(place, &mut connection, repeatable, hints)).await,
            };
            let why = match answer {
                Ok(Ok(response)) => return Sent::Answered(response, Content::Plain(connection)),
                Ok(Err(why)) if connection.has_lost_client() => {
                    return Sent::Spoilt(why.to_string());
                }
                Ok(Err(why)) => why,
                Err(failure) => return Sent::Lost(failure),
            };
            // An instance may close a pooled connection at any time. That says nothing about its
            // health, so retry on a new one.
            let failure = || broke_off(&target.name, &why.to_string());
            body = match connection.unread() {
                Some(whole) if was_kept => whole,
                None if was_kept && repeatable => Upload::Nothing,
                Some(whole) => return Sent::Back(whole, failure()),
                None => return Sent::Lost(failure()),
            };
            self.service.counters.retries.inc();
        }
    }

    /// Waits for a slow response head. Upload progress extends the timeout. A retryable request
    /// stops waiting once the instance is unhealthy.
    async fn wait_on(
        &self,
        place: &Place,
        connection: &mut Plain,
        repeatable: bool,
        hints: Option<&Connection>,
    ) -> Result<io::Result<Response>, Failure> {
        let (name, limit) = (&place.target().name, self.directory.settings.times.first_byte);
        tokio::select! {
            answer = connection.answer(limit, hints) => answer.ok_or_else(|| {
                let why = format!("{name} did not answer within {limit:?}");
                Failure { kind: FailureKind::Late, why }
            }),
            () = place.goes_out(self.directory.news()), if repeatable => {
                let why = format!("{name} does not answer, and its checks fail");
                Err(Failure { kind: FailureKind::Broken, why })
            }
        }
    }

    /// Forwards a gRPC call without a timeout: calls may run for hours and carry their own
    /// deadline.
    async fn call(&self, place: &Place, request: &Request, body: Upload) -> Sent {
        let uri = match http2::uri(request) {
            Ok(uri) => uri,
            Err(e) => return Sent::Spoilt(format!("its host: {e}")),
        };
        let target = place.target();
        let mut call = match target.share(self.directory.settings.times.connect).await {
            Ok(call) => call,
            Err(failure) => return Sent::Back(body, failure),
        };
        match call.send(http2::call(request, uri, body)).await {
            Ok(response) => {
                let (response, body) = http2::answered(response);
                Sent::Answered(response, Content::Call(Box::new((body, call))))
            }
            Err(mut error) => {
                let whole = error.take_message();
                let failure = broke_off(&target.name, &cause(error.error()));
                match whole {
                    Some(whole) => Sent::Back(whole.into_body(), failure),
                    None => Sent::Lost(failure),
                }
            }
        }
    }
}

fn broke_off(name: &str, why: &str) -> Failure {
    Failure { kind: FailureKind::Broken, why: format!("{name} broke off: {why}") }
}

fn cause(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
