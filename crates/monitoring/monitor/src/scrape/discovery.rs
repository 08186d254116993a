//! Service discovery. Each source is polled by its own task, which caches the latest result.

use crate::config::{Discovery, DnsRecordType, TargetGroup, parse_target_groups, redact_url};
use crate::transport::client::Client;
use bytes::Bytes;
use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::{RData, RecordType};
use http::{Request, StatusCode, header};
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_promql::Labels;
use tokio::task::JoinHandle;

/// The label that holds a target's address.
pub(crate) const ADDRESS: &str = "__address__";
/// Maximum size of an HTTP discovery response.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Timeout of an HTTP discovery request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of files that one pattern may match.
const FILES_MAX: usize = 1_000;

/// Looks up a service in the cluster's registry. Returns the labels of each instance, including
/// `__address__`.
pub type Registry = Arc<dyn Fn(&str) -> Result<Vec<Labels>, String> + Send + Sync>;

/// A running discovery source and its latest targets.
pub(crate) struct Discoverer {
    latest: Arc<Mutex<Vec<Labels>>>,
    task: Option<JoinHandle<()>>,
}

impl Drop for Discoverer {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Discoverer {
    /// Starts polling the source.
    pub fn start(config: &Discovery, job: &str, registry: &Registry) -> Result<Discoverer, String> {
        let latest = Arc::new(Mutex::new(Vec::new()));
        let provider = match config {
            Discovery::Static(groups) => {
                let found = groups.iter().flat_map(|g| group_targets(g, &[])).collect();
                return Ok(Discoverer { latest: Arc::new(Mutex::new(found)), task: None });
            }
            Discovery::File { patterns, .. } => Provider::File(patterns.clone()),
            Discovery::Http { url, http, .. } => {
                Provider::Http(Box::new(Client::new(http)?), url.clone())
            }
            Discovery::Dns { names, kind, port, .. } => {
                Provider::Dns { names: names.clone(), kind: *kind, port: *port }
            }
            Discovery::Registry { services, .. } => {
                Provider::Registry(registry.clone(), services.clone())
            }
        };
        let interval = match config {
            Discovery::Static(_) => Duration::MAX,
            Discovery::File { interval, .. }
            | Discovery::Http { interval, .. }
            | Discovery::Dns { interval, .. }
            | Discovery::Registry { interval, .. } => *interval,
        };
        let task = synod_task::spawn(refresh(provider, interval, latest.clone(), job.to_owned()));
        Ok(Discoverer { latest, task: Some(task) })
    }

    /// The labels of the targets, before relabelling.
    pub fn targets(&self) -> Vec<Labels> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

enum Provider {
    File(Vec<String>),
    Http(Box<Client>, String),
    Dns { names: Vec<String>, kind: DnsRecordType, port: u16 },
    Registry(Registry, Vec<String>),
}

/// One result per file, DNS name or service of a source.
type RefreshResults = Vec<(String, Result<Vec<Labels>, String>)>;

/// Polls a source forever. A part that fails keeps its previous targets, and each new error is
/// logged once.
async fn refresh(
    provider: Provider,
    interval: Duration,
    results: Arc<Mutex<Vec<Labels>>>,
    job: String,
) {
    let mut interval = interval.max(Duration::from_secs(1));
    let mut failed: HashMap<String, String> = HashMap::new();
    let mut groups_by_source: BTreeMap<String, Vec<Labels>> = BTreeMap::new();
    loop {
        let parts = provider.refresh(&mut interval).await;
        let mut latest = BTreeMap::new();
        for (part, found) in parts {
            match found {
                Ok(found) => {
                    failed.remove(&part);
                    latest.insert(part, found);
                }
                Err(reason) => {
                    if failed.insert(part.clone(), reason.clone()).as_ref() != Some(&reason) {
                        let reason = format!("{part}: {reason}");
                        tracing::warn!(
                            job,
                            error = reason,
                            "target discovery failed; keeping the previous targets"
                        );
                    }
                    latest.extend(groups_by_source.remove_entry(&part));
                }
            }
        }
        groups_by_source = latest;
        let groups = groups_by_source.values().flatten().cloned().collect();
        *results.lock().unwrap_or_else(PoisonError::into_inner) = groups;
        tokio::time::sleep(interval).await;
    }
}

impl Provider {
    async fn refresh(&self, interval: &mut Duration) -> RefreshResults {
        match self {
            Provider::File(patterns) => {
                let patterns = patterns.clone();
                let read = synod_task::spawn_blocking(move || discover_files(&patterns)).await;
                read.unwrap_or_default()
            }
            Provider::Http(client, url) => {
                let result =
                    tokio::time::timeout(REQUEST_TIMEOUT, discover_http(client, url, interval))
                        .await;
                let result = result
                    .unwrap_or_else(|_| Err(format!("no response within {REQUEST_TIMEOUT:?}")));
                vec![(redact_url(url), result)]
            }
            Provider::Dns { names, kind, port } => {
                // Rebuild the resolver, since the system's name servers may have changed.
                let resolver = TokioResolver::builder_tokio().and_then(|b| b.build());
                let resolver = resolver.map_err(|e| format!("the system's resolver: {e}"));
                let mut results = Vec::new();
                for name in names {
                    let found = match &resolver {
                        Ok(resolver) => discover_dns(resolver, name, *kind, *port).await,
                        Err(reason) => Err(reason.clone()),
                    };
                    results.push((name.clone(), found));
                }
                results
            }
            Provider::Registry(registry, services) => {
                services.iter().map(|service| (service.clone(), registry(service))).collect()
            }
        }
    }
}

/// Returns the targets of a group, with the group's labels and the source's meta labels.
fn group_targets(group: &TargetGroup, source: &[(&str, &str)]) -> Vec<Labels> {
    let labels = |target: &String| {
        let group = group.labels.iter().map(|(n, v)| (&**n, &**v));
        Labels::new(source.iter().copied().chain(group).chain([(ADDRESS, &**target)]))
    };
    group.targets.iter().map(labels).collect()
}

/// Returns the sorted paths that match `pattern`.
pub(crate) fn glob(pattern: &str) -> Result<Vec<PathBuf>, String> {
    let found = glob::glob(pattern).map_err(|e| format!("pattern {pattern:?}: {e}"))?;
    let mut paths = Vec::new();
    for path in found {
        paths.push(path.map_err(|e| e.to_string())?);
        if paths.len() > FILES_MAX {
            return Err(format!("pattern {pattern:?} matches more than {FILES_MAX} files"));
        }
    }
    paths.sort();
    Ok(paths)
}

fn discover_files(patterns: &[String]) -> RefreshResults {
    let mut results = Vec::new();
    for pattern in patterns {
        match glob(pattern) {
            Ok(paths) => results.extend(paths.into_iter().map(|path| {
                let name = path.to_string_lossy().into_owned();
                let found = read_target_file(&path, &name);
                (name, found)
            })),
            Err(reason) => results.push((pattern.clone(), Err(reason))),
        }
    }
    results
}

fn read_target_file(path: &Path, name: &str) -> Result<Vec<Labels>, String> {
    let text = crate::files::read(path).map_err(|e| e.to_string())?;
    let groups = parse_target_groups(&text)?;
    Ok(groups.iter().flat_map(|group| group_targets(group, &[("__meta_filepath", name)])).collect())
}

async fn discover_http(
    client: &Client,
    url: &str,
    interval: &mut Duration,
) -> Result<Vec<Labels>, String> {
    let request = Request::get(url)
        .header(header::ACCEPT, "application/json")
        .header("X-Prometheus-Refresh-Interval-Seconds", interval.as_secs_f64().to_string())
        .body(Bytes::new())
        .map_err(|e| e.to_string())?;
    let response = client.send(request, RESPONSE_BYTES_MAX).await?;
    if response.status() != StatusCode::OK {
        return Err(format!("server returned HTTP status {}", response.status()));
    }
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
    if !content_type.is_some_and(|k| k.starts_with("application/json")) {
        return Err(format!("content type {:?} is not JSON", content_type.unwrap_or_default()));
    }
    let text = std::str::from_utf8(response.body()).map_err(|e| e.to_string())?;
    let groups = parse_target_groups(text)?;
    let url = redact_url(url);
    Ok(groups.iter().flat_map(|g| group_targets(g, &[("__meta_url", &url)])).collect())
}

async fn discover_dns(
    resolver: &TokioResolver,
    name: &str,
    kind: DnsRecordType,
    port: u16,
) -> Result<Vec<Labels>, String> {
    let record_type = match kind {
        DnsRecordType::A => RecordType::A,
        DnsRecordType::Aaaa => RecordType::AAAA,
        DnsRecordType::Mx => RecordType::MX,
        DnsRecordType::Ns => RecordType::NS,
        DnsRecordType::Srv => RecordType::SRV,
    };
    let response = match resolver.lookup(name, record_type).await {
        Ok(response) => response,
        // A negative answer is an empty result, not an error.
        Err(e) if e.is_nx_domain() || e.is_no_records_found() => return Ok(Vec::new()),
        Err(e) => return Err(e.to_string()),
    };
    let mut found = Vec::new();
    let host = |name: &str| name.trim_end_matches('.').to_owned();
    for record in response.answers() {
        let base = [("__meta_dns_name", name.to_owned())];
        let (address, extra_labels) = match &record.data {
            RData::A(a) => (format!("{}:{port}", a.0), vec![]),
            RData::AAAA(a) => (format!("[{}]:{port}", a.0), vec![]),
            RData::MX(mx) => {
                let target = mx.exchange.to_utf8();
                let address = format!("{}:{port}", host(&target));
                (address, vec![("__meta_dns_mx_record_target", target)])
            }
            RData::NS(ns) => {
                let target = ns.0.to_utf8();
                let address = format!("{}:{port}", host(&target));
                (address, vec![("__meta_dns_ns_record_target", target)])
            }
            RData::SRV(srv) => {
                let target = srv.target.to_utf8();
                let port = srv.port.to_string();
                let extra_labels = vec![
                    ("__meta_dns_srv_record_target", target.clone()),
                    ("__meta_dns_srv_record_port", port.clone()),
                ];
                (format!("{}:{port}", host(&target)), extra_labels)
            }
            _ => continue,
        };
        found.push(Labels::new(base.into_iter().chain(extra_labels).chain([(ADDRESS, address)])));
    }
    Ok(found)
}
