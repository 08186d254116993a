//! Posts messages with the monitor's HTTP client, and counts the results.

use http::{Request, header};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use synod_metrics::{Family, MetricsPage, counter};
use synod_monitor::Client;
use synod_notify::api::SEND_TIMEOUT_S;
use synod_notify::{Failure, Message, Receiver};

const RESPONSE_BYTES_MAX: usize = 1 << 20;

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
];

#[derive(Default)]
struct Counts {
    sent: u64,
    failed: u64,
}

pub(crate) struct Transport {
    console_url: String,
    /// Created on first use, because it loads the system's certificates.
    client: OnceLock<Result<Client, String>>,
    /// By the receiver's name.
    counts: Mutex<BTreeMap<String, Counts>>,
}

impl Transport {
    pub fn new(console_url: String) -> Transport {
        Transport { console_url, client: OnceLock::new(), counts: Mutex::default() }
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<String, Counts>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes one attempt to deliver a message.
    pub async fn send(&self, receiver: &Receiver, message: &Message) -> Result<(), Failure> {
        let sent =
            tokio::time::timeout(Duration::from_secs(SEND_TIMEOUT_S), self.post(receiver, message));
        sent.await.unwrap_or_else(|_| {
            Err(receiver.failure(&format!("no response within {SEND_TIMEOUT_S} s")))
        })
    }

    async fn post(&self, receiver: &Receiver, message: &Message) -> Result<(), Failure> {
        // The default client follows no redirect, which could lead program output elsewhere.
        let client = self.client.get_or_init(|| Client::new(&Default::default()));
        let client = client.as_ref().map_err(|e| receiver.failure(e))?;
        for post in receiver.requests(message, &self.console_url) {
            let request = Request::post(post.url).header(header::CONTENT_TYPE, "application/json");
            let request =
                request.body(post.json.into()).map_err(|e| receiver.failure(&e.to_string()))?;
            let response =
                client.send(request, RESPONSE_BYTES_MAX).await.map_err(|e| receiver.failure(&e))?;
            let retry_after =
                response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
            let body = String::from_utf8_lossy(response.body());
            receiver.check_response(response.status().as_u16(), retry_after, &body)?;
        }
        Ok(())
    }

    pub fn count(&self, name: &str, is_sent: bool) {
        let mut all = self.counts();
        let counts = all.entry(name.to_owned()).or_default();
        *if is_sent { &mut counts.sent } else { &mut counts.failed } += 1;
    }

    /// Starts the counters of new receivers at zero, and drops those of removed ones.
    pub fn set_receivers<'a>(&self, names: impl Iterator<Item = &'a String>) {
        let mut counts = self.counts();
        let mut known = std::mem::take(&mut *counts);
        counts.extend(names.map(|name| (name.clone(), known.remove(name).unwrap_or_default())));
    }

    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let counts = self.counts();
        if counts.is_empty() {
            return;
        }
        // Names need no escaping.
        let rows = |value: fn(&Counts) -> u64| {
            counts.iter().map(move |(name, counts)| (format!("receiver=\"{name}\""), value(counts)))
        };
        page.describe(METRICS);
        page.samples("synod_notifications_sent_total", rows(|counts| counts.sent));
        page.samples("synod_notifications_failed_total", rows(|counts| counts.failed));
    }
}
