//! Cuts the output on a node into segments for the archive.

use crate::WORK_DIR;
use crate::files::may_be_running;
use crate::lines::Chunk;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use synod_jobs_logs::{OutputStream, parse_run};

/// Time between two segments of a job whose tasks keep running.
const INTERVAL_MS: u64 = 30_000;
/// A segment is closed once it has this many bytes before compression.
const TEXT_BYTES_MAX: usize = 2 << 20;
/// The file in a run's directory that says how much of it is archived.
const PROGRESS_FILE: &str = "archived";

/// How much of a run is archived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Progress {
    /// In the order of [`OutputStream::BOTH`].
    offsets: [u64; 2],
    is_complete: bool,
}

/// A segment that is ready to be stored.
pub struct Shipment {
    pub job: String,
    /// The segment. It is empty if there are no new lines.
    pub bytes: Vec<u8>,
    /// Each run's progress after this segment is stored.
    progress: Vec<(String, Progress)>,
    is_full: bool,
}

/// Tracks what a node has archived. Its methods read files.
pub struct LogShipper {
    dir: PathBuf,
    runs: BTreeMap<String, Progress>,
    /// When each job's next segment is due.
    due_ms: BTreeMap<String, u64>,
}

fn has_ended(dir: &Path) -> bool {
    // A run has its working directory while its image is prepared, before it has a shim.
    !may_be_running(dir) && !dir.join(WORK_DIR).exists()
}

impl LogShipper {
    /// Starts with the runs in a node's directory.
    pub fn new(dir: &Path) -> LogShipper {
        LogShipper { dir: dir.to_owned(), runs: BTreeMap::new(), due_ms: BTreeMap::new() }
    }

    /// Returns the jobs whose next segment is due, or that have a run that ended.
    pub fn due_jobs(&mut self, now_ms: u64) -> Vec<String> {
        let mut runs = std::mem::take(&mut self.runs);
        let mut due_ms = BTreeMap::new();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let run = entry.file_name().to_string_lossy().into_owned();
            let Some((job, _)) = parse_run(&run) else { continue };
            let progress = runs.remove(&run).unwrap_or_else(|| {
                let stored = fs::read(entry.path().join(PROGRESS_FILE)).unwrap_or_default();
                let offsets = serde_json::from_slice(&stored).unwrap_or_default();
                Progress { offsets, is_complete: false }
            });
            if !progress.is_complete {
                let planned = self.due_ms.get(job).copied().unwrap_or(now_ms);
                let due = due_ms.entry(job.to_owned()).or_insert(planned);
                if has_ended(&entry.path()) {
                    *due = now_ms;
                }
            }
            self.runs.insert(run, progress);
        }
        self.due_ms = due_ms;
        self.due_ms.iter().filter(|(_, due)| **due <= now_ms).map(|(job, _)| job.clone()).collect()
    }

    /// Builds a job's next segment. Runs that have ended come first, since their output may soon be
    /// removed.
    pub fn prepare(&self, job: &str) -> io::Result<Shipment> {
        let belongs_to_job = |run: &str| parse_run(run).is_some_and(|(run_job, _)| run_job == job);
        let open_runs =
            self.runs.iter().filter(|(run, progress)| !progress.is_complete && belongs_to_job(run));
        let mut open_runs: Vec<_> =
            open_runs.map(|(run, cursor)| (has_ended(&self.dir.join(run)), run, *cursor)).collect();
        open_runs.sort_by_key(|(is_final, _, cursor)| {
            (!*is_final, cursor.offsets[0] + cursor.offsets[1])
        });
        let mut text = Vec::<u8>::new();
        let mut progress = Vec::new();
        for (is_final, run, mut cursor) in open_runs {
            let dir = self.dir.join(run);
            let mut is_read = true;
            for (stream, offset) in OutputStream::BOTH.into_iter().zip(&mut cursor.offsets) {
                // The directory may have been removed meanwhile.
                while text.len() < TEXT_BYTES_MAX
                    && let Ok(chunk) = Chunk::read(&dir, stream, *offset, 0, is_final)
                        .inspect_err(|e| is_read &= e.kind() == io::ErrorKind::NotFound)
                    && !chunk.is_empty()
                {
                    *offset = chunk.end();
                    chunk.for_each_line(&dir, stream, |line| {
                        if text.len() >= TEXT_BYTES_MAX {
                            *offset = line.offset.min(*offset);
                            return;
                        }
                        // Serializing a line into a `Vec` cannot fail.
                        let _ = serde_json::to_writer(&mut text, &line);
                        text.push(b'\n');
                    });
                }
            }
            // A directory without output may belong to a run whose shim is about to start.
            let is_old = dir.metadata().and_then(|dir| dir.modified()).is_ok_and(|modified| {
                modified.elapsed().is_ok_and(|age| age.as_millis() > u128::from(INTERVAL_MS))
            });
            let is_settled = cursor.offsets != [0, 0] || is_old;
            cursor.is_complete = is_final && is_read && is_settled && text.len() < TEXT_BYTES_MAX;
            progress.push((run.clone(), cursor));
        }
        let mut bytes = Vec::new();
        if !text.is_empty() {
            let mut encoder = GzEncoder::new(bytes, Compression::fast());
            encoder.write_all(&text)?;
            bytes = encoder.finish()?;
        }
        let is_full = text.len() >= TEXT_BYTES_MAX;
        Ok(Shipment { job: job.into(), bytes, progress, is_full })
    }

    /// Records that a segment is stored.
    pub fn commit(&mut self, shipment: Shipment, now_ms: u64) {
        for (run, progress) in shipment.progress {
            let file = self.dir.join(&run).join(PROGRESS_FILE);
            let before = self.runs.insert(run, progress).unwrap_or_default();
            if before.offsets != progress.offsets {
                // Without the file, a restart archives the same lines again.
                let _ = fs::write(file, format!("{:?}", progress.offsets));
            }
        }
        if !shipment.is_full {
            self.due_ms.insert(shipment.job, now_ms + INTERVAL_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SOCKET;
    use crate::files::OutputWriter;
    use crate::read_segment;

    fn ship(shipper: &mut LogShipper, now_ms: u64) -> Vec<String> {
        let mut texts = Vec::new();
        for job in shipper.due_jobs(now_ms) {
            let shipment = shipper.prepare(&job).unwrap();
            if !shipment.bytes.is_empty() {
                read_segment(&shipment.bytes, |line| texts.push(line.text)).unwrap();
            }
            shipper.commit(shipment, now_ms);
        }
        texts
    }

    #[test]
    fn lines_are_shipped_once_and_final_lines_immediately() {
        let node = tempfile::tempdir().unwrap();
        let dir = node.path().join("web.0.7");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join(SOCKET), "").unwrap();
        let mut writer = OutputWriter::new(&dir, OutputStream::Stderr);
        writer.write(b"one\ntw", 1).unwrap();
        let mut shipper = LogShipper::new(node.path());
        assert_eq!(ship(&mut shipper, 0), ["one"]);
        writer.write(b"o\nthree", 2).unwrap();
        assert!(ship(&mut shipper, INTERVAL_MS - 1).is_empty());
        assert_eq!(ship(&mut shipper, INTERVAL_MS), ["two"]);
        fs::remove_file(dir.join(SOCKET)).unwrap();
        assert_eq!(ship(&mut shipper, INTERVAL_MS + 1), ["three"]);
        assert!(shipper.due_jobs(u64::MAX).is_empty());
        assert!(ship(&mut LogShipper::new(node.path()), 0).is_empty(), "after a restart");
    }

    #[test]
    fn backlog_is_shipped_in_bounded_segments() {
        let node = tempfile::tempdir().unwrap();
        let dir = node.path().join("web.0.7");
        fs::create_dir(&dir).unwrap();
        let lines: Vec<String> = (0..3_000).map(|n| format!("{n:01000}")).collect();
        let mut writer = OutputWriter::new(&dir, OutputStream::Stdout);
        writer.write(lines.join("\n").as_bytes(), 1).unwrap();
        let mut shipper = LogShipper::new(node.path());
        let first = ship(&mut shipper, 0);
        let second = ship(&mut shipper, 0);
        assert!(!second.is_empty() && [first, second].concat() == lines);
    }

    #[test]
    fn run_is_not_complete_while_a_stream_cannot_be_read() {
        let node = tempfile::tempdir().unwrap();
        let dir = node.path().join("web.0.7");
        let stderr = dir.join(format!("stderr.{:020}", 0));
        fs::create_dir_all(&stderr).unwrap();
        OutputWriter::new(&dir, OutputStream::Stdout).write(b"out\n", 1).unwrap();
        let mut shipper = LogShipper::new(node.path());
        assert_eq!(ship(&mut shipper, 0), ["out"]);
        fs::remove_dir(&stderr).unwrap();
        fs::write(&stderr, "error\n").unwrap();
        assert_eq!(ship(&mut shipper, 1), ["error"]);
    }
}
