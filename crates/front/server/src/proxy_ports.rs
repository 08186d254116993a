//! Reports the ports that are in use on a public balancer's machine, so that a plan can refuse them.

use std::time::Duration;
use synod_client::{Change, Client, Error};
use synod_jobs::model::releases::PortReport;
use synod_proxy::Catalog;

const INTERVAL: Duration = Duration::from_secs(5);
/// The first port that nodes assign by default. Higher ports come and go with each task.
const DYNAMIC_PORTS_START: u16 = 23_000;
/// Maximum addresses in a report.
const ADDRESSES_MAX: usize = 512;

/// Completes and stores `own` whenever the ports change, and returns the error that ends that.
pub(crate) async fn report(
    client: &Client,
    catalog: &Catalog,
    own: &PortReport,
    session: i64,
) -> Error {
    let mut reported = None;
    let mut open = catalog.open_ports.subscribe();
    loop {
        let listed = synod_task::spawn_blocking(|| synod_process::listeners("self").ok()).await;
        let mut found = listed.ok().flatten().unwrap_or_default();
        let routed = catalog.routed_ports();
        found.retain(|one| one.port() < DYNAMIC_PORTS_START && !routed.contains(&one.port()));
        let listening = found.into_iter().take(ADDRESSES_MAX).collect();
        let routed = open.borrow_and_update().clone();
        let report = PortReport { listening, routed, ..own.clone() };
        if reported.as_ref() != Some(&report) {
            let value = serde_json::json!(report).to_string();
            let put = Change::Put(PortReport::key(session), value.into(), session);
            if let Err(e) = client.write_if(Vec::new(), vec![put], None).await {
                return e;
            }
            reported = Some(report);
        }
        let _ = tokio::time::timeout(INTERVAL, open.changed()).await;
    }
}
