//! What a task writes: the latest of it is kept in files, whose names have the place of their
//! first byte in all that was written. So a reader goes on where it was, and sees what is gone.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

/// Bytes of one file.
const FILE_BYTES: u64 = 4 << 20;
/// Files of one stream: with one more the oldest is removed.
const FILES_MAX: usize = 4;
/// Bytes that one call reads.
pub const READ_MAX: usize = 1 << 20;

/// One of a task's two streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stream {
    /// Its standard output.
    Stdout,
    /// Its standard error.
    Stderr,
}

impl Stream {
    /// Its name in files and addresses.
    pub fn name(self) -> &'static str {
        match self {
            Stream::Stdout => "stdout",
            Stream::Stderr => "stderr",
        }
    }
}

fn file_of(folder: &Path, stream: Stream, start: u64) -> PathBuf {
    folder.join(format!("{}.{start:020}", stream.name()))
}

/// Where the files of a stream begin, in order.
fn starts(folder: &Path, stream: Stream) -> io::Result<Vec<u64>> {
    let mut starts = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name();
        let start = name.to_str().and_then(|name| name.strip_prefix(stream.name()));
        starts.extend(start.and_then(|s| s.strip_prefix('.')?.parse::<u64>().ok()));
    }
    starts.sort_unstable();
    Ok(starts)
}

/// Writes a stream.
pub struct Writer {
    folder: PathBuf,
    stream: Stream,
    /// Bytes that were written in all.
    written: u64,
    file: Option<File>,
    file_bytes: u64,
}

impl Writer {
    /// Of a task that has written nothing yet.
    pub fn new(folder: &Path, stream: Stream) -> Writer {
        Writer::with_files_of(folder, stream, FILE_BYTES)
    }

    fn with_files_of(folder: &Path, stream: Stream, file_bytes: u64) -> Writer {
        Writer { folder: folder.to_owned(), stream, written: 0, file: None, file_bytes }
    }

    /// Keeps it. What the disk does not take is left out, and the files say where.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = self.file_bytes - self.written % self.file_bytes;
            let (now, rest) = bytes.split_at(bytes.len().min(room as usize));
            let done = self.write_into_file(now);
            self.written += now.len() as u64;
            if done.is_err() || self.written.is_multiple_of(self.file_bytes) {
                // The next file's name is right again.
                self.file = None;
            }
            if done.is_err() {
                self.written += rest.len() as u64;
                return done;
            }
            bytes = rest;
        }
        Ok(())
    }

    fn write_into_file(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let all = starts(&self.folder, self.stream)?;
                for old in all.iter().take((all.len() + 1).saturating_sub(FILES_MAX)) {
                    std::fs::remove_file(file_of(&self.folder, self.stream, *old))?;
                }
                let new = File::create(file_of(&self.folder, self.stream, self.written))?;
                self.file.insert(new)
            }
        };
        file.write_all(bytes)
    }
}

/// How many bytes were written to a stream.
pub fn length(folder: &Path, stream: Stream) -> io::Result<u64> {
    let Some(start) = starts(folder, stream)?.pop() else { return Ok(0) };
    Ok(start + std::fs::metadata(file_of(folder, stream, start))?.len())
}

/// What is kept of a stream from this place on, at most [`READ_MAX`] bytes, and where that
/// begins: later, if what was there is gone.
pub fn read(folder: &Path, stream: Stream, from: u64) -> io::Result<(u64, Vec<u8>)> {
    let starts = starts(folder, stream)?;
    let mut at = from;
    for (number, start) in starts.iter().enumerate() {
        if starts.get(number + 1).is_some_and(|next| *next <= at) {
            continue;
        }
        at = at.max(*start);
        let mut file = match File::open(file_of(folder, stream, *start)) {
            // It was the oldest.
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        file.seek(SeekFrom::Start(at - start))?;
        let mut bytes = Vec::new();
        file.take(READ_MAX as u64).read_to_end(&mut bytes)?;
        if !bytes.is_empty() {
            return Ok((at, bytes));
        }
    }
    Ok((at, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_is_kept_and_read_from_any_place() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path();
        let mut writer = Writer::with_files_of(folder, Stream::Stdout, 10);
        let all: Vec<u8> = (0..=255).collect();
        for piece in all.chunks(7) {
            writer.write(piece).expect("it is written");
        }
        let files = starts(folder, Stream::Stdout).expect("files");
        assert_eq!(files, [220, 230, 240, 250]);
        assert_eq!(length(folder, Stream::Stdout).expect("a length"), 256);
        let read_all = |mut at: u64| {
            let first = read(folder, Stream::Stdout, at).expect("it is read").0;
            let mut got = Vec::new();
            loop {
                let (from, bytes) = read(folder, Stream::Stdout, at).expect("it is read");
                if bytes.is_empty() {
                    return (first, got);
                }
                at = from + bytes.len() as u64;
                got.extend(bytes);
            }
        };
        for from in [0u64, 220, 229, 230, 255, 256] {
            let (first, got) = read_all(from);
            assert_eq!(first, from.max(220));
            assert_eq!(got, all[first as usize..]);
        }
        assert!(read(folder, Stream::Stderr, 3).expect("nothing").1.is_empty());
    }
}
