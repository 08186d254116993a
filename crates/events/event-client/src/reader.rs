//! Asks a cluster's members for events.

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use synod_client::http::text_of;
use synod_client::{Access, address_of};
use synod_events::{Answer, Error, QUERY_PATH, Request};
use synod_task::BoxFuture;

const ANSWER_BYTES_MAX: usize = 256 << 20;
/// A query may take minutes, so pings tell a busy node from a dead one.
const PING_PATH: &str = "/version";

/// A client of the event API. Any member can answer.
pub struct Reader {
    access: Access,
    endpoints: Vec<String>,
    /// How long a node may be silent.
    patience: Duration,
    /// The endpoint that has answered last.
    current: AtomicUsize,
}

impl Reader {
    pub fn new(endpoints: Vec<String>, access: Access, patience: Duration) -> Reader {
        Reader { access, endpoints, patience, current: AtomicUsize::new(0) }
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

    async fn exchange(
        &self,
        endpoint: &str,
        method: Method,
        path: &str,
    ) -> std::io::Result<Response<Bytes>> {
        let request = self.access.request(method, endpoint, path).body(Bytes::new());
        let silence = async {
            loop {
                tokio::time::sleep(self.patience / 4).await;
                self.ping(endpoint).await?;
            }
        };

        tokio::select! {
            response = self.access.exchange(endpoint, request, ANSWER_BYTES_MAX) => response,
            failure = silence => failure,
        }
    }
}
