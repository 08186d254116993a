//! Reads an object with range requests.

use crate::S3Url;
use crate::transport::{ClientRequest, PendingResponse, S3Client, wait_for_response};
use bytes::Bytes;
use http::{Method, Response};
use std::io::{self, ErrorKind, Read};

/// The maximum number of bytes per request.
const RANGE_BYTES: u64 = 4 << 20;
/// The request size beyond `prefetch_end`, where the caller only needs the end of a line.
const TAIL_BYTES: u64 = 64 << 10;

/// An object reader that prefetches the next range while the current one is consumed.
pub struct ObjectReader {
    client: S3Client,
    url: S3Url,
    etag: Option<String>,
    /// The offset up to which to prefetch.
    prefetch_end: u64,
    /// The first byte not yet requested.
    next: u64,
    /// The object's size, once known.
    size: Option<u64>,
    /// The request in flight, with its half-open byte range.
    in_flight: Option<(u64, u64, PendingResponse)>,
    chunk: Bytes,
}

/// Parses the object's size from a `Content-Range` such as `bytes 0-9/100`.
fn object_size(response: &Response<Bytes>) -> Option<u64> {
    let range = response.headers().get("content-range")?.to_str().ok()?;
    range.rsplit_once('/')?.1.parse().ok()
}

impl ObjectReader {
    pub(crate) fn new(
        client: S3Client,
        url: S3Url,
        (next, prefetch_end): (u64, u64),
        etag: Option<String>,
    ) -> ObjectReader {
        let size = None;
        let in_flight = None;
        let chunk = Bytes::new();
        ObjectReader { client, url, etag, prefetch_end, next, size, in_flight, chunk }
    }

    /// Starts prefetching before the first read.
    pub fn prefetch(mut self) -> ObjectReader {
        self.request_next();
        self
    }

    /// Requests the next range, unless the end is reached.
    fn request_next(&mut self) {
        let from = self.next;
        let size = self.size.unwrap_or(u64::MAX);
        let length = if from < self.prefetch_end {
            RANGE_BYTES.min(self.prefetch_end - from)
        } else {
            TAIL_BYTES
        };
        let to = from.saturating_add(length).min(size);
        if from >= to {
            return;
        }
        let mut request = ClientRequest::new(Method::GET, &self.url);
        request = request.header("range", format!("bytes={from}-{}", to - 1));
        if let Some(etag) = &self.etag {
            request = request.header("if-match", etag);
        }
        self.in_flight = Some((from, to, self.client.spawn_request(request)));
        self.next = to;
    }

    /// Returns the next chunk, which is empty at the end of the object.
    fn next_chunk(&mut self) -> io::Result<Bytes> {
        if self.in_flight.is_none() {
            self.request_next();
        }
        let Some((from, to, pending)) = self.in_flight.take() else { return Ok(Bytes::new()) };
        let response = match wait_for_response(&pending) {
            // The range starts past the end of the object.
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => {
                self.size = Some(from);
                return Ok(Bytes::new());
            }
            response => response?,
        };
        let read_error = |reason: &str| io::Error::other(format!("{}: {reason}", self.url));
        let size = object_size(&response)
            .ok_or_else(|| read_error("the store does not support range requests"))?;
        let chunk = response.into_body();
        if chunk.is_empty() || from + chunk.len() as u64 != to.min(size) {
            return Err(read_error("the store returned fewer bytes than requested"));
        }
        self.size = Some(size);
        if self.next < self.prefetch_end {
            self.request_next();
        }
        Ok(chunk)
    }
}

impl Read for ObjectReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.chunk = self.next_chunk()?;
        }
        let count = buffer.len().min(self.chunk.len());
        buffer[..count].copy_from_slice(&self.chunk.split_to(count));
        Ok(count)
    }
}
