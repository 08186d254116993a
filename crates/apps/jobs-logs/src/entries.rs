//! Joins the lines of an error into one entry, and groups the errors.

use super::{ErrorParser, LogLine, LoggedError, Position};
use std::collections::BTreeMap;

/// All lines of an error, or one other line.
#[derive(Debug)]
pub struct LogEntry {
    /// At least one line.
    pub lines: Vec<LogLine>,
    pub error: Option<LoggedError>,
}

/// Returns whether no line is missing between two. Replacing invalid UTF-8 never shortens a text.
fn follows(previous: &LogLine, next: &LogLine) -> bool {
    (&previous.run, previous.stream) == (&next.run, next.stream)
        && next.offset <= previous.offset.saturating_add(previous.text.len() as u64 + 1)
}

/// Yields the entries of lines that come stream by stream, in the order of their offsets.
pub fn entries(mut lines: impl Iterator<Item = LogLine>) -> impl Iterator<Item = LogEntry> {
    let mut parser = ErrorParser::default();
    let mut open = Vec::<LogLine>::new();
    std::iter::from_fn(move || {
        for line in lines.by_ref() {
            let has_gap = open.last().is_some_and(|last| !follows(last, &line));
            let cut_off = if has_gap { parser.finish() } else { None };
            let parsed = parser.push(&line.text);
            if !parsed.is_continuation && !open.is_empty() {
                let lines = std::mem::replace(&mut open, vec![line]);
                return Some(LogEntry { lines, error: cut_off.or(parsed.ended) });
            }
            open.push(line);
        }
        let lines = std::mem::take(&mut open);
        (!lines.is_empty()).then(|| LogEntry { lines, error: parser.finish() })
    })
}

/// Returns the entries of lines from any streams, oldest first and without duplicates.
pub fn entries_by_time(mut lines: Vec<LogLine>) -> Vec<LogEntry> {
    lines.sort_by(|a, b| (&a.run, a.stream, a.offset).cmp(&(&b.run, b.stream, b.offset)));
    lines.dedup();
    let mut all: Vec<LogEntry> = entries(lines.into_iter()).collect();
    all.sort_by_key(|entry| entry.lines[0].time_ms);
    all
}

/// The errors of one service that have one ID.
#[derive(serde::Serialize, serde::Deserialize, Debug)]
pub struct ErrorGroup {
    pub service: String,
    pub id: String,
    /// The number of errors in the counted period.
    pub count: u64,
    /// The time and the run of the first one, which may precede that period.
    pub first_ms: u64,
    pub first_run: String,
    pub last_ms: u64,
    /// The first line of the latest one.
    pub last_position: Position,
    pub latest: LoggedError,
}

/// Groups the errors in lines by ID, and by the service that `service_of` finds for a run. Returns
/// the groups that have errors since `since_ms`, in the order of their first appearance.
pub fn group_errors(
    lines: Vec<LogLine>,
    since_ms: u64,
    service_of: impl Fn(&str) -> String,
) -> Vec<ErrorGroup> {
    let mut groups = BTreeMap::<(String, String), ErrorGroup>::new();
    for LogEntry { lines, error } in entries_by_time(lines) {
        let (line, Some(error)) = (&lines[0], error) else { continue };
        let key = (service_of(&line.run), error.id());
        let group = groups.entry(key).or_insert_with_key(|(service, id)| ErrorGroup {
            service: service.clone(),
            id: id.clone(),
            count: 0,
            first_ms: line.time_ms,
            first_run: line.run.clone(),
            last_ms: 0,
            last_position: line.position(),
            latest: LoggedError::default(),
        });
        group.count += u64::from(line.time_ms >= since_ms);
        (group.last_ms, group.last_position, group.latest) = (line.time_ms, line.position(), error);
    }
    let mut groups: Vec<_> = groups.into_values().filter(|group| group.count > 0).collect();
    groups.sort_by_key(|group| group.first_ms);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OutputStream;

    fn line(time_ms: u64, run: &str, offset: u64, text: &str) -> LogLine {
        let run = run.into();
        let stream = OutputStream::Stderr;
        let text = text.into();
        LogLine { time_ms, run, stream, offset, text }
    }

    #[test]
    fn traces_of_instances_that_write_at_once_stay_apart() {
        let trace =
            ["Traceback (most recent call last):", "  File \"a.py\", line 1", "KeyError: 7"];
        let mut lines = Vec::new();
        for (offset, text) in (0..).zip(trace) {
            for (run, start_ms) in [("web.0.1", 10), ("web.1.2", 11), ("web.1.2", 11)] {
                lines.push(line(start_ms + offset, run, offset, text));
            }
        }
        let groups = group_errors(lines.clone(), 0, |_| "web".into());
        let [ErrorGroup { count, first_ms, last_ms, latest, .. }] = &groups[..] else {
            panic!("{groups:?}")
        };
        assert_eq!((*count, *first_ms, *last_ms), (2, 10, 11));
        assert_eq!((&*latest.message, &*latest.location), ("KeyError: 7", "a.py:1"));
        let later = &group_errors(lines, 11, |_| "web".into())[0];
        assert_eq!((later.count, &*later.first_run), (1, "web.0.1"));
    }

    #[test]
    fn error_ends_where_lines_are_missing() {
        let count = |offset| {
            let first = line(1, "web.0.1", 0, "ERROR no");
            entries_by_time(vec![first, line(2, "web.0.1", offset, "KeyError: 7")]).len()
        };
        assert_eq!([count(9), count(10)], [1, 2]);
    }
}
