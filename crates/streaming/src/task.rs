//! Runs one task attempt, from reading its input to storing its output.

use crate::access::at;
use crate::feed::{Care, Feed};
use crate::folder::Folder;
use crate::input::{self, lines_of};
use crate::merge::{Bad, merge};
use crate::program::{Halt, Program, Stop, other, stopped};
use crate::shared::{Shared, below, link};
use crate::sink::{Combine, Part, Sorted, Take, Waiting};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_mapreduce::{
    Attempt, Cause, Counters, Failure, Hot, Kind, Left, Pairs, Piece, Plan, Report, TaskId, Upload,
    environment,
};
use synod_s3::client::{Buckets, Place};

/// A program's default `PATH`, used if this process has none.
const PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// Sorting may use 1/`SORT_PART` of a task's memory. The rest is for its programs.
const SORT_PART: u64 = 4;
/// The chunk size for a reducer's input.
const PIECE: usize = 64 << 10;
/// Maximum bytes of a key that are reported.
const KEY_SHOWN: usize = 100;
/// The output subdirectory for skipped lines.
const SKIPPED: &str = "_skipped";

/// The context in which attempts run.
pub struct Site<'a> {
    /// The job's plan.
    pub plan: &'a Plan,
    /// The storage shared by the job's machines.
    pub shared: &'a Shared,
    /// The S3 client for data in buckets.
    pub buckets: Option<&'a Buckets>,
    /// Returns the names of the map outputs, for reducers.
    pub maps: &'a (dyn Fn() -> Vec<String> + Sync),
    /// Distinguishes duplicate runs of one attempt, for example by fencing token.
    pub mark: String,
    /// Cancels the attempts.
    pub stop: &'a Stop,
    /// Receives the programs' log lines.
    pub log: &'a (dyn Fn(TaskId, &[u8]) + Sync),
    /// Called with the number of input bytes read.
    pub read: &'a (dyn Fn(TaskId, u64) + Sync),
}

/// The stream to show when replaying a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Show {
    /// The program's input.
    Input,
    /// The program's output.
    Output,
}

impl Site<'_> {
    /// Runs an attempt. On success, its output has been stored.
    pub fn run(&self, attempt: &Attempt) -> Result<Report, Failure> {
        self.at(attempt, |work| {
            let mut report = match attempt.task.kind {
                Kind::Map => work.map()?,
                Kind::Reduce => work.reduce()?,
            };
            report.left = work.commit()?;
            report.read = work.clock.read.load(Ordering::Relaxed);
            report.counters = work.counters.take();
            let times = &mut report.times;
            times.all_ms = work.clock.begun.elapsed().as_millis() as u64;
            times.input_ms = work.clock.input_us.load(Ordering::Relaxed) / 1_000;
            times.output_ms = work.clock.output_us.load(Ordering::Relaxed) / 1_000;
            times.hot = work.clock.hot.lock().unwrap_or_else(PoisonError::into_inner).take();
            Ok(report)
        })
    }

    /// Replays an attempt for inspection, without storing any output.
    pub fn show(&self, attempt: &Attempt, what: Show, take: Take) -> Result<(), Failure> {
        self.at(attempt, |work| match what {
            Show::Output => work.process(take),
            Show::Input => passed(work.feed(&mut |bytes| take(bytes).map_err(Halt::Cause))),
        })
    }

    fn at<T>(
        &self,
        attempt: &Attempt,
        act: impl FnOnce(&Work) -> Result<T, Cause>,
    ) -> Result<T, Failure> {
        let folder = Folder::of_plan(self.plan);
        let own = folder.attempt(attempt, &self.mark);
        let (clock, counters) = (Clock::new(), RefCell::default());
        let work = Work { site: self, attempt, folder, own: &own, clock, counters };
        let done = work.prepare().and_then(|()| act(&work));
        // Best effort: every attempt has its own directory.
        let _ = fs::remove_dir_all(&own);
        done.map_err(|cause| {
            let cause = if self.stop.is_stopped() { stopped() } else { cause };
            Failure { task: attempt.task, attempt: attempt.number, cause }
        })
    }
}

/// An attempt's progress and timings.
struct Clock {
    begun: Instant,
    /// Bytes read.
    read: AtomicU64,
    /// Time spent producing input, and sorting and writing output.
    input_us: AtomicU64,
    output_us: AtomicU64,
    /// A reducer's most frequent key, if one stands out.
    hot: Mutex<Option<Hot>>,
}

impl Clock {
    fn new() -> Clock {
        let [read, input_us, output_us] = [0, 0, 0].map(AtomicU64::new);
        Clock { begun: Instant::now(), read, input_us, output_us, hot: Mutex::default() }
    }
}

fn add(sum: &AtomicU64, time: Duration) {
    sum.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
}

/// A running attempt.
struct Work<'a> {
    site: &'a Site<'a>,
    attempt: &'a Attempt,
    folder: Folder,
    own: &'a Path,
    clock: Clock,
    counters: RefCell<Counters>,
}

/// Treats a consumer that stops reading early as success.
fn passed(done: Result<(), Halt>) -> Result<(), Cause> {
    match done {
        Err(Halt::Cause(cause)) => Err(cause),
        Ok(()) | Err(Halt::Closed) => Ok(()),
    }
}

fn writing(e: io::Error) -> Cause {
    other("writing", &e)
}

/// An attempt's input, as passed to the feeding thread.
struct Source<'a> {
    site: &'a Site<'a>,
    attempt: &'a Attempt,
    own: &'a Path,
    clock: &'a Clock,
    /// A map's input.
    pieces: &'a [Piece],
}

impl Source<'_> {
    /// Streams a split's lines, or a reducer's merged input, to `to`.
    fn give(&self, to: &mut dyn FnMut(&[u8]) -> Result<(), Halt>) -> Result<(), Halt> {
        let (begun, mut taken) = (Instant::now(), Duration::ZERO);
        let done = self.make(&mut |bytes| {
            if self.site.stop.is_stopped() {
                return Err(Halt::Cause(stopped()));
            }
            let begun = Instant::now();
            let done = to(bytes);
            taken += begun.elapsed();
            done
        });
        add(&self.clock.input_us, begun.elapsed().saturating_sub(taken));
        done
    }

    fn make(&self, to: &mut dyn FnMut(&[u8]) -> Result<(), Halt>) -> Result<(), Halt> {
        let (plan, task) = (self.site.plan, self.attempt.task);
        let seen = |bytes: u64| {
            self.clock.read.fetch_add(bytes, Ordering::Relaxed);
            (self.site.read)(task, bytes);
        };
        if task.kind == Kind::Map {
            let Some(separator) = plan.job.pairs else {
                return input::read(self.pieces, plan.job.offsets, self.site.buckets, &seen, to);
            };
            let mut pairs = Pairs::new(separator);
            let to = &mut |lines: &[u8]| pairs.take(lines, to);
            return input::read(self.pieces, false, self.site.buckets, &seen, to);
        }
        let (maps, groups) = (self.own.join("maps"), self.own.join("groups"));
        let made = fs::create_dir(&maps).and_then(|()| fs::create_dir(&groups)).map_err(at(&maps));
        made.map_err(|e| Halt::Cause(writing(e)))?;
        let part = (plan.job.reduces, task.number);
        let sorted = self.site.shared.sorted(&(self.site.maps)(), part, &maps);
        let merged = sorted.and_then(|sorted| merge(&sorted, &groups));
        let mut merged = merged.map_err(lost)?;
        let (mut piece, mut keys) = (Vec::with_capacity(2 * PIECE), Sampled::default());
        loop {
            let line = merged.next_line().map_err(lost)?;
            if let Some(line) = line {
                piece.extend_from_slice(line.text());
            }
            let over = line.is_none();
            if over || piece.len() >= PIECE {
                if let Some(line) = line {
                    keys.see(line.text(), piece.len() as u64);
                }
                seen(piece.len() as u64);
                to(&piece)?;
                piece.clear();
            }
            if over {
                let mut hot = self.clock.hot.lock().unwrap_or_else(PoisonError::into_inner);
                *hot = keys.hot();
                return Ok(());
            }
        }
    }
}

/// Detects a hot key by sampling one line per chunk. The input is sorted, so a hot key appears in
/// consecutive samples.
#[derive(Default)]
struct Sampled {
    key: Vec<u8>,
    bytes: u64,
    most: Option<Hot>,
}

impl Sampled {
    fn see(&mut self, line: &[u8], piece: u64) {
        let key = &line[..memchr::memchr(b'\t', line).unwrap_or(line.len()).min(KEY_SHOWN)];
        if key == self.key {
            self.bytes += piece;
            return;
        }
        self.end();
        self.key.clear();
        self.key.extend_from_slice(key);
    }

    /// Finishes the current key.
    fn end(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > self.most.as_ref().map_or(0, |most| most.bytes) {
            let key = String::from_utf8_lossy(&self.key).into_owned();
            self.most = Some(Hot { key, bytes });
        }
    }

    fn hot(mut self) -> Option<Hot> {
        self.end();
        self.most
    }
}

impl Work<'_> {
    /// Returns the programs' working directory.
    fn begin(&self) -> PathBuf {
        self.own.join("work")
    }

    /// Returns the attempt's output directory, where programs may add side files.
    fn output(&self) -> PathBuf {
        self.own.join("output")
    }

    fn part(&self) -> PathBuf {
        self.output().join(format!("part-{:05}", self.attempt.task.number))
    }

    /// Creates the attempt's directories and links the job's files into them.
    fn prepare(&self) -> Result<(), Cause> {
        let make = || {
            fs::create_dir_all(self.begin())?;
            fs::create_dir_all(self.output())?;
            link(&self.folder.files(), &self.begin())
        };
        make().map_err(|e| other(&format!("preparing {}", self.own.display()), &e))
    }

    /// Returns a map's input, or nothing for a reducer.
    fn pieces(&self) -> &[Piece] {
        let task = self.attempt.task;
        let split = self.site.plan.splits.get(task.number as usize);
        split.filter(|_| task.kind == Kind::Map).map_or(&[], |split| &split.0)
    }

    fn environment(&self, pieces: &[Piece]) -> BTreeMap<String, String> {
        let path = std::env::var("PATH").unwrap_or_else(|_| PATH.into());
        let begin = self.begin().display().to_string();
        let output = self.output().display().to_string();
        let mut all = BTreeMap::from([
            ("PATH".to_owned(), path),
            ("HOME".to_owned(), begin.clone()),
            ("TMPDIR".to_owned(), begin),
            ("mapreduce_task_output_dir".to_owned(), output.clone()),
            ("mapred_work_output_dir".to_owned(), output),
        ]);
        // With several files, leave the input file variables unset: any one name would be wrong for
        // the others.
        let piece = if let [piece] = pieces { Some(piece) } else { None };
        all.extend(environment(self.site.plan, self.attempt, piece));
        all
    }

    /// Runs a program and accumulates its counters.
    fn run(
        &self,
        (role, words): (&'static str, &[String]),
        pieces: &[Piece],
        care: &Care,
        feed: impl FnOnce(&mut Feed) -> Result<(), Halt> + Send,
        take: Take,
    ) -> Result<(), Cause> {
        let (env, folder) = (self.environment(pieces), self.begin());
        let quiet = Some(Duration::from_secs(self.site.plan.job.quiet_s)).filter(|q| !q.is_zero());
        let program = Program { role, words, env: &env, folder: &folder, quiet, care };
        let log = |line: &[u8]| (self.site.log)(self.attempt.task, line);
        let said = program.run(self.site.stop, &log, feed, take)?;
        let own = self.counters.take();
        let mut sum = Report { counters: own, ..Report::default() };
        sum.add(&Report { counters: said.counters, ..Report::default() });
        self.counters.replace(sum.counters);
        Ok(())
    }

    fn feed(&self, to: &mut dyn FnMut(&[u8]) -> Result<(), Halt>) -> Result<(), Halt> {
        self.source(self.pieces()).give(to)
    }

    fn source<'a>(&'a self, pieces: &'a [Piece]) -> Source<'a> {
        let Work { site, attempt, own, clock, .. } = self;
        Source { site, attempt, own, clock, pieces }
    }

    /// Pipes the task's input through its program into `take`.
    fn process(&self, take: Take) -> Result<(), Cause> {
        let job = &self.site.plan.job;
        let take = &mut |bytes: &[u8]| {
            let begun = Instant::now();
            let done = take(bytes);
            add(&self.clock.output_us, begun.elapsed());
            done
        };
        let program = match self.attempt.task.kind {
            Kind::Map => ("mapper", &job.mapper[..]),
            Kind::Reduce => ("reducer", &job.reducer[..]),
        };
        if program.1.is_empty() {
            return passed(self.feed(&mut |bytes| take(bytes).map_err(Halt::Cause)));
        }
        let skipped = self.output().join(SKIPPED).join(self.attempt.task.to_string());
        let care = Care { fed: self.attempt.careful, skip: self.attempt.skip.clone(), skipped };
        match self.pieces() {
            several @ [_, _, ..] if self.site.plan.per_file => {
                self.each(program, several, &care, take)
            }
            pieces => self.once(program, pieces, &care, take),
        }
    }

    fn once(
        &self,
        program: (&'static str, &[String]),
        pieces: &[Piece],
        care: &Care,
        take: Take,
    ) -> Result<(), Cause> {
        let source = self.source(pieces);
        let feed = move |pipe: &mut Feed| source.give(&mut |bytes| pipe.write(bytes));
        self.run(program, pieces, care, feed, take)
    }

    /// Runs the program once per file. A failure's offset and line number are relative to the whole
    /// split.
    fn each(
        &self,
        program: (&'static str, &[String]),
        pieces: &[Piece],
        care: &Care,
        take: Take,
    ) -> Result<(), Cause> {
        let (mut bytes, mut lines) = (0, 0);
        for piece in pieces {
            let (own, mut last) = (std::slice::from_ref(piece), b'\n');
            let done = self.once(program, own, &care.behind(bytes, lines), &mut |printed| {
                last = printed.last().copied().unwrap_or(last);
                take(printed)
            });
            if let Err(Cause::Program(mut broken)) = done {
                broken.fed += bytes;
                broken.record.iter_mut().for_each(|record| record.line += lines);
                return Err(Cause::Program(broken));
            }
            done?;
            // Start the next program's output on a new line.
            if last != b'\n' {
                take(b"\n")?;
            }
            bytes += piece.end - piece.start;
            // Line numbers are needed only on a retry.
            if care.fed.is_some() || !care.skip.is_empty() {
                lines += lines_of(piece, self.site.buckets).unwrap_or(0);
            }
        }
        Ok(())
    }

    fn map(&self) -> Result<Report, Cause> {
        let job = &self.site.plan.job;
        if job.reduces == 0 {
            let mut part = Part::create(&self.part(), Some(&job.keys)).map_err(writing)?;
            self.process(&mut |bytes| part.take(bytes).map_err(writing))?;
            return part.finish().map_err(writing);
        }
        let combine = |waiting: Waiting, take: Take| {
            let feed = |pipe: &mut Feed| {
                let mut halt = Ok(());
                waiting(&mut |bytes| {
                    halt = pipe.write(bytes);
                    halt.is_ok()
                });
                halt
            };
            let combiner = ("combiner", &job.combiner[..]);
            self.run(combiner, self.pieces(), &Care::default(), feed, take)
        };
        let combine = (!job.combiner.is_empty()).then_some(&combine as Combine);
        let path = self.own.join("sorted");
        let mut sorted = Sorted::new(&path, job, job.memory / SORT_PART, combine)?;
        self.process(&mut |bytes| sorted.take(bytes))?;
        let report = sorted.finish()?;
        self.site.shared.keep(&self.name(), &path).map_err(writing)?;
        Ok(report)
    }

    fn reduce(&self) -> Result<Report, Cause> {
        let mut part = Part::create(&self.part(), None).map_err(writing)?;
        let as_it_is = self.site.plan.job.reducer.is_empty();
        self.process(&mut |bytes| {
            if as_it_is { part.put(bytes) } else { part.take(bytes) }.map_err(writing)
        })?;
        let report = part.finish().map_err(writing)?;
        if self.clock.read.load(Ordering::Relaxed) > 0 {
            return Ok(report);
        }
        // The contract discards the output of a reducer that had no input.
        File::create(self.part()).map_err(at(&self.part())).map_err(writing)?;
        Ok(Report::default())
    }

    /// Returns the attempt's unique name, under which its output is stored.
    fn name(&self) -> String {
        self.own.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Stages the attempt's output, all or nothing. The job commits it when all tasks are done.
    fn commit(&self) -> Result<Left, Cause> {
        let (name, output) = (self.name(), self.output());
        let failed = |e| other("putting the output in its place", &e);
        let Some((place, buckets)) = self.site.plan.bucket.as_deref().zip(self.site.buckets) else {
            self.site.shared.keep_part(&name, &output).map_err(failed)?;
            return Ok(Left { name, uploads: Vec::new() });
        };
        let place = Place::read(place).ok_or_else(|| failed(io::Error::other("no such bucket")))?;
        let mut uploads = Vec::new();
        for (file, path) in below(&output).map_err(failed)? {
            let sent = buckets.upload(&place.join(&file), &path).map_err(failed)?;
            uploads.push(Upload { name: file, id: sent.id, tags: sent.tags });
        }
        Ok(Left { name, uploads })
    }
}

fn lost(bad: Bad) -> Halt {
    Halt::Cause(match bad.map {
        Some(map) => Cause::Lost { map, error: bad.error.to_string() },
        None => other("merging", &bad.error),
    })
}
