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
const HEAD_READ_BYTES: usize = 8 << 10;
const BODY_READ_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ParseError {
    Syntax(httparse::Error),
    TooLong,
    Invalid(&'static str),
}

use ParseError::Invalid;

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ParseError::Syntax(e) => write!(f, "invalid HTTP: {e}"),
            ParseError::TooLong => {
                write!(
                    f,
                    "more than {FIELDS_MAX} headers, or more than {} KiB of headers",
                    HEAD_MAX >> 10
                )
            }
            Invalid(reason) => f.write_str(reason),
        }
    }
}

impl From<httparse::Error> for ParseError {
    fn from(e: httparse::Error) -> ParseError {
        match e {
            httparse::Error::TooManyHeaders => ParseError::TooLong,
            e => ParseError::Syntax(e),
        }
    }
}

impl From<ParseError> for io::Error {
    fn from(error: ParseError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error.to_string())
    }
}

/// The state of the body decoder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum BodyState {
    #[default]
    Done,
    Length(u64),
    /// Chunked encoding: the size line, the remaining chunk data, the CRLF after it, and the
    /// trailers.
    ChunkSize,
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
pub(crate) struct MessageReader {
    buffer: BytesMut,
    /// Bytes already scanned without finding a complete head.
    scanned: usize,
    state: BodyState,
}

/// Determines the body's framing from the headers (RFC 9112, section 6.3).
fn framing(fields: &Fields) -> Result<Option<BodyState>, ParseError> {
    let mut codings = fields.values(Name::TransferEncoding);
    if let Some(coding) = codings.next() {
        return if coding.eq_ignore_ascii_case(b"chunked") && codings.next().is_none() {
            Ok(Some(BodyState::ChunkSize))
        } else {
            Err(Invalid("Transfer-Encoding must be exactly `chunked`"))
        };
    }
    let mut lengths = fields.values(Name::ContentLength).map(|length| parse_digits(length, 10));
    match lengths.next() {
        None => Ok(None),
        Some(Some(first)) if lengths.all(|other| other == Some(first)) => Ok(Some(length(first))),
        Some(_) => Err(Invalid("Content-Length is not a single number")),
    }
}

fn length(left: u64) -> BodyState {
    if left == 0 { BodyState::Done } else { BodyState::Length(left) }
}

/// Parses digits only, without sign or whitespace.
fn parse_digits(digits: &[u8], radix: u32) -> Option<u64> {
    let add = |total: u64, digit: &u8| {
        total.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into())
    };
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// Parses a chunk-size line, ignoring extensions.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let line = line.strip_suffix(b"\r")?;
    if line.iter().any(|b| b.is_ascii_control() && *b != b'\t') {
        return None;
    }
    parse_digits(line.split(|b| *b == b';').next()?.trim_ascii_end(), 16)
}

fn version(minor: Option<u8>) -> Version {
    if minor == Some(0) { Version::HTTP_10 } else { Version::HTTP_11 }
}

/// Returns whether the connection is kept alive after this message.
fn is_keep_alive(fields: &Fields, version: Version) -> bool {
    // An intermediary may have framed the message differently (RFC 9112, section 6.1).
    let is_ambiguous = fields.has(Name::TransferEncoding)
        && (fields.has(Name::ContentLength) || version == Version::HTTP_10);
    let wants_keep_alive =
        version > Version::HTTP_10 || fields.has_token(Name::Connection, "keep-alive");
    wants_keep_alive && !is_ambiguous && !fields.has_token(Name::Connection, "close")
}

/// Splits a request target into path with query, and optional authority.
fn parse_target(method: &Method, target: &str) -> Result<(String, Option<String>), ParseError> {
    if target.starts_with('/') || (target == "*" && method == Method::OPTIONS) {
        let without_fragment = target.split_once('#').map_or(target, |(before, _)| before);
        return Ok((without_fragment.to_owned(), None));
    }
    let is_absolute = |uri: &Uri| uri.scheme().is_some() || method == Method::CONNECT;
    let uri = target.parse::<Uri>().ok().filter(is_absolute);
    let uri = uri.ok_or(Invalid("the request target is neither a path nor a URL"))?;
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    let slash = if path.starts_with('/') { "" } else { "/" };
    Ok((format!("{slash}{path}"), uri.authority().map(|host| host.as_str().to_owned())))
}

impl MessageReader {
    /// Returns the buffered bytes that are not yet parsed.
    pub fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    /// Returns whether the body has ended, so that a head comes next.
    pub fn is_at_end(&self) -> bool {
        self.state == BodyState::Done
    }

    pub fn is_broken(&self) -> bool {
        self.state == BodyState::Broken
    }

    /// Returns the remaining body length, if known.
    pub fn length(&self) -> Option<u64> {
        match self.state {
            BodyState::Done => Some(0),
            BodyState::Length(left) => Some(left),
            _ => None,
        }
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Reads into the buffer; 0 means EOF.
    pub fn poll_fill(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let read_size = match self.state {
            BodyState::Done => HEAD_READ_BYTES,
            BodyState::Length(left) if left < HEAD_READ_BYTES as u64 => HEAD_READ_BYTES,
            _ => BODY_READ_BYTES,
        };
        // Reserving rewinds an empty buffer to its start, which is still in the CPU cache.
        if self.buffer.is_empty() || self.buffer.capacity() - self.buffer.len() < read_size / 4 {
            self.buffer.reserve(read_size);
        }
        pin!(stream.read_buf(&mut self.buffer)).poll(cx)
    }

    /// Parses a header block with `parse`, which also returns its length. Parses again only if a
    /// blank line may have arrived, so a head sent byte by byte takes linear time.
    fn parse_block<T>(
        &mut self,
        parse: impl FnOnce(&[u8]) -> Result<Option<(usize, T)>, ParseError>,
    ) -> Result<Option<T>, ParseError> {
        let buffer = &self.buffer[..self.buffer.len().min(HEAD_MAX)];
        let new = &buffer[self.scanned.saturating_sub(2)..];
        let is_head_end =
            |pos: usize| matches!(new[pos..], [b'\n', b'\n', ..] | [b'\n', b'\r', b'\n', ..]);
        let is_full = buffer.len() == HEAD_MAX;
        let may_end = self.scanned < 2 || is_full || (0..new.len()).any(is_head_end);
        match if may_end && !buffer.is_empty() { parse(buffer) } else { Ok(None) } {
            Ok(Some((bytes, found))) => {
                self.buffer.advance(bytes);
                self.scanned = 0;
                Ok(Some(found))
            }
            Ok(None) if !is_full => {
                self.scanned = buffer.len();
                Ok(None)
            }
            other => {
                self.state = BodyState::Broken;
                Err(other.err().unwrap_or(ParseError::TooLong))
            }
        }
    }

    /// Returns the next complete request head and its keep-alive flag.
    pub fn request(&mut self) -> Result<Option<(Request, bool)>, ParseError> {
        // Some clients send a blank line after a body.
        let blank_bytes = self.buffer.iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
        self.buffer.advance(blank_bytes);
        let found = self.parse_block(|buffer| {
            let mut header_slots = [const { MaybeUninit::uninit() }; FIELDS_MAX];
            let mut head = httparse::Request::new(&mut []);
            let Status::Complete(bytes) =
                head.parse_with_uninit_headers(buffer, &mut header_slots)?
            else {
                return Ok(None);
            };
            let method = Method::from_bytes(head.method.unwrap_or_default().as_bytes());
            let method = method.map_err(|_| httparse::Error::Token)?;
            let (target, authority) = parse_target(&method, head.path.unwrap_or_default())?;
            let fields = Fields::from_parsed(head.headers, bytes);
            let version = version(head.version);
            let left = framing(&fields)?.unwrap_or_default();
            let request = Request { method, target, authority, version, fields, length: None };
            Ok(Some((bytes, (request, left))))
        })?;
        Ok(found.map(|(mut request, left)| {
            self.state = left;
            request.length = self.length();
            let keep_alive = is_keep_alive(&request.fields, request.version);
            (request, keep_alive)
        }))
    }

    /// Returns the next complete response head and its keep-alive flag.
    pub fn response(&mut self, is_head: bool) -> Result<Option<(Response, bool)>, ParseError> {
        let found = self.parse_block(|buffer| {
            let mut header_slots = [const { MaybeUninit::uninit() }; FIELDS_MAX];
            let mut head = httparse::Response::new(&mut []);
            let parser = httparse::ParserConfig::default();
            let parsed =
                parser.parse_response_with_uninit_headers(&mut head, buffer, &mut header_slots)?;
            let Status::Complete(bytes) = parsed else { return Ok(None) };
            let status = StatusCode::from_u16(head.code.unwrap_or_default());
            let status = status.map_err(|_| httparse::Error::Status)?;
            let fields = Fields::from_parsed(head.headers, bytes);
            let version = version(head.version);
            let mut response = Response { status, fields };
            let left = if response.is_bodyless(is_head) {
                BodyState::Done
            } else {
                framing(&response.fields)?.unwrap_or(BodyState::UntilClosed)
            };
            let keep_alive =
                left != BodyState::UntilClosed && is_keep_alive(&response.fields, version);
            if response.fields.has(Name::TransferEncoding) {
                response.fields.remove(Name::ContentLength);
            }
            Ok(Some((bytes, (response, left, keep_alive))))
        })?;
        Ok(found.map(|(response, left, keep_alive)| {
            self.state = left;
            (response, keep_alive)
        }))
    }

    /// Takes up to `max` buffered bytes, and returns how many of `max` remain.
    fn take_data(&mut self, max: u64) -> (Frame<Bytes>, u64) {
        let count = max.min(self.buffer.len() as u64);
        (Frame::data(self.buffer.split_to(count as usize).freeze()), max - count)
    }

    /// Returns the next body frame, or `None` if the body has ended or more input is needed.
    pub fn frame(&mut self) -> Result<Option<Frame<Bytes>>, ParseError> {
        self.next().inspect_err(|_| self.state = BodyState::Broken)
    }

    fn next(&mut self) -> Result<Option<Frame<Bytes>>, ParseError> {
        loop {
            match self.state {
                BodyState::Broken => return Err(Invalid("the body is malformed")),
                BodyState::Done => return Ok(None),
                _ if self.buffer.is_empty() => return Ok(None),
                BodyState::UntilClosed => return Ok(Some(self.take_data(u64::MAX).0)),
                BodyState::Length(left) => {
                    let (frame, left) = self.take_data(left);
                    self.state = length(left);
                    return Ok(Some(frame));
                }
                BodyState::ChunkSize => {
                    let line = &self.buffer[..self.buffer.len().min(LINE_MAX)];
                    let end = match line.iter().position(|b| *b == b'\n') {
                        None if line.len() < LINE_MAX => return Ok(None),
                        end => end.unwrap_or(0),
                    };
                    let size = chunk_size(&line[..end])
                        .ok_or(Invalid("a chunk's size is missing or invalid"))?;
                    self.buffer.advance(end + 1);
                    self.state =
                        if size == 0 { BodyState::Trailers } else { BodyState::Chunk(size) };
                }
                BodyState::Chunk(left) => {
                    let (frame, left) = self.take_data(left);
                    self.state =
                        if left == 0 { BodyState::ChunkEnd } else { BodyState::Chunk(left) };
                    return Ok(Some(frame));
                }
                BodyState::ChunkEnd => match self.buffer[..] {
                    [b'\r'] => return Ok(None),
                    [b'\r', b'\n', ..] => {
                        self.buffer.advance(2);
                        self.state = BodyState::ChunkSize;
                    }
                    _ => return Err(Invalid("a chunk is longer than its declared size")),
                },
                BodyState::Trailers => return self.trailers(),
            }
        }
    }

    fn trailers(&mut self) -> Result<Option<Frame<Bytes>>, ParseError> {
        let found = self.parse_block(|buffer| {
            let mut header_slots = [httparse::EMPTY_HEADER; FIELDS_MAX];
            Ok(match httparse::parse_headers(buffer, &mut header_slots)? {
                Status::Complete((bytes, [])) => Some((bytes, None)),
                Status::Complete((bytes, parsed)) => {
                    Some((bytes, Some(Fields::from_parsed(parsed, bytes))))
                }
                Status::Partial => None,
            })
        })?;
        let Some(trailers) = found else { return Ok(None) };
        self.state = BodyState::Done;
        Ok(trailers.map(|trailers| Frame::trailers(trailers.to_map())))
    }

    /// Handles EOF, failing if the body is truncated.
    pub fn on_eof(&mut self) -> Result<(), ParseError> {
        let is_complete = matches!(self.state, BodyState::UntilClosed | BodyState::Done);
        self.state = if is_complete { BodyState::Done } else { BodyState::Broken };
        is_complete
            .then_some(())
            .ok_or(Invalid("the connection closed before the body was complete"))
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
            if filled.inspect_err(|_| self.state = BodyState::Broken)? == 0 {
                self.on_eof()?;
            }
        }
    }
}
