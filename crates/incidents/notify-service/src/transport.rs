//! Delivers messages by HTTP or by mail, and counts the results.

use crate::store::StoredReceiver;
use crate::{ConsoleUrlFn, lock};
use http::{Request, header};
use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;
use synod_http_client::{
    Body, Client, Dialer, Verify, brief_error_chain, read_response, take_url_credentials,
};
use synod_jobs::now_ms;
use synod_metrics::{Family, MetricsPage, counter};
use synod_notify::api::SEND_TIMEOUT_S;
use synod_notify::{Failure, Format, Message, Post, Receiver};

const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The idle timeout of pooled connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The metrics of notifications.
pub const METRICS: &[Family] = &[
    counter(
        "synod_notifications_sent_total",
        "Number of messages that this node has delivered to each receiver of `synod notify`.",
    ),
    counter(
        "synod_notifications_failed_total",
        "Number of this node's failed attempts to deliver a message to each receiver of `synod notify`.",
    ),
    counter(
        "synod_notifications_dropped_total",
        "Number of messages that their receiver refused for good.",
    ),
    counter("synod_notifications_silenced_total", "Number of messages that a silence held back."),
];

/// The values of `METRICS`, in its order.
type Counts = [u64; 4];

/// Returns the name that begins each title, if the cluster needs one.
type SenderNameFn = Box<dyn Fn() -> Option<String> + Send + Sync>;

pub(crate) struct Transport {
    sender_name: SenderNameFn,
    console_url: ConsoleUrlFn,
    /// Created on first use, because it loads the system's certificates.
    client: OnceLock<Result<Client, String>>,
    /// By the labels of the receiver.
    counts: Mutex<BTreeMap<String, Counts>>,
}

fn labels(name: &str, receiver: &Receiver) -> String {
    // Names need no escaping.
    format!("receiver=\"{name}\",format=\"{}\"", receiver.format)
}

/// Creates a client that uses no proxy and follows no redirect, which could lead program output elsewhere.
fn http_client() -> Result<Client, String> {
    let tls = Verify::SystemRoots.config()?;
    Ok(Client::pooled(Dialer::tcp(None).with_tls(tls, None), 2, IDLE_TIMEOUT))
}

impl Transport {
    pub fn new(console_url: ConsoleUrlFn, sender_name: SenderNameFn) -> Transport {
        Transport { sender_name, console_url, client: OnceLock::new(), counts: Mutex::default() }
    }

    /// Makes one attempt to deliver a message. A heartbeat gets its usual request instead.
    pub async fn send(&self, receiver: &Receiver, message: &Message) -> Result<(), Failure> {
        let mut signed = message.clone();
        if let Some(name) = (self.sender_name)() {
            signed.finding.title = format!("From the {name}: {}", message.finding.title);
        }
        let message = &signed;

        let console = (self.console_url)();
        let console = console.as_deref();
        let attempt = async {
            match receiver.format {
                Format::Mail => return crate::mail::send(receiver, message, console).await,
                // Uptime Kuma 1 takes no other method.
                Format::Heartbeat => {
                    return self
                        .request(receiver, Request::get(&receiver.url), String::new())
                        .await
                        .0;
                }
                _ => {}
            }
            for post in receiver.requests(message, console) {
                let result = self.post(receiver, post).await;
                let is_rejected = result.as_ref().is_err_and(|failure| failure.is_rejected);
                match is_rejected.then(|| receiver.brief_request(message)).flatten() {
                    Some(brief) => self.post(receiver, brief).await?,
                    None => result?,
                }
            }
            Ok(())
        };
        let sent = tokio::time::timeout(Duration::from_secs(SEND_TIMEOUT_S), attempt).await;
        sent.unwrap_or_else(|_| {
            Err(receiver.failure(&format!("no response within {SEND_TIMEOUT_S} s")))
        })
    }

    async fn post(&self, receiver: &Receiver, post: Post) -> Result<(), Failure> {
        let post = receiver.sign(post, now_ms());
        let head = || Request::post(&post.url).header(header::CONTENT_TYPE, "application/json");

        let (result, response) = self.request(receiver, head(), post.json.clone()).await;
        match receiver.redirect(&post, &response).filter(|_| result.is_err()) {
            Some(json) => self.request(receiver, head(), json).await.0,
            None => result,
        }
    }

    /// Returns the result of a request, and the body of its response.
    async fn request(
        &self,
        receiver: &Receiver,
        head: http::request::Builder,
        body: String,
    ) -> (Result<(), Failure>, String) {
        let response = async {
            let request = head.header(header::USER_AGENT, "synod").body(Body::full(body.into()));
            let mut request = request.map_err(|e| e.to_string())?;
            if let Some(credentials) = take_url_credentials(request.uri_mut())? {
                request.headers_mut().insert(header::AUTHORIZATION, credentials);
            }

            let client = self.client.get_or_init(http_client).clone()?;
            let response = client.request(request).await.map_err(|e| brief_error_chain(&e))?;
            read_response(response, RESPONSE_BYTES_MAX).await
        };
        let response = match response.await {
            Ok(response) => response,
            Err(reason) => return (Err(receiver.failure(&reason)), String::new()),
        };
        let retry_after =
            response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        let body = String::from_utf8_lossy(response.body()).into_owned();
        (receiver.check_response(response.status().as_u16(), retry_after, &body), body)
    }

    /// Like [`Transport::send`], and counts and logs the result.
    pub async fn deliver(
        &self,
        name: &str,
        receiver: &Receiver,
        message: &Message,
    ) -> Result<(), Failure> {
        let result = self.send(receiver, message).await;
        self.count_attempt(name, receiver, result.is_ok());
        match &result {
            Ok(()) if receiver.format == Format::Heartbeat => {}
            Ok(()) => tracing::info!(
                receiver = name,
                cause = message.finding.cause,
                "sent a notification"
            ),
            Err(Failure { reason, is_rejected: true, .. }) => {
                self.count(name, receiver, [0, 0, 1, 0]);
                tracing::error!(receiver = name, error = reason, "a notification was refused");
            }
            Err(Failure { reason, .. }) => {
                tracing::warn!(receiver = name, error = reason, "a notification could not be sent");
            }
        }
        result
    }

    fn count(&self, name: &str, receiver: &Receiver, more: Counts) {
        let mut all = lock(&self.counts);
        let counts = all.entry(labels(name, receiver)).or_default();
        counts.iter_mut().zip(more).for_each(|(count, more)| *count += more);
    }

    pub fn count_attempt(&self, name: &str, receiver: &Receiver, is_sent: bool) {
        self.count(name, receiver, [is_sent.into(), (!is_sent).into(), 0, 0]);
    }

    pub fn count_silenced(&self, name: &str, receiver: &Receiver, silenced: u64) {
        self.count(name, receiver, [0, 0, 0, silenced]);
    }

    /// Starts the counters of new receivers at zero, and drops those of removed ones.
    pub fn set_receivers(&self, receivers: &[StoredReceiver]) {
        let mut counts = lock(&self.counts);
        let known = std::mem::take(&mut *counts);
        let all =
            receivers.iter().filter_map(|one| Some(labels(&one.name, one.receiver.as_ref().ok()?)));
        counts.extend(all.map(|one| (one.clone(), known.get(&one).copied().unwrap_or_default())));
    }

    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let counts = lock(&self.counts);
        if counts.is_empty() {
            return;
        }
        page.describe(METRICS);
        for (index, family) in METRICS.iter().enumerate() {
            page.samples(
                family.name,
                counts.iter().map(|(labels, all)| (labels.clone(), all[index])),
            );
        }
    }
}
