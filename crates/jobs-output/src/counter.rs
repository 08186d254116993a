//! Counts the lines that a node's services write, by template.

use crate::files::{length, may_be_running};
use crate::lines::Chunk;
use std::collections::BTreeMap;
use std::path::PathBuf;
use synod_jobs::logs::{OutputStream, Templates};

/// Maximum services, and maximum templates of each. Further lines count as [`OTHER`].
const SERVICES_MAX: usize = 200;
const TEMPLATES_MAX: usize = 30;
const OTHER: &str = "(other)";
/// How long a template is retained after its last line.
const RETENTION_MS: u64 = 600_000;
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
    other: Tally,
}

impl ServiceLines {
    fn count(&mut self, line: &str, weight: u64, now_ms: u64) {
        let (tally, is_renamed) = self.templates.classify(line).unwrap_or((&mut self.other, false));
        if is_renamed {
            // It is a new series now, and the old one has reported the earlier lines.
            tally.lines -= std::mem::take(&mut tally.reported);
        }
        tally.lines += weight;
        tally.last_ms = now_ms;
    }
}

#[derive(Debug)]
struct FollowedRun {
    service: String,
    dir: PathBuf,
    /// In the order of [`OutputStream::BOTH`].
    offsets: [u64; 2],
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
        let offsets = OutputStream::BOTH.map(start);
        if self.runs.iter().all(|run| run.dir != dir) {
            self.runs.push(FollowedRun { service, dir, offsets });
        }
    }

    /// Reads the new lines, and returns all counts.
    pub fn update(&mut self, now_ms: u64) -> Vec<LineCount> {
        self.runs.retain_mut(|run| {
            let is_running = may_be_running(&run.dir);
            if self.services.len() < SERVICES_MAX || self.services.contains_key(&run.service) {
                let service =
                    self.services.entry(run.service.clone()).or_insert_with(|| ServiceLines {
                        templates: Templates::new(TEMPLATES_MAX),
                        other: Tally::default(),
                    });
                run.read(!is_running, |line, weight| service.count(line, weight, now_ms));
            }
            is_running
        });
        let mut records = Vec::new();
        self.services.retain(|service, lines| {
            let mut counts = BTreeMap::<String, u64>::new();
            let mut report = |template: String, tally: &mut Tally| {
                let is_live =
                    tally.lines > 0 && now_ms.saturating_sub(tally.last_ms) <= RETENTION_MS;
                if is_live {
                    // Two templates can become equal.
                    *counts.entry(template).or_default() += tally.lines;
                    tally.reported = tally.lines;
                }
                is_live
            };
            lines.templates.retain(&mut report);
            report(OTHER.into(), &mut lines.other);
            let is_live = !counts.is_empty();
            let count = |(template, lines): (String, u64)| LineCount {
                service: service.clone(),
                template,
                lines,
            };
            records.extend(counts.into_iter().map(count));
            is_live
        });
        records
    }
}

impl FollowedRun {
    /// Calls `visit` with new lines, and the sampling weight of each.
    fn read(&mut self, is_final: bool, mut visit: impl FnMut(&str, u64)) {
        for (stream, offset) in OutputStream::BOTH.into_iter().zip(&mut self.offsets) {
            let pending = length(&self.dir, stream).unwrap_or(0).saturating_sub(*offset);
            if pending == 0 {
                continue;
            }
            let weight = pending.div_ceil(SAMPLE_BYTES_MAX);
            let (from, wanted) = (*offset + pending - pending / weight, pending / weight);
            let Ok(chunk) = Chunk::read(&self.dir, stream, from, wanted as usize + 1, is_final)
            else {
                continue;
            };
            // A sample starts mid-line, so skip its first line.
            for (_, line) in chunk.lines().skip(usize::from(weight > 1)) {
                visit(&String::from_utf8_lossy(line), weight);
            }
            *offset = chunk.end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OutputWriter;

    #[test]
    fn random_lines_cannot_exceed_the_series_limit() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(crate::SOCKET), "").unwrap();
        let mut writer = OutputWriter::new(dir.path(), OutputStream::Stdout);
        let mut counter = LogCounter::default();
        counter.follow("web".into(), dir.path().to_owned(), false);
        let word =
            |n: u32| String::from_iter(n.to_string().bytes().map(|digit| char::from(digit + 49)));
        let random: String = (0..500).map(|n| word(n) + " " + &word(n + 500) + "\n").collect();
        writer.write(random.as_bytes(), 0).unwrap();
        let counts = counter.update(0);
        assert_eq!(counts.len(), TEMPLATES_MAX + 1);
        assert_eq!(counts.iter().map(|count| count.lines).sum::<u64>(), 500);
        assert!(counter.update(RETENTION_MS + 1).is_empty());

        writer.write("served 1 request\n".repeat(100_000).as_bytes(), 0).unwrap();
        let counts = counter.update(RETENTION_MS + 2);
        assert_eq!((counts.len(), &*counts[0].template), (1, "served * request"));
        assert!(counts[0].lines.abs_diff(100_000) < 1_000, "{counts:?}");
    }
}
