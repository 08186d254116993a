//! `synod events`: filters, counts and deletes events of any kind.

mod print;
pub(super) mod selector;
pub(super) mod sources;

use super::target::{Finder, Intent, ProjectArgs};
use crate::CliResult;
use crate::job::event_feed::{Feed, POLL_INTERVAL, Past};
use crate::job::log_search::{parse_pattern, parse_time};
use clap::Args;
use selector::{Condition, parse_condition, parse_field, select};
use sources::find_sources;
use std::collections::BTreeSet;
use synod_cli_base::{input, line, note};
use synod_events::{DELETE_PATH, Deletion, Kind, Page, Selector, Want, label, nanos, quote};
use synod_formats::format_timestamp_ms;
use synod_jobs_client::now_ms;

/// The time range, and the number of listed events, unless a flag says otherwise.
const RANGE_MS: u64 = 3_600_000;
const LISTED: usize = 100;

/// Arguments of `synod events`.
#[derive(Args)]
#[command(group = clap::ArgGroup::new("summary").multiple(true))]
pub struct EventsArgs {
    /// Applications (shop), services (web, shop/web) or instances (web/0) [default: the application
    /// of the Compose file in the current directory, or else all]
    #[arg(value_name = "NAME")]
    targets: Vec<String>,
    /// log, error, request, call, span, sample, or all but samples [default: log, or with --trace all]
    #[arg(long, short, value_parser = parse_kind)]
    kind: Option<Kinds>,
    /// Require a field or a label to have a value: customer=42, 'status>=500', 'path=~/api/.*'.
    /// Repeat it for each condition
    #[arg(long = "where", short = 'w', value_parser = parse_condition, value_name = "CONDITION")]
    conditions: Vec<Condition>,
    /// Require the line to contain this regular expression
    #[arg(long, value_parser = parse_pattern, allow_hyphen_values = true, value_name = "PATTERN")]
    grep: Option<String>,
    /// Select the events of this trace, of any age unless you pass --since or --step
    #[arg(long, value_name = "ID")]
    trace: Option<String>,
    /// Begin at this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00 [default: 1h]
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    since: Option<u64>,
    /// End before this time
    #[arg(long, value_parser = parse_time, conflicts_with = "follow", value_name = "TIME")]
    until: Option<u64>,
    /// Print this many of the last events, or of the largest groups [default: 100]
    #[arg(long, short = 'n', value_parser = Past::parse, value_name = "COUNT|all")]
    tail: Option<Past>,
    /// Keep printing new events
    #[arg(long, short, conflicts_with = "summary")]
    follow: bool,
    /// Count the events instead of listing them
    #[arg(long, group = "summary")]
    count: bool,
    /// Count them for each value of these fields or labels
    #[arg(long, group = "summary", value_parser = parse_field, value_delimiter = ',', value_name = "FIELDS")]
    by: Vec<String>,
    /// Count them for each period of this length, such as 1m
    #[arg(long, group = "summary", value_parser = parse_step, value_name = "DURATION")]
    step: Option<u64>,
    /// Instead of counting, compute this percentile of a field, such as 99
    #[arg(long, group = "summary", value_parser = parse_percentile, conflicts_with = "count", value_name = "NUMBER")]
    percentile: Option<f64>,
    /// The field of --percentile
    #[arg(long, requires = "percentile", default_value = "ms", value_parser = parse_field, value_name = "FIELD")]
    of: String,
    /// Run this LogQL query, instead of the one that names and flags make
    #[arg(long, short, conflicts_with_all = ["targets", "kind", "conditions", "grep", "trace", "count", "by", "percentile"], value_name = "LOGQL")]
    query: Option<String>,
    /// Delete the selected events, of any age unless you pass --since
    #[arg(long, conflicts_with_all = ["summary", "follow", "tail"])]
    delete: bool,
    /// Do not ask before deleting
    #[arg(long, short, requires = "delete")]
    yes: bool,
    #[command(flatten)]
    project: ProjectArgs,
    /// What the names and --kind select.
    #[arg(skip)]
    owners: Option<Selector>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kinds {
    All,
    Only(Kind),
}

fn parse_kind(text: &str) -> CliResult<Kinds> {
    match Kind::parse(text.strip_suffix('s').unwrap_or(text)) {
        Some(kind) => Ok(Kinds::Only(kind)),
        None if text == "all" => Ok(Kinds::All),
        None => Err("expected log, error, request, call, span, sample or all".into()),
    }
}

fn parse_step(text: &str) -> CliResult<u64> {
    let step_ms =
        humantime::parse_duration(text).ok().and_then(|step| step.as_millis().try_into().ok());
    step_ms.filter(|ms| *ms > 0).ok_or_else(|| "expected a duration such as 1m or 1d".into())
}

fn parse_percentile(text: &str) -> CliResult<f64> {
    let number = text.strip_prefix('p').unwrap_or(text).parse().ok();
    // Whoever writes 0.99 means 99.
    let percentile = number.filter(|it| (1.0..=100.0).contains(it));
    percentile.ok_or_else(|| "expected 1 to 100, such as 99 or 99.9".into())
}

impl EventsArgs {
    pub(super) async fn run(mut self) -> CliResult {
        let finder = match self.delete {
            true => self.project.open(Intent::Change).await?,
            false => self.project.open_for_events().await?,
        };
        let is_json = finder.connect.is_json();
        let until_ms = self.until.unwrap_or_else(|| now_ms() + 1);

        if self.since.is_some_and(|since_ms| since_ms > until_ms) && !self.follow {
            return Err("--since is later than --until, or than now".into());
        }

        let has_range = !self.delete && (self.trace.is_none() || self.step.is_some());
        let since_ms = self.since.or(has_range.then(|| until_ms.saturating_sub(RANGE_MS)));
        let range_ms = until_ms.saturating_sub(since_ms.unwrap_or(0)).max(1);

        let mut feed = Feed::open(&finder.connect, since_ms, self.until).await;
        let query = match &self.query {
            Some(query) => query.clone(),
            None => {
                let owners = self.select_owners(&finder).await?;
                let query = self.summarised(self.filtered(owners.clone()), range_ms);
                self.owners = Some(owners);
                if !is_json {
                    note(&format!("query: {query}"));
                }
                query
            }
        };

        let is_metric = synod_logql::Query::parse(&query).map_err(|e| e.to_string())?.is_metric();
        match is_metric {
            true if self.delete || self.follow => {
                Err("--delete and --follow need a log query".into())
            }
            true => self.print_series(&mut feed, &query, until_ms, is_json).await,
            false if self.step.is_some() => Err("--step needs a metric query".into()),
            false if self.delete => self.delete(&mut feed, &query, is_json).await,
            false => self.list(&mut feed, &query, is_json).await,
        }
    }

    fn has_bounds(&self) -> bool {
        self.since.or(self.until).or(self.step).is_some()
    }

    fn is_summary(&self) -> bool {
        self.count || !self.by.is_empty() || self.step.is_some() || self.percentile.is_some()
    }

    /// Selects the events of the named kind and owners.
    async fn select_owners(&self, finder: &Finder) -> CliResult<Selector> {
        let selector = match self.kind {
            Some(Kinds::Only(kind)) => Selector::new(kind),
            None if self.trace.is_none() => Selector::new(Kind::Log),
            _ => Selector::all_kinds(),
        };

        // An application that only sends events has no jobs.
        Ok(match finder.application() {
            _ if !self.targets.is_empty() || finder.lone_service().is_some() => {
                select(selector, &find_sources(finder, &self.targets).await?)
            }
            Ok(application) => selector.label(label::APPLICATION, application),
            Err(reason) if self.delete => return Err(reason),
            Err(_) => finder.check_selected().map(|()| selector)?,
        })
    }

    fn filtered(&self, owners: Selector) -> Selector {
        let mut selector = owners.grep(self.grep.as_deref());
        if let Some(id) = &self.trace {
            // OTLP's IDs are stored in lower case, and those in lines as they were written.
            let forms = BTreeSet::from([id.clone(), id.to_ascii_lowercase()]);
            let filters = Vec::from_iter(forms.iter().map(|id| format!("trace_id={}", quote(id))));
            selector = selector.condition(&filters.join(" or "));
        }
        self.conditions.iter().fold(selector, |selector, it| selector.condition(&it.filter))
    }

    /// Tells of the fields that no event has. A query takes a mistyped field for an empty one.
    async fn note_missing(&self, feed: &Feed, fields: impl Iterator<Item = &String>) {
        let Some(owners) = &self.owners else { return };
        let is_empty = async |selector: Selector| {
            let page = Page { limit: 1, ..Page::default() };
            let request = feed.request(&selector.to_string(), Want::Events(page));
            feed.reader().query(&request).await.is_ok_and(|answer| answer.page.is_empty())
        };

        for field in fields {
            let with_field = owners.clone().condition(&format!("{field}!=\"\""));
            if is_empty(with_field).await && !is_empty(owners.clone()).await {
                note(&format!("no event of this kind and time has the field {field}"));
            }
        }
    }

    /// Returns the query for the flags that count or measure, if there are any.
    fn summarised(&self, selector: Selector, range_ms: u64) -> String {
        if !self.is_summary() {
            return selector.to_string();
        }

        let range = match self.step.unwrap_or(range_ms.next_multiple_of(1_000)) {
            ms if ms % 1_000 == 0 => format!("{}s", ms / 1_000),
            ms => format!("{ms}ms"),
        };

        // LogQL's ranges include their end and not their start, which is the reverse of the flags.
        let range = format!("[{range}]{}", if self.has_bounds() { " offset 1ns" } else { "" });

        let by = self.by.join(", ");
        let summary = match self.percentile {
            Some(percentile) => format!(
                "quantile_over_time({}, {selector} | unwrap {} | __error__=\"\" {range}) by ({by})",
                (percentile * 1e6).round() / 1e8,
                self.of
            ),
            None => format!("sum by ({by}) (count_over_time({selector} {range}))"),
        };

        match self.tail.unwrap_or(Past::Last(LISTED)) {
            Past::Last(count) if !by.is_empty() => format!("topk({count}, {summary})"),
            _ => summary,
        }
    }

    async fn print_series(
        &self,
        feed: &mut Feed,
        query: &str,
        until_ms: u64,
        is_json: bool,
    ) -> CliResult {
        let mut request = feed.request(query, Want::default());
        if let Some(step_ms) = self.step {
            // Periods begin at round times, and each is evaluated at its end.
            let since_ms = request.since_ns.map_or(0, synod_events::millis);
            let first_end_ms = (since_ms + 1).next_multiple_of(step_ms);
            let last_end_ms = until_ms.next_multiple_of(step_ms);
            request.since_ns = Some(nanos(first_end_ms));
            request.until_ns = Some(nanos(last_end_ms));
            request.step_ns = Some(nanos(step_ms));
        }

        // The ranges of a user's own query may look further back on purpose.
        if self.query.is_none() && self.has_bounds() {
            let since_ns = feed.request(query, Want::default()).since_ns.unwrap_or(0);
            request.within_ns = Some(since_ns..nanos(until_ms));
            request.until_ns.get_or_insert(nanos(until_ms));
        }

        let series =
            feed.ask(&request).await.map_err(|e| e.to_string())?.series.unwrap_or_default();
        if series.is_empty() {
            return self.nothing_found(feed).await;
        }
        print::series(&series, self.step.is_some(), is_json);

        let is_unused = |field: &&String| series.iter().all(|it| !it.labels.contains_key(*field));
        self.note_missing(feed, self.by.iter().filter(is_unused)).await;
        Ok(())
    }

    async fn list(&self, feed: &mut Feed, query: &str, is_json: bool) -> CliResult {
        let print = |events: &[_]| print::events(events, is_json);
        match self.tail {
            None if self.trace.is_none() => {
                let events = feed.last(query, LISTED + 1).await?;
                if events.len() > LISTED {
                    note(&format!("these are the last {LISTED} events; --tail all prints all"));
                }
                print(&events[events.len().saturating_sub(LISTED)..]);
            }
            past => feed.past(query, past.unwrap_or(Past::All), print).await?,
        }

        if !self.follow {
            return if feed.has_found_any() { Ok(()) } else { self.nothing_found(feed).await };
        }
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            feed.poll(query, print).await?;
        }
    }

    async fn delete(&self, feed: &mut Feed, query: &str, is_json: bool) -> CliResult {
        // What arrives while the user thinks was not shown to them.
        let mut request = feed.request(query, Want::Groups(vec![label::SERVICE.into()]));
        request.until_ns = Some(nanos(self.until.unwrap_or_else(now_ms)));

        if !self.yes {
            let groups = feed.ask(&request).await.map_err(|e| e.to_string())?.groups;
            let count: u64 = groups.iter().map(|group| group.count).sum();
            let services = Vec::from_iter(groups.iter().map(|group| group.values[0].as_str()));
            if groups.is_empty() {
                return self.nothing_found(feed).await;
            }

            let question = format!("Delete {count} events of {}?", services.join(", "));
            input::require_yes(
                &question,
                "nothing was deleted; pass --yes to delete without a question",
            )?;
        }

        let path = format!("{DELETE_PATH}?{}", request.to_query());
        let body =
            feed.reader().call(http::Method::POST, &path).await.map_err(|e| e.to_string())?;
        let deletion: Deletion = serde_json::from_slice(&body).map_err(|e| e.to_string())?;

        let backups_since = deletion.oldest_ms.map(format_timestamp_ms);
        if is_json {
            println!(
                "{}",
                serde_json::json!({"deleted": deletion.deleted, "in_backups_since": backups_since})
            );
            return Ok(());
        }

        line!("deleted {} events", deletion.deleted);
        if deletion.deleted == 0 {
            return self.nothing_found(feed).await;
        }
        if let Some(time) = backups_since {
            note(&format!(
                "the backups taken since {time} may still have them: `synod backup list` shows those. \
                 So may the last 16 MiB of a run's output on its machine, and the record of a failed release"
            ));
        }
        Ok(())
    }

    async fn nothing_found(&self, feed: &Feed) -> CliResult {
        feed.finish()?;
        note("no events match");

        let fields = self.conditions.iter().map(|condition| &condition.field);
        self.note_missing(feed, fields.chain(self.percentile.map(|_| &self.of))).await;
        if self.conditions.iter().any(|condition| condition.has_unit) {
            note("a comparison with a unit skips plain numbers: leave out the unit for those");
        } else if self.kind == Some(Kinds::Only(Kind::Request)) {
            note("only requests that match a route are kept: see `synod route list`");
        }
        Ok(())
    }
}
