//! Searches a job's logs: all its runs, on their nodes and in the archive.

use super::logs::{LogsArgs, watch_views, write_stream};
use super::output::OutputClient;
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_cli_base::{note, printable};
use synod_formats::format_timestamp_ms;
use synod_jobs_client::{JobClient, masking, now_ms};
use synod_jobs_logs::{LogFilter, LogLine, LogPage, Matches, OutputStream, Templates, parse_run};
use synod_jobs_records::{JobError, JobSnapshot, TaskState};
use synod_jobs_rules::status::detail::output_location;

/// Polling interval for new lines.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of distinct templates for `--templates`.
const TEMPLATES_MAX: usize = 200;

/// The flags of `synod job logs` that search all runs.
#[derive(Args, Default, PartialEq, Eq)]
pub(super) struct SearchArgs {
    /// Print lines since this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00
    #[arg(long, value_parser = parse_time, conflicts_with = "earlier", value_name = "TIME")]
    since: Option<u64>,
    /// Print lines before this time
    #[arg(long, value_parser = parse_time, conflicts_with_all = ["earlier", "follow"], value_name = "TIME")]
    until: Option<u64>,
    /// Print only the last lines
    #[arg(long, short = 'n', conflicts_with = "earlier", value_name = "COUNT")]
    tail: Option<usize>,
    /// Print only the lines that contain this regular expression
    #[arg(long, conflicts_with = "earlier", allow_hyphen_values = true, value_name = "PATTERN")]
    grep: Option<String>,
    /// Begin each line with the time at which it was written
    #[arg(long, short = 't', conflicts_with = "earlier")]
    timestamps: bool,
    /// Print the first failed run of a service's crash loop
    #[arg(long, conflicts_with_all = ["earlier", "follow"])]
    first_failure: bool,
    /// Count the lines by template, and print the latest example of each
    #[arg(long, conflicts_with_all = ["earlier", "follow", "first_failure"])]
    templates: bool,
}

/// Parses an age or a time into Unix milliseconds.
pub(super) fn parse_time(text: &str) -> Result<u64, String> {
    Ok(synod_formats::parse_time_or_age(text, now_ms())?)
}

/// Returns the filter for `--grep`.
pub(super) fn grep_filter(pattern: Option<&str>) -> CliResult<LogFilter> {
    let grep = pattern.map(LogFilter::pattern).transpose().map_err(|e| format!("--grep: {e}"))?;
    Ok(LogFilter { grep, ..LogFilter::default() })
}

impl SearchArgs {
    /// Returns whether any of the flags is set.
    pub fn is_given(&self) -> bool {
        *self != SearchArgs::default()
    }

    /// Prints the lines of a job, which may have been deleted.
    pub async fn run(&self, connect: &ConnectArgs, jobs: &JobClient, logs: &LogsArgs) -> CliResult {
        let name = logs.job.as_str();
        let task = logs.task;
        let follow = logs.follow;
        let filter = LogFilter {
            since_ms: self.since,
            until_ms: self.until,
            tail: self.tail,
            task,
            stream: logs.stderr.then_some(OutputStream::Stderr),
            ..grep_filter(self.grep.as_deref())?
        };
        let mut views = watch_views(connect, jobs).await?;
        let view = views.borrow_and_update().clone();
        let mut search = Search::new(OutputClient::new(connect), name, follow);
        let has_prefix =
            task.is_none() && view.jobs.get(name).is_none_or(|j| j.record.job.count != 1);
        let printer =
            Printer { is_json: connect.is_json(), timestamps: self.timestamps, has_prefix };
        if self.first_failure {
            return search.print_first_failures(&view, &filter, &printer).await;
        }
        let lines = search.search_all(&view, &filter).await?;
        if self.templates {
            printer.print_templates(&lines);
            return Ok(());
        }
        printer.print(&lines);
        let is_running =
            |view: &JobSnapshot| view.jobs.get(name).is_some_and(|j| !view.has_ended(&j.record));
        let mut keep_following = follow && is_running(&view);
        while keep_following {
            tokio::time::sleep(POLL_INTERVAL).await;
            let view = views.borrow_and_update().clone();
            printer.print(&search.search_new(&view, &filter).await);
            keep_following = is_running(&view);
        }
        Ok(())
    }
}

/// Returns a page's lines, and warns if the page is truncated.
fn lines_or_warn(page: LogPage) -> Vec<LogLine> {
    if page.truncated {
        note(
            "some older lines were omitted; narrow the search with --since, --until, --task or --grep",
        );
    }
    page.lines
}

/// The address of each run's node, by run.
type Runs = BTreeMap<String, String>;

/// Returns the latest run of each task, and the earlier ones in its record if `with_earlier`.
fn runs_of(view: &JobSnapshot, name: &str, with_earlier: bool) -> Runs {
    let mut runs = Runs::new();
    let Some(known) = view.jobs.get(name) else { return runs };
    // A machine that has been removed will never answer.
    let is_known = |node: &String| view.offers.contains_key(node) || view.nodes.contains_key(node);
    for number in 0..view.shown_tasks(&known.record) {
        let Some(task) = view.task(name, number) else { continue };
        let earlier = task.attempts.iter().filter(|run| with_earlier && is_known(&run.node));
        let earlier = earlier.filter_map(|run| run.output_location(name, number));
        let is_gone = matches!(&task.state, TaskState::Ended { node, .. } if !is_known(node));
        let latest = output_location(view, name, number).filter(|_| !is_gone);
        runs.extend(earlier.chain(latest).map(|(location, run)| (run, location)));
    }
    runs
}

/// A search of one job's logs, which can go on with the lines that are written later.
pub(super) struct Search {
    outputs: OutputClient,
    name: String,
    follow: bool,
    /// The latest runs at the time of the previous search.
    previous_runs: Runs,
    /// The time at which a stream starts that the first search could not read, so that the lines
    /// from the archive are not repeated.
    found_until_ms: Option<u64>,
    /// The next offset to read in each stream.
    offsets: BTreeMap<(String, OutputStream), u64>,
    /// The errors that have been reported.
    reported_errors: BTreeSet<String>,
}

impl Search {
    pub fn new(outputs: OutputClient, name: &str, follow: bool) -> Search {
        Search {
            outputs,
            name: name.to_owned(),
            follow,
            previous_runs: Runs::new(),
            found_until_ms: None,
            offsets: BTreeMap::new(),
            reported_errors: BTreeSet::new(),
        }
    }

    /// Returns whether a node could not be searched.
    pub fn is_incomplete(&self) -> bool {
        !self.reported_errors.is_empty()
    }

    /// Returns the lines that were written since the previous search.
    pub async fn search_new(&mut self, view: &JobSnapshot, filter: &LogFilter) -> Vec<LogLine> {
        let filter = LogFilter { tail: None, ..filter.clone() };
        let current = runs_of(view, &self.name, false);
        // A run that has just been replaced is read once more.
        let mut runs = std::mem::replace(&mut self.previous_runs, current.clone());
        runs.extend(current.clone());
        let mut matches = Matches::new(&filter);
        self.search_nodes(&runs, &filter, self.found_until_ms, &mut matches).await;
        self.offsets.retain(|(run, _), _| current.contains_key(run));
        lines_or_warn(matches.into_page())
    }

    /// Searches the archive, and the nodes for lines that are not archived yet.
    pub async fn search_all(
        &mut self,
        view: &JobSnapshot,
        filter: &LogFilter,
    ) -> CliResult<Vec<LogLine>> {
        // Masked lines cannot be grouped into errors, and have no offsets to follow from.
        if masking::is_requested()
            && !filter.errors_only
            && !self.follow
            && let Some(mut logs) = self.outputs.search_masked("job", &self.name, filter).await
        {
            if logs.page.truncated {
                note(
                    "only the newest lines were searched; narrow the search with --since and --until",
                );
            }
            self.reported_errors.extend(logs.warnings);

            // Each run of a schedule has a search of its own.
            logs.page
                .lines
                .retain(|line| parse_run(&line.run).is_some_and(|(job, _)| job == self.name));
            return Ok(logs.page.lines);
        }

        let mut matches = Matches::new(filter);
        match self.outputs.search_archive(&self.name, filter).await {
            Ok(page) => matches.merge(page.unwrap_or_default()),
            Err(error) if view.jobs.contains_key(&self.name) => note(&error),
            Err(error) => {
                return Err(format!("{}; {error}", JobError::NotFound(self.name.clone())));
            }
        }
        let runs = runs_of(view, &self.name, true);
        self.search_nodes(&runs, filter, filter.since_ms, &mut matches).await;
        let lines = lines_or_warn(matches.into_page());
        if lines.is_empty() && !view.jobs.contains_key(&self.name) {
            return Err(JobError::NotFound(self.name.clone()).to_string());
        }
        self.previous_runs = runs_of(view, &self.name, false);
        self.found_until_ms = lines.last().map(|line| line.time_ms + 1).or(filter.since_ms);
        Ok(lines)
    }

    /// Searches the runs on their nodes and adds the lines to `matches`. A stream that is read for
    /// the first time starts at `since_ms`.
    async fn search_nodes(
        &mut self,
        runs: &Runs,
        filter: &LogFilter,
        since_ms: Option<u64>,
        matches: &mut Matches<'_>,
    ) {
        let first_time = LogFilter { since_ms, ..filter.clone() };
        let mut silent = BTreeSet::new();
        for (run, address) in runs {
            for stream in OutputStream::BOTH {
                if !filter.includes_stream(run, stream) || silent.contains(address) {
                    continue;
                }
                let key = (run.clone(), stream);
                let from = self.offsets.get(&key).copied();
                let filter = if from.is_some() { filter } else { &first_time };
                let filter = LogFilter { stream: Some(stream), ..filter.clone() };
                let from = from.unwrap_or(0);
                match self.outputs.search(address, run, &filter, from, self.follow).await {
                    Ok(Some(page)) => {
                        self.offsets.insert(key, page.next);
                        matches.merge(page);
                    }
                    Ok(None) => {}
                    Err(error) => {
                        silent.insert(address);
                        if self.reported_errors.insert(error.clone()) {
                            note(&format!(
                                "{error}; the latest log lines from that node may be missing"
                            ));
                        }
                    }
                }
            }
        }
    }

    async fn print_first_failures(
        &mut self,
        view: &JobSnapshot,
        filter: &LogFilter,
        printer: &Printer,
    ) -> CliResult {
        let name = &self.name.clone();
        let all_tasks = 0..view.shown_tasks(&super::find_job(view, name)?.record);
        let mut result = Err(format!("no instance of {name} has failed recently"));
        for number in all_tasks.filter(|number| filter.task.is_none_or(|task| task == *number)) {
            let backoff = view.task(name, number).and_then(|task| task.backoff.as_ref());
            let Some(first) = backoff.and_then(|backoff| backoff.first_failure.as_ref()) else {
                continue;
            };
            let run = &first.run;
            let time = format_timestamp_ms(first.run.at_ms);
            note(&format!("{name}/{number} first failed at {time} on {}: {run}", run.node));
            result = Ok(());
            let Some((address, run)) = run.output_location(name, number) else { continue };
            let filter = LogFilter { run: Some(run.clone()), ..filter.clone() };
            let mut matches = Matches::new(&filter);
            if let Ok(Some(page)) = self.outputs.search_archive(name, &filter).await {
                matches.merge(page);
            }
            let runs = Runs::from([(run.clone(), address)]);
            self.search_nodes(&runs, &filter, filter.since_ms, &mut matches).await;
            let mut page = matches.into_page();
            if page.lines.is_empty() {
                // Fall back to the stderr in the task's record, which outlives both the node's and
                // the archive's copy.
                let mut kept = Matches::new(&filter);
                let stream = OutputStream::Stderr;
                for (text, offset) in first.stderr.lines().zip(0..) {
                    let time_ms = first.run.at_ms;
                    let run = run.clone();
                    let text = text.to_owned();
                    kept.add(LogLine { time_ms, run, stream, offset, text });
                }
                page = kept.into_page();
            }
            printer.print(&lines_or_warn(page));
        }
        result
    }
}

pub(super) fn task_of(line: &LogLine) -> u32 {
    parse_run(&line.run).map_or(0, |(_, task)| task)
}

pub(super) fn line_json(line: &LogLine) -> serde_json::Value {
    let time = format_timestamp_ms(line.time_ms);
    let stream = line.stream.name();
    json!({"time": time, "task": task_of(line), "run": line.run, "stream": stream, "text": line.text})
}

struct Printer {
    is_json: bool,
    timestamps: bool,
    /// Whether a line begins with its task's number.
    has_prefix: bool,
}

impl Printer {
    fn print(&self, lines: &[LogLine]) {
        let mut out = String::new();
        for line in lines {
            let task = task_of(line);
            if self.is_json {
                out += &line_json(line).to_string();
            } else {
                out.extend(self.timestamps.then(|| format_timestamp_ms(line.time_ms) + " "));
                out.extend(self.has_prefix.then(|| format!("{task}| ")));
                out += &line.text;
            }
            out.push('\n');
        }
        write_stream(OutputStream::Stdout, out.as_bytes());
    }

    fn print_templates(&self, lines: &[LogLine]) {
        let mut templates = Templates::<(u64, &str)>::new(TEMPLATES_MAX);
        let mut other = (0, "");
        for line in lines {
            let tally = templates.classify(&line.text).map_or(&mut other, |(tally, _)| tally);
            *tally = (tally.0 + 1, line.text.as_str());
        }
        let mut tallies = Vec::new();
        templates.retain(|template, tally| {
            tallies.push((*tally, template));
            true
        });
        tallies.extend((other.0 > 0).then(|| (other, "(other)".to_owned())));
        tallies.sort_by_key(|((count, _), _)| std::cmp::Reverse(*count));
        for ((count, example), template) in tallies {
            let text = if self.is_json {
                json!({"lines": count, "template": template, "example": example}).to_string() + "\n"
            } else {
                format!("{count:>7}  {}\n         {}\n", printable(&template), printable(example))
            };
            write_stream(OutputStream::Stdout, text.as_bytes());
        }
    }
}
