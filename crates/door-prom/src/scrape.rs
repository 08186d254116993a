//! Scrape manager: tracks the targets and runs one task for each.

use crate::client::Client;
use crate::config::Job;
use crate::discovery::{Registry, Source};
use crate::encoding::decoded;
use crate::fan::Peer;
use crate::protobuf;
use crate::room::Disk;
use crate::scraper::{Page, Scraper};
use crate::store::{Monitor, Targets, now_ms};
use crate::targets::{Health, Target, TargetKey, TargetStatus};
use bytes::Bytes;
use http::{HeaderMap, Request, header};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};
use synod_promql::Labels;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// Poll interval for the target list.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Retry delay for a job that failed to start.
const TRY_AGAIN: Duration = Duration::from_secs(10);
/// Poll interval while waiting for log replay.
const READY_AFTER: Duration = Duration::from_millis(20);
/// Maximum number of dropped targets per job whose labels the API shows.
const DROPPED_SHOWN: usize = 100;
/// The monitor's interface to its cluster.
#[derive(Clone)]
pub struct Surroundings {
    /// This node's name, or empty if there is no cluster.
    pub node: String,
    /// Scrape job for the cluster's members.
    pub job: Job,
    /// Returns each member's labels, including `__address__`. Polled every second.
    pub members: Arc<dyn Fn() -> Vec<Labels> + Send + Sync>,
    /// The cluster's service registry.
    pub registry: Registry,
    /// Returns the other nodes, to which queries fan out.
    pub peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    /// Reports the usage of the data disk.
    pub disk: Disk,
}

impl Surroundings {
    /// Returns a standalone environment, with only pushed metrics and configured targets.
    pub fn none() -> Surroundings {
        Surroundings {
            node: String::new(),
            job: Job::new("synod", Duration::from_secs(1)),
            members: Arc::new(Vec::new),
            registry: Arc::new(|_| Ok(Vec::new())),
            peers: Arc::new(Vec::new),
            disk: Arc::new(|| None),
        }
    }
}

/// Poll interval for certificate files.
const REREAD_EVERY: Duration = Duration::from_secs(60);

/// A job's HTTP client, or the error from creating it. In the error case the job's targets are
/// down.
type Reach = Arc<RwLock<Result<Client, String>>>;

/// A scrape pool: the targets of one job and their tasks.
struct Pool {
    job: Arc<Job>,
    /// Whether the targets are the cluster's own nodes.
    own: bool,
    client: Reach,
    /// Contents of the certificate files when `client` was created.
    certificates: Vec<Vec<u8>>,
    sources: Vec<Source>,
    tasks: HashMap<TargetKey, (Target, JoinHandle<()>)>,
    failed: String,
    /// Targets discovered at the last poll.
    found: Vec<Labels>,
    /// Whether `target_limit` is exceeded, in which case every target fails with that error.
    too_many: Arc<AtomicBool>,
}

impl Drop for Pool {
    fn drop(&mut self) {
        for (_, task) in self.tasks.values() {
            task.abort();
        }
    }
}

/// Keeps one task running per target.
pub(crate) async fn manage(monitor: Monitor, around: Surroundings) {
    // Wait for log replay, so that scraped samples are appended after the replayed ones.
    while !monitor.is_ready() {
        tokio::time::sleep(READY_AFTER).await;
    }
    let mut config = monitor.config();
    let mut own = Pool::start(&Arc::new(around.job.clone()), &around.registry).ok();
    own.iter_mut().for_each(|pool| pool.own = true);
    let (mut pools, mut failed) =
        started(&config.jobs, Vec::new(), true, &around.registry, &monitor);
    tell(&failed, &Failed::new());
    let (mut tried, mut reread) = (Instant::now(), Instant::now());
    let mut ticker = tokio::time::interval(LOOK_EVERY);
    loop {
        ticker.tick().await;
        let latest = monitor.config();
        let again = !failed.is_empty() && tried.elapsed() > TRY_AGAIN;
        let other = !Arc::ptr_eq(&latest, &config);
        if other || again {
            let before = failed;
            (pools, failed) = started(&latest.jobs, pools, other, &around.registry, &monitor);
            tell(&failed, &before);
            (config, tried) = (latest, Instant::now());
        }
        if reread.elapsed() > REREAD_EVERY {
            own.iter_mut().chain(&mut pools).for_each(Pool::reread);
            reread = Instant::now();
        }
        if let Some(own) = &mut own {
            own.follow((around.members)(), &monitor);
        }
        for pool in &mut pools {
            let found = pool.sources.iter().flat_map(Source::targets).collect();
            pool.follow(found, &monitor);
        }
    }
}

/// Logs the job failures that are new since `before`.
fn tell(failed: &Failed, before: &Failed) {
    for (job, why) in failed.iter().filter(|f| !before.contains(f)) {
        tracing::error!(job, error = why, "the job is not scraped");
    }
}

/// Names and errors of the jobs that failed to start.
type Failed = Vec<(String, String)>;

/// Returns one pool per job, reusing the pools of unchanged jobs. `read` means that the
/// configuration was reloaded.
fn started(
    jobs: &[Job],
    before: Vec<Pool>,
    read: bool,
    registry: &Registry,
    monitor: &Monitor,
) -> (Vec<Pool>, Failed) {
    let mut before: HashMap<String, Pool> =
        before.into_iter().map(|pool| (pool.job.name.clone(), pool)).collect();
    let (mut pools, mut failed) = (Vec::new(), Failed::new());
    for job in jobs {
        match before.remove(&job.name) {
            // On reload, restart a job that uses TLS files, since they may have changed.
            Some(pool) if *pool.job == *job && !(read && job.http.tls_config.reads_files()) => {
                failed.extend(pool.try_again().map(|why| (job.name.clone(), why)));
                pools.push(pool);
            }
            old => {
                if let Some(mut old) = old {
                    old.follow(Vec::new(), monitor);
                }
                match Pool::start(&Arc::new(job.clone()), registry) {
                    Ok(pool) => {
                        failed.extend(pool.unreachable().map(|why| (job.name.clone(), why)));
                        pools.push(pool);
                    }
                    Err(why) => failed.push((job.name.clone(), why)),
                }
            }
        }
    }
    for (_, mut gone) in before {
        gone.follow(Vec::new(), monitor);
    }
    (pools, failed)
}

impl Pool {
    fn start(job: &Arc<Job>, registry: &Registry) -> Result<Pool, String> {
        let sources = job.discovery.iter().map(|d| Source::start(d, &job.name, registry));
        Ok(Pool {
            job: job.clone(),
            own: false,
            certificates: job.http.tls_config.contents(),
            client: Arc::new(RwLock::new(Client::new(&job.http))),
            sources: sources.collect::<Result<_, _>>()?,
            tasks: HashMap::new(),
            failed: String::new(),
            found: Vec::new(),
            too_many: Arc::default(),
        })
    }

    /// Returns the error from creating the HTTP client, if any.
    fn unreachable(&self) -> Option<String> {
        self.client.read().unwrap_or_else(PoisonError::into_inner).as_ref().err().cloned()
    }

    /// Recreates the client when the certificate files change, since old certificates expire.
    fn reread(&mut self) {
        let now = self.job.http.tls_config.contents();
        if now == self.certificates {
            return;
        }
        // A mismatched certificate and key are probably still being written.
        if let Ok(client) = Client::new(&self.job.http) {
            *self.client.write().unwrap_or_else(PoisonError::into_inner) = Ok(client);
            self.certificates = now;
        }
    }

    /// Retries creating a failed client, and returns the error if it still fails.
    fn try_again(&self) -> Option<String> {
        self.unreachable()?;
        let client = Client::new(&self.job.http);
        *self.client.write().unwrap_or_else(PoisonError::into_inner) = client;
        self.unreachable()
    }

    /// Reconciles the scrape tasks with the discovered targets.
    fn follow(&mut self, found: Vec<Labels>, monitor: &Monitor) {
        if found == self.found {
            return;
        }
        let (mut wanted, mut dropped, mut failed) = (HashMap::new(), Vec::new(), String::new());
        for labels in &found {
            match Target::new(&self.job, labels) {
                Ok(Some(target)) => {
                    wanted.insert(target.key(), target);
                }
                Ok(None) => dropped.push(labels.clone()),
                Err(why) => failed = why,
            }
        }
        if failed != self.failed {
            if !failed.is_empty() {
                tracing::warn!(job = self.job.name, error = failed, "targets are left out");
            }
            self.failed = failed;
        }
        let limit = self.job.limits.targets;
        self.too_many.store(limit > 0 && wanted.len() > limit, Ordering::Relaxed);
        let mut targets = monitor.targets();
        let count = dropped.len();
        dropped.truncate(DROPPED_SHOWN);
        targets.dropped.insert(self.job.name.clone(), (count, dropped));
        self.tasks.retain(|key, (target, task)| {
            let stays = wanted.get(key).is_some_and(|w| w == target);
            if !stays {
                task.abort();
                targets.active.remove(key);
            }
            stays
        });
        let unreachable = self.unreachable();
        for (key, target) in wanted {
            self.tasks.entry(key.clone()).or_insert_with(|| {
                targets.active.insert(key, TargetStatus::new(target.clone()));
                let (client, over) = (self.client.clone(), self.too_many.clone());
                if let Some(why) = &unreachable {
                    note_in(&mut targets, &target, Duration::ZERO, Err(why.clone()));
                }
                let task = follow(monitor.clone(), client, over, target.clone(), self.own);
                (target, tokio::spawn(task))
            });
        }
        drop(targets);
        self.found = found;
    }
}

/// Scrapes one target until the task is aborted, at which point its series are marked stale.
async fn follow(
    monitor: Monitor,
    client: Reach,
    too_many: Arc<AtomicBool>,
    target: Target,
    own: bool,
) {
    let mut scraper = Scraper::new(monitor.clone(), target.clone());
    // Spread the targets across the interval.
    let mut hasher = DefaultHasher::new();
    target.url.hash(&mut hasher);
    let spread = hasher.finish() % target.every.as_millis().max(1) as u64;
    tokio::time::sleep(Duration::from_millis(spread)).await;
    let mut ticker = tokio::time::interval(target.every);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticker.tick().await;
        let begun = Instant::now();
        let at = now_ms();
        if let Err(why) = monitor.has_room(own) {
            note(&monitor, &target, begun.elapsed(), Err(why));
            continue;
        }
        let client = client.read().unwrap_or_else(PoisonError::into_inner).clone();
        let fetched = if too_many.load(Ordering::Relaxed) {
            let limit = target.job.limits.targets;
            Err(format!("target_limit exceeded: the job has more than {limit} targets"))
        } else {
            within(&target, async { fetch(&client?, &target).await }).await
        };
        let took = begun.elapsed();
        note(&monitor, &target, took, scraper.take(at, took, fetched));
    }
}

/// Awaits `fetching` with the target's scrape timeout.
async fn within<T>(
    target: &Target,
    fetching: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let begun = Instant::now();
    let fetched = tokio::time::timeout(target.timeout, fetching).await;
    match fetched {
        // If this process was stalled, a late response can be ready before the timer fires.
        Ok(fetched) if begun.elapsed() <= target.timeout => fetched,
        _ => Err(format!("no answer within {} s", target.timeout.as_secs_f64())),
    }
}

/// `Ok` with a description of any rejected samples, or `Err` if the scrape failed.
type Scraped = Result<String, String>;

/// Records the outcome of a scrape in the target's status.
fn note(monitor: &Monitor, target: &Target, took: Duration, scraped: Scraped) {
    note_in(&mut monitor.targets(), target, took, scraped);
}

fn note_in(targets: &mut Targets, target: &Target, took: Duration, scraped: Scraped) {
    if let Some(status) = targets.active.get_mut(&target.key()) {
        status.health = if scraped.is_ok() { Health::Up } else { Health::Down };
        status.last = Some(SystemTime::now());
        status.took = took;
        status.error = scraped.unwrap_or_else(|why| why);
    }
}

async fn fetch(client: &Client, target: &Target) -> Result<Page, String> {
    let encoding = if target.job.compressed { "gzip" } else { "identity" };
    let request = Request::get(&*target.url)
        .header(header::ACCEPT, &*target.job.accept)
        .header(header::ACCEPT_ENCODING, encoding)
        .header("X-Prometheus-Scrape-Timeout-Seconds", target.timeout.as_secs_f64().to_string())
        .body(Bytes::new())
        .map_err(|e| e.to_string())?;
    let limit = match target.job.limits.body {
        0 => u64::MAX,
        limit => limit,
    };
    let limit_packed = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut response = client.send(request, limit_packed).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("server returned HTTP status {status}"));
    }
    let page = decoded(response.headers(), response.body(), limit).map_err(|(_, why)| why)?;
    *response.body_mut() = page;
    let kind = response.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
    if target.job.protobuf && kind.is_some_and(|kind| kind.starts_with(protobuf::KIND)) {
        let (text, histograms) = protobuf::read(response.body(), target.job.classic)?;
        return Ok(Page { text: text.into(), openmetrics: false, histograms });
    }
    let openmetrics = is_openmetrics(response.headers(), target.job.fallback)?;
    Ok(Page { text: response.into_body(), openmetrics, histograms: Vec::new() })
}

fn is_openmetrics(headers: &HeaderMap, fallback: Option<bool>) -> Result<bool, String> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    match kind.split(';').next().unwrap_or_default().trim() {
        "application/openmetrics-text" => Ok(true),
        "text/plain" => Ok(false),
        _ if fallback.is_some() => Ok(fallback == Some(true)),
        "" => Err("the page says no content type, and the job no fallback_scrape_protocol".into()),
        other => Err(format!(
            "a page of type {other:?} cannot be read: if it has metrics all the same, give the job \
             `fallback_scrape_protocol: PrometheusText0.0.4`"
        )),
    }
}
