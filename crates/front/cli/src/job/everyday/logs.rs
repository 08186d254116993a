//! `synod logs`: the lines or the requests of several jobs, merged by time and labelled.

use super::events::selector::{owner_of, select};
use super::events::sources::{Source, find_sources};
use super::target::{Finder, ProjectArgs, Selection};
use crate::CliResult;
use crate::job::event_feed::{Feed, POLL_INTERVAL, Past};
use crate::job::log_search::{line_json, of_job, parse_pattern, parse_time, task_of};
use crate::job::logs::{note_discarded_output, watch_views, while_accepted, write_stream};
use clap::Args;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::io::Write;
use synod_cli_base::note;
use synod_events::{Event, Kind, Selector, label};
use synod_formats::format_timestamp_ms;
use synod_jobs_logs::{OutputStream, service_of};
use synod_jobs_records::{JobSnapshot, Scope};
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
    #[arg(long, short = 'n', value_parser = Past::parse, value_name = "COUNT|all")]
    tail: Option<Past>,
    /// Print lines since this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    since: Option<u64>,
    /// Print lines before this time
    #[arg(long, value_parser = parse_time, conflicts_with = "follow", value_name = "TIME")]
    until: Option<u64>,
    /// Print only the lines that contain this regular expression
    #[arg(long, value_parser = parse_pattern, allow_hyphen_values = true, value_name = "PATTERN")]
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

/// Tells whether the jobs of a selection may write more, including those that start later.
struct Activity<'a> {
    selection: &'a Selection,
    views: watch::Receiver<JobSnapshot>,
    is_removed: bool,
}

impl<'a> Activity<'a> {
    async fn watch(finder: &Finder, selection: &'a Selection) -> CliResult<Activity<'a>> {
        let first = &selection.jobs[0];
        let scope = match selection.is_application {
            true => Scope::Application(first.application().to_owned()),
            false => Scope::Job(first.name.clone()),
        };
        let views = watch_views(&finder.connect, &finder.jobs.scoped(scope)).await?;
        Ok(Activity { selection, views, is_removed: false })
    }

    fn is_active(&mut self) -> bool {
        let first = &self.selection.jobs[0];
        let view = self.views.borrow_and_update();
        let records =
            Vec::from_iter(view.jobs.values().map(|stored| &stored.record).filter(|record| {
                record.job.application_name() == first.application()
                    && (self.selection.is_application
                        || [&*record.job.name, service_of(&record.job.name)]
                            .contains(&&*first.name))
            }));

        if records.is_empty() && !std::mem::replace(&mut self.is_removed, true) {
            note(&format!("{} was removed, or you may no longer read it", first.name));
        }
        records.iter().any(|record| !view.has_ended(record))
    }
}

impl LogsArgs {
    pub(super) async fn run(self) -> CliResult {
        let finder = self.project.open_for_events().await?;
        let mut sources = Vec::new();
        for source in find_sources(&finder, &self.targets).await? {
            let source = source.with_index(self.index)?;
            if self.access && source.instance.is_some() {
                return Err("an access log belongs to a whole service; select an instance with --grep instance=0@".into());
            }
            for job in source.jobs.iter().flat_map(|found| &found.jobs).filter(|_| !self.access) {
                note_discarded_output(job.spec(), &job.label());
            }
            sources.push(source);
        }

        let Some(first) = sources.first() else {
            return Err(
                "there are no services or jobs: `synod deploy` starts an application".into()
            );
        };
        let printing = self.print(&finder, &sources);
        match first.jobs {
            Some(_) => while_accepted(&finder.jobs.for_job(&first.names[0]), printing).await,
            None => printing.await,
        }
    }

    fn selector(&self) -> Selector {
        Selector::new(if self.access { Kind::Request } else { Kind::Log })
    }

    async fn print(&self, finder: &Finder, sources: &[Source]) -> CliResult {
        let applications = BTreeSet::from_iter(sources.iter().map(|source| &source.application));
        let is_json = finder.connect.is_json();
        let mut printer =
            Printer { args: self, is_json, shows_application: applications.len() > 1, width: 0 };

        let query = select(self.selector(), sources).grep(self.grep.as_deref()).to_string();
        let mut feed = Feed::open(&finder.connect, self.since, self.until).await;
        match Past::new(self.tail, self.since) {
            Past::Last(count) => {
                printer.print(&self.last_of_each(&mut feed, sources, count).await?)
            }
            past => feed.past(&query, past, |events| printer.print(events)).await?,
        }
        if !self.follow {
            return feed.finish();
        }

        let mut activities = Vec::new();
        for selection in sources.iter().flat_map(|source| &source.jobs) {
            activities.push(Activity::watch(finder, selection).await?);
        }
        loop {
            // A job's last lines are stored before its end is.
            let active = activities.iter_mut().map(Activity::is_active).filter(|is| *is).count();
            feed.poll(&query, |events| printer.print(events)).await?;

            // Nothing tells when a program that is no job has ended.
            if active == 0 && activities.len() == sources.len() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the last events of each service, merged by time.
    async fn last_of_each(
        &self,
        feed: &mut Feed,
        sources: &[Source],
        count: usize,
    ) -> CliResult<Vec<Event>> {
        let mut queries = BTreeSet::new();
        for source in sources {
            for job in &source.names {
                let name = if source.is_application { service_of(job) } else { job };
                let selector =
                    of_job(self.selector().label(label::APPLICATION, &source.application), name);
                queries.insert(
                    selector.instance(source.instance).grep(self.grep.as_deref()).to_string(),
                );
            }
        }

        let mut events = feed.last_of_each(&Vec::from_iter(queries), count).await?;
        events.sort_by_key(|event| event.position);
        // The sources may overlap.
        events.dedup();
        Ok(events)
    }
}

fn request_json(event: &Event) -> Value {
    let mut object: Map<String, Value> = serde_json::from_str(&event.fields).unwrap_or_default();
    object.insert("time".into(), format_timestamp_ms(event.time_ms()).into());
    object.insert("text".into(), event.line.as_str().into());
    object.into()
}

struct Printer<'a> {
    args: &'a LogsArgs,
    is_json: bool,
    shows_application: bool,
    /// The length of the longest prefix so far.
    width: usize,
}

impl Printer<'_> {
    fn prefix(&self, event: &Event) -> String {
        let owner = owner_of(&event.labels, label::JOB);
        let name = if self.shows_application { owner.label() } else { owner.name.to_owned() };
        match task_of(event) {
            Some(task) => format!("{name}/{task}"),
            None => name,
        }
    }

    fn print(&mut self, events: &[Event]) {
        let streams =
            Vec::from_iter(events.chunk_by(|a, b| a.position.stream == b.position.stream));
        let prefixes = Vec::from_iter(streams.iter().map(|stream| self.prefix(&stream[0])));
        self.width = prefixes.iter().map(String::len).fold(self.width, usize::max);

        let mut out = Vec::new();
        for (stream, prefix) in streams.into_iter().zip(prefixes) {
            let prefix = format!("{prefix:<0$} | ", self.width);
            for event in stream {
                self.write(&mut out, &prefix, event);
            }
        }
        write_stream(OutputStream::Stdout, &out);
    }

    fn write(&self, out: &mut Vec<u8>, prefix: &str, event: &Event) {
        if self.is_json {
            let mut object = if self.args.access { request_json(event) } else { line_json(event) };
            let owner = owner_of(&event.labels, label::JOB);
            object["application"] = owner.application.into();
            object["service"] = owner.name.into();
            let _ = writeln!(out, "{object}");
            return;
        }

        if !self.args.no_log_prefix {
            out.extend_from_slice(prefix.as_bytes());
        }
        if self.args.timestamps {
            let _ = write!(out, "{} ", format_timestamp_ms(event.time_ms()));
        }
        out.extend_from_slice(event.bytes());
        out.push(b'\n');
    }
}
