//! Tells which public balancers have yet to apply a change of routes.

use crate::replica::Replica;
use crate::service::JobApi;
use synod_api_records::routes::ROUTES;
use synod_diagnose::{PROBE_REPORTS, ProbeReport};
use synod_http::Caller;
use synod_jobs::JobError;
use synod_jobs::api::LagRequest;
use synod_kv_coordination::prefix_range;

fn lagging(replica: &Replica, routes: &[String]) -> Result<Vec<String>, JobError> {
    let mut revision = 0;
    for route in routes {
        if let Some(entry) = replica.get(format!("{ROUTES}{route}").as_bytes())? {
            revision = entry.modified.max(revision);
        }
    }

    let range = prefix_range(PROBE_REPORTS.as_bytes());
    let mut names = Vec::new();
    for (key, entry) in replica.reader()(range.key, range.end, 0)? {
        let report: ProbeReport = synod_facts::decode(&key, &entry.value)?;
        if report.is_public && report.applied_revision < revision {
            names.push(report.balancer);
        }
    }
    Ok(names)
}

impl JobApi {
    pub(super) async fn lagging_balancers(
        &self,
        request: LagRequest,
        caller: &Caller,
    ) -> Result<Vec<String>, JobError> {
        self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|_| lagging(replica, &request.routes))
        })
        .await
    }
}
