//! Turns the new output of a machine's runs into batches of events.
//!
//! **Invariants**
//! - A run's progress advances only when its batch is committed.
//! - Output that was removed before it was read becomes a notice of a gap.
//! - The runs take turns, so a flood delays its neighbours by at most one batch.

use crate::files::{WriteTimes, may_be_running, newest_file, remove_old_files};
use crate::lines::Chunk;
use crate::progress::{self, Offsets};
use crate::{FINAL_REPORT, WORK_DIR};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use synod_events::{Batch, Block, Dropped, Kind, Labels, Row, label, nanos};
use synod_jobs_logs::{OutputStream, parse_run, service_of};

/// The file in a run's directory that says whose run it is.
const LABELS_FILE: &str = "labels";
/// The output that one stream adds to a batch, and the size at which a batch is closed.
const STREAM_BYTES: usize = 1 << 20;
const BATCH_BYTES: usize = 8 << 20;
/// The lines that one stream adds to a batch. An empty line takes far more than its byte.
const STREAM_LINES_MAX: usize = 64 << 10;
/// How long a run that has ended is still watched. A directory that was just created looks the same.
const COMPLETE_AFTER: Duration = Duration::from_secs(30);

/// Returns the labels that all events of a job have.
pub fn job_labels(job: &str, application: &str) -> Labels {
    let labels =
        [(label::APPLICATION, application), (label::SERVICE, service_of(job)), (label::JOB, job)];
    labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Records the labels of a run's events. Call it before the run writes any output.
pub fn write_labels(dir: &Path, labels: &Labels) -> io::Result<()> {
    // A container's telemetry may read them at this moment.
    let draft = dir.join(LABELS_FILE).with_extension("new");
    fs::write(&draft, serde_json::to_vec(labels)?)?;
    fs::rename(draft, dir.join(LABELS_FILE))
}

/// Returns the labels of the run `name` in `dir`. If it has recorded none, the node that gets its
/// events looks up their owner.
///
/// A damaged file is reported and set aside, with the same result. An error would hold back all of
/// the run's events for good.
pub fn read_labels(dir: &Path, name: &str, node: &str) -> io::Result<Labels> {
    let path = dir.join(LABELS_FILE);
    let mut labels: Labels = match fs::read(&path).map(|json| serde_json::from_slice(&json)) {
        Ok(Ok(labels)) => labels,
        Ok(Err(error)) => {
            tracing::warn!(task = name, %error, "the labels of a run are damaged, so its events have no release");
            fs::rename(&path, path.with_extension("damaged"))?;
            Labels::new()
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Labels::new(),
        Err(e) => return Err(e),
    };

    let task = parse_run(name).map_or(0, |(_, task)| task);
    labels.insert(label::RUN.into(), name.into());
    labels.insert(label::NODE.into(), node.into());
    labels.insert(label::INSTANCE.into(), format!("{task}@{node}"));
    Ok(labels)
}

/// Tells cheaply that a directory and some of its files have not changed.
#[derive(Default)]
struct Watch {
    files: Vec<PathBuf>,
    stamp: Option<(SystemTime, u64)>,
    /// Whether the stamp was the same in the last two rounds. A time alone is too coarse to show a
    /// change just after the first.
    is_settled: bool,
}

impl Watch {
    fn is_older_than(&self, age: Duration) -> bool {
        self.stamp.is_some_and(|(modified, _)| modified.elapsed().is_ok_and(|since| since > age))
    }

    fn may_have_changed(&mut self, dir: &Path) -> bool {
        let lengths = self.files.iter().map(|file| Some(file.metadata().ok()?.len()));
        let stamp = dir.metadata().and_then(|dir| dir.modified()).ok().zip(lengths.sum());

        let is_same = stamp.is_some() && std::mem::replace(&mut self.stamp, stamp) == stamp;
        !(std::mem::replace(&mut self.is_settled, is_same) && is_same)
    }
}

struct Run {
    dir: PathBuf,
    offsets: Offsets,
    /// The time of the last line that was shipped of each stream, or 0.
    shipped_ms: [u64; 2],
    /// Read with its first output.
    labels: Option<Labels>,
    watch: Watch,
    /// The number of the last batch that it has added to.
    turn: u64,
    /// Whether it had ended when it last had nothing new.
    has_ended: bool,
    is_complete: bool,
}

/// A batch that is ready to be sent.
#[derive(Default)]
pub struct Shipment {
    pub batch: Batch,
    /// Whether more output is waiting.
    pub has_backlog: bool,
    /// Each run's offsets and times after this batch.
    progress: Vec<(String, Offsets, [u64; 2])>,
}

/// Follows the runs in a machine's directory. Its methods read files.
pub struct Tailer {
    dir: PathBuf,
    node: String,
    watch: Watch,
    runs: BTreeMap<String, Run>,
    turn: u64,
}

impl Tailer {
    pub fn new(dir: &Path, node: &str) -> Tailer {
        let watch = Watch::default();
        Tailer { dir: dir.to_owned(), node: node.to_owned(), watch, runs: BTreeMap::new(), turn: 0 }
    }

    fn find_runs(&mut self) -> io::Result<()> {
        let mut runs = BTreeMap::new();
        for entry in fs::read_dir(&self.dir)?.collect::<io::Result<Vec<_>>>()? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if parse_run(&name).is_none() {
                continue;
            }

            // One whose progress cannot be read is tried again in the next round.
            let known = self.runs.remove(&name).map(Ok).unwrap_or_else(|| Run::open(entry.path()));
            match known {
                Ok(run) => drop(runs.insert(name, run)),
                Err(_) => self.watch.is_settled = false,
            }
        }
        self.runs = runs;
        Ok(())
    }

    /// Builds the next batch, which is empty if nothing is new.
    pub fn prepare(&mut self) -> io::Result<Shipment> {
        if self.watch.may_have_changed(&self.dir) {
            self.find_runs().inspect_err(|_| self.watch.is_settled = false)?;
        }

        let mut open = Vec::from_iter(self.runs.iter_mut().filter(|(_, run)| !run.is_complete));
        open.sort_by_key(|(_, run)| run.turn);
        self.turn += 1;

        let mut shipment = Shipment::default();
        for (name, run) in open {
            if shipment.batch.blocks.iter().map(Block::bytes).sum::<usize>() >= BATCH_BYTES {
                shipment.has_backlog = true;
                break;
            }
            if !run.watch.may_have_changed(&run.dir) {
                run.is_complete = run.has_ended && run.watch.is_older_than(COMPLETE_AFTER);
                continue;
            }

            // Its directory may have been removed meanwhile. It must not hold up the others.
            match run.read(name, &self.node, &mut shipment) {
                Ok(false) => continue,
                Ok(true) => run.turn = self.turn,
                Err(_) => {}
            }
            run.watch = Watch { files: std::mem::take(&mut run.watch.files), ..Watch::default() };
        }
        Ok(shipment)
    }

    /// Records that the store has a batch.
    pub fn commit(&mut self, shipment: Shipment) -> io::Result<()> {
        let mut result = Ok(());
        for (name, offsets, shipped_ms) in shipment.progress {
            let Some(run) = self.runs.get_mut(&name) else { continue };
            run.offsets = offsets;
            run.shipped_ms = shipped_ms;

            let trim = |stream| remove_old_files(&run.dir, stream);
            let recorded = progress::write(&run.dir, offsets);
            result = result
                .and(recorded.and_then(|()| OutputStream::BOTH.into_iter().try_for_each(trim)));
        }
        result
    }
}

impl Run {
    fn open(dir: PathBuf) -> io::Result<Run> {
        Ok(Run {
            offsets: progress::read(&dir)?,
            dir,
            shipped_ms: [0; 2],
            labels: None,
            watch: Watch::default(),
            turn: 0,
            has_ended: false,
            is_complete: false,
        })
    }

    /// Adds its new lines to a shipment, and returns whether there were any.
    fn read(&mut self, name: &str, node: &str, shipment: &mut Shipment) -> io::Result<bool> {
        // A run has its working directory while its image is prepared, before it has a shim.
        let has_shim = may_be_running(&self.dir);
        let has_ended = !has_shim && !self.dir.join(WORK_DIR).exists();
        let is_final = !has_shim || self.dir.join(FINAL_REPORT).exists();

        let mut offsets = self.offsets;
        let mut shipped_ms = self.shipped_ms;
        let mut blocks = Vec::new();
        self.watch.files.clear();

        for stream in OutputStream::BOTH {
            self.watch.files.extend(newest_file(&self.dir, stream)?);

            let index = stream as usize;
            let chunk = Chunk::read(&self.dir, stream, offsets[index], STREAM_BYTES, is_final)?;
            if chunk.is_empty() {
                continue;
            }

            let mut labels = self.labels(name, node)?.clone();
            labels.insert(label::STREAM.into(), stream.name().into());
            let (block, end) = self.lines_of(&chunk, stream, labels.clone(), stream.source(name));

            if chunk.start() > offsets[index] {
                let dropped = Dropped {
                    missing: Kind::Log,
                    from_ms: shipped_ms[index],
                    until_ms: synod_events::millis(block.row(0).time_ns),
                    amount: chunk.start() - offsets[index],
                };
                blocks.push(dropped.to_block(
                    labels,
                    &format!("{}/gaps", block.source),
                    offsets[index],
                ));
            }

            shipment.has_backlog |=
                end < chunk.end() || end - chunk.start() >= STREAM_BYTES as u64 / 2;
            shipped_ms[index] = synod_events::millis(block.row(block.len() - 1).time_ns);
            offsets[index] = end;
            blocks.push(block);
        }

        if blocks.is_empty() {
            self.has_ended = has_ended;
            return Ok(false);
        }
        shipment.batch.blocks.extend(blocks);
        shipment.progress.push((name.to_owned(), offsets, shipped_ms));
        Ok(true)
    }

    /// Returns a chunk's first lines, and the offset after them.
    fn lines_of(
        &self,
        chunk: &Chunk,
        stream: OutputStream,
        labels: Labels,
        source: String,
    ) -> (Block, u64) {
        let mut block = Block::new(Kind::Log, labels);
        block.source = source;

        let mut times = WriteTimes::new(&self.dir, stream);
        let mut lines = chunk.lines();
        for (position, bytes) in lines.by_ref().take(STREAM_LINES_MAX) {
            let time_ns = nanos(times.timestamp_at(position));
            block.push_written(Row { time_ns, position, ..Row::default() }, bytes);
        }
        (block, lines.next().map_or(chunk.end(), |(offset, _)| offset))
    }

    fn labels(&mut self, name: &str, node: &str) -> io::Result<&Labels> {
        let labels = self.labels.take().map_or_else(|| read_labels(&self.dir, name, node), Ok)?;
        Ok(self.labels.insert(labels))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OutputWriter;
    use crate::{SOCKET, is_shipped};

    fn start(root: &Path, run: &str, file_bytes: u64) -> OutputWriter {
        let dir = root.join(run);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join(SOCKET), "").unwrap();
        write_labels(&dir, &[(label::APPLICATION.into(), "shop".into())].into()).unwrap();
        OutputWriter::with_file_size(&dir, OutputStream::Stdout, file_bytes)
    }

    #[test]
    fn damaged_labels_are_set_aside_and_name_no_owner() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(LABELS_FILE), r#"{"application":"sh"#).unwrap();

        let labels = read_labels(dir.path(), "web.0.5", "w1").unwrap();
        assert_eq!(Vec::from_iter(labels.values()), ["0@w1", "w1", "web.0.5"]);
        assert!(dir.path().join("labels.damaged").exists());
    }

    /// Ships until nothing is left.
    fn drain(tailer: &mut Tailer) -> Vec<Block> {
        let mut blocks = Vec::new();
        loop {
            let shipment = tailer.prepare().unwrap();
            if shipment.batch.blocks.is_empty() {
                return blocks;
            }
            blocks.extend(shipment.batch.blocks.clone());
            tailer.commit(shipment).unwrap();
        }
    }

    fn lines(blocks: &[Block]) -> Vec<&str> {
        blocks.iter().flat_map(Block::rows).map(|row| row.line).collect()
    }

    #[test]
    fn each_line_is_shipped_once_when_it_is_whole() {
        let root = tempfile::tempdir().unwrap();
        let mut writer = start(root.path(), "web.2.9", 8);
        let mut tailer = Tailer::new(root.path(), "n1");

        writer.write(b"first line\nsec", 5).unwrap();
        assert_eq!(lines(&tailer.prepare().unwrap().batch.blocks), ["first line"]);
        let blocks = drain(&mut tailer);
        assert_eq!(lines(&blocks), ["first line"], "a batch that was not committed is repeated");
        assert_eq!(blocks[0].labels[label::INSTANCE], "2@n1");
        assert_eq!(blocks[0].labels[label::APPLICATION], "shop");

        (0..5).for_each(|_| assert!(drain(&mut tailer).is_empty()));
        writer.write(b"ond\nunfinished", 50).unwrap();
        assert_eq!(lines(&drain(&mut tailer)), ["second"]);
        assert!(!is_shipped(&root.path().join("web.2.9")).unwrap());

        fs::remove_file(root.path().join("web.2.9").join(SOCKET)).unwrap();
        assert_eq!(lines(&drain(&mut Tailer::new(root.path(), "n1"))), ["unfinished"]);
        assert!(is_shipped(&root.path().join("web.2.9")).unwrap());
    }

    #[test]
    fn a_burst_waits_and_a_flood_leaves_a_notice() {
        let root = tempfile::tempdir().unwrap();
        let mut writer = start(root.path(), "web.0.9", 10);
        let mut tailer = Tailer::new(root.path(), "n1");
        let mut write = |count| (0..count).for_each(|_| writer.write(b"123456789\n", 7).unwrap());

        write(60);
        assert_eq!(lines(&drain(&mut tailer)).len(), 60);
        let files = fs::read_dir(root.path().join("web.0.9")).unwrap().count();
        assert!(files <= 11, "{files} files remain after their lines were shipped");

        write(100);
        let blocks = drain(&mut tailer);
        let dropped: Dropped = serde_json::from_str(blocks[0].row(0).fields).unwrap();
        assert_eq!((dropped.amount, lines(&blocks[1..]).len()), (360, 64));
    }

    #[test]
    fn a_long_line_is_split_between_characters() {
        let root = tempfile::tempdir().unwrap();
        let mut writer = start(root.path(), "web.0.9", 4 << 20);
        let long = "余".repeat(500_000);
        writer.write(format!("{}\n{long}\n", "x".repeat(100_000)).as_bytes(), 1).unwrap();

        let blocks = drain(&mut Tailer::new(root.path(), "n1"));
        let lines = lines(&blocks);
        assert_eq!((lines.len(), lines[0].len()), (3, 100_000));
        assert!(lines[1..].concat() == long);
    }
}
