//! Counts each application's use of keys, locks and buckets.
//!
//! The router runs a request in its client's [`scope`], and the API that knows what the request
//! touches calls [`record_use`]. A client is a job whose task runs on this machine, or else a user.

use crate::load::key_prefix;
use crate::router::Caller;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use synod_metrics::MetricsPage;
use synod_process::{CallerSlot, Callers};

/// The maximum number of counters per node and per client. Further names are counted under
/// [`OTHER`].
const COUNTERS_MAX: usize = 1_000;
const CLIENT_COUNTERS_MAX: usize = 50;
const OTHER: &str = "(other)";
/// A counter is dropped after this long without a request.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// A user's requests are sampled, since a user can be a whole Kubernetes cluster. The interval is
/// prime because clients are periodic.
const USER_SAMPLE_EVERY: u64 = 13;

/// The kind of resource that a request accesses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// A key of the etcd or Consul API.
    Key,
    Lock,
    Bucket,
}

impl Resource {
    fn label(self) -> &'static str {
        match self {
            Resource::Key => "key",
            Resource::Lock => "lock",
            Resource::Bucket => "bucket",
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    Job(Arc<str>),
    User(Arc<str>),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    resource: Resource,
    name: Vec<u8>,
    operation: &'static str,
}

struct Totals {
    requests: u64,
    us: u64,
    last_used: Instant,
}

#[derive(Default)]
struct Counters {
    by_client: BTreeMap<Client, BTreeMap<Target, Totals>>,
    len: usize,
}

impl Counters {
    fn add(&mut self, client: &Client, mut target: Target, requests: u64, us: u64) {
        let is_full = self.len >= COUNTERS_MAX;
        if is_full && !self.by_client.contains_key(client) {
            return;
        }
        let counters = self.by_client.entry(client.clone()).or_default();
        if !counters.contains_key(&target) && (is_full || counters.len() >= CLIENT_COUNTERS_MAX) {
            target.name = OTHER.into();
        }
        if !counters.contains_key(&target) {
            if is_full {
                return;
            }
            self.len += 1;
        }
        let last_used = Instant::now();
        let totals = counters.entry(target).or_insert(Totals { requests: 0, us: 0, last_used });
        *totals = Totals { requests: totals.requests + requests, us: totals.us + us, last_used };
    }

    fn drop_idle(&mut self) {
        self.by_client.retain(|_, by_target| {
            by_target.retain(|_, totals| totals.last_used.elapsed() < IDLE_MAX);
            !by_target.is_empty()
        });
        self.len = self.by_client.values().map(BTreeMap::len).sum();
    }
}

/// A node's resource usage counters.
#[derive(Default)]
pub struct Usage {
    callers: OnceLock<Callers>,
    user_requests: AtomicU64,
    counters: Mutex<Counters>,
}

/// The client to which a request is attributed.
pub(crate) struct Account {
    usage: Arc<Usage>,
    client: Client,
    /// The sampling weight: the number of requests that this one represents.
    weight: u64,
}

tokio::task_local! {
    static ACCOUNT: Option<Account>;
}

impl Usage {
    /// Enables looking up the job that opened each local connection.
    pub fn identify_jobs(&self) {
        self.callers.get_or_init(Callers::default);
    }

    /// Returns the job that opened a connection, if known.
    pub(crate) async fn job_of(&self, connection: &CallerSlot) -> Option<Arc<str>> {
        let job = self.callers.get()?.identify(connection).await;
        (!job.is_empty()).then(|| job.into())
    }

    /// Returns the account of a request, or `None` if the request is not counted.
    pub(crate) fn account(self: &Arc<Self>, caller: &Caller) -> Option<Account> {
        let (client, weight) = if let Some(job) = &caller.job {
            (Client::Job(job.clone()), 1)
        } else {
            let user = caller.identity.user()?;
            if !self.user_requests.fetch_add(1, Relaxed).is_multiple_of(USER_SAMPLE_EVERY) {
                return None;
            }
            (Client::User(user.clone()), USER_SAMPLE_EVERY)
        };
        Some(Account { usage: self.clone(), client, weight })
    }

    fn counters(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write_metrics(&self, page: &mut MetricsPage) {
        let mut counters = self.counters();
        counters.drop_idle();
        let rows = counters.by_client.iter().flat_map(|(client, by_target)| {
            by_target.iter().map(move |(target, totals)| (labels(client, target), totals))
        });
        let rows: Vec<(String, &Totals)> = rows.collect();
        let requests = rows.iter().map(|(labels, totals)| (labels, totals.requests));
        page.samples("synod_resource_requests_total", requests);
        let seconds = rows.iter().map(|(labels, totals)| (labels, totals.us as f64 / 1e6));
        page.samples("synod_resource_request_seconds_total", seconds);
    }
}

fn labels(client: &Client, Target { resource, name, operation }: &Target) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let (label, client) = match client {
        Client::Job(job) => ("service", escape(job)),
        Client::User(user) => ("user", escape(user)),
    };
    let resource = resource.label();
    let name = escape(&String::from_utf8_lossy(name));
    format!(r#"{label}="{client}",resource="{resource}",name="{name}",operation="{operation}""#)
}

/// Runs a request and attributes its resource usage to `account`.
pub(crate) fn scope<F: Future>(
    account: Option<Account>,
    request: F,
) -> impl Future<Output = F::Output> {
    ACCOUNT.scope(account, request)
}

/// Counts the current request as a use of the key, lock or bucket `name` that lasted `duration`.
pub fn record_use(resource: Resource, name: &[u8], operation: &'static str, duration: Duration) {
    let _ = ACCOUNT.try_with(|account| {
        // Synod's own clients, such as workers, use the reserved keys.
        let Some(account) = account.as_ref().filter(|_| !name.starts_with(b"synod/")) else {
            return;
        };
        let name = if resource == Resource::Bucket { name } else { key_prefix(name) };
        let target = Target { resource, name: name.to_vec(), operation };
        let us = duration.as_micros();
        let Account { usage, client, weight } = account;
        usage.counters().add(client, target, *weight, us as u64 * weight);
    });
}

/// Runs `request`, and counts it as a use of `name`.
pub async fn timed_use<T>(
    resource: Resource,
    name: &[u8],
    operation: &'static str,
    request: impl Future<Output = T>,
) -> T {
    let started = Instant::now();
    let result = request.await;
    record_use(resource, name, operation, started.elapsed());
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_metrics::Format;

    fn page_after(requests: impl IntoIterator<Item = (String, String)>) -> Vec<String> {
        let usage = Arc::<Usage>::default();
        for (job, key) in requests {
            let account =
                Account { usage: usage.clone(), client: Client::Job(job.into()), weight: 1 };
            let took = Duration::from_millis(250);
            ACCOUNT.sync_scope(Some(account), || {
                record_use(Resource::Key, key.as_bytes(), "get", took)
            });
        }
        let mut page = MetricsPage::new(Format::OpenMetrics);
        page.describe(crate::METRICS);
        usage.write_metrics(&mut page);
        page.into_text().lines().filter(|line| !line.starts_with('#')).map(Into::into).collect()
    }

    #[test]
    fn keys_are_counted_by_prefix_and_escaped() {
        let keys = ["a\"\n/1", "a\"\n/2", "synod/job/x"];
        let labels = r#"{service="web",resource="key",name="a\"\n/",operation="get"}"#;
        assert_eq!(
            page_after(keys.map(|key| ("web".into(), key.into()))),
            [
                format!("synod_resource_requests_total{labels} 2"),
                format!("synod_resource_request_seconds_total{labels} 0.5"),
            ]
        );
    }

    #[test]
    fn random_names_and_clients_stay_within_the_limits() {
        let single_client = page_after((0..500).map(|i| ("web".into(), format!("{i}/x"))));
        assert_eq!(single_client.len(), 2 * (CLIENT_COUNTERS_MAX + 1));
        assert!(
            single_client.iter().any(|line| line.contains(OTHER) && line.ends_with(" 450")),
            "{single_client:?}"
        );
        let many_clients =
            page_after((0..9_000).map(|i| (format!("job{}", i % 2_000), format!("{i}/x"))));
        assert_eq!(many_clients.len(), 2 * COUNTERS_MAX);
    }
}
