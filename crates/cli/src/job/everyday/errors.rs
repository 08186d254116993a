//! `synod errors`: the errors in the logs of services, grouped.

use super::logs::Feed;
use super::target::{Intent, ProjectArgs, label};
use crate::CliResult;
use crate::client::table;
use crate::job::log_search::{format_time, parse_time};
use crate::job::output::OutputClient;
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;
use synod_jobs::logs::{ErrorParser, LogFilter, LogLine, LoggedError};
use synod_supervisor::{note, printable};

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
    #[command(flatten)]
    project: ProjectArgs,
}

/// The errors of one service that have one ID.
#[derive(Default)]
struct Group {
    count: u64,
    first_ms: u64,
    last_ms: u64,
    latest: LoggedError,
}

/// Groups by service and ID.
type Groups = BTreeMap<(String, String), Group>;

/// Groups the errors in lines, each of which comes with its service.
fn group(mut lines: Vec<(String, LogLine)>) -> Groups {
    lines.sort_by(|(_, a), (_, b)| (&a.run, a.stream, a.offset).cmp(&(&b.run, b.stream, b.offset)));
    // The selections may overlap.
    lines.dedup();
    let mut groups = Groups::new();
    for stream in lines.chunk_by(|(_, a), (_, b)| (&a.run, a.stream) == (&b.run, b.stream)) {
        let mut add = |error: LoggedError, time_ms: u64| {
            let new = Group { first_ms: time_ms, ..Group::default() };
            let group = groups.entry((stream[0].0.clone(), error.id())).or_insert(new);
            (group.count, group.first_ms) = (group.count + 1, group.first_ms.min(time_ms));
            if time_ms >= group.last_ms {
                (group.last_ms, group.latest) = (time_ms, error);
            }
        };
        let (mut parser, mut started_ms) = (ErrorParser::default(), 0);
        for (_, line) in stream {
            let parsed = parser.push(&line.text);
            parsed.ended.into_iter().for_each(|error| add(error, started_ms));
            if !parsed.is_continuation {
                started_ms = line.time_ms;
            }
        }
        parser.finish().into_iter().for_each(|error| add(error, started_ms));
    }
    groups
}

impl ErrorsArgs {
    pub(super) async fn run(self) -> CliResult {
        let filter = LogFilter { since_ms: Some(self.since), ..LogFilter::default() };
        let finder = self.project.open(Intent::Read).await?;
        let (outputs, mut lines) = (OutputClient::new(&finder.connect), Vec::new());
        let mut is_incomplete = false;
        for selection in finder.find_all(&self.targets).await? {
            let mut feed = Feed::open(&finder, &selection, &filter).await?;
            let found = feed.read(&selection, &outputs, false).await?;
            lines.extend(found.into_iter().map(|(job, line)| (label(feed.job(&job)), line)));
            is_incomplete |= feed.is_incomplete();
        }
        let mut groups = Vec::from_iter(group(lines));
        groups.retain(|((_, id), _)| self.id.as_ref().is_none_or(|wanted| id.starts_with(wanted)));
        // The newest kind of error comes last, where it stays visible in a terminal.
        groups.sort_by_key(|(_, group)| group.first_ms);
        let since = format_time(self.since);
        match &self.id {
            _ if !groups.is_empty() => self.print(groups, finder.connect.is_json()),
            _ if is_incomplete => return Err("found no error, but some logs are missing".into()),
            Some(id) => return Err(format!("no error with the ID {id} was logged since {since}")),
            None => note(&format!("no errors were logged since {since}")),
        }
        Ok(())
    }

    fn print(&self, groups: Vec<((String, String), Group)>, is_json: bool) {
        let mut rows = Vec::new();
        for ((service, id), Group { count, first_ms, last_ms, latest }) in groups {
            let (LoggedError { message, location, text }, first, last) =
                (latest, format_time(first_ms), format_time(last_ms));
            if is_json {
                let object = json!({
                    "service": service, "id": id, "count": count, "first": first, "last": last,
                    "message": message, "location": location, "text": text,
                });
                println!("{object}");
            } else if self.id.is_some() {
                println!("{} at {last}:", printable(&service));
                text.lines()
                    .for_each(|line| println!("{}", printable(&line.replace('\t', "    "))));
            } else {
                let place = if location.is_empty() { location } else { format!(", in {location}") };
                let [first, last] = [first, last].map(|time| time[5..19].replace('T', " "));
                rows.push([id, service, count.to_string(), first, last, message + &place]);
            }
        }
        table::print(["ID", "SERVICE", "COUNT", "FIRST (UTC)", "LAST (UTC)", "ERROR"], &rows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::logs::OutputStream;

    #[test]
    fn traces_of_instances_that_write_at_once_stay_apart() {
        let trace =
            ["Traceback (most recent call last):", "  File \"a.py\", line 1", "KeyError: 7"];
        let mut lines = Vec::new();
        for (offset, text) in (0..).zip(trace) {
            for (run, start_ms) in [("web.0.1", 10), ("web.1.2", 11), ("web.1.2", 11)] {
                let (run, stream, text) = (run.into(), OutputStream::Stderr, text.into());
                let line = LogLine { time_ms: start_ms + offset, run, stream, offset, text };
                lines.push(("web".to_owned(), line));
            }
        }
        let groups = Vec::from_iter(group(lines).into_values());
        let [Group { count, first_ms, last_ms, latest }] = &groups[..] else { panic!("no group") };
        assert_eq!((*count, *first_ms, *last_ms), (2, 10, 11));
        assert_eq!((&*latest.message, &*latest.location), ("KeyError: 7", "a.py:1"));
    }
}
