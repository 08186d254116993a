//! The ports that the balancers hold, before and after a deployment.

use crate::CliResult;
use crate::job::follow::Application;
use crate::job::with_timeout;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use synod_compose::Project;
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::api::{Empty, methods};
use synod_jobs_records::releases::BalancerPorts;

/// How long to wait for the balancers to open a new port.
const REPORT_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

async fn read(application: Application<'_>) -> CliResult<BalancerPorts> {
    let ports = application.jobs.call::<methods::BalancerPorts>(&Empty {});
    with_timeout(application.connect, ports).await
}

/// Turns the ports that the project can publish only through the balancers into routes.
pub(super) async fn route(
    application: Application<'_>,
    project: &mut Project,
    view: &JobSnapshot,
    anyway: bool,
) -> CliResult {
    let ports = match project.may_use_web_ports() {
        true => read(application).await?,
        false => BalancerPorts::default(),
    };
    project.route_web_ports(&ports, view);
    if !anyway {
        project.refuse_uncertain_web_ports(&ports.silent, view);
    }
    Ok(())
}

/// Says on which machines the balancers have opened a port.
pub(super) async fn describe(application: Application<'_>, port: u16) -> String {
    let began = Instant::now();
    loop {
        let ports = read(application).await.unwrap_or_default();
        let has_port = |open: &BTreeSet<u16>| open.contains(&port);
        if ports.open.values().all(has_port) || began.elapsed() > REPORT_WAIT {
            return ports.describe(port);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
