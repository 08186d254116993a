//! Asks a cluster's members for events.

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_client::http::{KeptConnection, text_of};
use synod_client::{Access, address_of};
use synod_events::{Answer, Error, QUERY_PATH, Request};
use synod_task::BoxFuture;

const ANSWER_BYTES_MAX: usize = 256 << 20;
/// A query may take minutes, so pings tell a busy node from a dead one.
const PING_PATH: &str = "/version";
/// A firewall may silently drop a connection that has been idle for longer.
const IDLE_MAX: Duration = Duration::from_secs(5);

struct Idle {
    endpoint: String,
    connection: KeptConnection,
    since: Instant,
}

/// A client of the event API. Any member can answer.
pub struct Reader {
    access: Access,
    endpoints: Vec<String>,
    /// How long a node may be silent.
    patience: Duration,
    /// The endpoint that has answered last.
    current: AtomicUsize,
    /// A handshake costs more than most queries, and a follower sends four a second.
    idle: Mutex<Vec<Idle>>,
}

impl Reader {
    pub fn new(endpoints: Vec<String>, access: Access, patience: Duration) -> Reader {
        Reader { access, endpoints, patience, current: AtomicUsize::new(0), idle: Mutex::default() }
    }

    pub fn query<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(async move {
            let path = format!("{QUERY_PATH}?{}", request.to_query());
            Answer::from_json(&self.call(Method::GET, &path).await?)
        })
    }

    /// Returns the body of the first member's response that is not a passing failure.
    pub async fn call(&self, method: Method, path: &str) -> Result<Bytes, Error> {
        let first = self.current.load(Relaxed);
        let count = self.endpoints.len();

        let mut failure = "no endpoint was given".to_owned();
        for index in (first..count).chain(0..first) {
            let endpoint = &self.endpoints[index];
            // A change goes only to a member that is there, since it must not be sent to a second one.
            let is_change = method != Method::GET;
            if is_change && let Err(error) = self.ping(endpoint).await {
                failure = format!("{}: {error}", address_of(endpoint));
                continue;
            }

            let reason = match self.exchange(endpoint, method.clone(), path).await {
                Ok(response) if response.status().is_success() => {
                    self.current.store(index, Relaxed);
                    return Ok(response.into_body());
                }
                Ok(response) => match response.status() {
                    StatusCode::BAD_REQUEST => return Err(Error::Invalid(text_of(&response))),
                    StatusCode::INTERNAL_SERVER_ERROR => {
                        return Err(Error::InDoubt(text_of(&response)));
                    }
                    StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                        return Err(Error::Denied(text_of(&response)));
                    }
                    StatusCode::SERVICE_UNAVAILABLE if is_change => {
                        return Err(Error::Unavailable(text_of(&response)));
                    }
                    StatusCode::NOT_FOUND => "it keeps no events: upgrade it".to_owned(),
                    _ => text_of(&response),
                },
                Err(e) if is_change => {
                    let address = address_of(endpoint);
                    return Err(Error::InDoubt(format!(
                        "{address} stopped answering, and may have done a part of it: repeat this ({e})"
                    )));
                }
                Err(e) => e.to_string(),
            };
            failure = format!("{}: {reason}", address_of(endpoint));
        }
        Err(Error::Unavailable(format!("no node can answer: {failure}")))
    }

    /// Returns whether any member is there, with or without a quorum.
    pub async fn has_member(&self) -> bool {
        for endpoint in &self.endpoints {
            if self.ping(endpoint).await.is_ok() {
                return true;
            }
        }
        false
    }

    async fn ping(&self, endpoint: &str) -> std::io::Result<()> {
        tokio::time::timeout(self.patience, self.access.get(endpoint, PING_PATH)).await?.map(drop)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_idle(&self, endpoint: &str) -> Option<KeptConnection> {
        let mut all = self.idle();
        all.retain(|idle| idle.endpoint == endpoint && idle.since.elapsed() < IDLE_MAX);
        all.pop().map(|idle| idle.connection)
    }

    async fn send(
        &self,
        endpoint: &str,
        method: Method,
        path: &str,
    ) -> std::io::Result<Response<Bytes>> {
        // A kept connection may turn out to be closed, and only a query can be repeated then.
        let mut kept = self.take_idle(endpoint).filter(|_| method == Method::GET);
        loop {
            let is_new = kept.is_none();
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => self.access.keep_alive(endpoint).await?,
            };

            let request = self.access.request(method.clone(), endpoint, path).body(Bytes::new());
            match connection.exchange(request, ANSWER_BYTES_MAX).await {
                Ok(response) => {
                    let endpoint = endpoint.to_owned();
                    self.idle().push(Idle { endpoint, connection, since: Instant::now() });
                    return Ok(response);
                }
                Err(error) if is_new => return Err(error),
                Err(_) => {}
            }
        }
    }

    async fn exchange(
        &self,
        endpoint: &str,
        method: Method,
        path: &str,
    ) -> std::io::Result<Response<Bytes>> {
        let silence = async {
            loop {
                tokio::time::sleep(self.patience / 4).await;
                self.ping(endpoint).await?;
            }
        };

        tokio::select! {
            response = self.send(endpoint, method, path) => response,
            failure = silence => failure,
        }
    }
}
