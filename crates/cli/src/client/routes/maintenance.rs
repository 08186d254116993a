//! `synod route maintenance`.

use super::{check_balancers, list, store};
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::json;
use std::time::Duration;
use synod_api_records::routes::{ROUTES, RouteChanges, RouteTarget, host_of};
use synod_client::Client;
use synod_supervisor::note;

#[derive(Args)]
pub(super) struct MaintenanceArgs {
    /// Whether visitors get the maintenance page
    #[arg(value_parser = ["on", "off"])]
    state: String,
    /// A host or a service, for all its routes, or one route as HOST/PATH
    #[arg(value_name = "HOST|SERVICE")]
    subject: String,
    /// The time after which clients should try again
    #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "DURATION")]
    retry_after: Duration,
}

impl MaintenanceArgs {
    pub async fn run(&self, client: &Client, connect: &ConnectArgs) -> CliResult {
        let (subject, is_on, mut changes) =
            (&self.subject, self.state == "on", RouteChanges::default());
        for (key, value) in list(client).await? {
            let route = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
            let is_named = route == *subject || host_of(&route).eq_ignore_ascii_case(subject);
            let mut target = match serde_json::from_slice::<RouteTarget>(&value) {
                Ok(target) if is_named || target.service == subject.replace('/', "-") => target,
                Err(e) if is_named => return Err(format!("cannot read the route {route}: {e}")),
                _ => continue,
            };
            if target.options.passthrough {
                note(&format!("{route} stays open, because it passes connections through"));
                continue;
            }
            changes.seen.insert(route.clone(), target.options.clone());
            target.options.maintenance_s = is_on.then_some(self.retry_after.as_secs());
            changes.targets.insert(route, Some(target));
        }
        if changes.targets.is_empty() {
            return Err(format!("{subject} has no HTTP route; see `synod route list`"));
        }
        if is_on {
            check_balancers(client, false).await?;
        }
        store(client, &changes).await?;
        for route in changes.targets.keys() {
            connect.print(
                json!({ "route": route, "maintenance": is_on }),
                format!("{route}: maintenance is {}", self.state),
            );
        }
        Ok(())
    }
}
