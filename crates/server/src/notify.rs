//! Connects the sender of notifications to this node's jobs, incidents and alerts.

use crate::alerts::ALERTS_PATH;
use crate::settings::{Settings, split_list};
use synod_diagnose::Audience;
use synod_diagnose_collector::{FetchFn, Recording};
use synod_http::Router;
use synod_kv_services::Keyspace;
use synod_notify_service::{AlertsFuture, Config};

/// `fetch` is `None` on a node without a monitor.
pub(crate) fn start(
    router: &mut Router,
    settings: &Settings,
    keyspace: &Keyspace,
    recording: &Recording,
    fetch: Option<FetchFn>,
) {
    let own_url =
        split_list(&settings.advertise_client_urls).into_iter().next().unwrap_or_default();
    let own_url = own_url.trim_end_matches('/');
    let (recording, alerts_url) = (recording.clone(), format!("{own_url}{ALERTS_PATH}"));
    let config = Config {
        console_url: format!("{own_url}/console"),
        jobs: |handle| Some(synod_api_jobs::status::read_snapshot(handle)?.0),
        incidents: Box::new(move || recording.incidents(&Audience::unrestricted())),
        alerts: fetch.map(|fetch| {
            Box::new(move || fetch(alerts_url.clone()))
                as Box<dyn Fn() -> AlertsFuture + Send + Sync>
        }),
    };
    synod_notify_service::start(router, keyspace, config);
}
