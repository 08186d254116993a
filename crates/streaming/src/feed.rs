//! Feeds a program's stdin, counting the input and identifying the line on which the program fails.

use crate::program::{Activity, Halt, PIPE, other};
use memchr::memchr;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ChildStdin;
use std::time::Duration;
use synod_mapreduce::Record;

/// The input a failed program may have buffered but not processed, in addition to the pipe's
/// contents.
const AHEAD: u64 = 256 << 10;
/// Maximum bytes of a line that are reported.
const SHOWN: usize = 400;
/// Poll interval while waiting for a program to read a line.
const LOOK_EVERY: Duration = Duration::from_micros(20);

/// Instructions for feeding a retry after a failed attempt.
#[derive(Clone, Default)]
pub struct Care {
    /// The input offset at which the previous attempt failed.
    pub fed: Option<u64>,
    /// The sorted, 1-based numbers of the lines to skip.
    pub skip: Vec<u64>,
    /// The file that collects skipped lines.
    pub skipped: PathBuf,
}

impl Care {
    /// Rebases the instructions for a program whose input starts `bytes` and `lines` later.
    pub(crate) fn behind(&self, bytes: u64, lines: u64) -> Care {
        let later = self.skip.iter().filter(|line| **line > lines).map(|line| line - lines);
        let fed = self.fed.and_then(|fed| fed.checked_sub(bytes));
        Care { fed, skip: later.collect(), skipped: self.skipped.clone() }
    }
}

/// The pipe to a program.
pub struct Feed<'a> {
    pipe: ChildStdin,
    activity: &'a Activity,
    /// Bytes written or skipped.
    fed: u64,
    /// The byte range in which lines are fed one at a time.
    careful: (u64, u64),
    care: &'a Care,
    /// The incomplete line, in line-by-line mode.
    open: Vec<u8>,
    /// The number of lines written or skipped.
    lines: u64,
    /// The last line the program read.
    last: Option<Record>,
}

impl Feed<'_> {
    pub(crate) fn new<'a>(pipe: ChildStdin, activity: &'a Activity, care: &'a Care) -> Feed<'a> {
        let _ = rustix::pipe::fcntl_setpipe_size(&pipe, PIPE);
        let careful = care.fed.map_or((u64::MAX, u64::MAX), |fed| {
            (fed.saturating_sub(PIPE as u64 + AHEAD), fed.saturating_add(AHEAD))
        });
        let (open, lines, last) = (Vec::new(), 0, None);
        Feed { pipe, activity, fed: 0, careful, care, open, lines, last }
    }

    /// Writes a chunk of input, which need not end at a line boundary.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Halt> {
        if self.careful.0 == u64::MAX && self.care.skip.is_empty() {
            return self.give(bytes);
        }
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.open.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.open);
                self.line(&line)?;
                self.open = line;
                self.open.clear();
            }
        }
        Ok(())
    }

    fn line(&mut self, line: &[u8]) -> Result<(), Halt> {
        self.lines += 1;
        if self.care.skip.binary_search(&self.lines).is_ok() {
            self.fed += line.len() as u64;
            let kept = keep(&self.care.skipped, line);
            return kept.map_err(|e| Halt::Cause(other("keeping a line that is left out", &e)));
        }
        self.give(line)?;
        if self.fed < self.careful.0 {
            return Ok(());
        }
        if self.fed > self.careful.1 {
            // The program is past the earlier failure, so a new one could be on any line.
            self.last = None;
            return Ok(());
        }
        // Wait for the pipe to empty: the program reads this line only after finishing the previous
        // one.
        let mut closed = false;
        while rustix::io::ioctl_fionread(&self.pipe).unwrap_or(0) > 0 {
            if closed {
                return Err(Halt::Closed);
            }
            let mut ends = [PollFd::new(&self.pipe, PollFlags::empty())];
            let wait = Timespec::try_from(LOOK_EVERY).ok();
            // Check once more after a close, since it may have read the line before exiting.
            closed = poll(&mut ends, wait.as_ref()).is_ok_and(|ready| ready > 0);
        }
        let text = &line[..memchr(b'\n', line).unwrap_or(line.len()).min(SHOWN)];
        let text = String::from_utf8_lossy(text).into_owned();
        self.last = Some(Record { text, line: self.lines });
        Ok(())
    }

    fn give(&mut self, mut bytes: &[u8]) -> Result<(), Halt> {
        while !bytes.is_empty() {
            match self.pipe.write(bytes) {
                Ok(count) => {
                    self.activity.mark();
                    self.fed += count as u64;
                    bytes = &bytes[count..];
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Err(Halt::Closed),
                Err(e) => return Err(Halt::Cause(other("writing to a program", &e))),
            }
        }
        Ok(())
    }

    /// Returns the bytes fed and the last line read, if known. If the program fails after reading
    /// everything, that line may or may not be the cause.
    pub(crate) fn end(self) -> (u64, Option<Record>) {
        (self.fed, self.last)
    }
}

/// Appends a line to a file.
fn keep(path: &Path, line: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)?.write_all(line)
}
