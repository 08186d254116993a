//! `synod errors`: the errors in the logs of services, grouped.

use super::logs::Feed;
use super::target::{Finder, Intent, ProjectArgs, label};
use crate::CliResult;
use crate::client::notify::{Node, check_status, parse};
use crate::client::table;
use crate::job::log_search::parse_time;
use crate::job::logs::note_discarded_output;
use crate::job::output::OutputClient;
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;
use synod_cli_base::{line, note};
use synod_formats::format_timestamp_ms;
use synod_jobs_logs::{ErrorGroup, LogFilter, LoggedError, group_errors};
use synod_notify::api::{ERRORS_PATH, ErrorInfo, IGNORE_PATH, IgnoreRequest};

/// Arguments of `synod errors`.
#[derive(Args)]
pub struct ErrorsArgs {
    /// Applications (shop), services (web, shop/web) or instances (web/0) [default: the application
    /// of the Compose file in the current directory, or else all]
    #[arg(value_name = "NAME")]
    targets: Vec<String>,
    /// List the errors since this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00
    #[arg(long, value_parser = parse_time, default_value = "1h", value_name = "TIME")]
    since: u64,
    /// Print the latest occurrence of this error in full, with its stack trace
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Ignore this error from now on: it starts no incident, and makes no message
    #[arg(long, value_name = "ID", conflicts_with = "id")]
    ignore: Option<String>,
    /// Stop ignoring this error
    #[arg(long, value_name = "ID", conflicts_with_all = ["id", "ignore"])]
    unignore: Option<String>,
    #[command(flatten)]
    project: ProjectArgs,
}

/// The state of each error, by its service's label and its ID.
type States = BTreeMap<(String, String), &'static str>;

/// Returns the states of the errors of some jobs, given with their labels.
async fn states(finder: &Finder, labels: &BTreeMap<String, String>) -> States {
    let list = Node::list(&finder.connect, ERRORS_PATH, check_status).await;
    let records: Vec<ErrorInfo> = list.and_then(|(_, text)| parse(&text)).unwrap_or_else(|e| {
        note(&format!("warning: the errors' states are unknown: {e}"));
        Vec::new()
    });
    let entry =
        |one: ErrorInfo| Some(((labels.get(&one.service)?.clone(), one.id), one.state.name()));
    records.into_iter().filter_map(entry).collect()
}

impl ErrorsArgs {
    pub(super) async fn run(self) -> CliResult {
        if let Some(id) = self.ignore.as_ref().or(self.unignore.as_ref()) {
            return self.set_ignored(id, self.ignore.is_some()).await;
        }
        let filter =
            LogFilter { since_ms: Some(self.since), errors_only: true, ..LogFilter::default() };
        let finder = self.project.open(Intent::Read).await?;
        let outputs = OutputClient::new(&finder.connect);
        let mut lines = Vec::new();
        let mut labels = BTreeMap::new();
        let mut is_incomplete = false;
        let mut names = BTreeMap::new();
        let mut groups = Vec::new();
        for selection in finder.find_all(&self.targets).await? {
            names.extend(selection.jobs.iter().map(|job| (job.name.clone(), job.label())));
            selection.jobs.iter().for_each(|job| note_discarded_output(job.spec(), &job.label()));
            let mut feed = Feed::open(&finder, &selection, &filter).await?;
            if let Some(logs) = feed.masked_errors(&selection, &outputs).await {
                if logs.page.truncated {
                    note("some older errors were omitted; name a service, or use --since");
                }
                is_incomplete |= !logs.warnings.is_empty();
                groups.extend(logs.errors);
                continue;
            }

            for (job, line) in feed.read(&selection, &outputs, false).await? {
                labels.entry(line.run.clone()).or_insert_with(|| label(feed.job(&job)));
                lines.push(line);
            }
            is_incomplete |= feed.is_incomplete();
        }
        groups.extend(group_errors(lines, self.since, |run| labels[run].clone()));

        // The newest kind of error comes last, where it stays visible in a terminal.
        groups.sort_by_cached_key(|group| (group.first_ms, group.last_position.clone()));
        // A service may have been named twice.
        groups.dedup_by(|a, b| a.last_position == b.last_position);
        groups.retain(|group| self.id.as_ref().is_none_or(|wanted| group.id.starts_with(wanted)));
        let since = format_timestamp_ms(self.since);
        match &self.id {
            _ if !groups.is_empty() => {
                self.print(groups, &states(&finder, &names).await, finder.connect.is_json());
            }
            _ if is_incomplete => return Err("found no error, but some logs are missing".into()),
            Some(id) => return Err(format!("no error with the ID {id} was logged since {since}")),
            None => note(&format!("no errors were logged since {since}")),
        }
        Ok(())
    }

    async fn set_ignored(&self, id: &str, is_ignored: bool) -> CliResult {
        let finder = self.project.open(Intent::Change).await?;
        let selections = finder.find_all(&self.targets).await?;
        let (node, list) = Node::list(&finder.connect, ERRORS_PATH, check_status).await?;
        let (records, mut is_known): (Vec<ErrorInfo>, _) = (parse(&list)?, false);
        let verb = if is_ignored { "is ignored" } else { "is no longer ignored" };
        for job in selections.iter().flat_map(|selection| &selection.jobs) {
            if records.iter().any(|one| one.service == job.name && one.id == id) {
                let request =
                    IgnoreRequest { service: job.name.clone(), id: id.into(), is_ignored };
                let response = node.post(IGNORE_PATH, json!(request)).await?;
                finder.connect.print(response, format!("{}: error {id} {verb}", job.label()));
                is_known = true;
            }
        }
        let reason =
            "`synod errors` lists the IDs, and a service's new error is recorded within 30 s";
        is_known.then_some(()).ok_or_else(|| format!("no error {id:?} is recorded there: {reason}"))
    }

    fn print(&self, groups: Vec<ErrorGroup>, states: &States, is_json: bool) {
        let mut rows = Vec::new();
        for ErrorGroup { service, id, count, first_ms, last_ms, latest, .. } in groups {
            let (LoggedError { message, location, text, .. }, first, last) =
                (latest, format_timestamp_ms(first_ms), format_timestamp_ms(last_ms));
            let state = states.get(&(service.clone(), id.clone())).copied();
            if is_json {
                let object = json!({
                    "service": service, "id": id, "count": count, "first": first, "last": last,
                    "message": message, "location": location, "text": text, "state": state,
                });
                println!("{object}");
            } else if self.id.is_some() {
                line!("{service} at {last}:");
                text.lines().for_each(|line| line!("{}", line.replace('\t', "    ")));
            } else {
                let place = if location.is_empty() { location } else { format!(", in {location}") };
                let [first, last] = [first, last].map(|time| time[5..19].replace('T', " "));
                let state = state.unwrap_or("-").to_owned();
                rows.push([id, service, state, count.to_string(), first, last, message + &place]);
            }
        }
        table::print(
            ["ID", "SERVICE", "STATE", "COUNT", "FIRST (UTC)", "LAST (UTC)", "ERROR"],
            &rows,
        );
    }
}
