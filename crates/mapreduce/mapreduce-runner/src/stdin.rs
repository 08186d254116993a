//! Feeds a program's stdin, counting the input and identifying the line on which the program fails.

use crate::program::{Activity, FeedError, PIPE_BYTES, retryable};
use memchr::memchr;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ChildStdin;
use std::time::Duration;
use synod_mapreduce::BadRecord;

/// The input a failed program may have buffered but not processed, in addition to the pipe's
/// contents.
const SEARCH_MARGIN_BYTES: u64 = 256 << 10;
/// Maximum bytes of a line that are reported.
const MAX_REPORTED_BYTES: usize = 400;
/// Poll interval while waiting for a program to read a line.
const POLL_INTERVAL: Duration = Duration::from_micros(20);

/// Hints for feeding input to a retry after a failed attempt.
#[derive(Clone, Default)]
pub struct RetryHints {
    /// The input offset at which the previous attempt failed.
    pub failed_at: Option<u64>,
    /// The sorted, 1-based numbers of the lines to skip.
    pub skip: Vec<u64>,
    /// The file that collects skipped lines.
    pub skipped_path: PathBuf,
}

impl RetryHints {
    /// Rebases the hints for a program whose input starts `bytes` and `lines` later.
    pub(crate) fn rebase(&self, bytes: u64, lines: u64) -> RetryHints {
        let remaining_skips =
            self.skip.iter().filter(|line| **line > lines).map(|line| line - lines);
        let failed_at = self.failed_at.and_then(|failed_at| failed_at.checked_sub(bytes));
        RetryHints {
            failed_at,
            skip: remaining_skips.collect(),
            skipped_path: self.skipped_path.clone(),
        }
    }
}

/// The pipe to a program.
pub struct StdinWriter<'a> {
    pipe: ChildStdin,
    activity: &'a Activity,
    /// Bytes written or skipped.
    bytes_fed: u64,
    /// The byte range in which lines are fed one at a time.
    stepwise_range: (u64, u64),
    retry: &'a RetryHints,
    /// The incomplete line, in line-by-line mode.
    partial: Vec<u8>,
    /// The number of lines written or skipped.
    lines: u64,
    /// The last line the program read.
    last_record: Option<BadRecord>,
}

impl StdinWriter<'_> {
    pub(crate) fn new<'a>(
        pipe: ChildStdin,
        activity: &'a Activity,
        retry: &'a RetryHints,
    ) -> StdinWriter<'a> {
        let _ = rustix::pipe::fcntl_setpipe_size(&pipe, PIPE_BYTES);
        let stepwise_range = retry.failed_at.map_or((u64::MAX, u64::MAX), |fed| {
            (
                fed.saturating_sub(PIPE_BYTES as u64 + SEARCH_MARGIN_BYTES),
                fed.saturating_add(SEARCH_MARGIN_BYTES),
            )
        });
        let partial = Vec::new();
        let lines = 0;
        let last = None;
        StdinWriter {
            pipe,
            activity,
            bytes_fed: 0,
            stepwise_range,
            retry,
            partial,
            lines,
            last_record: last,
        }
    }

    /// Writes a chunk of input, which need not end at a line boundary.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), FeedError> {
        if self.stepwise_range.0 == u64::MAX && self.retry.skip.is_empty() {
            return self.write_all(bytes);
        }
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.partial);
                self.write_line(&line)?;
                self.partial = line;
                self.partial.clear();
            }
        }
        Ok(())
    }

    fn write_line(&mut self, line: &[u8]) -> Result<(), FeedError> {
        self.lines += 1;
        if self.retry.skip.binary_search(&self.lines).is_ok() {
            self.bytes_fed += line.len() as u64;
            let result = append_line(&self.retry.skipped_path, line);
            return result.map_err(|e| FeedError::Failed(retryable("saving a skipped line", &e)));
        }
        self.write_all(line)?;
        if self.bytes_fed < self.stepwise_range.0 {
            return Ok(());
        }
        if self.bytes_fed > self.stepwise_range.1 {
            // The program is past the earlier failure, so a new one could be on any line.
            self.last_record = None;
            return Ok(());
        }
        // Wait for the pipe to empty: the program reads this line only after finishing the previous
        // one.
        let mut closed = false;
        while rustix::io::ioctl_fionread(&self.pipe).unwrap_or(0) > 0 {
            if closed {
                return Err(FeedError::Closed);
            }
            let mut poll_fds = [PollFd::new(&self.pipe, PollFlags::empty())];
            let wait = Timespec::try_from(POLL_INTERVAL).ok();
            // Check once more after the pipe closes: the program may have read the line before
            // exiting.
            closed = poll(&mut poll_fds, wait.as_ref()).is_ok_and(|ready| ready > 0);
        }
        let text = &line[..memchr(b'\n', line).unwrap_or(line.len()).min(MAX_REPORTED_BYTES)];
        let text = String::from_utf8_lossy(text).into_owned();
        self.last_record = Some(BadRecord { text, line: self.lines });
        Ok(())
    }

    fn write_all(&mut self, mut bytes: &[u8]) -> Result<(), FeedError> {
        while !bytes.is_empty() {
            match self.pipe.write(bytes) {
                Ok(count) => {
                    self.activity.touch();
                    self.bytes_fed += count as u64;
                    bytes = &bytes[count..];
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Err(FeedError::Closed),
                Err(e) => return Err(FeedError::Failed(retryable("writing to a program", &e))),
            }
        }
        Ok(())
    }

    /// Returns the bytes fed and the last line read, if known. If the program fails after reading
    /// everything, that line may or may not be the cause.
    pub(crate) fn finish(self) -> (u64, Option<BadRecord>) {
        (self.bytes_fed, self.last_record)
    }
}

/// Appends a line to a file.
fn append_line(path: &Path, line: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)?.write_all(line)
}
