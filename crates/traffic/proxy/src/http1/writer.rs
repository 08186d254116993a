//! The HTTP/1.1 writer, which generates its own lengths and chunk framing. A head and a small body
//! go out in one write; large frames are not copied.

use crate::fields::{Fields, Name, NameSet};
use crate::headers::{FORWARDING_HEADERS, HOP_BY_HOP};
use crate::message::{Request, Response};
use bytes::{Buf, Bytes};
use http::Method;
use http_body::Frame;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;

/// Maximum bytes coalesced into one write, and the largest frame copied to do so.
const COALESCE_BYTES_MAX: usize = 16 << 10;
const COPY_BYTES_MAX: usize = 4 << 10;
/// Fields removed from trailers, because a server might mistake them for validated headers.
const FORBIDDEN_TRAILERS: NameSet =
    NameSet::from_names(&[Name::ContentLength, Name::Host, Name::Expect])
        .union(HOP_BY_HOP)
        .union(FORWARDING_HEADERS);

/// A connection's write buffer. The three parts are sent in order.
#[derive(Default)]
pub(crate) struct MessageWriter {
    text: Vec<u8>,
    large: Bytes,
    after: Vec<u8>,
    /// A chunked body is open and still needs its last chunk.
    chunked: bool,
}

fn put_number(out: &mut Vec<u8>, number: u64, radix: u64) {
    if number >= radix {
        put_number(out, number / radix, radix);
    }
    out.push(b"0123456789abcdef"[(number % radix) as usize]);
}

impl MessageWriter {
    pub fn is_empty(&self) -> bool {
        self.text.is_empty() && self.large.is_empty() && self.after.is_empty()
    }

    /// Returns whether another frame fits before a flush.
    pub fn has_capacity(&self) -> bool {
        self.text.len() < COALESCE_BYTES_MAX && self.large.is_empty() && self.after.is_empty()
    }

    /// Returns the buffer to append to.
    fn tail_buffer(&mut self) -> &mut Vec<u8> {
        if self.large.is_empty() && self.after.is_empty() {
            &mut self.text
        } else {
            &mut self.after
        }
    }

    /// Writes the headers and framing. `length` applies to bodies that are not chunked.
    fn end_head(&mut self, fields: &Fields, length: Option<u64>, chunked: bool) {
        self.chunked = chunked;
        let out = self.tail_buffer();
        fields.write(out);
        if chunked {
            out.extend_from_slice(b"transfer-encoding: chunked\r\n");
        } else if let Some(length) = length {
            out.extend_from_slice(b"content-length: ");
            put_number(out, length, 10);
            out.extend_from_slice(b"\r\n");
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Writes a request head, which must have no framing headers.
    pub fn request(&mut self, request: &Request) {
        let out = self.tail_buffer();
        out.extend_from_slice(request.method.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(request.target.as_bytes());
        out.extend_from_slice(b" HTTP/1.1\r\n");
        // For these methods, some servers wait for a body unless given a length.
        let expects_body = matches!(request.method, Method::POST | Method::PUT | Method::PATCH);
        let length = request.length.filter(|length| *length > 0 || expects_body);
        self.end_head(&request.fields, length, request.length.is_none());
    }

    /// Writes a response head, which must have no framing headers unless it has no body.
    pub fn response(&mut self, response: &Response, length: Option<u64>, chunked: bool) {
        let out = self.tail_buffer();
        out.extend_from_slice(b"HTTP/1.1 ");
        out.extend_from_slice(response.status.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(response.status.canonical_reason().unwrap_or_default().as_bytes());
        out.extend_from_slice(b"\r\n");
        self.end_head(&response.fields, length, chunked);
    }

    /// Writes a body frame. Trailers end the body, and are dropped unless it is chunked.
    pub fn frame(&mut self, frame: Frame<Bytes>) {
        let data = match frame.into_data() {
            Ok(data) if data.is_empty() => return,
            Ok(data) => data,
            Err(other) => {
                let mut fields = other.trailers_ref().map(Fields::from_map).unwrap_or_default();
                fields.remove(FORBIDDEN_TRAILERS);
                return self.end_with(&fields);
            }
        };
        if self.chunked {
            put_number(self.tail_buffer(), data.len() as u64, 16);
            self.tail_buffer().extend_from_slice(b"\r\n");
        }
        if data.len() > COPY_BYTES_MAX && self.large.is_empty() && self.after.is_empty() {
            self.large = data
        } else {
            self.tail_buffer().extend_from_slice(&data)
        }
        if self.chunked {
            self.tail_buffer().extend_from_slice(b"\r\n");
        }
    }

    /// Ends the body.
    pub fn end(&mut self) {
        if self.chunked {
            self.end_with(&Fields::default());
        }
    }

    fn end_with(&mut self, trailers: &Fields) {
        if std::mem::take(&mut self.chunked) {
            let out = self.tail_buffer();
            out.extend_from_slice(b"0\r\n");
            trailers.write(out);
            out.extend_from_slice(b"\r\n");
        }
    }

    /// Writes everything buffered, adding the byte count to `sent`.
    pub fn poll_flush(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
        sent: &mut u64,
    ) -> Poll<io::Result<()>> {
        let mut stream = Pin::new(stream);
        while !self.is_empty() {
            let count = if self.large.is_empty() && self.after.is_empty() {
                ready!(stream.as_mut().poll_write(cx, &self.text))?
            } else {
                let parts = [&self.text[..], &self.large, &self.after].map(IoSlice::new);
                ready!(stream.as_mut().poll_write_vectored(cx, &parts))?
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            *sent += count as u64;
            let text_sent = count.min(self.text.len());
            let large_sent = (count - text_sent).min(self.large.len());
            self.text.drain(..text_sent);
            self.large.advance(large_sent);
            self.after.drain(..count - text_sent - large_sent);
            if large_sent > 0 && self.large.is_empty() {
                // Drop the reference so that the underlying buffer can be reused.
                self.large = Bytes::new();
            }
        }
        stream.poll_flush(cx)
    }
}
