//! Reads an object with range requests.

use super::Place;
use super::send::{Ask, Buckets, Told, answer_of};
use bytes::Bytes;
use http::{Method, Response};
use std::io::{self, ErrorKind, Read};

/// The maximum number of bytes per request.
const PIECE: u64 = 4 << 20;
/// The request size beyond `wanted`, where the caller only needs the end of a line.
const REST: u64 = 64 << 10;

/// An object reader that prefetches the next range while the current one is consumed.
pub struct Reader {
    buckets: Buckets,
    place: Place,
    tag: Option<String>,
    /// The offset up to which to prefetch.
    wanted: u64,
    /// The first byte not yet requested.
    next: u64,
    /// The object's size, once known.
    size: Option<u64>,
    /// The request in flight, with its half-open byte range.
    ahead: Option<(u64, u64, Told)>,
    piece: Bytes,
}

/// Parses the object's size from a `Content-Range` such as `bytes 0-9/100`.
fn size_of(answer: &Response<Bytes>) -> Option<u64> {
    let range = answer.headers().get("content-range")?.to_str().ok()?;
    range.rsplit_once('/')?.1.parse().ok()
}

impl Reader {
    pub(super) fn new(
        buckets: Buckets,
        place: Place,
        (next, wanted): (u64, u64),
        tag: Option<String>,
    ) -> Reader {
        let (size, ahead, piece) = (None, None, Bytes::new());
        Reader { buckets, place, tag, wanted, next, size, ahead, piece }
    }

    /// Starts prefetching before the first read.
    pub fn begin(mut self) -> Reader {
        self.ask();
        self
    }

    /// Requests the next range, unless the end is reached.
    fn ask(&mut self) {
        let (from, size) = (self.next, self.size.unwrap_or(u64::MAX));
        let length = if from < self.wanted { PIECE.min(self.wanted - from) } else { REST };
        let to = from.saturating_add(length).min(size);
        if from >= to {
            return;
        }
        let mut ask = Ask::new(Method::GET, &self.place);
        ask = ask.header("range", format!("bytes={from}-{}", to - 1));
        if let Some(tag) = &self.tag {
            ask = ask.header("if-match", tag);
        }
        self.ahead = Some((from, to, self.buckets.begin(ask)));
        self.next = to;
    }

    /// Returns the next chunk, which is empty at the end of the object.
    fn piece(&mut self) -> io::Result<Bytes> {
        if self.ahead.is_none() {
            self.ask();
        }
        let Some((from, to, told)) = self.ahead.take() else { return Ok(Bytes::new()) };
        let answer = match answer_of(&told) {
            // The range starts past the end of the object.
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => {
                self.size = Some(from);
                return Ok(Bytes::new());
            }
            answer => answer?,
        };
        let broken = |why: &str| io::Error::other(format!("{}: {why}", self.place));
        let size = size_of(&answer).ok_or_else(|| broken("the store does not give ranges"))?;
        let piece = answer.into_body();
        if piece.is_empty() || from + piece.len() as u64 != to.min(size) {
            return Err(broken("the store gave fewer bytes than it has"));
        }
        self.size = Some(size);
        if self.next < self.wanted {
            self.ask();
        }
        Ok(piece)
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            self.piece = self.piece()?;
        }
        let count = buffer.len().min(self.piece.len());
        buffer[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}
