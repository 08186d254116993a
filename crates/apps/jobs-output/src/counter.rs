//! Counts the lines that a node's services write by template, and their errors by ID.

use crate::files::{length, may_be_running};
use crate::lines::Chunk;
use std::collections::BTreeMap;
use std::path::PathBuf;
use synod_jobs_logs::{
    COUNT_RETENTION_MS, ErrorCount, ErrorCounts, ErrorParser, OTHER, OutputStream, STACK_TRACE,
    Templates,
};

/// Maximum services, and maximum templates of each. Further ones count as [`OTHER`].
const SERVICES_MAX: usize = 200;
const TEMPLATES_MAX: usize = 30;
/// The maximum bytes read from a stream per round. The line count of the rest is extrapolated from
/// this sample.
const SAMPLE_BYTES_MAX: u64 = 64 << 10;

/// The lines of one template.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LineCount {
    pub service: String,
    pub template: String,
    /// The number of lines.
    pub lines: u64,
}

/// The counts of all services of a node.
#[derive(Default, Debug)]
pub struct LogCounts {
    pub lines: Vec<LineCount>,
    pub errors: Vec<ErrorCount>,
}

#[derive(Default, Debug)]
struct Tally {
    lines: u64,
    /// The lines as of the last round.
    reported: u64,
    last_ms: u64,
}

#[derive(Debug)]
struct ServiceLines {
    templates: Templates<Tally>,
    stack_traces: Tally,
    other: Tally,
    errors: ErrorCounts,
}

impl ServiceLines {
    fn new() -> ServiceLines {
        let (stack_traces, other, errors) = Default::default();
        ServiceLines { templates: Templates::new(TEMPLATES_MAX), stack_traces, other, errors }
    }

    fn count_line(&mut self, line: &str, is_continuation: bool, weight: u64, now_ms: u64) {
        let (tally, is_renamed) = match is_continuation {
            true => (&mut self.stack_traces, false),
            false => self.templates.classify(line).unwrap_or((&mut self.other, false)),
        };
        if is_renamed {
            // It is a new series now, and the old one has reported the earlier lines.
            tally.lines -= std::mem::take(&mut tally.reported);
        }
        tally.lines += weight;
        tally.last_ms = now_ms;
    }
}

#[derive(Debug)]
struct FollowedStream {
    stream: OutputStream,
    offset: u64,
    parser: ErrorParser,
}

#[derive(Debug)]
struct FollowedRun {
    service: String,
    dir: PathBuf,
    streams: [FollowedStream; 2],
}

/// The line counts of a node. Its methods read files.
#[derive(Default, Debug)]
pub struct LogCounter {
    runs: Vec<FollowedRun>,
    services: BTreeMap<String, ServiceLines>,
}

impl LogCounter {
    /// Counts a run's lines until it ends. An adopted run's existing lines are skipped, since they
    /// were already counted.
    pub fn follow(&mut self, service: String, dir: PathBuf, is_adopted: bool) {
        let start = |stream| if is_adopted { length(&dir, stream).unwrap_or(0) } else { 0 };
        let streams = OutputStream::BOTH.map(|stream| FollowedStream {
            stream,
            offset: start(stream),
            parser: ErrorParser::default(),
        });
        if self.runs.iter().all(|run| run.dir != dir) {
            self.runs.push(FollowedRun { service, dir, streams });
        }
    }

    /// Reads the new lines, and returns all counts.
    pub fn update(&mut self, now_ms: u64) -> LogCounts {
        self.runs.retain_mut(|run| {
            let is_running = may_be_running(&run.dir);
            if self.services.len() < SERVICES_MAX || self.services.contains_key(&run.service) {
                let lines = self.services.entry(run.service.clone());
                run.read(!is_running, lines.or_insert_with(ServiceLines::new), now_ms);
            }
            is_running
        });
        let mut records = LogCounts::default();
        self.services.retain(|service, lines| {
            let mut counts = BTreeMap::<String, u64>::new();
            let mut report = |template: String, tally: &mut Tally| {
                let is_live =
                    tally.lines > 0 && now_ms.saturating_sub(tally.last_ms) <= COUNT_RETENTION_MS;
                if is_live {
                    // Two templates can become equal.
                    *counts.entry(template).or_default() += tally.lines;
                    tally.reported = tally.lines;
                }
                is_live
            };
            lines.templates.retain(&mut report);
            report(STACK_TRACE.into(), &mut lines.stack_traces);
            report(OTHER.into(), &mut lines.other);
            records.errors.extend(lines.errors.recent(now_ms));
            let is_live = !counts.is_empty();
            let count = |(template, lines): (String, u64)| LineCount {
                service: service.clone(),
                template,
                lines,
            };
            records.lines.extend(counts.into_iter().map(count));
            is_live
        });
        records
    }
}

impl FollowedRun {
    /// Counts the new lines, or a sample of them.
    fn read(&mut self, is_final: bool, counts: &mut ServiceLines, now_ms: u64) {
        for FollowedStream { stream, offset, parser } in &mut self.streams {
            let pending = length(&self.dir, *stream).unwrap_or(0).saturating_sub(*offset);
            let weight = pending.div_ceil(SAMPLE_BYTES_MAX).max(1);
            let from = *offset + pending - pending / weight;
            let wanted = pending / weight;
            let read = || Chunk::read(&self.dir, *stream, from, wanted as usize + 1, is_final).ok();
            let chunk = (pending > 0).then(read).flatten();
            let mut errors = Vec::new();
            // A sample starts mid-line, so skip its first line.
            for (_, line) in chunk.iter().flat_map(Chunk::lines).skip(usize::from(weight > 1)) {
                let line = String::from_utf8_lossy(line);
                let parsed = parser.push(&line);
                counts.count_line(&line, parsed.is_continuation, weight, now_ms);
                errors.extend(parsed.ended);
            }
            if is_final || weight > 1 || chunk.as_ref().is_none_or(Chunk::is_empty) {
                errors.extend(parser.finish());
            }
            errors.into_iter().for_each(|e| counts.errors.add(&self.service, e, weight, now_ms));
            *offset = chunk.map_or(*offset, |chunk| chunk.end());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OutputWriter;

    fn follow_web() -> (tempfile::TempDir, OutputWriter, LogCounter) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(crate::SOCKET), "").unwrap();
        let writer = OutputWriter::new(dir.path(), OutputStream::Stdout);
        let mut counter = LogCounter::default();
        counter.follow("web".into(), dir.path().to_owned(), false);
        (dir, writer, counter)
    }

    #[test]
    fn trace_is_one_error_across_rounds_and_takes_one_template() {
        let (_dir, mut writer, mut counter) = follow_web();
        let start = "Traceback (most recent call last):\n  File \"a.py\", line 1\n    a()\n";
        for text in [start, "KeyError: 'x'\n", start, "KeyError: 'y'\n"] {
            writer.write(text.as_bytes(), 0).unwrap();
            counter.update(0);
        }
        let LogCounts { lines, errors } = counter.update(1);
        let lines: Vec<_> = lines.iter().map(|count| (&*count.template, count.lines)).collect();
        assert_eq!(lines, [(STACK_TRACE, 6), ("Traceback most recent call last", 2)]);
        let errors: Vec<_> = errors.iter().map(|e| (&*e.latest.message, e.count)).collect();
        assert_eq!(errors, [("KeyError: 'y'", 2)]);
        assert!(counter.update(COUNT_RETENTION_MS + 2).errors.is_empty());
    }

    #[test]
    fn random_lines_cannot_exceed_the_series_limit() {
        let (_dir, mut writer, mut counter) = follow_web();
        let word =
            |n: u32| String::from_iter(n.to_string().bytes().map(|digit| char::from(digit + 49)));
        let random: String =
            (0..500).map(|n| format!("{} {} failed\n", word(n), word(n + 500))).collect();
        writer.write(random.as_bytes(), 0).unwrap();
        let counts = counter.update(0).lines;
        assert_eq!(counts.len(), TEMPLATES_MAX + 1);
        assert_eq!(counts.iter().map(|count| count.lines).sum::<u64>(), 500);
        assert_eq!(counter.update(0).errors.len(), synod_jobs_logs::ERRORS_MAX + 1);
        assert!(counter.update(COUNT_RETENTION_MS + 1).lines.is_empty());

        writer.write("served 1 request\n".repeat(100_000).as_bytes(), 0).unwrap();
        let counts = counter.update(COUNT_RETENTION_MS + 2).lines;
        assert_eq!((counts.len(), &*counts[0].template), (1, "served * request"));
        assert!(counts[0].lines.abs_diff(100_000) < 1_000, "{counts:?}");
    }
}
