//! `synod route maintenance`.

use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::json;
use std::time::Duration;
use synod_changes::routes::{set_maintenance, wait_for_balancers};
use synod_cli_base::note;
use synod_client::Client;

/// Longer than the report of a dead balancer lasts.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);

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
        let is_on = self.state == "on";
        let retry_after_s = is_on.then_some(self.retry_after.as_secs());
        let maintenance = set_maintenance(client, &self.subject, retry_after_s).await?;
        let doubt = wait_for_balancers(client, &maintenance.routes, CONFIRMATION_TIMEOUT).await?;

        maintenance.notices.iter().chain(&doubt).for_each(|notice| note(notice));
        for route in maintenance.routes {
            connect.print(
                json!({ "route": route, "maintenance": is_on }),
                format!("{route}: maintenance is {}", self.state),
            );
        }
        Ok(())
    }
}
