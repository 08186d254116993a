//! Scrape manager: tracks the targets and runs one task for each.

use crate::api::fanout::Peer;
use crate::compression::decode_body;
use crate::config::Job;
use crate::monitor::{Monitor, Targets, now_ms};
use crate::scrape::discovery::{Discoverer, Registry};
use crate::scrape::scraper::{ScrapedPage, Scraper};
use crate::scrape::shares::{PRUNE_INTERVAL, SeriesQuotaFn};
use crate::scrape::targets::{APPLICATION, Health, Target, TargetKey, TargetStatus};
use crate::scrape::{deployed, protobuf};
use crate::storage::disk_guard::DiskUsageFn;
use crate::transport::client::{Client, Relay, RelayDialer};
use bytes::Bytes;
use http::{HeaderMap, Request, header};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};
use synod_metrics::progress::Progress;
use synod_promql::Labels;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// Poll interval for the target list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time without progress after which the loop counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(300);
/// Retry delay for a job that failed to start.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Poll interval while waiting for log replay.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of dropped targets per job whose labels the API shows.
const DROPPED_TARGETS_MAX: usize = 100;

/// Returns the secret with which containers are scraped through their relays.
pub(crate) type SecretFn = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// The monitor's interface to its cluster.
#[derive(Clone)]
pub struct ClusterContext {
    /// This node's name, or empty if there is no cluster.
    pub node: String,
    /// Scrape job for the cluster's members.
    pub job: Job,
    /// Returns each member's labels, including `__address__`. Polled every second.
    pub members: Arc<dyn Fn() -> Vec<Labels> + Send + Sync>,
    /// The cluster's service registry.
    pub registry: Registry,
    /// Returns the labels of each deployed instance that may serve metrics. It may block.
    pub deployed: Arc<dyn Fn() -> Vec<Labels> + Send + Sync>,
    pub relay_secret: SecretFn,
    pub series_quota: SeriesQuotaFn,
    /// Returns the other nodes, to which queries fan out.
    pub peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    /// Reports the usage of the data disk.
    pub disk: DiskUsageFn,
}

impl ClusterContext {
    /// Returns a standalone environment, with only pushed metrics and configured targets.
    pub fn standalone() -> ClusterContext {
        ClusterContext {
            node: String::new(),
            job: Job::new("synod", Duration::from_secs(1)),
            members: Arc::new(Vec::new),
            registry: Arc::new(|_| Ok(Vec::new())),
            deployed: Arc::new(Vec::new),
            relay_secret: Arc::new(|| Err("this monitor has no cluster".into())),
            series_quota: Arc::new(|_, _, _| None),
            peers: Arc::new(Vec::new),
            disk: Arc::new(|| None),
        }
    }
}

/// Poll interval for certificate files.
const CERT_RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// A job's HTTP client, or the error from creating it. In the error case the job's targets are
/// down.
type SharedClient = Arc<RwLock<Result<Client, String>>>;

/// Where the targets of a pool come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Configuration,
    /// The cluster's own nodes.
    Cluster,
    Deployed,
}

/// A scrape pool: the targets of one job and their tasks.
struct ScrapePool {
    job: Arc<Job>,
    origin: Origin,
    client: SharedClient,
    /// Contents of the certificate files when `client` was created.
    certificates: Vec<Vec<u8>>,
    sources: Vec<Discoverer>,
    tasks: HashMap<TargetKey, (Target, JoinHandle<()>)>,
    last_error: String,
    /// Targets discovered at the last poll.
    discovered: Vec<Labels>,
    /// Whether `target_limit` is exceeded, in which case every target fails with that error.
    over_limit: Arc<AtomicBool>,
}

impl Drop for ScrapePool {
    fn drop(&mut self) {
        for (_, task) in self.tasks.values() {
            task.abort();
        }
    }
}

/// Keeps one task running per target.
pub(crate) async fn manage(monitor: Monitor, cluster: ClusterContext) {
    // Wait for log replay, so that scraped samples are appended after the replayed ones.
    while !monitor.is_ready() {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
    let mut config = monitor.config();
    let mut cluster_pool =
        ScrapePool::start(&Arc::new(cluster.job.clone()), &cluster.registry).ok();
    cluster_pool.iter_mut().for_each(|pool| pool.origin = Origin::Cluster);
    let mut deployed_pool = ScrapePool::start(&Arc::new(deployed::job()), &cluster.registry).ok();
    deployed_pool.iter_mut().for_each(|pool| pool.origin = Origin::Deployed);
    let (found, with_metrics) = watch::channel(Vec::new());
    synod_task::spawn(deployed::discover(cluster.clone(), found));
    let (mut pools, mut failed) =
        sync_pools(&config.jobs, Vec::new(), true, &cluster.registry, &monitor);
    log_failures(&failed, &JobFailures::new());
    let mut tried = Instant::now();
    let mut reread = Instant::now();
    let mut pruned = Instant::now();
    let mut ticker = synod_kv_runtime::aligned_interval(POLL_INTERVAL);
    let progress = Progress::new("the discovery of scrape targets");
    loop {
        progress.expect_within(STALLED_AFTER);
        ticker.tick().await;
        let latest = monitor.config();
        let retry = !failed.is_empty() && tried.elapsed() > RETRY_DELAY;
        let reloaded = !Arc::ptr_eq(&latest, &config);
        if reloaded || retry {
            let previous_failures = failed;
            (pools, failed) =
                sync_pools(&latest.jobs, pools, reloaded, &cluster.registry, &monitor);
            log_failures(&failed, &previous_failures);
            (config, tried) = (latest, Instant::now());
        }
        if reread.elapsed() > CERT_RELOAD_INTERVAL {
            cluster_pool.iter_mut().chain(&mut pools).for_each(ScrapePool::reload_certificates);
            reread = Instant::now();
        }
        if pruned.elapsed() > PRUNE_INTERVAL {
            let monitor = monitor.clone();
            synod_task::spawn_blocking(move || monitor.prune_shares());
            pruned = Instant::now();
        }
        if let Some(cluster_pool) = &mut cluster_pool {
            cluster_pool.sync_targets((cluster.members)(), &monitor);
        }
        if let Some(deployed_pool) = &mut deployed_pool {
            let discovered = with_metrics.borrow().clone();
            deployed_pool.sync_targets(discovered, &monitor);
        }
        for pool in &mut pools {
            let discovered = pool.sources.iter().flat_map(Discoverer::targets).collect();
            pool.sync_targets(discovered, &monitor);
        }
    }
}

/// Logs the job failures that are new since `before`.
fn log_failures(failed: &JobFailures, before: &JobFailures) {
    for (job, reason) in failed.iter().filter(|f| !before.contains(f)) {
        tracing::error!(
            job,
            error = reason,
            "cannot set up a scrape job; its targets are not scraped"
        );
    }
}

/// Names and errors of the jobs that failed to start.
type JobFailures = Vec<(String, String)>;

/// Returns one pool per job, reusing the pools of unchanged jobs. `reloaded` means that the
/// configuration was reloaded.
fn sync_pools(
    jobs: &[Job],
    before: Vec<ScrapePool>,
    reloaded: bool,
    registry: &Registry,
    monitor: &Monitor,
) -> (Vec<ScrapePool>, JobFailures) {
    let mut before: HashMap<String, ScrapePool> =
        before.into_iter().map(|pool| (pool.job.name.clone(), pool)).collect();
    let mut pools = Vec::new();
    let mut failed = JobFailures::new();
    for job in jobs {
        match before.remove(&job.name) {
            // On reload, restart a job that uses TLS files, since they may have changed.
            Some(pool) if *pool.job == *job && !(reloaded && job.http.tls_config.reads_files()) => {
                failed.extend(pool.retry_client().map(|reason| (job.name.clone(), reason)));
                pools.push(pool);
            }
            old => {
                if let Some(mut old) = old {
                    old.sync_targets(Vec::new(), monitor);
                }
                match ScrapePool::start(&Arc::new(job.clone()), registry) {
                    Ok(pool) => {
                        failed.extend(pool.client_error().map(|reason| (job.name.clone(), reason)));
                        pools.push(pool);
                    }
                    Err(reason) => failed.push((job.name.clone(), reason)),
                }
            }
        }
    }
    for (_, mut removed) in before {
        removed.sync_targets(Vec::new(), monitor);
    }
    (pools, failed)
}

impl ScrapePool {
    fn start(job: &Arc<Job>, registry: &Registry) -> Result<ScrapePool, String> {
        let sources = job.discovery.iter().map(|d| Discoverer::start(d, &job.name, registry));
        Ok(ScrapePool {
            job: job.clone(),
            origin: Origin::Configuration,
            certificates: job.http.tls_config.file_contents(),
            client: Arc::new(RwLock::new(Client::new(&job.http))),
            sources: sources.collect::<Result<_, _>>()?,
            tasks: HashMap::new(),
            last_error: String::new(),
            discovered: Vec::new(),
            over_limit: Arc::default(),
        })
    }

    /// Returns the error from creating the HTTP client, if any.
    fn client_error(&self) -> Option<String> {
        self.client.read().unwrap_or_else(PoisonError::into_inner).as_ref().err().cloned()
    }

    /// Recreates the client when the certificate files change, since old certificates expire.
    fn reload_certificates(&mut self) {
        let current = self.job.http.tls_config.file_contents();
        if current == self.certificates {
            return;
        }
        // A mismatched certificate and key are probably still being written.
        if let Ok(client) = Client::new(&self.job.http) {
            *self.client.write().unwrap_or_else(PoisonError::into_inner) = Ok(client);
            self.certificates = current;
        }
    }

    /// Retries creating a failed client, and returns the error if it still fails.
    fn retry_client(&self) -> Option<String> {
        self.client_error()?;
        let client = Client::new(&self.job.http);
        *self.client.write().unwrap_or_else(PoisonError::into_inner) = client;
        self.client_error()
    }

    /// Reconciles the scrape tasks with the discovered targets.
    fn sync_targets(&mut self, discovered: Vec<Labels>, monitor: &Monitor) {
        if discovered == self.discovered {
            return;
        }
        let mut desired = HashMap::new();
        let mut dropped = Vec::new();
        let mut failed = String::new();
        for labels in &discovered {
            match Target::new(&self.job, labels) {
                Ok(Some(target)) => {
                    desired.insert(target.key(), target);
                }
                Ok(None) => dropped.push(labels.clone()),
                Err(reason) => failed = reason,
            }
        }
        if failed != self.last_error {
            if !failed.is_empty() {
                tracing::warn!(job = self.job.name, error = failed, "skipping invalid targets");
            }
            self.last_error = failed;
        }
        let limit = self.job.limits.targets;
        self.over_limit.store(limit > 0 && desired.len() > limit, Ordering::Relaxed);
        let mut targets = monitor.targets();
        let count = dropped.len();
        dropped.truncate(DROPPED_TARGETS_MAX);
        targets.dropped.insert(self.job.name.clone(), (count, dropped));
        self.tasks.retain(|key, (target, task)| {
            let keep = desired.get(key).is_some_and(|w| w == target);
            if !keep {
                task.abort();
                targets.active.remove(key);
            }
            keep
        });
        let client_error = self.client_error();
        for (key, target) in desired {
            self.tasks.entry(key.clone()).or_insert_with(|| {
                targets.active.insert(key, TargetStatus::new(target.clone()));
                let client = self.client.clone();
                let over = self.over_limit.clone();
                if let Some(reason) = &client_error {
                    update_status(&mut targets, &target, Duration::ZERO, Err(reason.clone()));
                }
                let task = scrape_loop(monitor.clone(), client, over, target.clone(), self.origin);
                (target, synod_task::spawn(task))
            });
        }
        drop(targets);
        self.discovered = discovered;
    }
}

/// Scrapes one target until the task is aborted, at which point its series are marked stale.
async fn scrape_loop(
    monitor: Monitor,
    client: SharedClient,
    over_limit: Arc<AtomicBool>,
    target: Target,
    origin: Origin,
) {
    let mut scraper = Scraper::new(monitor.clone(), target.clone());
    if origin == Origin::Deployed {
        scraper.application = Some(target.discovered.get(APPLICATION).to_owned());
    }
    // Spread the targets across the interval.
    let mut hasher = DefaultHasher::new();
    target.url.hash(&mut hasher);
    let offset_ms = hasher.finish() % target.interval.as_millis().max(1) as u64;
    tokio::time::sleep(Duration::from_millis(offset_ms)).await;
    let mut ticker = tokio::time::interval(target.interval);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let progress = Progress::new("scraping");
    loop {
        progress.expect_within(STALLED_AFTER + 2 * target.interval);
        ticker.tick().await;
        let started = Instant::now();
        let timestamp_ms = now_ms();
        if let Err(reason) = monitor.check_disk_space(origin == Origin::Cluster) {
            record_scrape(&monitor, &target, started.elapsed(), Err(reason));
            continue;
        }
        let client = client.read().unwrap_or_else(PoisonError::into_inner).clone();
        let fetched = if over_limit.load(Ordering::Relaxed) {
            let limit = target.job.limits.targets;
            Err(format!("target_limit exceeded: the job has more than {limit} targets"))
        } else {
            with_timeout(&target, async { fetch(&client?, &target, monitor.relay_secret()).await })
                .await
        };
        let elapsed = started.elapsed();
        record_scrape(&monitor, &target, elapsed, scraper.ingest(timestamp_ms, elapsed, fetched));
    }
}

/// Awaits `fetching` with the target's scrape timeout.
async fn with_timeout<T>(
    target: &Target,
    fetching: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let started = Instant::now();
    let fetched = tokio::time::timeout(target.timeout, fetching).await;
    match fetched {
        // If this process was stalled, a late response can be ready before the timer fires.
        Ok(fetched) if started.elapsed() <= target.timeout => fetched,
        _ => Err(format!("no response within {} s", target.timeout.as_secs_f64())),
    }
}

/// `Ok` with a description of any rejected samples, or `Err` if the scrape failed.
type ScrapeResult = Result<String, String>;

/// Records the outcome of a scrape in the target's status.
fn record_scrape(monitor: &Monitor, target: &Target, elapsed: Duration, scraped: ScrapeResult) {
    update_status(&mut monitor.targets(), target, elapsed, scraped);
}

fn update_status(targets: &mut Targets, target: &Target, elapsed: Duration, scraped: ScrapeResult) {
    if let Some(status) = targets.active.get_mut(&target.key()) {
        status.health = if scraped.is_ok() { Health::Up } else { Health::Down };
        status.last = Some(SystemTime::now());
        status.duration = elapsed;
        status.error = scraped.unwrap_or_else(|reason| reason);
    }
}

pub(crate) async fn fetch(
    client: &Client,
    target: &Target,
    secret: &SecretFn,
) -> Result<ScrapedPage, String> {
    let encoding = if target.job.compressed { "gzip" } else { "identity" };
    let mut request = Request::get(&*target.url);
    // A stopping instance waits until its connections have closed, so none may stay in the pool.
    if target.job.name == deployed::JOB {
        request = request.header(header::CONNECTION, "close");
    }
    let request = request
        .header(header::ACCEPT, &*target.job.accept)
        .header(header::ACCEPT_ENCODING, encoding)
        .header("X-Prometheus-Scrape-Timeout-Seconds", target.timeout.as_secs_f64().to_string())
        .body(Bytes::new())
        .map_err(|e| e.to_string())?;
    let limit = match target.job.limits.body {
        0 => u64::MAX,
        limit => limit,
    };
    let compressed_limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut relay = None;
    if let Some((address, id)) = target.relay() {
        let dialer = RelayDialer::new(&secret()?, id, target.container_port());
        relay = Some(Relay { dialer: dialer.map_err(|e| e.to_string())?, address });
    }
    let mut response = client.send_through(relay, request, compressed_limit).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("server returned HTTP status {status}"));
    }
    let page =
        decode_body(response.headers(), response.body(), limit).map_err(|(_, reason)| reason)?;
    *response.body_mut() = page;
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
    if target.job.protobuf
        && content_type.is_some_and(|content_type| content_type.starts_with(protobuf::MEDIA_TYPE))
    {
        let (text, histograms) = protobuf::read(response.body(), target.job.keep_classic)?;
        return Ok(ScrapedPage { text: text.into(), openmetrics: false, histograms });
    }
    let openmetrics = is_openmetrics(response.headers(), target.job.fallback)?;
    Ok(ScrapedPage { text: response.into_body(), openmetrics, histograms: Vec::new() })
}

fn is_openmetrics(headers: &HeaderMap, fallback: Option<bool>) -> Result<bool, String> {
    let content_type =
        headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    match content_type.split(';').next().unwrap_or_default().trim() {
        "application/openmetrics-text" => Ok(true),
        "text/plain" => Ok(false),
        _ if fallback.is_some() => Ok(fallback == Some(true)),
        "" => {
            Err("the response has no content type, and the job has no fallback_scrape_protocol"
                .into())
        }
        other => Err(format!(
            "unsupported content type {other:?}: if the response contains metrics, give the job \
             `fallback_scrape_protocol: PrometheusText0.0.4`"
        )),
    }
}
