//! What a task writes: the latest of it is kept in files, whose names have the place of their
//! first byte in all that was written. So a reader goes on where it was, and sees what is gone.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use synod_disk::{Cache, Claim, Class, Entry};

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

    /// Claims disk space. The stream's own older files give way, since this process can evict nothing else.
    fn claim(&self, bytes: usize) -> io::Result<Claim> {
        loop {
            let refused = match synod_disk::claim(&self.folder, Class::Logs, bytes as u64) {
                Err(e) if e.kind() == io::ErrorKind::StorageFull => e,
                claimed => return claimed,
            };
            let [oldest, _, ..] = starts(&self.folder, self.stream)?[..] else {
                return Err(refused);
            };
            self.remove(oldest)?;
        }
    }

    fn remove(&self, start: u64) -> io::Result<()> {
        match std::fs::remove_file(file_of(&self.folder, self.stream, start)) {
            // The agent has evicted it.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn write_into_file(&mut self, bytes: &[u8]) -> io::Result<()> {
        let _claim = self.claim(bytes.len())?;
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let all = starts(&self.folder, self.stream)?;
                for old in all.iter().take((all.len() + 1).saturating_sub(FILES_MAX)) {
                    self.remove(*old)?;
                }
                let new = File::create(file_of(&self.folder, self.stream, self.written))?;
                self.file.insert(new)
            }
        };
        file.write_all(bytes)
    }
}

/// The output of all tasks in a node's folder, which gives way when the disk is nearly full.
pub(crate) struct OutputCache(pub PathBuf);

impl Cache for OutputCache {
    fn dir(&self) -> &Path {
        &self.0
    }

    fn entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for task in std::fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let folder = task.path();
            for stream in [Stream::Stdout, Stream::Stderr] {
                let mut starts = starts(&folder, stream).unwrap_or_default();
                if may_be_running(&folder) {
                    // Its keeper writes to the last file.
                    starts.pop();
                }
                let files = starts.into_iter().map(|start| file_of(&folder, stream, start));
                entries.extend(files.filter_map(|path| {
                    let file = path.metadata().ok()?;
                    Some(Entry {
                        path,
                        used: file.modified().ok()?,
                        unique_bytes: Some(file.len()),
                    })
                }));
            }
        }
        entries
    }

    fn evict(&self, entry: &Path) -> io::Result<bool> {
        std::fs::remove_file(entry).map(|()| true)
    }
}

/// Whether the task in this folder may still run: its keeper's socket is removed only after its end.
pub(crate) fn may_be_running(folder: &Path) -> bool {
    folder.join(crate::keeper::SOCKET).try_exists().unwrap_or(true)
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
    fn all_output_can_be_evicted_except_the_file_that_a_task_writes() {
        let node = tempfile::tempdir().expect("a folder");
        let (ended, running) = (node.path().join("a.0.1"), node.path().join("b.0.2"));
        for task in [&ended, &running] {
            std::fs::create_dir(task).expect("a folder");
            Writer::with_files_of(task, Stream::Stdout, 10).write(&[0; 25]).expect("room");
        }
        std::fs::write(running.join(crate::keeper::SOCKET), "").expect("a file");
        let cache = OutputCache(node.path().to_owned());
        for entry in cache.entries() {
            assert!(cache.evict(&entry.path).expect("it is removed"));
        }
        let left = [&ended, &running].map(|task| starts(task, Stream::Stdout).expect("a folder"));
        assert_eq!(left, [vec![], vec![20]]);
    }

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
