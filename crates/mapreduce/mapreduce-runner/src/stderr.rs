//! Parses a program's stderr into counter updates and log lines.

use crate::program::Activity;
use std::collections::VecDeque;
use std::io::Read;
use std::process::ChildStderr;
use synod_mapreduce::{Counters, LineSplitter};

/// The number of lines kept for a failure report, and the maximum bytes of each.
const TAIL_LINES: usize = 20;
const MAX_TAIL_LINE_BYTES: usize = 1_000;
/// An unterminated line is flushed beyond this length.
const LINE_MAX: usize = 64 << 10;
/// Maximum counters per program run.
const COUNTERS_MAX: usize = 1_000;

/// The result of reading a program's stderr.
#[derive(Default)]
pub struct StderrOutput {
    /// The counters it reported.
    pub counters: Counters,
    /// The last lines of its log.
    pub tail: Vec<String>,
}

/// Reads stderr to its end.
pub(crate) fn read(
    mut pipe: ChildStderr,
    activity: &Activity,
    log: &(dyn Fn(&[u8]) + Sync),
) -> StderrOutput {
    let mut stderr_output = StderrOutput::default();
    let mut tail = VecDeque::new();
    let mut lines = LineSplitter::default();
    let mut buffer = [0; 16 << 10];
    let mut handle_line = |line: &[u8]| {
        if !apply_reporter_line(line, &mut stderr_output.counters) {
            log(line);
            let truncated = &line[..line.len().min(MAX_TAIL_LINE_BYTES)];
            tail.push_back(String::from_utf8_lossy(truncated).into_owned());
            tail.drain(..tail.len().saturating_sub(TAIL_LINES));
        }
    };
    while let Ok(bytes @ 1..) = pipe.read(&mut buffer) {
        activity.touch();
        lines.push(&buffer[..bytes]);
        while let Some(complete_line) = lines.next_line() {
            handle_line(complete_line);
        }
        if lines.partial_len() > LINE_MAX
            && let Some(part) = lines.last_line()
        {
            handle_line(part);
        }
    }
    if let Some(last) = lines.last_line() {
        handle_line(last);
    }
    stderr_output.tail = tail.into();
    stderr_output
}

/// Handles `reporter:counter:GROUP,NAME,COUNT` and `reporter:status:TEXT`. Returns `false` for a
/// line that belongs in the log.
fn apply_reporter_line(line: &[u8], counters: &mut Counters) -> bool {
    let Some(fields) = std::str::from_utf8(line).ok().and_then(|l| l.strip_prefix("reporter:"))
    else {
        return false;
    };
    if fields.starts_with("status:") {
        return true;
    }
    let Some(fields) = fields.strip_prefix("counter:") else { return false };
    let fields: Vec<&str> = fields.trim().split(',').collect();
    let [group, name, count] = fields[..] else { return false };
    let Ok(count) = count.parse::<i64>() else { return false };
    let exists = counters.get(group).is_some_and(|names| names.contains_key(name));
    if !exists && counters.values().map(|names| names.len()).sum::<usize>() >= COUNTERS_MAX {
        return false;
    }
    let sum = counters.entry(group.into()).or_default().entry(name.into()).or_default();
    *sum = sum.saturating_add(count);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_accumulate_and_other_lines_are_logged() {
        let mut counters = Counters::new();
        for line in
            ["reporter:counter:words,long,2", "reporter:counter:words,long,3 ", "reporter:status:x"]
        {
            assert!(apply_reporter_line(line.as_bytes(), &mut counters), "{line}");
        }
        for log in
            ["", "counter:a,b,1", "reporter:counter:a,b", "reporter:counter:a,b,x", "reporter:?"]
        {
            assert!(!apply_reporter_line(log.as_bytes(), &mut counters), "{log}");
        }
        assert_eq!(counters["words"]["long"], 5);
        for n in 0..2_000 {
            apply_reporter_line(format!("reporter:counter:g,{n},1").as_bytes(), &mut counters);
        }
        assert_eq!(counters["g"].len(), COUNTERS_MAX - 1);
    }
}
