//! Forwards one request to a service and returns the response.

use crate::account::Account;
use crate::body::{Answer, Content, Download, Upload};
use crate::client_side::ClientSide;
use crate::directory::{Directory, Registry};
use crate::fields::Name;
use crate::headers;
use crate::http1::server::Connection;
use crate::listen::Audience;
use crate::message::{Request, Response};
use crate::refusal::Refused;
use crate::routing::Routing;
use crate::service::Service;
use crate::settings::HashBy;
use crate::tunnel::{Open, Switched};
use http::StatusCode;
use std::sync::Arc;
use std::time::Duration;
use synod_balance::{Policy, Refusal};
use tokio::time::timeout;

/// Passes through this proxy after which a request counts as a loop. A few are legitimate, because
/// some programs forward all incoming headers.
const PASSES_MAX: usize = 10;

/// Handles a client request. `hints` is the client's connection, if it accepts 1xx responses.
pub(crate) async fn exchange(
    directory: &Arc<Directory>,
    client: &ClientSide,
    mut request: Request,
    body: Upload,
    hints: Option<&Connection>,
) -> (Response, Answer) {
    directory.front.requests.inc();
    let grpc = headers::is_grpc(&request);
    let mut open = directory.accounts.open(account_of(directory, &mut request));
    let account = &mut open.account;
    let (service, answered) = match service_of(directory, client.audience, &mut request).await {
        Ok((service, prefix)) => {
            service.name.clone_into(&mut account.service);
            // A gRPC path is the method name, so strip nothing.
            let prefix = if grpc { 0 } else { prefix };
            let to = Destination { directory, client, service: &service, prefix, hints };
            let answered = to.forward(&mut request, body, account).await;
            (Some(service), answered)
        }
        Err(refused) => (None, Err(refused)),
    };
    let (mut response, body) = answered.unwrap_or_else(|refused| {
        refused.words().clone_into(&mut account.refused);
        let refused = match client.audience {
            Audience::Internal => refused,
            Audience::Public => refused.redacted(),
        };
        refuse(directory, &refused, grpc)
    });
    if !response.fields.has(Name::RequestId) {
        response.fields.add(Name::RequestId, &account.id);
    }
    directory.front.responses.add(response.status);
    let took = open.answered(response.status);
    if let Some(service) = service {
        service.counters.responses.add(response.status);
        service.seconds.observe_us(took.as_micros() as u64);
    }
    (response, body)
}

/// Builds a proxy-generated response.
pub(crate) fn refuse(directory: &Directory, refused: &Refused, grpc: bool) -> (Response, Answer) {
    if matches!(refused.status.as_u16(), 400 | 431) {
        directory.front.malformed.inc();
    }
    let (response, words) = if grpc { refused.for_grpc() } else { refused.for_http() };
    (response, Answer::Words(words))
}

/// Starts a request's trace. The request ID is forwarded to the instance.
fn account_of(directory: &Directory, request: &mut Request) -> Account {
    let id = directory.accounts.id(&mut request.fields);
    let host = request.authority.as_deref().or_else(|| request.fields.text(Name::Host));
    Account::new(id, &request.method, host, request.path())
}

/// Returns a request's service and the length of the path prefix that selected it.
async fn service_of(
    directory: &Directory,
    audience: Audience,
    request: &mut Request,
) -> Result<(Arc<Service>, usize), Refused> {
    headers::check(request)?;
    headers::count_forward(request)?;
    let (host, path) = (request.fields.text(Name::Host), request.path());
    match audience {
        Audience::Internal => find(directory, host, path).await,
        Audience::Public => directory.find_routed(host, path),
    }
}

/// A request's target service and originating client.
struct Destination<'a> {
    directory: &'a Arc<Directory>,
    client: &'a ClientSide,
    service: &'a Arc<Service>,
    prefix: usize,
    hints: Option<&'a Connection>,
}

impl Destination<'_> {
    /// Sends the request to one of the service's instances.
    async fn forward(
        &self,
        request: &mut Request,
        body: Upload,
        account: &mut Account,
    ) -> Result<(Response, Answer), Refused> {
        let &Destination { directory, client, service, prefix, hints } = self;
        if let Some(place) = headers::folder(request, prefix) {
            return Err(Refused::elsewhere(place));
        }
        let key = match directory.settings.balance.policy {
            Policy::Hash => key(&directory.settings.hash_by, client, request),
            _ => 0,
        };
        if headers::passes(&request.fields, &directory.mark) >= PASSES_MAX {
            return Err(Refused::looped(&service.name, PASSES_MAX));
        }
        request.fields.add(Name::CdnLoop, &directory.mark);
        headers::outgoing(request, (&client.name, client.scheme), prefix, hints.is_some());
        if request.fields.has(Name::Upgrade) && request.has_body() {
            // The boundary between body and tunnel would be ambiguous.
            return Err(Refused::malformed("it has a body, and asks for an upgrade"));
        }
        let _visit = service.enter().map_err(|refusal| refused(service, refusal))?;
        let mut routing = Routing::new(directory, service, key, &mut account.attempts);
        let (mut response, body, place) = routing.run(request, body, hints).await?;
        headers::incoming(&mut response);
        if let Some(prefix) = request.fields.text(Name::ForwardedPrefix) {
            let host = request.fields.text(Name::Host).unwrap_or_default();
            headers::lead_back(&mut response.fields, prefix, host);
        }
        let answer = match body {
            Content::Plain(instance) if response.status == StatusCode::SWITCHING_PROTOCOLS => {
                let open = Open { place, _visit, news: directory.news() };
                let idle = directory.settings.times.tunnel;
                Answer::Switched(Box::new(Switched { instance, idle, open }))
            }
            body => {
                let account = (account.number, directory.clone());
                Answer::Stream(Download { body, place, _visit, account })
            }
        };
        Ok((response, answer))
    }
}

/// Finds a request's service, waiting for the first table if necessary.
pub(crate) async fn find(
    directory: &Directory,
    host: Option<&str>,
    path: &str,
) -> Result<(Arc<Service>, usize), Refused> {
    let found = directory.find(host, path);
    if found.is_ok() || !matches!(directory.state(), Registry::Unknown(_)) {
        return found;
    }
    let mut news = directory.news();
    // The table may have arrived just before we subscribed.
    if matches!(directory.state(), Registry::Unknown(_)) {
        let _ = timeout(directory.settings.times.wait, news.changed()).await;
    }
    directory.find(host, path)
}

/// Computes the key for the `hash` policy.
fn key(by: &HashBy, client: &ClientSide, request: &Request) -> u64 {
    let text = match by {
        HashBy::Address => None,
        HashBy::Header(name) => request.fields.named(name),
        HashBy::Cookie(name) => headers::cookie(&request.fields, name).map(str::as_bytes),
    };
    text.map_or_else(|| client.key(), |text| synod_base::hash64(&[text]))
}

pub(crate) fn refused(service: &Service, refusal: Refusal) -> Refused {
    match refusal {
        Refusal::Full(limit) => Refused::full(&service.name, limit),
        Refusal::NoneUp(_) | Refusal::AllTried => {
            Refused::none_up(&service.name, &service.why_none(), Duration::ZERO)
        }
    }
}
