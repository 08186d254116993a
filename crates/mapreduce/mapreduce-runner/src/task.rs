//! Runs one task attempt, from reading its input to storing its output.

use crate::fs_util::with_path;
use crate::input::{self, count_lines};
use crate::merge::{MergeError, merge};
use crate::program::{CancelHandle, FeedError, Program, interrupted, retryable};
use crate::shared_store::{SharedStore, list_files, symlink_all};
use crate::sink::{CombineFn, CombinerInput, MapOutputSink, PartWriter, StdoutSink};
use crate::stdin::{RetryHints, StdinWriter};
use crate::work_dir::WorkDir;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_mapreduce::{
    Attempt, Counters, FailureCause, FileRange, HotKey, KeyValueConverter, OutputUpload, Phase,
    Plan, TaskFailure, TaskId, TaskOutputs, TaskReport, task_environment,
};
use synod_s3_client::{S3Client, S3Url};

/// A program's default `PATH`, used if this process has none.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// Sorting may use 1/`SORT_MEMORY_DIVISOR` of a task's memory. The rest is for its programs.
const SORT_MEMORY_DIVISOR: u64 = 4;
/// The chunk size for a reducer's input.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum bytes of a key that are reported.
const MAX_REPORTED_KEY_BYTES: usize = 100;
/// The output subdirectory for skipped lines.
const SKIPPED_DIR: &str = "_skipped";

/// The context in which attempts run.
pub struct TaskContext<'a> {
    /// The job's plan.
    pub plan: &'a Plan,
    /// The storage shared by the job's machines.
    pub shared: &'a SharedStore,
    /// The S3 client for data in buckets.
    pub s3: Option<&'a S3Client>,
    /// Returns the names of the map outputs, for reducers.
    pub map_outputs: &'a (dyn Fn() -> Vec<String> + Sync),
    /// Distinguishes duplicate runs of one attempt, for example by fencing token.
    pub suffix: String,
    /// Cancels the attempts.
    pub cancel: &'a CancelHandle,
    /// Receives the programs' log lines.
    pub log: &'a (dyn Fn(TaskId, &[u8]) + Sync),
    /// Called with the number of input bytes read.
    pub on_read: &'a (dyn Fn(TaskId, u64) + Sync),
}

/// The stream to show when replaying a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplayStream {
    /// The program's input.
    Input,
    /// The program's output.
    Output,
}

impl TaskContext<'_> {
    /// Runs an attempt. On success, its output has been stored.
    pub fn run(&self, attempt: &Attempt) -> Result<TaskReport, TaskFailure> {
        self.with_attempt(attempt, |work| {
            let mut report = match attempt.task.kind {
                Phase::Map => work.map()?,
                Phase::Reduce => work.reduce()?,
            };
            report.outputs = work.stage_output()?;
            report.read = work.stats.read.load(Ordering::Relaxed);
            report.counters = work.counters.take();
            let times = &mut report.times;
            times.total_ms = work.stats.started.elapsed().as_millis() as u64;
            times.input_ms = work.stats.input_us.load(Ordering::Relaxed) / 1_000;
            times.output_ms = work.stats.output_us.load(Ordering::Relaxed) / 1_000;
            times.hot_key =
                work.stats.hot_key.lock().unwrap_or_else(PoisonError::into_inner).take();
            Ok(report)
        })
    }

    /// Replays an attempt for inspection, without storing any output.
    pub fn replay(
        &self,
        attempt: &Attempt,
        stream: ReplayStream,
        sink: StdoutSink,
    ) -> Result<(), TaskFailure> {
        self.with_attempt(attempt, |work| match stream {
            ReplayStream::Output => work.process(sink),
            ReplayStream::Input => {
                ignore_closed(work.feed(&mut |bytes| sink(bytes).map_err(FeedError::Failed)))
            }
        })
    }

    fn with_attempt<T>(
        &self,
        attempt: &Attempt,
        action: impl FnOnce(&RunningAttempt) -> Result<T, FailureCause>,
    ) -> Result<T, TaskFailure> {
        let job_dir = WorkDir::for_plan(self.plan);
        let attempt_dir = job_dir.attempt_dir(attempt, &self.suffix);
        let stats = AttemptStats::new();
        let counters = RefCell::default();
        let work =
            RunningAttempt { context: self, attempt, job_dir, dir: &attempt_dir, stats, counters };
        let result = work.prepare().and_then(|()| action(&work));
        // Best effort: every attempt has its own directory.
        let _ = fs::remove_dir_all(&attempt_dir);
        result.map_err(|cause| {
            let cause = if self.cancel.is_cancelled() { interrupted() } else { cause };
            TaskFailure { task: attempt.task, attempt: attempt.number, cause }
        })
    }
}

/// An attempt's progress and timings.
struct AttemptStats {
    started: Instant,
    /// Bytes read.
    read: AtomicU64,
    /// Time spent producing input, and sorting and writing output.
    input_us: AtomicU64,
    output_us: AtomicU64,
    /// A reducer's most frequent key, if one stands out.
    hot_key: Mutex<Option<HotKey>>,
}

impl AttemptStats {
    fn new() -> AttemptStats {
        let [read, input_us, output_us] = [0, 0, 0].map(AtomicU64::new);
        AttemptStats {
            started: Instant::now(),
            read,
            input_us,
            output_us,
            hot_key: Mutex::default(),
        }
    }
}

fn add_duration(sum: &AtomicU64, time: Duration) {
    sum.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
}

struct RunningAttempt<'a> {
    context: &'a TaskContext<'a>,
    attempt: &'a Attempt,
    job_dir: WorkDir,
    dir: &'a Path,
    stats: AttemptStats,
    counters: RefCell<Counters>,
}

/// Treats a consumer that stops reading early as success.
fn ignore_closed(result: Result<(), FeedError>) -> Result<(), FailureCause> {
    match result {
        Err(FeedError::Failed(cause)) => Err(cause),
        Ok(()) | Err(FeedError::Closed) => Ok(()),
    }
}

fn write_error(e: io::Error) -> FailureCause {
    retryable("writing", &e)
}

/// An attempt's input, as passed to the feeding thread.
struct AttemptInput<'a> {
    context: &'a TaskContext<'a>,
    attempt: &'a Attempt,
    dir: &'a Path,
    stats: &'a AttemptStats,
    /// A map's input.
    pieces: &'a [FileRange],
}

impl AttemptInput<'_> {
    /// Streams a split's lines, or a reducer's merged input, to `sink`.
    fn stream_to(
        &self,
        sink: &mut dyn FnMut(&[u8]) -> Result<(), FeedError>,
    ) -> Result<(), FeedError> {
        let started = Instant::now();
        let mut taken = Duration::ZERO;
        let result = self.produce(&mut |bytes| {
            if self.context.cancel.is_cancelled() {
                return Err(FeedError::Failed(interrupted()));
            }
            let started = Instant::now();
            let sink_result = sink(bytes);
            taken += started.elapsed();
            sink_result
        });
        add_duration(&self.stats.input_us, started.elapsed().saturating_sub(taken));
        result
    }

    fn produce(
        &self,
        sink: &mut dyn FnMut(&[u8]) -> Result<(), FeedError>,
    ) -> Result<(), FeedError> {
        let plan = self.context.plan;
        let task = self.attempt.task;
        let on_read = |bytes: u64| {
            self.stats.read.fetch_add(bytes, Ordering::Relaxed);
            (self.context.on_read)(task, bytes);
        };
        if task.kind == Phase::Map {
            let Some(separator) = plan.job.input_separator else {
                return input::read(self.pieces, plan.job.offsets, self.context.s3, &on_read, sink);
            };
            let mut pairs = KeyValueConverter::new(separator);
            let sink = &mut |lines: &[u8]| pairs.feed(lines, sink);
            return input::read(self.pieces, false, self.context.s3, &on_read, sink);
        }
        let maps = self.dir.join("maps");
        let groups = self.dir.join("groups");
        let created =
            fs::create_dir(&maps).and_then(|()| fs::create_dir(&groups)).map_err(with_path(&maps));
        created.map_err(|e| FeedError::Failed(write_error(e)))?;
        let part = (plan.job.reduces, task.number);
        let sorted =
            self.context.shared.fetch_partitions(&(self.context.map_outputs)(), part, &maps);
        let merged = sorted.and_then(|sorted| merge(&sorted, &groups));
        let mut merged = merged.map_err(merge_failure)?;
        let mut piece = Vec::with_capacity(2 * CHUNK_BYTES);
        let mut keys = HotKeySampler::default();
        loop {
            let line = merged.next_line().map_err(merge_failure)?;
            if let Some(line) = line {
                piece.extend_from_slice(line.text());
            }
            let is_eof = line.is_none();
            if is_eof || piece.len() >= CHUNK_BYTES {
                if let Some(line) = line {
                    keys.sample(line.text(), piece.len() as u64);
                }
                on_read(piece.len() as u64);
                sink(&piece)?;
                piece.clear();
            }
            if is_eof {
                let mut hot = self.stats.hot_key.lock().unwrap_or_else(PoisonError::into_inner);
                *hot = keys.into_hottest();
                return Ok(());
            }
        }
    }
}

/// Detects a hot key by sampling one line per chunk. The input is sorted, so a hot key appears in
/// consecutive samples.
#[derive(Default)]
struct HotKeySampler {
    key: Vec<u8>,
    bytes: u64,
    hottest: Option<HotKey>,
}

impl HotKeySampler {
    fn sample(&mut self, line: &[u8], chunk_bytes: u64) {
        let key =
            &line[..memchr::memchr(b'\t', line).unwrap_or(line.len()).min(MAX_REPORTED_KEY_BYTES)];
        if key == self.key {
            self.bytes += chunk_bytes;
            return;
        }
        self.finish_key();
        self.key.clear();
        self.key.extend_from_slice(key);
    }

    /// Finishes the current key.
    fn finish_key(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > self.hottest.as_ref().map_or(0, |max| max.bytes) {
            let key = String::from_utf8_lossy(&self.key).into_owned();
            self.hottest = Some(HotKey { key, bytes });
        }
    }

    fn into_hottest(mut self) -> Option<HotKey> {
        self.finish_key();
        self.hottest
    }
}

impl RunningAttempt<'_> {
    /// Returns the programs' working directory.
    fn program_dir(&self) -> PathBuf {
        self.dir.join("work")
    }

    /// Returns the attempt's output directory, where programs may add side files.
    fn output_dir(&self) -> PathBuf {
        self.dir.join("output")
    }

    fn part_path(&self) -> PathBuf {
        self.output_dir().join(format!("part-{:05}", self.attempt.task.number))
    }

    /// Creates the attempt's directories and links the job's files into them.
    fn prepare(&self) -> Result<(), FailureCause> {
        let create_dirs = || {
            fs::create_dir_all(self.program_dir())?;
            fs::create_dir_all(self.output_dir())?;
            symlink_all(&self.job_dir.files_dir(), &self.program_dir())
        };
        create_dirs().map_err(|e| retryable(&format!("preparing {}", self.dir.display()), &e))
    }

    /// Returns a map's input, or nothing for a reducer.
    fn pieces(&self) -> &[FileRange] {
        let task = self.attempt.task;
        let split = self.context.plan.splits.get(task.number as usize);
        split.filter(|_| task.kind == Phase::Map).map_or(&[], |split| &split.0)
    }

    fn environment(&self, pieces: &[FileRange]) -> BTreeMap<String, String> {
        let path = std::env::var("PATH").unwrap_or_else(|_| DEFAULT_PATH.into());
        let home_dir = self.program_dir().display().to_string();
        let output = self.output_dir().display().to_string();
        let mut variables = BTreeMap::from([
            ("PATH".to_owned(), path),
            ("HOME".to_owned(), home_dir.clone()),
            ("TMPDIR".to_owned(), home_dir),
            ("mapreduce_task_output_dir".to_owned(), output.clone()),
            ("mapred_work_output_dir".to_owned(), output),
        ]);
        // With several files, leave the input file variables unset: any one name would be wrong for
        // the others.
        let piece = if let [piece] = pieces { Some(piece) } else { None };
        variables.extend(task_environment(self.context.plan, self.attempt, piece));
        variables
    }

    /// Runs a program and accumulates its counters.
    fn run(
        &self,
        (role, args): (&'static str, &[String]),
        pieces: &[FileRange],
        retry: &RetryHints,
        feed: impl FnOnce(&mut StdinWriter) -> Result<(), FeedError> + Send,
        sink: StdoutSink,
    ) -> Result<(), FailureCause> {
        let env = self.environment(pieces);
        let work_dir = self.program_dir();
        let idle_timeout = Some(Duration::from_secs(self.context.plan.job.idle_timeout_s))
            .filter(|q| !q.is_zero());
        let program = Program { role, args, env: &env, dir: &work_dir, idle_timeout, retry };
        let log = |line: &[u8]| (self.context.log)(self.attempt.task, line);
        let stderr_output = program.run(self.context.cancel, &log, feed, sink)?;
        let task_counters = self.counters.take();
        let mut sum = TaskReport { counters: task_counters, ..TaskReport::default() };
        sum.add(&TaskReport { counters: stderr_output.counters, ..TaskReport::default() });
        self.counters.replace(sum.counters);
        Ok(())
    }

    fn feed(&self, sink: &mut dyn FnMut(&[u8]) -> Result<(), FeedError>) -> Result<(), FeedError> {
        self.source(self.pieces()).stream_to(sink)
    }

    fn source<'a>(&'a self, pieces: &'a [FileRange]) -> AttemptInput<'a> {
        let RunningAttempt { context, attempt, dir, stats, .. } = self;
        AttemptInput { context, attempt, dir, stats, pieces }
    }

    /// Pipes the task's input through its program into `sink`.
    fn process(&self, sink: StdoutSink) -> Result<(), FailureCause> {
        let job = &self.context.plan.job;
        let sink = &mut |bytes: &[u8]| {
            let started = Instant::now();
            let result = sink(bytes);
            add_duration(&self.stats.output_us, started.elapsed());
            result
        };
        let program = match self.attempt.task.kind {
            Phase::Map => ("mapper", &job.mapper[..]),
            Phase::Reduce => ("reducer", &job.reducer[..]),
        };
        if program.1.is_empty() {
            return ignore_closed(self.feed(&mut |bytes| sink(bytes).map_err(FeedError::Failed)));
        }
        let skipped_path = self.output_dir().join(SKIPPED_DIR).join(self.attempt.task.to_string());
        let retry = RetryHints {
            failed_at: self.attempt.failed_at,
            skip: self.attempt.skip.clone(),
            skipped_path,
        };
        match self.pieces() {
            several @ [_, _, ..] if self.context.plan.per_file => {
                self.run_per_file(program, several, &retry, sink)
            }
            pieces => self.run_once(program, pieces, &retry, sink),
        }
    }

    fn run_once(
        &self,
        program: (&'static str, &[String]),
        pieces: &[FileRange],
        retry: &RetryHints,
        sink: StdoutSink,
    ) -> Result<(), FailureCause> {
        let source = self.source(pieces);
        let feed = move |pipe: &mut StdinWriter| source.stream_to(&mut |bytes| pipe.write(bytes));
        self.run(program, pieces, retry, feed, sink)
    }

    /// Runs the program once per file. A failure's offset and line number are relative to the whole
    /// split.
    fn run_per_file(
        &self,
        program: (&'static str, &[String]),
        pieces: &[FileRange],
        retry: &RetryHints,
        sink: StdoutSink,
    ) -> Result<(), FailureCause> {
        let mut bytes = 0;
        let mut lines = 0;
        for piece in pieces {
            let ranges = std::slice::from_ref(piece);
            let mut last = b'\n';
            let result =
                self.run_once(program, ranges, &retry.rebase(bytes, lines), &mut |printed| {
                    last = printed.last().copied().unwrap_or(last);
                    sink(printed)
                });
            if let Err(FailureCause::Program(mut broken)) = result {
                broken.bytes_fed += bytes;
                broken.record.iter_mut().for_each(|record| record.line += lines);
                return Err(FailureCause::Program(broken));
            }
            result?;
            // Start the next program's output on a new line.
            if last != b'\n' {
                sink(b"\n")?;
            }
            bytes += piece.end - piece.start;
            // Line numbers are needed only on a retry.
            if retry.failed_at.is_some() || !retry.skip.is_empty() {
                lines += count_lines(piece, self.context.s3).unwrap_or(0);
            }
        }
        Ok(())
    }

    fn map(&self) -> Result<TaskReport, FailureCause> {
        let job = &self.context.plan.job;
        if job.reduces == 0 {
            let mut part =
                PartWriter::create(&self.part_path(), Some(&job.keys)).map_err(write_error)?;
            self.process(&mut |bytes| part.feed(bytes).map_err(write_error))?;
            return part.finish().map_err(write_error);
        }
        let combine = |waiting: CombinerInput, sink: StdoutSink| {
            let feed = |pipe: &mut StdinWriter| {
                let mut write_result = Ok(());
                waiting(&mut |bytes| {
                    write_result = pipe.write(bytes);
                    write_result.is_ok()
                });
                write_result
            };
            let combiner = ("combiner", &job.combiner[..]);
            self.run(combiner, self.pieces(), &RetryHints::default(), feed, sink)
        };
        let combine = (!job.combiner.is_empty()).then_some(&combine as CombineFn);
        let path = self.dir.join("sorted");
        let mut sorted = MapOutputSink::new(&path, job, job.memory / SORT_MEMORY_DIVISOR, combine)?;
        self.process(&mut |bytes| sorted.feed(bytes))?;
        let report = sorted.finish()?;
        self.context.shared.store_map_output(&self.name(), &path).map_err(write_error)?;
        Ok(report)
    }

    fn reduce(&self) -> Result<TaskReport, FailureCause> {
        let mut part = PartWriter::create(&self.part_path(), None).map_err(write_error)?;
        let is_identity = self.context.plan.job.reducer.is_empty();
        self.process(&mut |bytes| {
            if is_identity { part.write_formatted(bytes) } else { part.feed(bytes) }
                .map_err(write_error)
        })?;
        let report = part.finish().map_err(write_error)?;
        if self.stats.read.load(Ordering::Relaxed) > 0 {
            return Ok(report);
        }
        // The contract discards the output of a reducer that had no input.
        File::create(self.part_path())
            .map_err(with_path(&self.part_path()))
            .map_err(write_error)?;
        Ok(TaskReport::default())
    }

    /// Returns the attempt's unique name, under which its output is stored.
    fn name(&self) -> String {
        self.dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Stages the attempt's output, all or nothing. The job commits it when all tasks are done.
    fn stage_output(&self) -> Result<TaskOutputs, FailureCause> {
        let name = self.name();
        let output = self.output_dir();
        let failed = |e| retryable("committing the output", &e);
        let Some((url, s3)) = self.context.plan.bucket.as_deref().zip(self.context.s3) else {
            self.context.shared.store_output(&name, &output).map_err(failed)?;
            return Ok(TaskOutputs { name, uploads: Vec::new() });
        };
        let url = S3Url::parse(url).ok_or_else(|| failed(io::Error::other("no such bucket")))?;
        let mut uploads = Vec::new();
        for (file, path) in list_files(&output).map_err(failed)? {
            let upload = s3.upload(&url.join(&file), &path).map_err(failed)?;
            uploads.push(OutputUpload { name: file, id: upload.id, etags: upload.etags });
        }
        Ok(TaskOutputs { name, uploads })
    }
}

fn merge_failure(merge_error: MergeError) -> FeedError {
    FeedError::Failed(match merge_error.map {
        Some(map) => FailureCause::Lost { map, error: merge_error.error.to_string() },
        None => retryable("merging", &merge_error.error),
    })
}
