//! `synod errors`: the errors in the logs of services, grouped.

use super::events::selector::{owner_of, select};
use super::events::sources::find_sources;
use super::target::{Finder, Intent, ProjectArgs};
use crate::CliResult;
use crate::client::notify::{Node, check_status, parse};
use crate::client::table;
use crate::job::event_feed::Feed;
use crate::job::log_search::parse_time;
use crate::job::logs::note_discarded_output;
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;
use synod_cli_base::{line, note};
use synod_events::{Group, Kind, Selector, Want, label, millis};
use synod_formats::format_timestamp_ms;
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

/// The state of each error, by its service and its ID.
type States = BTreeMap<Vec<String>, &'static str>;

async fn states(finder: &Finder) -> States {
    if !finder.has_quorum {
        return States::new();
    }

    let list = Node::list(&finder.connect, ERRORS_PATH, check_status).await;
    let records: Vec<ErrorInfo> = list.and_then(|(_, text)| parse(&text)).unwrap_or_else(|e| {
        note(&format!("warning: the errors' states are unknown: {e}"));
        Vec::new()
    });
    records.into_iter().map(|error| (vec![error.service, error.id], error.state.name())).collect()
}

impl ErrorsArgs {
    pub(super) async fn run(self) -> CliResult {
        if let Some(id) = self.ignore.as_ref().or(self.unignore.as_ref()) {
            return self.set_ignored(id, self.ignore.is_some()).await;
        }
        let finder = self.project.open_for_events().await?;
        let mut sources = find_sources(&finder, &self.targets).await?;
        for job in sources.iter().flat_map(|source| &source.jobs).flat_map(|found| &found.jobs) {
            note_discarded_output(job.spec(), &job.label());
        }

        // All includes the programs that run elsewhere.
        if self.targets.is_empty() && finder.application().is_err() {
            sources.clear();
        }

        let mut feed = Feed::open(&finder.connect, Some(self.since), None).await;
        let query = select(Selector::new(Kind::Error), &sources).to_string();
        let request =
            feed.request(&query, Want::Groups(vec![label::SERVICE.into(), "error".into()]));
        let answer = feed.ask(&request).await.map_err(|e| e.to_string())?;
        if answer.has_more {
            note(
                "warning: there are too many kinds of errors to list; name a service, or use --since",
            );
        }

        // The newest kind of error comes last, where it stays visible in a terminal.
        let mut groups = answer.groups;
        groups.retain(|group| self.id.as_ref().is_none_or(|id| group.values[1].starts_with(id)));
        let is_incomplete = feed.has_gaps() || answer.has_more;
        let since = format_timestamp_ms(self.since);
        match &self.id {
            _ if !groups.is_empty() => {
                self.print(groups, &states(&finder).await, finder.connect.is_json());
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

    fn print(&self, groups: Vec<Group>, states: &States, is_json: bool) {
        let mut rows = Vec::new();
        for Group { values, count, first, last: latest, .. } in groups {
            let state = states.get(&values).copied();
            let id = values[1].clone();
            let service = owner_of(&latest.labels, label::SERVICE).label();

            let [message, location] = ["message", "location"].map(|name| latest.field(name));
            let text = synod_masking::mask(&latest.line, &[]);
            let [first, last] = [millis(first.time_ns), latest.time_ms()].map(format_timestamp_ms);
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
