//! `synod application forecasts` and `remedies`: what is running out, and what Synod has done by itself.

use super::with_timeout;
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::json;
use synod_cli_base::{line, note, printable};
use synod_formats::format_timestamp;
use synod_jobs_client::JobClient;
use synod_jobs_records::api::{PauseRequest, RemediesRequest, RemediesResponse, methods};
use synod_jobs_records::{Fault, Scope};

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

async fn fetch(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: Option<&str>,
) -> CliResult<RemediesResponse> {
    let request = RemediesRequest { application: name.map(str::to_owned) };
    with_timeout(connect, jobs.call::<methods::Remedies>(&request)).await
}

pub(super) async fn print_forecasts(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: Option<&str>,
) -> CliResult {
    let report = fetch(connect, jobs, name).await?;
    if report.forecasts.is_empty() {
        note("nothing that you may see is known to be running out");
    }

    for forecast in &report.forecasts {
        if connect.is_json() {
            println!("{}", json!(forecast));
        } else {
            line!("{}", forecast.summary);
            line!("    {}", forecast.advice);
        }
    }
    Ok(())
}

impl RemediesArgs {
    async fn set_switch(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        let request = PauseRequest { is_paused: self.pause };
        let switch = jobs.call_once::<methods::PauseRemedies>(&request);
        let switch = with_timeout(connect, switch).await?;

        if connect.is_json() {
            println!("{}", json!(switch));
        } else if self.pause {
            line!("remedies are paused in all applications, until you run {RESUME}");
        } else {
            line!("remedies are on for the services that allow them");
        }
        Ok(())
    }

    /// Advises the setting only where it is missing.
    async fn explain_absence(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        let scope = self.name.clone().map_or(Scope::Prefix(String::new()), Scope::Application);
        let view = with_timeout(connect, jobs.scoped(scope).view()).await?;
        let specs = view.jobs.values().map(|stored| &stored.record.job);
        let allowed = Vec::from_iter(specs.flat_map(|job| &job.remedies));

        let hint = if allowed.is_empty() {
            "; a service allows them with `x-synod.remedies`"
        } else if allowed.contains(&&Fault::WorseRelease) {
            ". If a release is worse, `synod release list -p APPLICATION` says why Synod does not roll it back"
        } else {
            ""
        };
        note(&format!("found no remedy that you may see{hint}"));
        Ok(())
    }

    pub(super) async fn run(&self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        if self.pause || self.resume {
            return self.set_switch(connect, jobs).await;
        }

        let report = fetch(connect, jobs, self.name.as_deref()).await?;
        let switch = &report.switch;
        if switch.is_paused {
            let user = switch.user.as_ref().map_or(String::new(), |user| format!(" by {user}"));
            let time = format_timestamp(switch.at_ms);
            note(&printable(&format!(
                "remedies were paused{user} at {time}; {RESUME} allows them again"
            )));
        }
        if report.remedies.is_empty() {
            self.explain_absence(connect, jobs).await?;
        }

        for remedy in &report.remedies {
            if connect.is_json() {
                println!("{}", json!(remedy));
                continue;
            }

            let began_ms = remedy.record.get("began_ms").and_then(|ms| ms.as_u64());
            let time = format_timestamp(began_ms.unwrap_or(0));
            line!("{time}  {}", remedy.summary);
            for detail in &remedy.details {
                line!("    {detail}");
            }
        }
        Ok(())
    }
}
