//! Destinations for a program's stdout: an output part file, or the sorter that feeds the reducers.

use crate::access::at;
use crate::program::other;
use crate::runs::LINE_MAX;
use crate::sorter::{Buffer, Sorter};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use synod_mapreduce::{Cause, Job, Keys, Lines, Report, Tabs, Times};

/// The chunk size for a combiner's input.
const PIECE: usize = 64 << 10;

/// A writer of one output part file.
pub struct Part {
    path: PathBuf,
    file: BufWriter<File>,
    tabs: Tabs,
    /// Set for a custom key format, where a tab must be inserted after the key.
    keys: Option<(Keys, Lines)>,
    lines: Vec<u8>,
    report: Report,
}

impl Part {
    /// Creates a part file for lines with the given key format.
    pub fn create(path: &Path, keys: Option<&Keys>) -> io::Result<Part> {
        let file = File::create(path).map_err(at(path))?;
        let (file, path) = (BufWriter::with_capacity(256 << 10, file), path.to_owned());
        let keys = keys.filter(|keys| !keys.are_plain()).cloned();
        let keys = keys.map(|keys| (keys, Lines::default()));
        let (tabs, lines, report) = (Tabs::default(), Vec::new(), Report::default());
        Ok(Part { path, file, tabs, keys, lines, report })
    }

    /// Formats and writes a chunk of program output.
    pub fn take(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut lines = std::mem::take(&mut self.lines);
        match &mut self.keys {
            None => self.tabs.take(bytes, &mut lines),
            Some((keys, open)) => {
                open.push(bytes);
                while let Some(line) = open.next_line() {
                    write(keys, line, &mut lines);
                }
            }
        }
        let put = self.put(&lines);
        lines.clear();
        self.lines = lines;
        put
    }

    /// Writes lines that are already formatted.
    pub fn put(&mut self, lines: &[u8]) -> io::Result<()> {
        self.report.written += lines.len() as u64;
        self.report.lines += memchr::memchr_iter(b'\n', lines).count() as u64;
        self.file.write_all(lines).map_err(at(&self.path))
    }

    /// Flushes the file and returns its statistics.
    pub fn finish(mut self) -> io::Result<Report> {
        let mut rest = Vec::new();
        self.tabs.finish(&mut rest);
        if let Some((keys, open)) = &mut self.keys
            && let Some(line) = open.last_line()
        {
            write(keys, line, &mut rest);
        }
        self.put(&rest)?;
        self.file.flush().map_err(at(&self.path))?;
        Ok(self.report)
    }
}

fn write(keys: &Keys, line: &[u8], out: &mut Vec<u8>) {
    let (key, value) = keys.cut(line);
    [key, b"\t", value, b"\n"].iter().for_each(|piece| out.extend_from_slice(piece));
}

/// Streams a combiner's input in chunks until the callback returns `false`.
pub type Waiting<'a> = &'a (dyn Fn(&mut dyn FnMut(&[u8]) -> bool) + Sync);
/// Receives a program's stdout.
pub type Take<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Cause>;
/// Runs the combiner on its input.
pub type Combine<'a> = &'a dyn Fn(Waiting, Take) -> Result<(), Cause>;

/// Sorts a mapper's output. With a combiner, lines collect in a separate buffer; whenever it fills,
/// the combiner processes it and the combiner's output is sorted instead.
pub struct Sorted<'a> {
    sorter: Sorter,
    lines: Lines,
    combine: Option<(Buffer, Combine<'a>)>,
}

fn sorting(e: io::Error) -> Cause {
    other("sorting", &e)
}

/// Passes each completed line to `to`, enforcing the line length limit.
fn add(
    lines: &mut Lines,
    bytes: &[u8],
    who: &str,
    to: &mut dyn FnMut(&[u8]) -> Result<(), Cause>,
) -> Result<(), Cause> {
    lines.each(bytes, to)?;
    if lines.open() > LINE_MAX {
        let error = format!("the {who} printed a line of more than {} MiB", LINE_MAX >> 20);
        return Err(Cause::Final { error });
    }
    Ok(())
}

impl<'a> Sorted<'a> {
    /// Creates a sorter that writes to `path` and uses about `memory` bytes.
    pub fn new(
        path: &Path,
        job: &Job,
        memory: u64,
        combine: Option<Combine<'a>>,
    ) -> Result<Sorted<'a>, Cause> {
        let memory = if combine.is_some() { memory / 2 } else { memory };
        let combine = combine.map(|combine| (Buffer::new(job, memory), combine));
        let sorter = Sorter::new(path, job, memory).map_err(sorting)?;
        Ok(Sorted { sorter, lines: Lines::default(), combine })
    }

    /// Consumes a chunk of mapper output.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), Cause> {
        let (sorter, combine) = (&mut self.sorter, &mut self.combine);
        add(&mut self.lines, bytes, "mapper", &mut |line| put(sorter, combine, line))
    }

    /// Flushes the remaining lines and finishes the file.
    pub fn finish(mut self) -> Result<Report, Cause> {
        if let Some(line) = self.lines.last_line() {
            put(&mut self.sorter, &mut self.combine, line)?;
        }
        if let Some((buffer, combine)) = &mut self.combine
            && !buffer.is_empty()
        {
            combined(&mut self.sorter, buffer, *combine)?;
        }
        let (lines, written) = (self.sorter.lines, self.sorter.bytes);
        let runs = self.sorter.finish().map_err(sorting)?;
        let times = Times { runs, ..Times::default() };
        Ok(Report { lines, written, times, ..Report::default() })
    }
}

fn put(
    sorter: &mut Sorter,
    combine: &mut Option<(Buffer, Combine)>,
    line: &[u8],
) -> Result<(), Cause> {
    let Some((buffer, combine)) = combine else { return sorter.add(line).map_err(sorting) };
    if buffer.is_full_for(line) {
        combined(sorter, buffer, *combine)?;
    }
    buffer.add(line);
    Ok(())
}

/// Runs the combiner on the buffered lines and adds its output to the sorter.
fn combined(sorter: &mut Sorter, buffer: &mut Buffer, combine: Combine) -> Result<(), Cause> {
    buffer.sort();
    let waiting = &*buffer;
    let feed = |to: &mut dyn FnMut(&[u8]) -> bool| {
        let mut piece = Vec::with_capacity(2 * PIECE);
        for (_, line) in waiting.lines() {
            piece.extend_from_slice(line.text());
            if piece.len() >= PIECE {
                if !to(&piece) {
                    return;
                }
                piece.clear();
            }
        }
        to(&piece);
    };
    let mut lines = Lines::default();
    combine(&feed, &mut |bytes| {
        add(&mut lines, bytes, "combiner", &mut |line| sorter.add_combined(line).map_err(sorting))
    })?;
    if let Some(line) = lines.last_line() {
        sorter.add_combined(line).map_err(sorting)?;
    }
    buffer.clear();
    Ok(())
}
