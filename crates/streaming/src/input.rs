//! Reads the lines of a split, file by file.

use crate::access::at;
use crate::program::Halt;
use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;
use synod_mapreduce::{Cause, Cut, Packing, Piece, Split};
use synod_s3::client::{Buckets, Place};
use synod_zstd::Frames;

/// The read buffer size.
const READ: usize = 256 << 10;
/// The number of files opened ahead, so that object downloads overlap.
const AHEAD: usize = 8;

/// A reader that reports its progress.
struct Counted<'a, R> {
    file: R,
    seen: &'a dyn Fn(u64),
    /// Set on an I/O error, as opposed to a decoding error.
    failed: &'a Cell<bool>,
}

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer);
        match &read {
            Ok(count) => (self.seen)(*count as u64),
            Err(_) => self.failed.set(true),
        }
        read
    }
}

/// A piece's line extractor, and its raw file positioned at the first byte to read.
type Opened = (Cut, io::Result<Box<dyn Read>>);

/// Opens a piece's file. For an object, this starts the download.
fn open(piece: &Piece, buckets: Option<&Buckets>) -> Opened {
    // A compressed file is one piece, which extends to the end of the decompressed data.
    let packed = Packing::of(&piece.path).is_some();
    let cut = Cut::new(piece.start, if packed { u64::MAX } else { piece.end });
    let file = || -> io::Result<Box<dyn Read>> {
        if let (Some(object), Some(buckets)) = (Place::read(&piece.path), buckets) {
            let object = buckets.read(&object, cut.at(), piece.end, piece.tag.as_deref());
            return Ok(Box::new(object.begin()));
        }
        let mut file = File::open(&piece.path).map_err(at(Path::new(&piece.path)))?;
        if cut.at() > 0 {
            file.seek(SeekFrom::Start(cut.at()))?;
        }
        Ok(Box::new(file))
    };
    let file = file();
    (cut, file)
}

/// Wraps a file in the decompressor that its name calls for.
fn unpacked<'a>(path: &str, file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let buffered = |file| BufReader::with_capacity(READ, file);
    Ok(match Packing::of(path) {
        None => Box::new(file),
        Some(Packing::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(buffered(file))),
        Some(Packing::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(buffered(file))),
        Some(Packing::Zstd) => Box::new(Frames::new(file)),
        Some(Packing::Unknown) => return Err(io::Error::other("its compression is not known")),
    })
}

/// A reader of pieces, with its buffers.
struct Pieces<'a> {
    /// Called with the number of raw bytes read.
    seen: &'a dyn Fn(u64),
    /// Whether to prefix each line with its file offset.
    offsets: bool,
    /// Receives the lines.
    to: &'a mut dyn FnMut(&[u8]) -> Result<(), Halt>,
    buffer: Vec<u8>,
    lines: Vec<u8>,
}

impl Pieces<'_> {
    fn read(&mut self, piece: &Piece, (mut cut, file): Opened) -> Result<(), Halt> {
        let packed = Packing::of(&piece.path).is_some();
        let unread = Cell::new(false);
        let failed = |e: io::Error| {
            // Object errors already start with the path.
            let named = e.to_string().starts_with(&piece.path);
            let error = if named { e.to_string() } else { format!("{}: {e}", piece.path) };
            let error = format!("reading {error}");
            // A retry would fail too. That includes an object overwritten since the job started.
            let kinds = [ErrorKind::NotFound, ErrorKind::PermissionDenied, ErrorKind::InvalidData];
            let is_final = kinds.contains(&e.kind()) || packed && !unread.get();
            Halt::Cause(if is_final { Cause::Final { error } } else { Cause::Other { error } })
        };
        let file = Counted { file: file.map_err(failed)?, seen: self.seen, failed: &unread };
        let mut file = unpacked(&piece.path, file).map_err(failed)?;
        loop {
            let count = fill(&mut file, &mut self.buffer).map_err(failed)?;
            let take = if self.offsets { Cut::take_with_offsets } else { Cut::take };
            let more = take(&mut cut, &self.buffer[..count], &mut self.lines);
            if count == 0 {
                cut.finish(&mut self.lines);
            }
            // Batch the lines of small files.
            if self.lines.len() >= READ / 2 {
                self.give()?;
            }
            if count == 0 || !more {
                return Ok(());
            }
        }
    }

    fn give(&mut self) -> Result<(), Halt> {
        let done = (self.to)(&self.lines);
        self.lines.clear();
        done
    }
}

/// Streams the lines of `pieces` to `to` in chunks, with LF endings. `offsets` prefixes each line
/// with its file offset and a tab. `seen` is called with the number of raw bytes read.
pub fn read(
    pieces: &[Piece],
    offsets: bool,
    buckets: Option<&Buckets>,
    seen: &dyn Fn(u64),
    to: &mut dyn FnMut(&[u8]) -> Result<(), Halt>,
) -> Result<(), Halt> {
    let mut all = Pieces { seen, offsets, to, buffer: vec![0; READ], lines: Vec::new() };
    let (mut next, mut ahead) = (pieces.iter(), VecDeque::new());
    loop {
        ahead.extend(next.by_ref().take(AHEAD - ahead.len()).map(|p| (p, open(p, buckets))));
        let Some((piece, opened)) = ahead.pop_front() else { return all.give() };
        all.read(piece, opened)?;
    }
}

/// Counts the lines in a piece, or returns `None` if it cannot be read.
pub fn lines_of(piece: &Piece, buckets: Option<&Buckets>) -> Option<u64> {
    let mut lines = 0;
    let mut count = |bytes: &[u8]| {
        lines += memchr::memchr_iter(b'\n', bytes).count() as u64;
        Ok(())
    };
    read(std::slice::from_ref(piece), false, buckets, &|_| {}, &mut count).ok()?;
    Some(lines)
}

/// Maps a split's line number to a file and a line number in that file. Returns `None` if that
/// needs an unreadable file or an object in a bucket.
pub fn place_of(split: &Split, line: u64) -> Option<(&Piece, u64)> {
    let mut before = 0;
    for piece in &split.0 {
        let lines = if split.only().is_some() { u64::MAX } else { lines_of(piece, None)? };
        if line - before <= lines {
            let earlier = Piece { start: 0, end: piece.start, ..piece.clone() };
            let earlier = if piece.start > 0 { lines_of(&earlier, None)? } else { 0 };
            return Some((piece, earlier + line - before));
        }
        before += lines;
    }
    None
}

/// Reads until the buffer is full or the file ends, so that a BOM is never split.
fn fill(file: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut at = 0;
    while at < buffer.len() {
        match file.read(&mut buffer[at..]) {
            Ok(0) => break,
            Ok(count) => at += count,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(at)
}
