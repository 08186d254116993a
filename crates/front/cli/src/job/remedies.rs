//! `synod application forecasts` and `remedies`: what is running out, and what Synod has done by itself.

use super::with_timeout;
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::{Value, json};
use synod_cli_base::{line, note, printable};
use synod_formats::format_timestamp;
use synod_jobs_client::JobClient;

const RESUME: &str = "`synod application remedies --resume`";

#[derive(Args)]
pub(super) struct RemediesArgs {
    /// Application name [default: all]
    name: Option<String>,
    /// Stop the remedies of all applications
    #[arg(long, conflicts_with_all = ["resume", "name"])]
    pause: bool,
    /// Allow them again
    #[arg(long, conflicts_with = "name")]
    resume: bool,
}

fn text<'a>(item: &'a Value, field: &str) -> &'a str {
    item[field].as_str().unwrap_or_default()
}

fn items<'a>(item: &'a Value, field: &str) -> &'a [Value] {
    item[field].as_array().map_or(&[], Vec::as_slice)
}

async fn fetch(connect: &ConnectArgs, jobs: &JobClient, name: Option<&str>) -> CliResult<Value> {
    let request = json!({ "application": name });
    with_timeout(connect, jobs.call("remedies", &request, None)).await
}

pub(super) async fn print_forecasts(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: Option<&str>,
) -> CliResult {
    let report = fetch(connect, jobs, name).await?;
    if items(&report, "forecasts").is_empty() {
        note("nothing that you may see is known to be running out");
    }

    for forecast in items(&report, "forecasts") {
        if connect.is_json() {
            println!("{forecast}");
        } else {
            line!("{}", text(forecast, "summary"));
            line!("    {}", text(forecast, "advice"));
        }
    }
    Ok(())
}

impl RemediesArgs {
    async fn set_switch(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        let request = json!({ "is_paused": self.pause });
        let switch = jobs.call_once::<Value>("pause-remedies", &request);
        let switch = with_timeout(connect, switch).await?;

        if connect.is_json() {
            println!("{switch}");
        } else if self.pause {
            line!("remedies are paused in all applications, until you run {RESUME}");
        } else {
            line!("remedies are on for the services that allow them");
        }
        Ok(())
    }

    pub(super) async fn run(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        if self.pause || self.resume {
            return self.set_switch(connect, jobs).await;
        }

        let report = fetch(connect, jobs, self.name.as_deref()).await?;
        let switch = &report["switch"];
        if switch["is_paused"] == true {
            let user = switch["user"].as_str().map_or(String::new(), |user| format!(" by {user}"));
            let time = format_timestamp(switch["at_ms"].as_u64().unwrap_or(0));
            note(&printable(&format!(
                "remedies were paused{user} at {time}; {RESUME} allows them again"
            )));
        }
        if items(&report, "remedies").is_empty() {
            note("found no remedy that you may see; a service allows them with `x-synod.remedies`");
        }

        for remedy in items(&report, "remedies") {
            if connect.is_json() {
                println!("{remedy}");
                continue;
            }

            let time = format_timestamp(remedy["began_ms"].as_u64().unwrap_or(0));
            line!("{time}  {}", text(remedy, "summary"));
            for detail in items(remedy, "details") {
                line!("    {}", detail.as_str().unwrap_or_default());
            }
        }
        Ok(())
    }
}
