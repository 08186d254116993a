//! Log lines, and selection of the newest lines that match a filter.

use crate::{OutputStream, parse_run};
use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Maximum lines, and maximum bytes of text, that one search returns.
pub const LINES_MAX: usize = 50_000;
const TEXT_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a compiled pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// One line of a task's output. The archive stores it as JSON.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct LogLine {
    /// When the task wrote its first byte, Unix time, ms.
    pub time_ms: u64,
    /// The run, `JOB.TASK.TOKEN`.
    pub run: String,
    pub stream: OutputStream,
    /// Its position in the stream, bytes.
    pub offset: u64,
    /// The text, without the newline. Invalid UTF-8 is replaced.
    pub text: String,
}

impl LogLine {
    /// Returns the fields of its [`Position`].
    fn key(&self) -> Key<'_> {
        (self.time_ms, &self.run, self.stream, self.offset)
    }

    pub fn position(&self) -> Position {
        let LogLine { time_ms, stream, offset, .. } = *self;
        Position { time_ms, run: self.run.clone(), stream, offset }
    }
}

/// The result of a search.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct LogPage {
    /// The newest matching lines, oldest first.
    pub lines: Vec<LogLine>,
    /// Whether a limit has cut off older lines that were asked for.
    pub truncated: bool,
    /// For a single-stream search, the offset at which the next search resumes.
    #[serde(default)]
    pub next: u64,
}

/// A filter for log lines. The default matches all lines.
#[derive(Clone, Debug, Default)]
pub struct LogFilter {
    /// The earliest time, Unix time, ms.
    pub since_ms: Option<u64>,
    /// The exclusive upper time bound.
    pub until_ms: Option<u64>,
    /// A pattern that the text must contain.
    pub grep: Option<Regex>,
    /// Whether a line that matches brings the other lines of its error, such as a stack trace.
    pub whole_errors: bool,
    /// Restricts the search to errors, with all their lines.
    pub errors_only: bool,
    /// How many lines are wanted: the newest, or with `start` the oldest.
    pub tail: Option<usize>,
    /// The inclusive lower bound, for the page after another.
    pub start: Option<Position>,
    /// The exclusive upper bound, for the page before another.
    pub before: Option<Position>,
    /// Restricts the search to this task.
    pub task: Option<u32>,
    /// Restricts the search to this run.
    pub run: Option<String>,
    /// Restricts the search to this stream.
    pub stream: Option<OutputStream>,
    /// Includes only runs whose token is greater than this. Not part of the query string.
    pub placed_after: i64,
}

impl LogFilter {
    /// Compiles a pattern for [`LogFilter::grep`].
    pub fn pattern(text: &str) -> Result<Regex, String> {
        RegexBuilder::new(text).size_limit(PATTERN_BYTES_MAX).build().map_err(|e| e.to_string())
    }

    /// Reads a filter from a query string, and ignores other parameters.
    pub fn from_query(query: &str) -> Result<LogFilter, String> {
        let mut filter = LogFilter::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let invalid = |e: std::num::ParseIntError| format!("{name}: {e}");
            match &*name {
                "since_ms" => filter.since_ms = Some(value.parse().map_err(invalid)?),
                "until_ms" => filter.until_ms = Some(value.parse().map_err(invalid)?),
                "tail" => filter.tail = Some(value.parse().map_err(invalid)?),
                "number" => filter.task = Some(value.parse().map_err(invalid)?),
                "grep" => filter.grep = Some(LogFilter::pattern(&value)?),
                "run" => filter.run = Some(value.to_string()),
                "stream" => filter.stream = Some(parse_stream(&value)?),
                "start" => filter.start = Some(value.parse()?),
                "before" => filter.before = Some(value.parse()?),
                "whole_errors" => filter.whole_errors = value == "1",
                "errors_only" => filter.errors_only = value == "1",
                _ => {}
            }
        }
        Ok(filter)
    }

    /// Returns the filter as a query string.
    pub fn to_query(&self) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        for (name, value) in [
            ("since_ms", self.since_ms.map(|ms| ms.to_string())),
            ("until_ms", self.until_ms.map(|ms| ms.to_string())),
            ("tail", self.tail.map(|count| count.to_string())),
            ("number", self.task.map(|task| task.to_string())),
            ("grep", self.grep.as_ref().map(|pattern| pattern.as_str().to_owned())),
            ("run", self.run.clone()),
            ("stream", self.stream.map(|stream| stream.name().to_owned())),
            ("start", self.start.as_ref().map(Position::to_string)),
            ("before", self.before.as_ref().map(Position::to_string)),
            ("whole_errors", self.whole_errors.then(|| "1".into())),
            ("errors_only", self.errors_only.then(|| "1".into())),
        ] {
            if let Some(value) = value {
                query.append_pair(name, &value);
            }
        }
        query.finish()
    }

    /// Returns whether any time from `first_ms` to `last_ms` is wanted.
    pub fn overlaps(&self, first_ms: u64, last_ms: u64) -> bool {
        last_ms >= self.earliest_ms()
            && self.until_ms.is_none_or(|until| first_ms < until)
            && self.before.as_ref().is_none_or(|before| first_ms <= before.time_ms)
    }

    /// Returns the time before which no line is wanted.
    pub fn earliest_ms(&self) -> u64 {
        self.since_ms.max(self.start.as_ref().map(|start| start.time_ms)).unwrap_or(0)
    }

    /// Returns whether it selects [entries](crate::LogEntry) rather than lines.
    pub fn selects_entries(&self) -> bool {
        self.errors_only || self.whole_errors && self.grep.is_some()
    }

    /// Returns whether a line has the pattern, if there is one.
    pub fn matches_text(&self, line: &LogLine) -> bool {
        self.grep.as_ref().is_none_or(|pattern| pattern.is_match(&line.text))
    }

    /// Returns whether lines of this run and stream are wanted.
    pub fn includes_stream(&self, run: &str, stream: OutputStream) -> bool {
        let token = || run.rsplit('.').next().and_then(|token| token.parse::<i64>().ok());
        self.stream.is_none_or(|wanted| wanted == stream)
            && (self.placed_after == 0 || token().is_some_and(|token| token > self.placed_after))
            && self.run.as_ref().is_none_or(|wanted| wanted == run)
            && self.task.is_none_or(|wanted| parse_run(run).is_some_and(|(_, task)| task == wanted))
    }

    fn includes_position(&self, line: &LogLine) -> bool {
        self.overlaps(line.time_ms, line.time_ms)
            && self.includes_stream(&line.run, line.stream)
            && self.start.as_ref().is_none_or(|start| line.key() >= start.key())
            && self.before.as_ref().is_none_or(|before| line.key() < before.key())
    }
}

fn parse_stream(name: &str) -> Result<OutputStream, &'static str> {
    let stream = OutputStream::BOTH.into_iter().find(|stream| stream.name() == name);
    stream.ok_or("stream must be stdout or stderr")
}

type Key<'a> = (u64, &'a str, OutputStream, u64);

/// A line's sort key: by time, then by write order within a stream. As text, it is
/// `TIME.STREAM.OFFSET.RUN`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    time_ms: u64,
    run: String,
    stream: OutputStream,
    offset: u64,
}

impl Position {
    /// Returns the name of the run that wrote the line.
    pub fn run(&self) -> &str {
        &self.run
    }

    fn key(&self) -> Key<'_> {
        (self.time_ms, &self.run, self.stream, self.offset)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}.{}", self.time_ms, self.stream.name(), self.offset, self.run)
    }
}

impl FromStr for Position {
    type Err = String;

    fn from_str(text: &str) -> Result<Position, String> {
        let parse = |mut parts: std::str::SplitN<'_, char>| {
            let time_ms = parts.next()?.parse().ok()?;
            let stream = parse_stream(parts.next()?).ok()?;
            let offset = parts.next()?.parse().ok()?;
            Some(Position { time_ms, stream, offset, run: parts.next()?.into() })
        };
        parse(text.splitn(4, '.')).ok_or_else(|| format!("{text:?} is not TIME.STREAM.OFFSET.RUN"))
    }
}

/// Collects the matching lines, in any order and without duplicates. Beyond the limits it keeps the
/// newest, or the oldest if the filter has a `start`.
pub struct Matches<'a> {
    filter: &'a LogFilter,
    lines: BTreeMap<Position, String>,
    text_bytes: usize,
    truncated: bool,
}

impl<'a> Matches<'a> {
    /// Starts an empty collection.
    pub fn new(filter: &'a LogFilter) -> Matches<'a> {
        Matches { filter, lines: BTreeMap::new(), text_bytes: 0, truncated: false }
    }

    pub fn filter(&self) -> &'a LogFilter {
        self.filter
    }

    /// Adds a line if it matches. If the filter selects entries, the caller has checked the text.
    pub fn add(&mut self, line: LogLine) {
        let filter = self.filter;
        if !filter.includes_position(&line)
            || !(filter.selects_entries() || filter.matches_text(&line))
        {
            return;
        }
        let LogLine { time_ms, run, stream, offset, text } = line;
        let stored_line = self.lines.entry(Position { time_ms, run, stream, offset }).or_default();
        // One copy may have been read before the task had finished the line.
        if text.len() > stored_line.len() {
            self.text_bytes += text.len() - stored_line.len();
            *stored_line = text;
        }
        let tail_lines = self.filter.tail.unwrap_or(usize::MAX);
        while self.lines.len() > tail_lines.min(LINES_MAX) || self.text_bytes > TEXT_BYTES_MAX {
            self.truncated |= self.lines.len() <= tail_lines;
            let dropped =
                if filter.start.is_some() { self.lines.pop_last() } else { self.lines.pop_first() };
            self.text_bytes -= dropped.map_or(0, |(_, text)| text.len());
        }
    }

    /// Adds the result of another search.
    pub fn merge(&mut self, page: LogPage) {
        self.truncated |= page.truncated;
        page.lines.into_iter().for_each(|line| self.add(line));
    }

    /// Returns whether it has room for what `compare` compares with the line that it would drop.
    fn has_room(&self, compare: impl Fn(&Position) -> std::cmp::Ordering) -> bool {
        let is_full = self.truncated || self.filter.tail == Some(self.lines.len());
        !is_full
            || match self.filter.start {
                Some(_) => self.lines.keys().next_back().is_some_and(|last| compare(last).is_le()),
                None => self.lines.keys().next().is_some_and(|first| compare(first).is_ge()),
            }
    }

    /// Returns whether a line written between these times could still be included in the result.
    pub fn could_include(&self, first_ms: u64, last_ms: u64) -> bool {
        let time_ms = if self.filter.start.is_some() { first_ms } else { last_ms };
        self.filter.overlaps(first_ms, last_ms) && self.has_room(|edge| time_ms.cmp(&edge.time_ms))
    }

    /// Returns whether a line matches, and would be kept.
    pub fn wants(&self, line: &LogLine) -> bool {
        self.filter.includes_position(line)
            && self.has_room(|edge| line.key().cmp(&edge.key()))
            && self.filter.matches_text(line)
    }

    /// Returns the lines.
    pub fn into_page(self) -> LogPage {
        let line = |(Position { time_ms, run, stream, offset }, text): (Position, String)| {
            LogLine { time_ms, run, stream, offset, text }
        };
        let lines = self.lines.into_iter().map(line).collect();
        LogPage { lines, truncated: self.truncated, next: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(query: &str, times: impl IntoIterator<Item = u64>) -> (Vec<u64>, bool) {
        let filter = LogFilter::from_query(query).unwrap();
        let filter = LogFilter::from_query(&filter.to_query()).unwrap();
        let mut matches = Matches::new(&filter);
        for time_ms in times {
            let run = format!("a.b.{}.9", time_ms % 2);
            let text = format!("line {time_ms}");
            matches.add(LogLine { time_ms, run, stream: OutputStream::Stdout, offset: 0, text });
        }
        let page = matches.into_page();
        (page.lines.iter().map(|line| line.time_ms).collect(), page.truncated)
    }

    #[test]
    fn newest_matches_are_kept_once_and_in_order() {
        let times = [5, 1, 4, 4, 2, 3, 6];
        assert_eq!(search("tail=3", times), (vec![4, 5, 6], false));
        assert_eq!(search("since_ms=2&until_ms=6&number=0", times).0, [2, 4]);
        assert_eq!(search("grep=e+%5B13%5D", times).0, [1, 3]);
        assert!(
            search("stream=stderr", times).0.is_empty() && search("tail=0", times).0.is_empty()
        );
        assert_eq!(search("tail=2&before=5.stdout.0.a.b.1.9", times).0, [3, 4]);
        assert_eq!(search("tail=2&start=2.stdout.0.a.b.0.9", times).0, [2, 3]);
        let (lines, truncated) = search("", 0..=LINES_MAX as u64);
        assert!(truncated && lines.len() == LINES_MAX && lines[0] == 1);
        for bad in ["grep=(", "tail=-1", "stream=x", "start=1.stdout"] {
            assert!(LogFilter::from_query(bad).is_err(), "{bad}");
        }
    }
}
