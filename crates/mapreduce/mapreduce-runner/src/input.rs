//! Reads the lines of a split, file by file.

use crate::fs_util::with_path;
use crate::program::FeedError;
use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;
use synod_mapreduce::{Compression, FailureCause, FileRange, InputSplit, SplitReader};
use synod_s3_client::{S3Client, S3Url};

/// The read buffer size.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// The number of files opened ahead, so that object downloads overlap.
const PREFETCH_FILES: usize = 8;

/// A reader that reports its progress.
struct ProgressReader<'a, R> {
    file: R,
    on_read: &'a dyn Fn(u64),
    /// Set on an I/O error, as opposed to a decoding error.
    failed: &'a Cell<bool>,
}

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer);
        match &read {
            Ok(count) => (self.on_read)(*count as u64),
            Err(_) => self.failed.set(true),
        }
        read
    }
}

/// A piece's line extractor, and its raw file positioned at the first byte to read.
type OpenedRange = (SplitReader, io::Result<Box<dyn Read>>);

/// Opens a piece's file. For an object, this starts the download.
fn open_range(piece: &FileRange, s3: Option<&S3Client>) -> OpenedRange {
    // A compressed file is one piece, which extends to the end of the decompressed data.
    let compressed = Compression::from_path(&piece.path).is_some();
    let splitter = SplitReader::new(piece.start, if compressed { u64::MAX } else { piece.end });
    let file = || -> io::Result<Box<dyn Read>> {
        if let (Some(object), Some(s3)) = (S3Url::parse(&piece.path), s3) {
            let object = s3.read(&object, splitter.offset(), piece.end, piece.etag.as_deref());
            return Ok(Box::new(object.prefetch()));
        }
        let mut file = File::open(&piece.path).map_err(with_path(Path::new(&piece.path)))?;
        if splitter.offset() > 0 {
            file.seek(SeekFrom::Start(splitter.offset()))?;
        }
        Ok(Box::new(file))
    };
    let file = file();
    (splitter, file)
}

/// Wraps a file in the decompressor that its name calls for.
fn decompress<'a>(path: &str, file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let buffered = |file| BufReader::with_capacity(READ_BUFFER_BYTES, file);
    Ok(match Compression::from_path(path) {
        None => Box::new(file),
        Some(Compression::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(buffered(file))),
        Some(Compression::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(buffered(file))),
        Some(Compression::Zstd) => {
            let mut file = buffered(file);
            // The decoder rejects an empty file, which holds no lines.
            if file.fill_buf()?.is_empty() {
                Box::new(file)
            } else {
                Box::new(zstd::Decoder::with_buffer(file)?)
            }
        }
        Some(Compression::Unknown) => {
            return Err(io::Error::other("unsupported compression format"));
        }
    })
}

/// A reader of pieces, with its buffers.
struct RangeReader<'a> {
    /// Called with the number of raw bytes read.
    on_read: &'a dyn Fn(u64),
    /// Whether to prefix each line with its file offset.
    offsets: bool,
    /// Receives the lines.
    sink: &'a mut dyn FnMut(&[u8]) -> Result<(), FeedError>,
    buffer: Vec<u8>,
    lines: Vec<u8>,
}

impl RangeReader<'_> {
    fn read(
        &mut self,
        piece: &FileRange,
        (mut splitter, file): OpenedRange,
    ) -> Result<(), FeedError> {
        let compressed = Compression::from_path(&piece.path).is_some();
        let io_failed = Cell::new(false);
        let to_feed_error = |e: io::Error| {
            // Object errors already start with the path.
            let names_path = e.to_string().starts_with(&piece.path);
            let error = if names_path { e.to_string() } else { format!("{}: {e}", piece.path) };
            let error = format!("reading {error}");
            // A retry would fail too. That includes an object overwritten since the job started.
            let kinds = [ErrorKind::NotFound, ErrorKind::PermissionDenied, ErrorKind::InvalidData];
            let is_final = kinds.contains(&e.kind()) || compressed && !io_failed.get();
            FeedError::Failed(if is_final {
                FailureCause::Final { error }
            } else {
                FailureCause::Other { error }
            })
        };
        let file = ProgressReader {
            file: file.map_err(to_feed_error)?,
            on_read: self.on_read,
            failed: &io_failed,
        };
        let mut file = decompress(&piece.path, file).map_err(to_feed_error)?;
        loop {
            let count = fill(&mut file, &mut self.buffer).map_err(to_feed_error)?;
            let feed =
                if self.offsets { SplitReader::feed_with_offsets } else { SplitReader::feed };
            let wants_more = feed(&mut splitter, &self.buffer[..count], &mut self.lines);
            if count == 0 {
                splitter.finish(&mut self.lines);
            }
            // Batch the lines of small files.
            if self.lines.len() >= READ_BUFFER_BYTES / 2 {
                self.flush()?;
            }
            if count == 0 || !wants_more {
                return Ok(());
            }
        }
    }

    fn flush(&mut self) -> Result<(), FeedError> {
        let result = (self.sink)(&self.lines);
        self.lines.clear();
        result
    }
}

/// Streams the lines of `pieces` to `sink` in chunks, with LF endings. `offsets` prefixes each line
/// with its file offset and a tab. `on_read` is called with the number of raw bytes read.
pub fn read(
    pieces: &[FileRange],
    offsets: bool,
    s3: Option<&S3Client>,
    on_read: &dyn Fn(u64),
    sink: &mut dyn FnMut(&[u8]) -> Result<(), FeedError>,
) -> Result<(), FeedError> {
    let mut reader = RangeReader {
        on_read,
        offsets,
        sink,
        buffer: vec![0; READ_BUFFER_BYTES],
        lines: Vec::new(),
    };
    let mut next = pieces.iter();
    let mut ahead = VecDeque::new();
    loop {
        ahead.extend(
            next.by_ref().take(PREFETCH_FILES - ahead.len()).map(|p| (p, open_range(p, s3))),
        );
        let Some((piece, opened)) = ahead.pop_front() else { return reader.flush() };
        reader.read(piece, opened)?;
    }
}

/// Counts the lines in a piece, or returns `None` if it cannot be read.
pub fn count_lines(piece: &FileRange, s3: Option<&S3Client>) -> Option<u64> {
    let mut lines = 0;
    let mut count = |bytes: &[u8]| {
        lines += memchr::memchr_iter(b'\n', bytes).count() as u64;
        Ok(())
    };
    read(std::slice::from_ref(piece), false, s3, &|_| {}, &mut count).ok()?;
    Some(lines)
}

/// Maps a split's line number to a file and a line number in that file. Returns `None` if this
/// requires reading an unreadable file or an object in a bucket.
pub fn locate_line(split: &InputSplit, line: u64) -> Option<(&FileRange, u64)> {
    let mut lines_before = 0;
    for piece in &split.0 {
        let lines =
            if split.single_range().is_some() { u64::MAX } else { count_lines(piece, None)? };
        if line - lines_before <= lines {
            let earlier = FileRange { start: 0, end: piece.start, ..piece.clone() };
            let earlier = if piece.start > 0 { count_lines(&earlier, None)? } else { 0 };
            return Some((piece, earlier + line - lines_before));
        }
        lines_before += lines;
    }
    None
}

/// Reads until the buffer is full or the file ends, so that a BOM is never split.
fn fill(file: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}
