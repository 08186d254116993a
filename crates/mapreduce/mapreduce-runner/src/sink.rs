//! Destinations for a program's stdout: an output part file, or the sorter that feeds the reducers.

use crate::fs_util::with_path;
use crate::program::retryable;
use crate::run_file::LINE_MAX;
use crate::sorter::{ExternalSorter, SortBuffer};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use synod_mapreduce::{
    FailureCause, Job, KeyFormat, LineSplitter, OutputFormatter, TaskReport, TaskTimings,
};

/// The chunk size for a combiner's input.
const CHUNK_BYTES: usize = 64 << 10;

/// A writer of one output part file.
pub struct PartWriter {
    path: PathBuf,
    file: BufWriter<File>,
    formatter: OutputFormatter,
    /// Set for a custom key format, where a tab must be inserted after the key.
    keys: Option<(KeyFormat, LineSplitter)>,
    lines: Vec<u8>,
    report: TaskReport,
}

impl PartWriter {
    /// Creates a part file for lines with the given key format.
    pub fn create(path: &Path, keys: Option<&KeyFormat>) -> io::Result<PartWriter> {
        let file = File::create(path).map_err(with_path(path))?;
        let file = BufWriter::with_capacity(256 << 10, file);
        let path = path.to_owned();
        let keys = keys.filter(|keys| !keys.is_default_format()).cloned();
        let keys = keys.map(|keys| (keys, LineSplitter::default()));
        let formatter = OutputFormatter::default();
        let lines = Vec::new();
        let report = TaskReport::default();
        Ok(PartWriter { path, file, formatter, keys, lines, report })
    }

    /// Formats and writes a chunk of program output.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut lines = std::mem::take(&mut self.lines);
        match &mut self.keys {
            None => self.formatter.feed(bytes, &mut lines),
            Some((keys, open)) => {
                open.push(bytes);
                while let Some(line) = open.next_line() {
                    write_pair(keys, line, &mut lines);
                }
            }
        }
        let result = self.write_formatted(&lines);
        lines.clear();
        self.lines = lines;
        result
    }

    /// Writes lines that are already formatted.
    pub fn write_formatted(&mut self, lines: &[u8]) -> io::Result<()> {
        self.report.written += lines.len() as u64;
        self.report.lines += memchr::memchr_iter(b'\n', lines).count() as u64;
        self.file.write_all(lines).map_err(with_path(&self.path))
    }

    /// Flushes the file and returns its statistics.
    pub fn finish(mut self) -> io::Result<TaskReport> {
        let mut rest = Vec::new();
        self.formatter.finish(&mut rest);
        if let Some((keys, open)) = &mut self.keys
            && let Some(line) = open.last_line()
        {
            write_pair(keys, line, &mut rest);
        }
        self.write_formatted(&rest)?;
        self.file.flush().map_err(with_path(&self.path))?;
        Ok(self.report)
    }
}

fn write_pair(keys: &KeyFormat, line: &[u8], out: &mut Vec<u8>) {
    let (key, value) = keys.split_line(line);
    [key, b"\t", value, b"\n"].iter().for_each(|chunk| out.extend_from_slice(chunk));
}

/// Streams a combiner's input in chunks until the callback returns `false`.
pub type CombinerInput<'a> = &'a (dyn Fn(&mut dyn FnMut(&[u8]) -> bool) + Sync);
/// Receives a program's stdout.
pub type StdoutSink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), FailureCause>;
/// Runs the combiner on its input.
pub type CombineFn<'a> = &'a dyn Fn(CombinerInput, StdoutSink) -> Result<(), FailureCause>;

/// Sorts a mapper's output. With a combiner, lines collect in a separate buffer; whenever it fills,
/// the combiner processes it and the combiner's output is sorted instead.
pub struct MapOutputSink<'a> {
    sorter: ExternalSorter,
    lines: LineSplitter,
    combine: Option<(SortBuffer, CombineFn<'a>)>,
}

fn sort_error(e: io::Error) -> FailureCause {
    retryable("sorting", &e)
}

/// Passes each completed line to `on_line`, enforcing the line length limit.
fn split_lines(
    lines: &mut LineSplitter,
    bytes: &[u8],
    role: &str,
    on_line: &mut dyn FnMut(&[u8]) -> Result<(), FailureCause>,
) -> Result<(), FailureCause> {
    lines.for_each_line(bytes, on_line)?;
    if lines.partial_len() > LINE_MAX {
        let error = format!("the {role} printed a line of more than {} MiB", LINE_MAX >> 20);
        return Err(FailureCause::Final { error });
    }
    Ok(())
}

impl<'a> MapOutputSink<'a> {
    /// Creates a sorter that writes to `path` and uses about `memory` bytes.
    pub fn new(
        path: &Path,
        job: &Job,
        memory: u64,
        combine: Option<CombineFn<'a>>,
    ) -> Result<MapOutputSink<'a>, FailureCause> {
        let memory = if combine.is_some() { memory / 2 } else { memory };
        let combine = combine.map(|combine| (SortBuffer::new(job, memory), combine));
        let sorter = ExternalSorter::new(path, job, memory).map_err(sort_error)?;
        Ok(MapOutputSink { sorter, lines: LineSplitter::default(), combine })
    }

    /// Consumes a chunk of mapper output.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), FailureCause> {
        let sorter = &mut self.sorter;
        let combine = &mut self.combine;
        split_lines(&mut self.lines, bytes, "mapper", &mut |line| add_line(sorter, combine, line))
    }

    /// Flushes the remaining lines and finishes the file.
    pub fn finish(mut self) -> Result<TaskReport, FailureCause> {
        if let Some(line) = self.lines.last_line() {
            add_line(&mut self.sorter, &mut self.combine, line)?;
        }
        if let Some((buffer, combine)) = &mut self.combine
            && !buffer.is_empty()
        {
            run_combiner(&mut self.sorter, buffer, *combine)?;
        }
        let lines = self.sorter.lines;
        let written = self.sorter.bytes;
        let runs = self.sorter.finish().map_err(sort_error)?;
        let times = TaskTimings { runs, ..TaskTimings::default() };
        Ok(TaskReport { lines, written, times, ..TaskReport::default() })
    }
}

fn add_line(
    sorter: &mut ExternalSorter,
    combine: &mut Option<(SortBuffer, CombineFn)>,
    line: &[u8],
) -> Result<(), FailureCause> {
    let Some((buffer, combine)) = combine else { return sorter.add(line).map_err(sort_error) };
    if buffer.is_full_for(line) {
        run_combiner(sorter, buffer, *combine)?;
    }
    buffer.add(line);
    Ok(())
}

/// Runs the combiner on the buffered lines and adds its output to the sorter.
fn run_combiner(
    sorter: &mut ExternalSorter,
    buffer: &mut SortBuffer,
    combine: CombineFn,
) -> Result<(), FailureCause> {
    buffer.sort();
    let buffered = &*buffer;
    let feed = |to: &mut dyn FnMut(&[u8]) -> bool| {
        let mut chunk = Vec::with_capacity(2 * CHUNK_BYTES);
        for (_, line) in buffered.lines() {
            chunk.extend_from_slice(line.text());
            if chunk.len() >= CHUNK_BYTES {
                if !to(&chunk) {
                    return;
                }
                chunk.clear();
            }
        }
        to(&chunk);
    };
    let mut lines = LineSplitter::default();
    combine(&feed, &mut |bytes| {
        split_lines(&mut lines, bytes, "combiner", &mut |line| {
            sorter.add_combined(line).map_err(sort_error)
        })
    })?;
    if let Some(line) = lines.last_line() {
        sorter.add_combined(line).map_err(sort_error)?;
    }
    buffer.clear();
    Ok(())
}
