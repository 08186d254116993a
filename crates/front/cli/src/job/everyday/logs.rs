//! `synod logs`: the searches of `synod job logs` for several jobs, merged by time and labelled.

use super::access_log::{self, AccessSearch};
use super::target::{Finder, Intent, ProjectArgs, Selection, label, short_name};
use crate::CliResult;
use crate::job::log_search::{POLL_INTERVAL, Search, grep_filter, line_json, parse_time, task_of};
use crate::job::logs::{note_discarded_output, watch_views, while_accepted, write_stream};
use crate::job::output::OutputClient;
use clap::Args;
use std::collections::BTreeMap;
use std::fmt::Write;
use synod_formats::format_timestamp_ms;
use synod_jobs_client::masking::MaskedLogs;
use synod_jobs_logs::{LogFilter, LogLine, OutputStream};
use synod_jobs_records::{Job, JobSnapshot, Scope};
use tokio::sync::watch;

/// Arguments of `synod logs`.
#[derive(Args)]
pub struct LogsArgs {
    /// Applications (shop), services (web, shop/web) or instances (web/0) [default: the application
    /// of the Compose file in the current directory, or else all]
    #[arg(value_name = "NAME")]
    targets: Vec<String>,
    /// Print the requests that the balancers have answered, instead of the programs' output
    #[arg(long, conflicts_with = "index")]
    access: bool,
    /// Keep printing new lines until the services have stopped
    #[arg(long, short)]
    follow: bool,
    /// Print only the last lines of each service
    #[arg(long, short = 'n', value_parser = parse_tail, value_name = "COUNT|all")]
    tail: Option<Tail>,
    /// Print lines since this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    since: Option<u64>,
    /// Print lines before this time
    #[arg(long, value_parser = parse_time, conflicts_with = "follow", value_name = "TIME")]
    until: Option<u64>,
    /// Print only the lines that contain this regular expression
    #[arg(long, allow_hyphen_values = true, value_name = "PATTERN")]
    grep: Option<String>,
    /// Print the time at which each line was written
    #[arg(long, short)]
    timestamps: bool,
    /// Do not begin each line with its instance
    #[arg(long)]
    no_log_prefix: bool,
    /// Instance, counted from 1 as in Docker Compose: --index 1 is SERVICE/0
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "NUMBER")]
    index: Option<u32>,
    /// Docker Compose's flag. The prefixes never have colours
    #[arg(long = "no-color", hide = true)]
    _no_color: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

/// A number of lines, or `None` for all.
#[derive(Clone, Copy)]
struct Tail(Option<usize>);

fn parse_tail(text: &str) -> CliResult<Tail> {
    let count = (text != "all").then(|| text.parse()).transpose();
    count.map(Tail).map_err(|_| "expected a number, or all".into())
}

/// One job whose lines are printed.
struct Source {
    spec: Job,
    search: Search,
    requests: AccessSearch,
    /// Whether the job had ended before the last search, so that it has no more lines.
    is_exhausted: bool,
}

/// The jobs of one selection, including those that start later, such as the runs of a schedule.
pub(super) struct Feed {
    views: watch::Receiver<JobSnapshot>,
    application: String,
    filter: LogFilter,
    sources: BTreeMap<String, Source>,
    /// Whether any of the jobs may write more lines.
    is_active: bool,
    /// Whether it reads the access logs instead of the programs' output.
    is_access: bool,
}

impl Feed {
    pub async fn open(
        finder: &Finder,
        selection: &Selection,
        filter: &LogFilter,
    ) -> CliResult<Feed> {
        let first = &selection.jobs[0];
        let application = first.application().to_owned();
        let scope = match selection.is_application {
            true => Scope::Application(application.clone()),
            false => Scope::Job(first.name.clone()),
        };
        let views = watch_views(&finder.connect, &finder.jobs.scoped(scope)).await?;
        let filter = LogFilter { task: selection.instance, ..filter.clone() };
        Ok(Feed {
            views,
            application,
            filter,
            sources: BTreeMap::new(),
            is_active: true,
            is_access: false,
        })
    }

    /// Returns the spec of a job whose lines were read.
    pub fn job(&self, name: &str) -> &Job {
        &self.sources[name].spec
    }

    /// Returns whether a node could not be searched.
    pub fn is_incomplete(&self) -> bool {
        self.sources.values().any(|source| source.search.is_incomplete())
    }

    /// Returns the errors as the cluster groups and masks them, under their services' labels.
    pub async fn masked_errors(
        &self,
        selection: &Selection,
        outputs: &OutputClient,
    ) -> Option<MaskedLogs> {
        let mut logs = match selection.is_application {
            true => outputs.search_masked("application", &self.application, &self.filter).await?,
            false => outputs.search_masked("job", &selection.jobs[0].name, &self.filter).await?,
        };

        let view = self.views.borrow();
        for group in &mut logs.errors {
            if let Some(stored) = view.jobs.get(&group.service) {
                group.service = label(&stored.record.job);
            }
        }
        Some(logs)
    }

    /// Returns the lines that were not returned before, each with its job's name.
    pub async fn read(
        &mut self,
        selection: &Selection,
        outputs: &OutputClient,
        follow: bool,
    ) -> CliResult<Vec<(String, LogLine)>> {
        let view = self.views.borrow_and_update().clone();
        let named = &selection.jobs[0].name;
        let records: Vec<_> = match selection.is_application {
            true => view.jobs.values().collect(),
            false => view.jobs.get(named).into_iter().chain(view.runs_of(named)).collect(),
        };
        if follow && records.is_empty() && !self.sources.is_empty() {
            synod_cli_base::note(&format!("{named} was removed, or you may no longer read it"));
        }
        self.sources.retain(|name, _| view.jobs.contains_key(name));
        self.is_active = false;
        let mut found = Vec::new();
        for record in records.into_iter().map(|stored| &stored.record) {
            if record.job.application_name() != self.application
                || self.is_access && !record.job.is_service
            {
                continue;
            }
            let name = &record.job.name;
            let has_ended = view.has_ended(record);
            self.is_active |= !has_ended;
            let lines = match self.sources.get_mut(name) {
                Some(source) if self.is_access => {
                    source.requests.read(outputs, name, &self.filter).await?
                }
                Some(source) => match std::mem::replace(&mut source.is_exhausted, has_ended) {
                    true if has_ended => continue,
                    _ => source.search.search_new(&view, &self.filter).await,
                },
                None => {
                    let mut search = Search::new(outputs.clone(), name, follow && !has_ended);
                    let mut requests = AccessSearch::default();
                    let lines = match self.is_access {
                        true => requests.read(outputs, name, &self.filter).await?,
                        false => search.search_all(&view, &self.filter).await?,
                    };
                    let source = Source {
                        spec: record.job.clone(),
                        search,
                        requests,
                        is_exhausted: has_ended,
                    };
                    self.sources.insert(name.clone(), source);
                    lines
                }
            };
            found.extend(lines.into_iter().map(|line| (name.clone(), line)));
        }
        Ok(found)
    }
}

impl LogsArgs {
    pub(super) async fn run(self) -> CliResult {
        let filter = LogFilter {
            since_ms: self.since,
            until_ms: self.until,
            tail: self.tail.and_then(|tail| tail.0),
            ..grep_filter(self.grep.as_deref())?
        };
        let finder = self.project.open(Intent::Read).await?;
        let mut feeds = Vec::new();
        for selection in finder.find_all(&self.targets).await? {
            let selection = selection.with_index(self.index)?;
            if self.access && selection.instance.is_some() {
                return Err("an access log belongs to a whole service; select an instance with --grep instance=0@".into());
            }
            for job in selection.jobs.iter().filter(|_| !self.access) {
                note_discarded_output(job.spec(), &job.label());
            }
            let feed = Feed::open(&finder, &selection, &filter).await?;
            feeds.push((Feed { is_access: self.access, ..feed }, selection));
        }
        if feeds.is_empty() {
            return Err(
                "there are no services or jobs: `synod deploy` starts an application".into()
            );
        }
        let login = finder.jobs.for_job(&feeds[0].1.jobs[0].name);
        while_accepted(&login, self.print(&finder, feeds)).await
    }

    async fn print(&self, finder: &Finder, mut feeds: Vec<(Feed, Selection)>) -> CliResult {
        let mut printer = Printer {
            args: self,
            is_json: finder.connect.is_json(),
            shows_application: feeds.windows(2).any(|w| w[0].0.application != w[1].0.application),
            width: 0,
        };
        let outputs = OutputClient::new(&finder.connect);
        loop {
            let mut batches = Vec::new();
            for (feed, selection) in &mut feeds {
                batches.push(feed.read(selection, &outputs, self.follow).await?);
                // --tail limits the past, and not the jobs that start later.
                feed.filter.tail = None;
            }
            let mut lines: Vec<(&Job, LogLine)> = Vec::new();
            for ((feed, _), batch) in feeds.iter().zip(batches) {
                lines.extend(batch.into_iter().map(|(job, line)| (feed.job(&job), line)));
            }
            if lines.is_empty()
                && !self.follow
                && feeds.iter().any(|(feed, _)| feed.is_incomplete())
            {
                return Err("no line could be read".into());
            }
            printer.print(lines);
            if !self.follow || feeds.iter().all(|(feed, _)| !feed.is_active) {
                return Ok(());
            }
            tokio::time::sleep(if self.access { access_log::POLL_INTERVAL } else { POLL_INTERVAL })
                .await;
        }
    }
}

struct Printer<'a> {
    args: &'a LogsArgs,
    is_json: bool,
    shows_application: bool,
    /// The length of the longest prefix so far.
    width: usize,
}

impl Printer<'_> {
    fn prefix(&self, job: &Job, line: &LogLine) -> String {
        let name = if self.shows_application { label(job) } else { short_name(job).to_owned() };
        if self.args.access { name } else { format!("{name}/{}", task_of(line)) }
    }

    fn print(&mut self, mut lines: Vec<(&Job, LogLine)>) {
        let order = |line: &LogLine| (line.time_ms, line.run.clone(), line.stream, line.offset);
        lines.sort_by_cached_key(|(_, line)| order(line));
        // The selections may overlap.
        lines.dedup_by(|a, b| a.1 == b.1);
        let widths = lines.iter().map(|(job, line)| self.prefix(job, line).len());
        self.width = widths.fold(self.width, usize::max);
        let mut out = String::new();
        for (job, line) in &lines {
            if self.is_json {
                let mut object =
                    if self.args.access { access_log::line_json(line) } else { line_json(line) };
                object["application"] = job.application_name().into();
                object["service"] = short_name(job).into();
                let _ = writeln!(out, "{object}");
                continue;
            }
            if !self.args.no_log_prefix {
                let _ = write!(out, "{:<1$} | ", self.prefix(job, line), self.width);
            }
            out.extend(self.args.timestamps.then(|| format_timestamp_ms(line.time_ms) + " "));
            let _ = writeln!(out, "{}", line.text);
        }
        write_stream(OutputStream::Stdout, out.as_bytes());
    }
}
