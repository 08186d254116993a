//! A node's built-in monitor: its default scrape targets and HTTP routes.

use crate::node::MEMBER_TOKEN;
use crate::settings::{Settings, split_list};
use crate::{CliResult, alerts};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_diagnose_collector::FetchFn;
use synod_diagnose_collector::viewer::{Viewer, Viewers};
use synod_event_service::Events;
use synod_formats::Address;
use synod_http::{Body, Caller, Request, Router, query_param, read_body};
use synod_kv_coordination::{Instance, RequiredAccess};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::{Keyspace, registry};
use synod_monitor::config::Job;
use synod_monitor::{
    BUILTIN_ALERTS, ClusterContext, INTERVAL, Monitor, NODE, Peer, RuleSettings, SeriesScope,
    Settings as MonitorSettings,
};
use synod_promql::{Labels, format_duration};

/// Factor by which peers are scraped less often than the node itself.
const PEER_INTERVAL_FACTOR: u32 = 5;
/// Scrape job of all nodes. etcd's dashboards and alerts look for `etcd` in its name.
const SCRAPE_JOB: &str = "synod-etcd";

/// Timeout for interactive requests to other members.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the HTTP client for other members is rebuilt.
const CLIENT_REBUILD_INTERVAL: Duration = Duration::from_secs(600);
/// It has room for the alerts and the rules of all applications.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Maximum size in bytes of a request to the monitor, such as a push.
const REQUEST_BYTES_MAX: usize = 40 << 20;

/// Returns the permission that a monitor path requires.
pub fn permission(request: &Request) -> RequiredAccess {
    let path = request.uri().path();
    let has_prefix = |prefix: &str| path.starts_with(prefix);
    match path {
        "/-/healthy" | "/-/ready" => RequiredAccess::Public,
        "/api/v1/write" | "/v1/metrics" | "/api/v1/otlp/v1/metrics" => RequiredAccess::WRITE_SERIES,
        _ if has_prefix("/metrics/job") => RequiredAccess::WRITE_SERIES,
        _ if has_prefix("/api/v1/admin/") => RequiredAccess::Root,
        _ if synod_monitor::is_scoped_path(path) => RequiredAccess::READ_OWN_SERIES,
        alerts::ALERTS_PATH => RequiredAccess::READ_OWN_SERIES,
        "/graph" => RequiredAccess::READ_SERIES,
        _ if has_prefix("/api/v1/") => RequiredAccess::READ_SERIES,
        _ => RequiredAccess::Root,
    }
}

/// Returns the series that a request may select. The parameter `for_job` narrows them to the job's
/// application, which is how the scheduler runs an autoscaling query. `for_application` does the same
/// for an application's dashboards.
async fn scope(
    viewers: &Viewers,
    caller: &Caller,
    [for_job, for_application]: [Option<String>; 2],
) -> SeriesScope {
    let Viewer { audience, reads_all_series } = viewers.of(&caller.identity).await;
    let mut services = (!reads_all_series).then(|| audience.own_jobs.clone());

    let narrowed = match (for_job, for_application) {
        (Some(job), _) => viewers.application_jobs(job).await,
        (None, Some(name)) => {
            let owners = viewers.owners().await.into_iter().flatten();
            Some(owners.filter(|(_, owner)| *owner == name).map(|(job, _)| job).collect())
        }
        (None, None) => None,
    };
    if let Some(mut jobs) = narrowed {
        jobs.retain(|job| services.as_ref().is_none_or(|allowed| allowed.contains(job)));
        services = Some(jobs);
    }
    let hides_logs = reads_all_series && !audience.reads_all_jobs;
    let log_services = hides_logs.then_some(audience.own_jobs);
    SeriesScope { services, log_services, is_low_priority: !reads_all_series }
}

/// Registers the monitor's API and metrics. `local_node` holds this node's name, keyspace and
/// client for other members.
pub fn route(
    router: &mut Router,
    monitor: &Monitor,
    viewers: &Viewers,
    local_node: (&str, &Keyspace, &FetchFn),
) {
    let local_node =
        Arc::new((local_node.0.to_owned(), local_node.1.clone(), local_node.2.clone()));
    let metrics_monitor = monitor.clone();
    router.register_metrics(move |page| metrics_monitor.write_metrics(page));
    let sources = synod_diagnose_services::usage::Sources {
        monitor: monitor.clone(),
        handle: local_node.1.handle().clone(),
        jobs: synod_api_jobs::status::read_production,
    };
    synod_diagnose_services::usage::route(router, sources, viewers);
    for path in Monitor::PATHS {
        let shared = (monitor.clone(), viewers.clone(), local_node.clone());
        router.route(path, permission, move |request: Request, caller: Caller| {
            let (monitor, viewers, local_node) = shared.clone();
            async move {
                let reads_series = matches!(
                    permission(&request),
                    RequiredAccess::READ_OWN_SERIES | RequiredAccess::READ_SERIES
                );
                let narrowing =
                    ["for_job", "for_application"].map(|name| query_param(&request, name));
                let (mut head, body) = request.into_parts();
                let body = match read_body(body, REQUEST_BYTES_MAX).await {
                    Ok(body) => body,
                    Err(reason) => return reason.into(),
                };
                let mut own_services = None;
                if reads_series {
                    let scope = scope(&viewers, &caller, narrowing).await;
                    own_services.clone_from(&scope.services);
                    head.extensions.insert(scope);
                }
                let uri = head.uri.clone();
                let mut response = monitor.handle(http::Request::from_parts(head, body)).await;
                if alerts::wants_all_nodes(&uri) {
                    let (name, keyspace, fetch) = &*local_node;
                    let others = peers(keyspace.handle());
                    response =
                        alerts::with_peer_alerts((name, response), others, keyspace, fetch).await;
                }
                if let Some(services) = own_services.filter(|_| uri.path() == alerts::ALERTS_PATH) {
                    alerts::retain_own(
                        &mut response,
                        &services,
                        &monitor.applications_of(&services),
                    );
                }
                response.map(Body::from)
            }
        });
    }
}

/// Serves the rules, scrape targets and retention that the cluster stores, and loads them.
pub fn load_documents(
    router: &mut Router,
    keyspace: &Keyspace,
    monitor: Option<&Monitor>,
    (events, viewers, fetch): (&Events, &Viewers, &FetchFn),
) {
    let config = synod_monitor_service::Config {
        monitor: monitor.cloned(),
        events: events.clone(),
        viewers: viewers.clone(),
        fetch: fetch.clone(),
    };
    synod_monitor_service::start(router, keyspace, config);
}

/// Starts the node's monitor, if enabled.
pub fn start(settings: &Settings, keyspace: &Keyspace) -> CliResult<Option<Monitor>> {
    if !settings.monitor {
        return Ok(None);
    }
    let options = monitor_settings(settings)?;
    let handle = keyspace.handle();
    let keyspace = keyspace.clone();
    let interval = Duration::from_millis(settings.monitor_scrape_ms);
    let looks = handle.clone();
    let registered = handle.clone();
    let others = handle.clone();
    let data = settings.data_dir.clone();
    let deployed = handle.clone();
    let quotas = handle.clone();
    let cluster_context = ClusterContext {
        node: settings.name.clone(),
        job: members_job(settings, interval),
        members: Arc::new(move || members(&looks, interval)),
        registry: Arc::new(move |service| instances(&registered, service)),
        deployed: Arc::new(move || crate::deployed_targets::list(&deployed)),
        relay_secret: Arc::new(move || {
            synod_api_jobs::relay_secret(&keyspace).map_err(|e| e.to_string())
        }),
        series_quota: Arc::new(move |name, used, needed| {
            let quota = synod_api_jobs::find_quota(&quotas, name, synod_jobs::QuotaKind::Series);
            quota.map(|(_, check)| check(used, needed))
        }),
        peers: Arc::new(move || peers(&others)),
        disk: Arc::new(move || synod_kv_runtime::machine::disk(&data)),
    };
    Monitor::start(options, cluster_context).map(Some).map_err(|e| e.to_string())
}

/// Fails if the monitor's configuration or rules would keep the node from starting.
pub(crate) fn check(settings: &Settings) -> CliResult {
    if settings.monitor { Monitor::check(&monitor_settings(settings)?) } else { Ok(()) }
}

fn monitor_settings(settings: &Settings) -> CliResult<MonitorSettings> {
    let mut options = MonitorSettings::in_dir(&settings.data_dir.join("series"));
    options.limits.retention = settings.monitor_retention_s as i64 * 1_000;
    options.limits.retention_bytes = settings.monitor_retention_bytes;
    options.reserve = settings.monitor_reserve_bytes;
    options.limits.out_of_order = settings.monitor_out_of_order_s as i64 * 1_000;
    options.limits.block_range = settings.monitor_block_s as i64 * 1_000;
    options.limits.pack_after = settings.monitor_pack_after_s as i64 * 1_000;
    options.limits.series = settings.monitor_series;
    options.sync_interval = Duration::from_millis(settings.monitor_sync_ms);
    let config = &settings.monitor_config;
    options.config = (!config.as_os_str().is_empty()).then(|| config.clone());
    options.rules = rules(settings)?;
    options.awaits_retention = true;
    Ok(options)
}

/// Returns the scrape job for members. It presents this node's server certificate, trusts the
/// cluster's CA, and sends a token while authentication is enabled.
pub fn members_job(settings: &Settings, interval: Duration) -> Job {
    let authorities = [&settings.trusted_ca_file, &settings.peer_trusted_ca_file];
    let authority = authorities.into_iter().find(|path| !path.as_os_str().is_empty());
    let authority = authority.map_or(Path::new(""), |path| path);
    let certificates = [&settings.cert_file, &settings.key_file, authority];
    let job = Job::new(SCRAPE_JOB, interval)
        .with_credentials(&settings.data_dir.join(MEMBER_TOKEN), certificates);
    // Skipping verification loses nothing where peers do not verify each other either.
    let verified = !settings.auto_tls || !settings.peer_trusted_ca_file.as_os_str().is_empty();
    if verified { job } else { job.skip_tls_verify() }
}

/// Returns a source of clients that reach other members with the monitor's credentials.
pub(crate) fn members_client(
    settings: &Settings,
) -> CliResult<impl Fn() -> synod_monitor::Client + use<>> {
    let cached = Mutex::new((Instant::now(), members_job(settings, FETCH_TIMEOUT).client()?));
    let settings = settings.clone();
    Ok(move || {
        let mut cached = cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.0.elapsed() > CLIENT_REBUILD_INTERVAL {
            // Pick up renewed certificates.
            let rebuilt = members_job(&settings, FETCH_TIMEOUT).client();
            *cached = (Instant::now(), rebuilt.unwrap_or_else(|_| cached.1.clone()));
        }
        cached.1.clone()
    })
}

/// Returns a function that fetches a page from another member with the monitor's credentials.
pub fn peer_fetcher(settings: &Settings) -> CliResult<FetchFn> {
    let client = members_client(settings)?;
    Ok(Arc::new(move |url| {
        let client = client();
        Box::pin(async move {
            let request = http::Request::get(url).body(Default::default()).ok()?;
            let sent = client.send(request, RESPONSE_BYTES_MAX);
            let response = tokio::time::timeout(FETCH_TIMEOUT, sent).await.ok()?.ok()?;
            response.status().is_success().then(|| response.into_body())
        })
    }))
}

/// Returns the rule files and alert receivers.
fn rules(settings: &Settings) -> CliResult<RuleSettings> {
    let mut rules = RuleSettings {
        files: settings.monitor_rules.value().clone(),
        alertmanagers: settings.monitor_alertmanagers.value().clone(),
        webhooks: settings.monitor_webhooks.value().clone(),
        ..RuleSettings::default()
    };
    let url_settings =
        [("monitor-alertmanagers", &rules.alertmanagers), ("monitor-webhooks", &rules.webhooks)];
    for (name, urls) in url_settings {
        let is_invalid = |url: &String| !url.starts_with("http://") && !url.starts_with("https://");
        if let Some(index) = urls.iter().position(is_invalid) {
            // Do not print the URL: it may contain a secret.
            let number = index + 1;
            return Err(format!("{name}: URL {number} does not begin with http:// or https://"));
        }
    }
    for pair in settings.monitor_external_labels.value() {
        let (name, value) = pair
            .split_once('=')
            .filter(|(n, _)| !n.is_empty())
            .ok_or_else(|| format!("monitor-external-labels: {pair:?} is not NAME=VALUE"))?;
        rules.external_labels.push((name.to_owned(), value.to_owned()));
    }
    if settings.monitor_shipped_rules {
        rules.builtin.push((BUILTIN_ALERTS.0.to_owned(), BUILTIN_ALERTS.1.to_owned()));
    }
    // Use the advertised client URL, which also serves the pages and is reachable by others.
    let client_url =
        split_list(&settings.advertise_client_urls).into_iter().next().unwrap_or_default();
    rules.external_url = client_url.trim_end_matches('/').to_owned();
    Ok(rules)
}

/// Reloads the monitor's configuration, if any, and logs errors.
pub fn reload(monitor: Option<&Monitor>) {
    if let Some(Err(reason)) = monitor.map(Monitor::reload) {
        tracing::error!(
            error = reason,
            "cannot reload the monitor's configuration; keeping the previous one"
        );
    }
}

/// Returns the cluster's members as scrape targets.
fn members(handle: &MemberHandle, interval: Duration) -> Vec<Labels> {
    let published = handle.published();
    let labels = |(id, member): (&_, &synod_kv_state::MemberInfo)| {
        let url = member.client_urls.first()?;
        let scheme = if url.starts_with("https://") { "https" } else { "http" };
        let address = Address::parse(url)?.to_string();
        let interval = if *id == handle.id() { interval } else { interval * PEER_INTERVAL_FACTOR };
        Some(Labels::new([
            ("__address__", address.as_str()),
            ("__scheme__", scheme),
            (INTERVAL, &format_duration(interval.as_millis() as i64)),
            ("cluster", &format!("{:x}", handle.cluster_id())),
            (NODE, &member.name),
        ]))
    };
    published.members().iter().filter_map(labels).collect()
}

/// Returns the other members with their client URLs.
fn peers(handle: &MemberHandle) -> Vec<Peer> {
    let published = handle.published();
    let peer = |(id, member): (&_, &synod_kv_state::MemberInfo)| {
        let url = member.client_urls.first().filter(|_| *id != handle.id())?;
        Some(Peer { name: member.name.clone(), url: url.trim_end_matches('/').to_owned() })
    };
    published.members().iter().filter_map(peer).collect()
}

/// Returns a service's instances from the local registry replica as scrape targets.
fn instances(handle: &MemberHandle, service: &str) -> Result<Vec<Labels>, String> {
    let found = registry::list_local(handle, service);
    let found = found.map_err(|e| format!("cannot list the instances of {service}: {e}"))?;
    let labels = |instance: Instance| {
        let record = instance.record;
        let healthy = match record.healthy {
            Some(true) => "true",
            Some(false) => "false",
            None => "unknown",
        };
        let labels = Labels::new([
            ("__address__", &*record.address),
            ("__meta_synod_service", service),
            ("__meta_synod_instance", &instance.instance),
            ("__meta_synod_mode", &record.mode.to_string()),
            ("__meta_synod_active", if record.active { "true" } else { "false" }),
            ("__meta_synod_healthy", healthy),
        ]);
        crate::deployed_targets::with_relay(labels, &record)
    };
    let is_ready = |i: &Instance| !i.record.address.is_empty() && !i.record.is_starting_replica();
    Ok(found.into_iter().filter(is_ready).map(labels).collect())
}

/// Returns the client with which the console's actions reach other members.
pub fn member_client(settings: &Settings) -> synod_console::actions::MemberClient {
    const RESPONSE_BYTES_MAX: usize = 4 << 10;
    let settings = settings.clone();
    std::sync::Arc::new(move |request, timeout| {
        let client = members_job(&settings, timeout).client();
        Box::pin(async move {
            client?.send(request, RESPONSE_BYTES_MAX).await.map_err(|e| e.to_string())
        })
    })
}
