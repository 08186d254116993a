//! What leaves on a connection: heads, and the bodies behind them, with lengths and chunks of our own.
//! A head and a small body leave in one write; a large piece is not copied.

use crate::fields::{Fields, Name, Names};
use crate::headers::{CLAIMS, HOP_BY_HOP};
use crate::message::{Request, Response};
use bytes::{Buf, Bytes};
use http::Method;
use http_body::Frame;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;

/// Bytes that are gathered for one write, at most; and the largest piece that is copied for that.
const GATHERED_MAX: usize = 16 << 10;
const COPIED_MAX: usize = 4 << 10;
/// What a trailer may not say: a server might take it for a header that was checked.
const NO_TRAILERS: Names =
    Names::of(&[Name::ContentLength, Name::Host, Name::Expect]).and(HOP_BY_HOP).and(CLAIMS);

/// See the file's header. Its parts leave in this order.
#[derive(Default)]
pub(crate) struct Outbox {
    text: Vec<u8>,
    large: Bytes,
    after: Vec<u8>,
    /// The body is in chunks, and the last one is still to come.
    chunked: bool,
}

fn put_number(out: &mut Vec<u8>, number: u64, radix: u64) {
    if number >= radix {
        put_number(out, number / radix, radix);
    }
    out.push(b"0123456789abcdef"[(number % radix) as usize]);
}

impl Outbox {
    pub fn is_empty(&self) -> bool {
        self.text.is_empty() && self.large.is_empty() && self.after.is_empty()
    }

    /// Whether it takes another piece before some has left.
    pub fn has_room(&self) -> bool {
        self.text.len() < GATHERED_MAX && self.large.is_empty() && self.after.is_empty()
    }

    /// Where the next bytes go.
    fn last(&mut self) -> &mut Vec<u8> {
        if self.large.is_empty() && self.after.is_empty() {
            &mut self.text
        } else {
            &mut self.after
        }
    }

    /// The rest of a head; `length`: what it tells of a body that is not in chunks.
    fn end_head(&mut self, fields: &Fields, length: Option<u64>, chunked: bool) {
        self.chunked = chunked;
        let out = self.last();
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

    /// Its fields say nothing of its body.
    pub fn request(&mut self, request: &Request) {
        let out = self.last();
        out.extend_from_slice(request.method.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(request.target.as_bytes());
        out.extend_from_slice(b" HTTP/1.1\r\n");
        // Some servers wait for a body of these, if its length is not told.
        let usually = matches!(request.method, Method::POST | Method::PUT | Method::PATCH);
        let length = request.length.filter(|length| *length > 0 || usually);
        self.end_head(&request.fields, length, request.length.is_none());
    }

    /// Its fields say nothing of its body, unless it has none.
    pub fn response(&mut self, response: &Response, length: Option<u64>, chunked: bool) {
        let out = self.last();
        out.extend_from_slice(b"HTTP/1.1 ");
        out.extend_from_slice(response.status.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(response.status.canonical_reason().unwrap_or_default().as_bytes());
        out.extend_from_slice(b"\r\n");
        self.end_head(&response.fields, length, chunked);
    }

    /// A piece of the body. Trailers end it, and are dropped unless it is in chunks.
    pub fn frame(&mut self, frame: Frame<Bytes>) {
        let data = match frame.into_data() {
            Ok(data) if data.is_empty() => return,
            Ok(data) => data,
            Err(other) => {
                let mut fields = other.trailers_ref().map(Fields::from_map).unwrap_or_default();
                fields.remove(NO_TRAILERS);
                return self.end_with(&fields);
            }
        };
        if self.chunked {
            put_number(self.last(), data.len() as u64, 16);
            self.last().extend_from_slice(b"\r\n");
        }
        match data.len() > COPIED_MAX && self.large.is_empty() && self.after.is_empty() {
            true => self.large = data,
            false => self.last().extend_from_slice(&data),
        }
        if self.chunked {
            self.last().extend_from_slice(b"\r\n");
        }
    }

    /// The body is whole.
    pub fn end(&mut self) {
        if self.chunked {
            self.end_with(&Fields::default());
        }
    }

    fn end_with(&mut self, trailers: &Fields) {
        if std::mem::take(&mut self.chunked) {
            let out = self.last();
            out.extend_from_slice(b"0\r\n");
            trailers.write(out);
            out.extend_from_slice(b"\r\n");
        }
    }

    /// Ready when all has left; `sent` grows by what has.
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
            let of_text = count.min(self.text.len());
            let of_large = (count - of_text).min(self.large.len());
            self.text.drain(..of_text);
            self.large.advance(of_large);
            self.after.drain(..count - of_text - of_large);
            if of_large > 0 && self.large.is_empty() {
                // The buffer that it is a piece of can be used again.
                self.large = Bytes::new();
            }
        }
        stream.poll_flush(cx)
    }
}
