//! The console on a public host: its name (`name.rs`), the rules and records of its sessions (`session.rs`,
//! `store.rs`), and its visitors' requests (`gateway.rs`). This file has the routes.

mod gateway;
mod name;
mod session;
mod store;

pub use name::public_url;
pub use store::SESSION_SCHEMA;

use crate::{error_response, json, query_param};
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode, header};
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_api_records::console::{
    END_PATH, GATEWAY_PATH, HOST_PATH, LINK_PATH, LOGIN_PATH, LinkRequest, NODE_PATH,
    REQUEST_BYTES_MAX, STATUS_PATH,
};
use synod_http::{
    Body, Caller, InProcess, Principal, Request, RequiredAccess, Router, ServerStats, read_body,
};
use synod_kv_coordination::txn::change_if;
use synod_kv_services::access::run_as;
use synod_kv_services::{Error, Keyspace};
use synod_kv_state::{Command, Compare, KeyRange, KeyValue, Op, Outcome};
use synod_metrics::{Counter, Family, counter, gauge};
use synod_tls::audit::Entry;
use tokio::sync::Semaphore;

/// How often a write is tried while others interfere.
const ATTEMPTS_MAX: usize = 16;
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum requests with an unknown token that wait for a quorum. Each holds a slot of a balancer.
const STRANGERS_MAX: usize = 4;

/// The metrics of the console's host.
pub const METRICS: &[Family] = &[
    gauge("synod_console_sessions", "Number of sessions on the console's host."),
    counter("synod_console_sign_ins_total", "Number of sign-in links that were used at this node."),
    counter(
        "synod_console_refusals_total",
        "Number of requests to the console's host that this node has refused for their link, cookie or origin.",
    ),
];

struct Refusal(StatusCode, String);

impl Refusal {
    fn invalid(reason: impl Display) -> Refusal {
        Refusal(StatusCode::BAD_REQUEST, reason.to_string())
    }

    fn unavailable(reason: impl Display) -> Refusal {
        Refusal(StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
    }

    fn into_response(self) -> Response<Body> {
        error_response(self.0, &self.1)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal::unavailable(error)
    }
}

fn contended() -> Refusal {
    Refusal::unavailable("another change has interfered; try again")
}

fn read(keyspace: &Keyspace, range: &KeyRange) -> Result<Vec<KeyValue>, Error> {
    Ok(keyspace.handle().published().page(range, usize::MAX, usize::MAX)?)
}

async fn body_of(request: Request) -> Result<Bytes, Refusal> {
    read_body(request.into_body(), REQUEST_BYTES_MAX).await.map_err(Refusal::invalid)
}

/// Parses JSON. The parser's error could quote a token.
fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(bytes).map_err(|_| Refusal::invalid("invalid request"))
}

fn audit(caller: &Caller, method: &str, key: &str) {
    let user = caller.identity.user().map(|user| &**user);
    let address = Some(caller.address.ip());
    Entry { user, address, method, key: Some(key), code: "OK" }.log_change();
}

fn permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        STATUS_PATH | LINK_PATH | END_PATH | LOGIN_PATH | NODE_PATH => RequiredAccess::User,
        path if path.starts_with(GATEWAY_PATH) => RequiredAccess::REPORT_REQUESTS,
        _ => RequiredAccess::Root,
    }
}

/// Refuses a change by a web page, whatever `cors` says, except the console's own ending of a session. Also
/// refuses a link for a login token, whose end the session would not notice.
fn check_sender(path: &str, headers: &HeaderMap) -> Result<(), Refusal> {
    let is_page = headers.contains_key(header::ORIGIN) || headers.contains_key("sec-fetch-site");
    let is_sign_out = path == END_PATH && headers.contains_key("synod-console");
    let is_token = headers.contains_key("token")
        || headers
            .get(header::AUTHORIZATION)
            .is_some_and(|one| !one.as_bytes().starts_with(b"Basic "));
    if is_page && !is_sign_out {
        Err(Refusal::invalid("a web page cannot do this"))
    } else if is_token && path == LINK_PATH {
        Err(Refusal::invalid("a link needs a credential, a certificate or a password"))
    } else {
        Ok(())
    }
}

/// Awaits `wait`, unless the token is unknown and all places for such tokens are taken.
async fn wait_if_admitted<T>(
    strangers: &Semaphore,
    is_known: bool,
    wait: impl Future<Output = T>,
) -> Option<T> {
    let _permit = if is_known { None } else { Some(strangers.try_acquire().ok()?) };
    Some(wait.await)
}

struct Service {
    keyspace: Keyspace,
    clients: Arc<ServerStats>,
    /// Set once the listeners are open.
    in_process: OnceLock<InProcess>,
    sign_ins: Counter,
    refusals: Counter,
    strangers: Semaphore,
}

impl Service {
    /// Waits until this node has every committed change, and returns its revision.
    async fn catch_up(&self) -> Result<i64, Refusal> {
        let barrier = run_as(Principal::Member, self.keyspace.barrier());
        let no_quorum = |_| Refusal::unavailable("no answer; does the cluster have a quorum?");
        tokio::time::timeout(QUORUM_TIMEOUT, barrier).await.map_err(no_quorum)??;
        Ok(self.keyspace.handle().published().revision())
    }

    /// Like [`Service::catch_up`], but an unknown token stays unknown if too many others wait.
    async fn catch_up_for(&self, token: &str, is_link: bool) -> Result<i64, Refusal> {
        let is_known = self.find(token, is_link).is_ok_and(|found| found.is_some());
        let caught_up = wait_if_admitted(&self.strangers, is_known, self.catch_up()).await;
        caught_up.unwrap_or_else(|| Ok(self.keyspace.handle().published().revision()))
    }

    /// Returns whether the conditions held.
    async fn commit(&self, conditions: Vec<Compare>, changes: Vec<Op>) -> Result<bool, Refusal> {
        let command = Command::Txn(change_if(conditions, changes));
        let (outcome, _) = run_as(Principal::Member, self.keyspace.commit(&command)).await?;
        Ok(matches!(outcome, Outcome::Txn(result) if result.succeeded))
    }

    /// Tells a page who its user is. The console asks this first, so that a browser asks for a password once.
    fn login(&self, identity: &Principal, session: Option<String>) -> Response<Body> {
        let mut login = serde_json::json!({ "user": identity.user().map(|name| &**name) });
        for (field, value) in [("session", session), ("console_url", public_url(&self.keyspace))] {
            if let Some(value) = value {
                login[field] = value.into();
            }
        }
        json(&login)
    }

    /// Tells a page whether the records that it shows can change, and where else it could get them.
    fn node(&self, names_others: bool) -> Response<Body> {
        let handle = self.keyspace.handle();
        let members = handle.published().members().clone();
        let name = members.get(&handle.id()).map(|own| &own.name);

        let others = members.values().filter(|member| names_others && member.id != handle.id());
        let others = others.filter_map(|member| {
            Some(serde_json::json!({ "name": member.name, "url": member.client_urls.first()? }))
        });
        let (others, has_leader) = (Vec::from_iter(others), handle.leader().is_some());
        json(&serde_json::json!({ "name": name, "has_leader": has_leader, "others": others }))
    }

    async fn handle(&self, request: Request, caller: Caller) -> Result<Response<Body>, Refusal> {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        match (method.as_str(), path.as_str()) {
            _ if path.starts_with(GATEWAY_PATH) => return Ok(self.relay(request).await),
            (_, LOGIN_PATH) => return Ok(self.login(&caller.identity, None)),
            ("GET", NODE_PATH) => return Ok(self.node(true)),
            ("GET", STATUS_PATH) => {
                if query_param(&request, "quorum").is_some() {
                    self.catch_up().await?;
                }
                return Ok(json(&self.status(&caller)?));
            }
            ("POST", _) => check_sender(&path, request.headers())?,
            _ => return Err(Refusal::invalid("unknown method")),
        }
        let body = body_of(request).await?;
        match path.as_str() {
            HOST_PATH => {
                let host: Option<String> = parse(&body)?;
                let freed = self.set_host(host.as_deref()).await?;
                audit(&caller, "ConsoleHostSet", host.as_deref().unwrap_or_default());
                Ok(json(&freed))
            }
            LINK_PATH => {
                let request: LinkRequest = parse(&body)?;
                Ok(json(&self.create_link(request.ttl_s, &caller).await?))
            }
            END_PATH => {
                let id: String = parse(&body)?;
                self.end(&id, &caller).await?;
                Ok(json(&serde_json::json!({ "id": id, "ended": true })))
            }
            _ => Err(Refusal::invalid("unknown method")),
        }
    }
}

/// A node's part in the console's host.
pub struct ConsoleHost(Arc<Service>);

impl ConsoleHost {
    /// Registers the routes and the metrics.
    pub fn route(router: &mut Router, keyspace: &Keyspace, clients: &Arc<ServerStats>) -> Self {
        let service = Arc::new(Service {
            keyspace: keyspace.clone(),
            clients: clients.clone(),
            in_process: OnceLock::new(),
            sign_ins: Counter::default(),
            refusals: Counter::default(),
            strangers: Semaphore::new(STRANGERS_MAX),
        });
        for path in [STATUS_PATH, LOGIN_PATH] {
            let service = service.clone();
            router.route(path, permission, move |request: Request, caller: Caller| {
                let service = service.clone();
                async move {
                    service.handle(request, caller).await.unwrap_or_else(Refusal::into_response)
                }
            });
        }
        let counted = service.clone();
        router.register_metrics(move |page| {
            let live = counted.live().ok();
            let sessions = live.map(|all| all.iter().filter(|one| !one.is_link).count() as u64);
            page.describe(METRICS);
            page.samples(METRICS[0].name, sessions.map(|count| (String::new(), count)));
            page.samples(METRICS[1].name, [(String::new(), counted.sign_ins.get())]);
            page.samples(METRICS[2].name, [(String::new(), counted.refusals.get())]);
        });
        ConsoleHost(service)
    }

    /// Connects the host to the node's APIs.
    pub fn connect(&self, in_process: InProcess) {
        let _ = self.0.in_process.set(in_process);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn only_a_few_unknown_tokens_wait_for_a_quorum() {
        let strangers = Semaphore::new(STRANGERS_MAX);
        let begin = |is_known: bool| {
            let no_quorum = std::future::pending::<()>();
            let mut request = Box::pin(wait_if_admitted(&strangers, is_known, no_quorum));
            (request.as_mut().poll(&mut Context::from_waker(Waker::noop())), request)
        };
        let mut waiting = vec![begin(true)];
        waiting.extend((0..STRANGERS_MAX).map(|_| begin(false)));
        assert!(waiting.iter().all(|(state, _)| state.is_pending()));
        assert_eq!(begin(false).0, Poll::Ready(None));
        assert!(begin(true).0.is_pending(), "a known token needs no place");
        drop(waiting.pop());
        assert!(begin(false).0.is_pending(), "an abandoned request frees its place");
    }
}
