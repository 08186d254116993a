//! `synod history`: who has changed an application, and when.

use super::target::{Finder, FoundJob, Intent, ProjectArgs};
use crate::CliResult;
use crate::job::log_search::parse_time;
use crate::job::with_timeout;
use clap::Args;
use synod_cli_base::{line, note, printable};
use synod_formats::{format_timestamp, format_timestamp_ms};
use synod_jobs_records::history::{History, Query};

/// Arguments of `synod history`.
#[derive(Args)]
pub struct HistoryArgs {
    /// Application (shop) or service (web, shop/web) [default: the application of the Compose file in
    /// the current directory, or else all]
    #[arg(value_name = "NAME")]
    target: Option<String>,
    /// List the changes since this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    since: Option<u64>,
    /// List the changes up to this time
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    until: Option<u64>,
    /// List this many of the latest changes
    #[arg(long, short = 'n', default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000), value_name = "COUNT")]
    tail: u16,
    #[command(flatten)]
    project: ProjectArgs,
}

impl HistoryArgs {
    async fn query(&self, finder: &Finder) -> CliResult<Query> {
        let mut query = Query {
            application: finder.application().ok().map(str::to_owned),
            job: None,
            since_ms: self.since,
            until_ms: self.until,
            limit: Some(self.tail.into()),
        };

        if let Some(word) = &self.target {
            let selection = finder.find(word).await?.without_instance("history")?;
            let job = &selection.jobs[0];
            query.application = Some(job.application().to_owned());
            query.job = (!selection.is_application).then(|| job.name.clone());
        }
        Ok(query)
    }

    pub(super) async fn run(self) -> CliResult {
        let finder = self.project.open(Intent::Read).await?;
        let query = self.query(&finder).await?;
        let page = with_timeout(&finder.connect, finder.jobs.history(&query)).await?;

        if page.entries.is_empty() {
            note("found no change that you may see");
        } else if page.has_more {
            note("there are earlier changes: use --tail or --until");
        }

        // The newest comes last, where it stays visible in a terminal.
        let widths = page.entries.iter().map(|entry| entry.author.to_string().chars().count());
        let width = widths.max().unwrap_or(0);
        for entry in page.entries.iter().rev() {
            if finder.connect.is_json() {
                let mut json = entry.to_json();
                json["time"] = format_timestamp_ms(entry.at_ms).into();
                println!("{json}");
                continue;
            }

            let author = entry.author.to_string();
            let head = format!("{}  {author:width$}", format_timestamp(entry.at_ms));
            let summary = match query.application {
                Some(_) => entry.summary(),
                None => format!("{}: {}", entry.application, entry.summary()),
            };
            line!("{head}  {summary}");

            let indent = " ".repeat(head.chars().count());
            for detail in entry.details() {
                line!("{indent}    {detail}");
            }
        }
        Ok(())
    }
}

/// Says who has stopped each stopped service, who need not be the one who has deployed it.
pub(super) async fn note_stops(finder: &Finder, services: &[&FoundJob]) -> CliResult {
    for job in services.iter().filter(|job| job.record().stopped) {
        let application = Some(job.application().to_owned());
        let query = Query { application, job: Some(job.name.clone()), ..Query::default() };
        let page = with_timeout(&finder.connect, finder.jobs.history(&query)).await?;

        let history = History(page.entries);
        if let Some(stop) = history.last_stop(&job.name) {
            note(&printable(&format!("{} was stopped {}", job.label(), stop.signature())));
        }
    }
    Ok(())
}
