//! Log lines, and selection of the newest lines that match a filter.

use crate::logs::{OutputStream, parse_run};
use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
    /// How many of the newest lines are wanted.
    pub tail: Option<usize>,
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
                "stream" => {
                    let stream = OutputStream::BOTH
                        .into_iter()
                        .find(|candidate| candidate.name() == &*value);
                    filter.stream = Some(stream.ok_or("stream must be stdout or stderr")?);
                }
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
        ] {
            if let Some(value) = value {
                query.append_pair(name, &value);
            }
        }
        query.finish()
    }

    /// Returns whether any time from `first_ms` to `last_ms` is wanted.
    pub fn overlaps(&self, first_ms: u64, last_ms: u64) -> bool {
        self.since_ms.is_none_or(|since| last_ms >= since)
            && self.until_ms.is_none_or(|until| first_ms < until)
    }

    /// Returns whether lines of this run and stream are wanted.
    pub fn includes_stream(&self, run: &str, stream: OutputStream) -> bool {
        let token = || run.rsplit('.').next().and_then(|token| token.parse::<i64>().ok());
        self.stream.is_none_or(|wanted| wanted == stream)
            && (self.placed_after == 0 || token().is_some_and(|token| token > self.placed_after))
            && self.run.as_ref().is_none_or(|wanted| wanted == run)
            && self.task.is_none_or(|wanted| parse_run(run).is_some_and(|(_, task)| task == wanted))
    }

    fn includes(&self, line: &LogLine) -> bool {
        self.overlaps(line.time_ms, line.time_ms)
            && self.includes_stream(&line.run, line.stream)
            && self.grep.as_ref().is_none_or(|pattern| pattern.is_match(&line.text))
    }
}

/// A line's sort key: by time, then by write order within a stream.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    time_ms: u64,
    run: String,
    stream: OutputStream,
    offset: u64,
}

/// Collects the newest matching lines, in any order and without duplicates.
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

    /// Adds a line if it matches, and drops the oldest lines beyond the limits.
    pub fn add(&mut self, line: LogLine) {
        if !self.filter.includes(&line) {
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
            self.text_bytes -= self.lines.pop_first().map_or(0, |(_, text)| text.len());
        }
    }

    /// Adds the result of another search.
    pub fn merge(&mut self, page: LogPage) {
        self.truncated |= page.truncated;
        page.lines.into_iter().for_each(|line| self.add(line));
    }

    /// Returns whether a line written at this time could still be included in the result.
    pub fn could_include(&self, time_ms: u64) -> bool {
        let is_full = self.truncated || self.filter.tail == Some(self.lines.len());
        !is_full || self.lines.first_key_value().is_some_and(|(first, _)| first.time_ms <= time_ms)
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
            let (run, text) = (format!("a.b.{}.9", time_ms % 2), format!("line {time_ms}"));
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
        let (lines, truncated) = search("", 0..=LINES_MAX as u64);
        assert!(truncated && lines.len() == LINES_MAX && lines[0] == 1);
        for bad in ["grep=(", "tail=-1", "stream=x"] {
            assert!(LogFilter::from_query(bad).is_err(), "{bad}");
        }
    }
}
