//! `synod logs --access`: reads the lines that the balancers have archived for a service.

use crate::CliResult;
use crate::job::output::OutputClient;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use synod_cli_base::note;
use synod_formats::format_timestamp_ms;
use synod_jobs_client::masking;
use synod_jobs_logs::{ACCESS_SUFFIX, LogFilter, LogLine, LogPage};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How far a search goes back before the newest line, because each balancer sends at its own time.
const OVERLAP_MS: u64 = 45_000;
/// The number of fields in a line, before any `refused_by`. Only the last may have spaces.
const FIELDS: usize = 10;

/// A search that can go on with the lines that arrive later.
#[derive(Default)]
pub(super) struct AccessSearch {
    /// Where the next search begins, or `None` before the first.
    since_ms: Option<u64>,
    /// The times and offsets of the lines since then that were returned.
    seen: BTreeSet<(u64, u64)>,
    has_warned: bool,
}

impl AccessSearch {
    /// Returns the lines that were not returned before.
    pub async fn read(
        &mut self,
        outputs: &OutputClient,
        job: &str,
        filter: &LogFilter,
    ) -> CliResult<Vec<LogLine>> {
        let filter = LogFilter { since_ms: self.since_ms.max(filter.since_ms), ..filter.clone() };
        let page = match search(outputs, job, &filter).await {
            Ok(page) => page.ok_or("this cluster has no log archive, so it keeps no access log")?,
            Err(error) if self.since_ms.is_none() => return Err(error),
            Err(error) => {
                self.warn(Some(&format!("{error}; retrying")));
                return Ok(Vec::new());
            }
        };
        self.warn(page.truncated.then_some(
            "some lines may be missing; narrow the search with --since, --until or --grep",
        ));
        if filter.tail == Some(page.lines.len()) {
            // The lines before the tail are not new.
            let first = page.lines.first();
            self.since_ms =
                Some(first.map_or_else(synod_jobs_client::now_ms, |line| line.time_ms + 1));
        }
        Ok(self.keep_new(page.lines))
    }

    fn warn(&mut self, problem: Option<&str>) {
        let had_warned = std::mem::replace(&mut self.has_warned, problem.is_some());
        if let Some(problem) = problem.filter(|_| !had_warned) {
            note(problem);
        }
    }

    fn keep_new(&mut self, mut lines: Vec<LogLine>) -> Vec<LogLine> {
        lines.retain(|line| self.seen.insert((line.time_ms, line.offset)));
        let overlap = lines.last().map(|line| line.time_ms.saturating_sub(OVERLAP_MS));
        let since_ms = self.since_ms.max(overlap).unwrap_or(0);
        self.seen.retain(|(time_ms, _)| *time_ms >= since_ms);
        self.since_ms = Some(since_ms);
        lines
    }
}

/// Returns `None` if the cluster has no archive.
async fn search(
    outputs: &OutputClient,
    job: &str,
    filter: &LogFilter,
) -> CliResult<Option<LogPage>> {
    if masking::is_requested()
        && let Some(logs) = outputs.search_masked("access", job, filter).await
    {
        return Ok(Some(logs.page));
    }

    outputs.search_archive(&format!("{job}{ACCESS_SUFFIX}"), filter).await
}

/// Returns a line with its fields.
pub(super) fn line_json(line: &LogLine) -> Value {
    let mut object = json!({"time": format_timestamp_ms(line.time_ms), "text": line.text});
    let count = if line.text.starts_with("dropped=") { 2 } else { FIELDS };

    let mut fields = line.text.as_str();
    // These follow the agent, which may contain spaces.
    for name in ["redirect", "refused_by"] {
        if let Some((before, value)) = fields.rsplit_once(&format!(" {name}=")) {
            object[name] = value.into();
            fields = before;
        }
    }

    for (name, value) in fields.splitn(count, ' ').filter_map(|field| field.split_once('=')) {
        object[name] = match name {
            "status" | "bytes" | "ms" | "dropped" => value.parse::<Value>().unwrap_or_default(),
            _ if value == "-" => Value::Null,
            _ => value.into(),
        };
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_logs::OutputStream;

    #[test]
    fn labels_after_the_agent_are_fields_of_their_own() {
        let before =
            "client=::1 method=GET host=a path=/ route=a status=301 instance=- bytes=0 ms=0.1";
        let line = LogLine {
            time_ms: 0,
            run: String::new(),
            stream: OutputStream::Stdout,
            offset: 0,
            text: format!("{before} agent=Mozilla/5.0 (X11) redirect=self"),
        };

        let object = line_json(&line);
        assert_eq!(object["agent"], "Mozilla/5.0 (X11)");
        assert_eq!(object["redirect"], "self");
    }

    #[test]
    fn slower_balancers_lines_are_printed_once() {
        let line = |time_ms: u64| {
            let run = String::new();
            let text = String::new();
            LogLine { time_ms, run, stream: OutputStream::Stdout, offset: 0, text }
        };
        let mut search = AccessSearch::default();
        assert_eq!(search.keep_new(vec![line(1), line(90_000)]).len(), 2);
        assert_eq!(search.keep_new(vec![line(80_000), line(90_000)]), [line(80_000)]);
        assert_eq!((search.since_ms, search.seen.len()), (Some(90_000 - OVERLAP_MS), 2));
    }
}
