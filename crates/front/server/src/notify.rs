//! Connects the incidents, the verdicts on releases and their notifications to this node's jobs,
//! diagnosis and alerts.

use crate::settings::{Settings, split_list};
use std::sync::Arc;
use synod_console::host::public_url;
use synod_diagnose_collector::{FetchFn, Recording};
use synod_diagnose_services::ranking::recent_errors;
use synod_diagnose_services::release_verdicts;
use synod_http::Router;
use synod_kv_services::Keyspace;
use synod_monitor::Monitor;
use synod_notify::Format;
use synod_notify_service::{Config, FailingReceivers};

pub(crate) fn start(
    router: &mut Router,
    (settings, monitor): (&Settings, Option<Monitor>),
    keyspace: &Keyspace,
    recording: &Recording,
    fetch: FetchFn,
    failing: FailingReceivers,
) {
    let own_url =
        split_list(&settings.advertise_client_urls).into_iter().next().unwrap_or_default();
    let own_url = own_url.trim_end_matches('/');
    // A browser has no client certificate, and does not trust the CA of a cluster file.
    let is_open = [&settings.cluster_file, &settings.trusted_ca_file]
        .iter()
        .all(|f| f.as_os_str().is_empty());
    warn_about_chat_urls(settings.monitor_webhooks.value());

    let judge = release_verdicts::Config {
        keyspace: keyspace.clone(),
        monitor: monitor.clone(),
        jobs: synod_api_jobs::status::read_production,
        translate: |txn| synod_api_jobs::transaction(&txn.conditions, &txn.changes),
    };
    release_verdicts::start(router, judge);

    let predictor = crate::outlook::predictor(keyspace, recording);
    predictor.clone().route(router);
    let query_url = monitor.is_some().then(|| format!("{own_url}/api/v1/query"));

    let erasing = recording.clone();
    let recording = recording.clone();
    let own_console = is_open.then(|| format!("{own_url}/console"));
    let shared = keyspace.clone();
    let config = Config {
        console_url: Arc::new(move || public_url(&shared).or_else(|| own_console.clone())),
        jobs: synod_api_jobs::status::read_production,
        is_rehearsal: synod_backup_service::status::is_rehearsal,
        superseded_name: synod_backup_service::superseded_name,
        diagnose: Box::new(move |audience| recording.diagnose_latest(audience)),
        erasures: Box::new(move || erasing.erasures()),
        has_monitor: monitor.is_some(),
        errors: Box::new(move || monitor.as_ref().map(recent_errors).unwrap_or_default()),
        fetch,
        failing,
        weekly: crate::outlook::weekly_sources(predictor, query_url),
    };
    synod_notify_service::start(router, keyspace, config);
}

/// Warns about the URLs in `monitor-webhooks` whose service refuses Alertmanager's format.
fn warn_about_chat_urls(webhooks: &[String]) {
    // Mattermost and Rocket.Chat run on any host, and have Slack's format.
    let is_chat = |url: &String| {
        url.split('/').nth(3) == Some("hooks")
            || !matches!(Format::detect(url), Format::Webhook | Format::Heartbeat)
    };
    if webhooks.iter().any(is_chat) {
        tracing::warn!(
            setting = "monitor-webhooks",
            "a URL looks like that of a chat or a pager, which refuses Alertmanager's format: use `synod notify add NAME URL` instead"
        );
    }
}
