//! The HTTP/1.1 reader for message heads and bodies.
//!
//! **Invariants**
//! - A head is read only after the previous body has ended.
//! - An ambiguous message is rejected, and nothing after it is read.
//! - Read boundaries affect only how a body is split into frames.

use crate::fields::{Fields, Name};
use crate::message::{Request, Response};
use bytes::{Buf, Bytes, BytesMut};
use http::{Method, StatusCode, Uri, Version};
use http_body::Frame;
use httparse::Status;
use std::mem::MaybeUninit;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of a head or of trailers, in bytes.
pub(crate) const HEAD_MAX: usize = 64 << 10;
const FIELDS_MAX: usize = 128;
/// Maximum length of a chunk-size line.
const LINE_MAX: usize = 4 << 10;
/// Read buffer sizes for heads and bodies.
const HEAD_PIECE: usize = 8 << 10;
const BODY_PIECE: usize = 64 << 10;

/// A parse error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unreadable {
    Syntax(httparse::Error),
    TooLong,
    Because(&'static str),
}

use Unreadable::Because;

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unreadable::Syntax(e) => write!(f, "it is no HTTP: {e}"),
            Unreadable::TooLong => {
                write!(
                    f,
                    "it has more than {FIELDS_MAX} headers, or {} KiB of them",
                    HEAD_MAX >> 10
                )
            }
            Because(why) => f.write_str(why),
        }
    }
}

impl From<httparse::Error> for Unreadable {
    fn from(e: httparse::Error) -> Unreadable {
        match e {
            httparse::Error::TooManyHeaders => Unreadable::TooLong,
            e => Unreadable::Syntax(e),
        }
    }
}

impl From<Unreadable> for io::Error {
    fn from(why: Unreadable) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, why.to_string())
    }
}

/// The state of the body decoder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Left {
    #[default]
    Nothing,
    Length(u64),
    /// Chunked encoding: the size line, the remaining chunk data, the CRLF after it, and the
    /// trailers.
    Size,
    Chunk(u64),
    ChunkEnd,
    Trailers,
    /// The body ends when the connection closes.
    UntilClosed,
    /// The message boundary is lost.
    Broken,
}

/// A connection's read buffer and parser.
#[derive(Default)]
pub(crate) struct Inbox {
    came: BytesMut,
    /// Bytes already scanned without finding a complete head.
    looked: usize,
    left: Left,
}

/// Determines the body's framing from the headers (RFC 9112, section 6.3).
fn framing(fields: &Fields) -> Result<Option<Left>, Unreadable> {
    let mut codings = fields.values(Name::TransferEncoding);
    if let Some(coding) = codings.next() {
        return match coding.eq_ignore_ascii_case(b"chunked") && codings.next().is_none() {
            true => Ok(Some(Left::Size)),
            false => Err(Because("its Transfer-Encoding is not `chunked` alone")),
        };
    }
    let mut lengths = fields.values(Name::ContentLength).map(|length| number(length, 10));
    match lengths.next() {
        None => Ok(None),
        Some(Some(first)) if lengths.all(|other| other == Some(first)) => Ok(Some(length(first))),
        Some(_) => Err(Because("its Content-Length is not one number")),
    }
}

fn length(left: u64) -> Left {
    if left == 0 { Left::Nothing } else { Left::Length(left) }
}

/// Parses digits only, without sign or whitespace.
fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let add = |all: u64, digit: &u8| {
        all.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into())
    };
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// Parses a chunk-size line, ignoring extensions.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let line = line.strip_suffix(b"\r")?;
    if line.iter().any(|b| b.is_ascii_control() && *b != b'\t') {
        return None;
    }
    number(line.split(|b| *b == b';').next()?.trim_ascii_end(), 16)
}

fn version(minor: Option<u8>) -> Version {
    if minor == Some(0) { Version::HTTP_10 } else { Version::HTTP_11 }
}

/// Returns whether the connection is kept alive after this message.
fn stays(fields: &Fields, version: Version) -> bool {
    // An intermediary may have framed the message differently (RFC 9112, section 6.1).
    let is_doubtful = fields.has(Name::TransferEncoding)
        && (fields.has(Name::ContentLength) || version == Version::HTTP_10);
    let wants = version > Version::HTTP_10 || fields.has_word(Name::Connection, "keep-alive");
    wants && !is_doubtful && !fields.has_word(Name::Connection, "close")
}

/// Splits a request target into path with query, and optional authority.
fn target(method: &Method, written: &str) -> Result<(String, Option<String>), Unreadable> {
    if written.starts_with('/') || (written == "*" && method == Method::OPTIONS) {
        let without_fragment = written.split_once('#').map_or(written, |(before, _)| before);
        return Ok((without_fragment.to_owned(), None));
    }
    let whole = |uri: &Uri| uri.scheme().is_some() || method == Method::CONNECT;
    let uri = written.parse::<Uri>().ok().filter(whole);
    let uri = uri.ok_or(Because("it asks for neither a path nor a URL"))?;
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    let slash = if path.starts_with('/') { "" } else { "/" };
    Ok((format!("{slash}{path}"), uri.authority().map(|host| host.as_str().to_owned())))
}

impl Inbox {
    /// Returns the buffered bytes that are not yet parsed.
    pub fn unread(&self) -> &[u8] {
        &self.came
    }

    /// Returns whether the body has ended, so that a head comes next.
    pub fn is_at_end(&self) -> bool {
        self.left == Left::Nothing
    }

    pub fn is_broken(&self) -> bool {
        self.left == Left::Broken
    }

    /// Returns the remaining body length, if known.
    pub fn length(&self) -> Option<u64> {
        match self.left {
            Left::Nothing => Some(0),
            Left::Length(left) => Some(left),
            _ => None,
        }
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        self.came.extend_from_slice(bytes);
    }

    /// Reads into the buffer; 0 means EOF.
    pub fn poll_fill(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let room = match self.left {
            Left::Nothing => HEAD_PIECE,
            Left::Length(left) if left < HEAD_PIECE as u64 => HEAD_PIECE,
            _ => BODY_PIECE,
        };
        // Reserving rewinds an empty buffer to its start, which is still in the CPU cache.
        if self.came.is_empty() || self.came.capacity() - self.came.len() < room / 4 {
            self.came.reserve(room);
        }
        pin!(stream.read_buf(&mut self.came)).poll(cx)
    }

    /// Parses a header block with `parse`, which also returns its length. Parses again only if a
    /// blank line may have arrived, so a head sent byte by byte takes linear time.
    fn lines<T>(
        &mut self,
        parse: impl FnOnce(&[u8]) -> Result<Option<(usize, T)>, Unreadable>,
    ) -> Result<Option<T>, Unreadable> {
        let came = &self.came[..self.came.len().min(HEAD_MAX)];
        let new = &came[self.looked.saturating_sub(2)..];
        let ends = |at: usize| matches!(new[at..], [b'\n', b'\n', ..] | [b'\n', b'\r', b'\n', ..]);
        let is_full = came.len() == HEAD_MAX;
        let may_end = self.looked < 2 || is_full || (0..new.len()).any(ends);
        match if may_end && !came.is_empty() { parse(came) } else { Ok(None) } {
            Ok(Some((bytes, found))) => {
                self.came.advance(bytes);
                self.looked = 0;
                Ok(Some(found))
            }
            Ok(None) if !is_full => {
                self.looked = came.len();
                Ok(None)
            }
            other => {
                self.left = Left::Broken;
                Err(other.err().unwrap_or(Unreadable::TooLong))
            }
        }
    }

    /// Returns the next complete request head and its keep-alive flag.
    pub fn request(&mut self) -> Result<Option<(Request, bool)>, Unreadable> {
        // Some clients send a blank line after a body.
        let empty = self.came.iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
        self.came.advance(empty);
        let found = self.lines(|came| {
            let mut room = [const { MaybeUninit::uninit() }; FIELDS_MAX];
            let mut head = httparse::Request::new(&mut []);
            let Status::Complete(bytes) = head.parse_with_uninit_headers(came, &mut room)? else {
                return Ok(None);
            };
            let method = Method::from_bytes(head.method.unwrap_or_default().as_bytes());
            let method = method.map_err(|_| httparse::Error::Token)?;
            let (target, authority) = target(&method, head.path.unwrap_or_default())?;
            let (fields, version) = (Fields::parsed(head.headers, bytes), version(head.version));
            let left = framing(&fields)?.unwrap_or_default();
            let request = Request { method, target, authority, version, fields, length: None };
            Ok(Some((bytes, (request, left))))
        })?;
        Ok(found.map(|(mut request, left)| {
            self.left = left;
            request.length = self.length();
            let stays = stays(&request.fields, request.version);
            (request, stays)
        }))
    }

    /// Returns the next complete response head and its keep-alive flag.
    pub fn response(&mut self, to_head: bool) -> Result<Option<(Response, bool)>, Unreadable> {
        let found = self.lines(|came| {
            let mut room = [const { MaybeUninit::uninit() }; FIELDS_MAX];
            let mut head = httparse::Response::new(&mut []);
            let parser = httparse::ParserConfig::default();
            let parsed = parser.parse_response_with_uninit_headers(&mut head, came, &mut room)?;
            let Status::Complete(bytes) = parsed else { return Ok(None) };
            let status = StatusCode::from_u16(head.code.unwrap_or_default());
            let status = status.map_err(|_| httparse::Error::Status)?;
            let (fields, version) = (Fields::parsed(head.headers, bytes), version(head.version));
            let mut response = Response { status, fields };
            let left = match response.is_bare(to_head) {
                true => Left::Nothing,
                false => framing(&response.fields)?.unwrap_or(Left::UntilClosed),
            };
            let stays = left != Left::UntilClosed && stays(&response.fields, version);
            if response.fields.has(Name::TransferEncoding) {
                response.fields.remove(Name::ContentLength);
            }
            Ok(Some((bytes, (response, left, stays))))
        })?;
        Ok(found.map(|(response, left, stays)| {
            self.left = left;
            (response, stays)
        }))
    }

    /// Takes up to `most` buffered bytes, and returns how many of `most` remain.
    fn piece(&mut self, most: u64) -> (Frame<Bytes>, u64) {
        let count = most.min(self.came.len() as u64);
        (Frame::data(self.came.split_to(count as usize).freeze()), most - count)
    }

    /// Returns the next body frame, or `None` if the body has ended or more input is needed.
    pub fn frame(&mut self) -> Result<Option<Frame<Bytes>>, Unreadable> {
        self.next().inspect_err(|_| self.left = Left::Broken)
    }

    fn next(&mut self) -> Result<Option<Frame<Bytes>>, Unreadable> {
        loop {
            match self.left {
                Left::Broken => return Err(Because("its body is broken")),
                Left::Nothing => return Ok(None),
                _ if self.came.is_empty() => return Ok(None),
                Left::UntilClosed => return Ok(Some(self.piece(u64::MAX).0)),
                Left::Length(left) => {
                    let (piece, left) = self.piece(left);
                    self.left = length(left);
                    return Ok(Some(piece));
                }
                Left::Size => {
                    let line = &self.came[..self.came.len().min(LINE_MAX)];
                    let end = match line.iter().position(|b| *b == b'\n') {
                        None if line.len() < LINE_MAX => return Ok(None),
                        end => end.unwrap_or(0),
                    };
                    let size = chunk_size(&line[..end]).ok_or(Because("a chunk has no size"))?;
                    self.came.advance(end + 1);
                    self.left = if size == 0 { Left::Trailers } else { Left::Chunk(size) };
                }
                Left::Chunk(left) => {
                    let (piece, left) = self.piece(left);
                    self.left = if left == 0 { Left::ChunkEnd } else { Left::Chunk(left) };
                    return Ok(Some(piece));
                }
                Left::ChunkEnd => match self.came[..] {
                    [b'\r'] => return Ok(None),
                    [b'\r', b'\n', ..] => {
                        self.came.advance(2);
                        self.left = Left::Size;
                    }
                    _ => return Err(Because("a chunk is longer than its size")),
                },
                Left::Trailers => return self.trailers(),
            }
        }
    }

    fn trailers(&mut self) -> Result<Option<Frame<Bytes>>, Unreadable> {
        let found = self.lines(|came| {
            let mut room = [httparse::EMPTY_HEADER; FIELDS_MAX];
            Ok(match httparse::parse_headers(came, &mut room)? {
                Status::Complete((bytes, [])) => Some((bytes, None)),
                Status::Complete((bytes, all)) => Some((bytes, Some(Fields::parsed(all, bytes)))),
                Status::Partial => None,
            })
        })?;
        let Some(trailers) = found else { return Ok(None) };
        self.left = Left::Nothing;
        Ok(trailers.map(|trailers| Frame::trailers(trailers.to_map())))
    }

    /// Handles EOF, failing if the body is truncated.
    pub fn end(&mut self) -> Result<(), Unreadable> {
        let is_whole = matches!(self.left, Left::UntilClosed | Left::Nothing);
        self.left = if is_whole { Left::Nothing } else { Left::Broken };
        is_whole.then_some(()).ok_or(Because("the connection ended before the body was whole"))
    }

    /// Polls for the next body frame, reading as needed.
    pub fn poll_frame(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        loop {
            match self.frame()? {
                Some(frame) => return Poll::Ready(Some(Ok(frame))),
                None if self.is_at_end() => return Poll::Ready(None),
                None => {}
            }
            let filled = ready!(self.poll_fill(stream, cx));
            if filled.inspect_err(|_| self.left = Left::Broken)? == 0 {
                self.end()?;
            }
        }
    }
}
