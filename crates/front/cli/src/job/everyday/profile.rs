//! `synod profile`: shows where a service's threads spend their time, now and earlier.

use super::events::selector::select;
use super::events::sources::find_sources;
use super::target::ProjectArgs;
use crate::CliResult;
use crate::job::event_feed::Feed;
use crate::job::log_search::parse_time;
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::Range;
use synod_cli_base::{line, note};
use synod_events::sample::{self, FRAME_SEPARATOR, State};
use synod_events::{Direction, Kind, Labels, Page, Request, Selector, Want, millis, nanos, quote};
use synod_formats::format_timestamp_ms;
use synod_jobs_client::now_ms;

/// The lengths of the two periods, unless a flag says otherwise.
const NOW_MS: u64 = 300_000;
const EARLIER_MS: u64 = 3_600_000;
const ROW_FIELDS: [&str; 5] =
    [sample::STATE, sample::PROCESS, sample::THREAD, sample::FUNCTION, sample::TARGET];
const STACK_FIELDS: [&str; 5] =
    [sample::STATE, sample::PROCESS, sample::THREAD, sample::STACK, sample::TARGET];

/// Arguments of `synod profile`.
#[derive(Args)]
pub struct ProfileArgs {
    /// Service (web, shop/web), instance (web/0) or application (shop)
    #[arg(value_name = "NAME")]
    target: String,
    /// Begin at this time: an age such as 10m, or a UTC time such as 2030-01-31T12:00:00 [default: 5m]
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    since: Option<u64>,
    /// End at this time
    #[arg(long, value_parser = parse_time, value_name = "TIME")]
    until: Option<u64>,
    /// Compare with the hour before this time [default: that of --since]
    #[arg(long, value_parser = parse_time, conflicts_with = "folded", value_name = "TIME")]
    before: Option<u64>,
    /// Include the threads that wait for work
    #[arg(long)]
    idle: bool,
    /// Print this many rows
    #[arg(
        long,
        short = 'n',
        default_value_t = 20,
        conflicts_with = "folded",
        value_name = "COUNT"
    )]
    rows: usize,
    /// Print each stack with its milliseconds, as tools for flame graphs read them
    #[arg(long)]
    folded: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

/// The samples of one period.
struct Profile {
    /// The part of the period that has samples.
    covered_ms: Range<u64>,
    seconds: BTreeMap<Labels, f64>,
}

impl Profile {
    /// Returns the mean number of threads in a group.
    fn threads(&self, group: &Labels) -> f64 {
        let length_ms = self.covered_ms.end.saturating_sub(self.covered_ms.start).max(1);
        self.seconds.get(group).unwrap_or(&0.0) * 1e3 / length_ms as f64
    }

    fn describe(&self) -> String {
        let Range { start, end } = self.covered_ms;
        format!("{} to {}", format_timestamp_ms(start), format_timestamp_ms(end))
    }
}

fn field<'a>(group: &'a Labels, name: &str) -> &'a str {
    group.get(name).map_or("", String::as_str)
}

/// Names a thread, with its process unless they have the same name.
fn thread_name(group: &Labels) -> String {
    let process = field(group, sample::PROCESS);
    match field(group, sample::THREAD) {
        "" if process.is_empty() => "(other)".to_owned(),
        thread if process.starts_with(thread) => process.to_owned(),
        thread => format!("{process}/{thread}"),
    }
}

/// Returns a stack that begins with the thread, and ends with the state.
fn folded(group: &Labels) -> String {
    let clean = |text: &str| text.replace(FRAME_SEPARATOR, ",");
    let wait = format!("{} {}", field(group, sample::STATE), field(group, sample::TARGET));

    let frames = [
        clean(&thread_name(group)),
        field(group, sample::STACK).to_owned(),
        format!("[{}]", clean(wait.trim_end())),
    ];
    Vec::from_iter(frames.into_iter().filter(|frame| !frame.is_empty())).join(FRAME_SEPARATOR)
}

impl ProfileArgs {
    pub(super) async fn run(self) -> CliResult {
        let finder = self.project.open_for_events().await?;
        let until_ms = self.until.unwrap_or_else(now_ms);
        let since_ms = self.since.unwrap_or(until_ms.saturating_sub(NOW_MS));
        if since_ms >= until_ms {
            return Err("--since is later than --until, or than now".into());
        }

        let sources = find_sources(&finder, std::slice::from_ref(&self.target)).await?;
        let selector = select(Selector::new(Kind::Sample), &sources);
        let mut feed = Feed::open(&finder.connect, None, None).await;

        let Some(now) = self.read(&mut feed, &selector, since_ms..until_ms).await? else {
            feed.finish()?;
            note("no samples in this period. A calm instance reports once a minute");
            return Ok(());
        };
        if self.folded {
            print_folded(&now, finder.connect.is_json());
            return Ok(());
        }

        let before_ms = self.before.unwrap_or(since_ms);
        let period = before_ms.saturating_sub(EARLIER_MS)..before_ms;
        let earlier = self.read(&mut feed, &selector, period).await?;
        self.print_rows(&now, earlier.as_ref(), finder.connect.is_json());
        Ok(())
    }

    /// Returns `None` if the period has no samples.
    async fn read(
        &self,
        feed: &mut Feed,
        selector: &Selector,
        period: Range<u64>,
    ) -> CliResult<Option<Profile>> {
        let mut ask = async |query: String, want: Want| {
            let bounds = (Some(nanos(period.start) + 1), Some(nanos(period.end)));
            let request =
                Request { since_ns: bounds.0, until_ns: bounds.1, ..feed.request(&query, want) };
            feed.ask(&request).await.map_err(|e| e.to_string())
        };

        // A service may be younger than the period, and its latest samples are not reported yet.
        let end = |direction| Want::Events(Page { limit: 1, direction, ..Page::default() });
        let first = ask(selector.to_string(), end(Direction::Forward)).await?.page.pop();
        let last = ask(selector.to_string(), end(Direction::Backward)).await?.page.pop();
        let Some((first, last)) = first.zip(last) else { return Ok(None) };

        let fields: serde_json::Value =
            serde_json::from_str(&first.fields).map_err(|e| format!("invalid sample: {e}"))?;
        let span_ms = fields[sample::SPAN_MS].as_u64().ok_or("a sample has no length")?;
        let covered_ms =
            millis(first.position.time_ns).saturating_sub(span_ms)..millis(last.position.time_ns);

        let answer = ask(self.query(selector.clone(), &period), Want::default()).await?;
        let sums = answer.series.into_iter().flatten();
        let seconds = sums.filter_map(|sum| Some((sum.labels, sum.points.last()?.1))).collect();
        Ok(Some(Profile { covered_ms, seconds }))
    }

    fn query(&self, mut selector: Selector, period: &Range<u64>) -> String {
        if !self.idle {
            selector =
                selector.condition(&format!("{}!={}", sample::STATE, quote(State::Poll.name())));
        }

        let by = if self.folded { STACK_FIELDS } else { ROW_FIELDS }.join(", ");
        let range_ms = period.end - period.start;
        format!(
            "sum by ({by}) (sum_over_time({selector} | unwrap {} [{range_ms}ms]))",
            sample::SECONDS
        )
    }

    fn print_rows(&self, now: &Profile, earlier: Option<&Profile>, is_json: bool) {
        let threads_earlier = |group| earlier.map(|profile| profile.threads(group));
        let size = |group| now.threads(group).max(threads_earlier(group).unwrap_or(0.0));

        let gone = earlier.into_iter().flat_map(|profile| profile.seconds.keys());
        let gone = gone.filter(|group| !now.seconds.contains_key(*group));
        let mut groups = Vec::from_iter(now.seconds.keys().chain(gone));
        groups.sort_by(|a, b| size(b).total_cmp(&size(a)));
        groups.truncate(self.rows);

        if is_json {
            for group in groups {
                let seconds = now.seconds.get(group).unwrap_or(&0.0);
                let row = json!({
                    "labels": group,
                    "seconds": seconds,
                    "threads": now.threads(group),
                    "threads_earlier": threads_earlier(group),
                });
                println!("{row}");
            }
            return;
        }

        let compared = earlier.map_or_else(|| "no samples".to_owned(), Profile::describe);
        note(&format!("mean number of threads; now: {}, earlier: {compared}", now.describe()));
        if groups.is_empty() {
            return note("all threads have waited for work: --idle shows them");
        }

        line!("{:>7}  {:>7}  {:<7}  WHERE", "NOW", "EARLIER", "STATE");
        for group in groups {
            let before = threads_earlier(group).map_or("-".into(), |count| format!("{count:.2}"));
            let place = match field(group, sample::FUNCTION) {
                "" => thread_name(group),
                function => function.to_owned(),
            };
            let target = group.get(sample::TARGET).map_or(String::new(), |to| format!(" -> {to}"));

            let state = field(group, sample::STATE);
            line!("{:>7.2}  {before:>7}  {state:<7}  {place}{target}", now.threads(group));
        }
    }
}

fn print_folded(profile: &Profile, is_json: bool) {
    for (group, seconds) in &profile.seconds {
        match is_json {
            true => println!("{}", json!({"stack": folded(group), "seconds": seconds})),
            false => line!("{} {:.0}", folded(group), seconds * 1e3),
        }
    }
}
