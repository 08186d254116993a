//! The `aws-chunked` encoding: chunks with lengths and signatures, followed by trailers.

use crate::auth::sigv4::ChunkVerifier;
use crate::error::{S3Error, S3Result};
use bytes::{Bytes, BytesMut};
use ring::digest::{self, SHA256};
use std::collections::VecDeque;
use synod_base::hex;

/// The maximum length of a chunk header or trailer line.
const LINE_MAX: usize = 4 << 10;
const TRAILERS_MAX: usize = 16;
const TRAILER_SIGNATURE: &str = "x-amz-trailer-signature";

/// Trailer names and values.
pub type Trailers = Vec<(String, String)>;

enum State {
    Length,
    Data { left: u64, signature: String },
    DataEnd { signature: String },
    Trailers,
    End,
}

/// A streaming `aws-chunked` decoder.
pub struct ChunkedDecoder {
    verifier: Option<ChunkVerifier>,
    state: State,
    buffer: BytesMut,
    hash: digest::Context,
    decoded: VecDeque<Bytes>,
    trailers: Trailers,
    /// Whether the trailer signature has arrived. No trailer may follow it.
    trailers_signed: bool,
}

fn malformed(reason: &str) -> S3Error {
    S3Error::bad_request("IncompleteBody", format!("Invalid aws-chunked body: {reason}."))
}

fn signature_mismatch() -> S3Error {
    S3Error::denied("SignatureDoesNotMatch", "The signature of a chunk does not match its data.")
}

impl ChunkedDecoder {
    /// Creates a decoder, which verifies chunk signatures if `verifier` is given.
    pub fn new(verifier: Option<ChunkVerifier>) -> ChunkedDecoder {
        ChunkedDecoder {
            verifier,
            state: State::Length,
            buffer: BytesMut::new(),
            hash: digest::Context::new(&SHA256),
            decoded: VecDeque::new(),
            trailers: Vec::new(),
            trailers_signed: false,
        }
    }

    /// Feeds encoded bytes to the decoder.
    pub fn feed(&mut self, data: &[u8]) -> S3Result<()> {
        self.buffer.extend_from_slice(data);
        while self.step()? {}
        Ok(())
    }

    /// Returns the next decoded data.
    pub fn next(&mut self) -> Option<Bytes> {
        self.decoded.pop_front()
    }

    /// Checks that the body is complete, and returns its trailers.
    pub fn finish(self) -> S3Result<Trailers> {
        match self.state {
            State::End => Ok(self.trailers),
            // Some clients omit the final empty line.
            State::Trailers
                if self.buffer.is_empty() && (self.verifier.is_none() || self.trailers_signed) =>
            {
                Ok(self.trailers)
            }
            _ => Err(malformed("unexpected end of data")),
        }
    }

    /// Advances the state machine, and returns whether it made progress.
    fn step(&mut self) -> S3Result<bool> {
        match &mut self.state {
            State::Length => {
                let Some(line) = self.read_line()? else { return Ok(false) };
                let (length, rest) = line.split_once(';').unwrap_or((&line, ""));
                let left = u64::from_str_radix(length.trim(), 16);
                let left = left.map_err(|_| malformed("a chunk has no length"))?;
                let signature = rest.trim().strip_prefix("chunk-signature=").unwrap_or_default();
                let signature = signature.to_owned();
                if left == 0 {
                    self.check_chunk(&signature)?;
                    self.state = State::Trailers;
                } else {
                    self.state = State::Data { left, signature };
                }
            }
            State::Data { left, signature } => {
                if self.buffer.is_empty() {
                    return Ok(false);
                }
                let length = usize::try_from(*left).unwrap_or(usize::MAX).min(self.buffer.len());
                let data = self.buffer.split_to(length).freeze();
                if self.verifier.is_some() {
                    self.hash.update(&data);
                }
                *left -= length as u64;
                if *left == 0 {
                    self.state = State::DataEnd { signature: std::mem::take(signature) };
                }
                self.decoded.push_back(data);
            }
            State::DataEnd { signature } => {
                if self.buffer.len() < 2 {
                    return Ok(false);
                }
                if self.buffer.split_to(2) != b"\r\n"[..] {
                    return Err(malformed("a chunk exceeds its declared length"));
                }
                let signature = std::mem::take(signature);
                self.check_chunk(&signature)?;
                self.state = State::Length;
            }
            State::Trailers => {
                let Some(line) = self.read_line()? else { return Ok(false) };
                self.parse_trailer(&line)?;
            }
            State::End if self.buffer.is_empty() => return Ok(false),
            State::End => return Err(malformed("unexpected data after the last chunk")),
        }
        Ok(true)
    }

    fn read_line(&mut self) -> S3Result<Option<String>> {
        let Some(end) = self.buffer.windows(2).position(|two| two == b"\r\n") else {
            let too_long = self.buffer.len() > LINE_MAX;
            return if too_long { Err(malformed("a line is too long")) } else { Ok(None) };
        };
        let line = self.buffer.split_to(end + 2);
        let line =
            std::str::from_utf8(&line[..end]).map_err(|_| malformed("a line is not UTF-8"))?;
        Ok(Some(line.to_owned()))
    }

    fn parse_trailer(&mut self, line: &str) -> S3Result<()> {
        if line.is_empty() {
            if self.verifier.is_some() && !self.trailers.is_empty() && !self.trailers_signed {
                return Err(signature_mismatch());
            }
            self.state = State::End;
            return Ok(());
        }
        let (name, value) =
            line.split_once(':').ok_or_else(|| malformed("a header has no colon"))?;
        if self.trailers_signed {
            return Err(malformed("a trailer follows the trailer signature"));
        }
        let name = name.trim().to_ascii_lowercase();
        let value = value.trim().to_owned();
        if name != TRAILER_SIGNATURE {
            self.trailers.push((name, value));
            let too_many = self.trailers.len() > TRAILERS_MAX;
            return if too_many { Err(malformed("too many trailers")) } else { Ok(()) };
        }
        if let Some(chain) = &mut self.verifier {
            let lines = self.trailers.iter().map(|(name, value)| format!("{name}:{value}\n"));
            if !chain.verify_trailer(&lines.collect::<String>(), &value) {
                return Err(signature_mismatch());
            }
        }
        self.trailers_signed = true;
        Ok(())
    }

    fn check_chunk(&mut self, signature: &str) -> S3Result<()> {
        let Some(chain) = &mut self.verifier else { return Ok(()) };
        let hash = std::mem::replace(&mut self.hash, digest::Context::new(&SHA256));
        if chain.verify_chunk(&hex(hash.finish().as_ref()), signature) {
            Ok(())
        } else {
            Err(signature_mismatch())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes the text, fed in pieces of the given size.
    fn decode(text: &str, step: usize) -> S3Result<(Vec<u8>, Trailers)> {
        let mut chunks = ChunkedDecoder::new(None);
        let mut all = Vec::new();
        for piece in text.as_bytes().chunks(step) {
            chunks.feed(piece)?;
            while let Some(data) = chunks.next() {
                all.extend_from_slice(&data);
            }
        }
        Ok((all, chunks.finish()?))
    }

    #[test]
    fn decodes_chunks_and_trailers() {
        let text = "5\r\nhello\r\n3\r\n, w\r\n0\r\nX-Amz-Checksum-CRC32: abc=\r\n\r\n";
        for step in 1..text.len() {
            let (data, trailers) = decode(text, step).unwrap();
            assert_eq!(data, b"hello, w");
            assert_eq!(trailers, [("x-amz-checksum-crc32".to_owned(), "abc=".to_owned())]);
        }
        for bad in [
            "",
            "5\r\nhel",
            "x\r\n",
            "2\r\nhello\r\n0\r\n\r\n",
            "0\r\n\r\nmore",
            "0\r\nno colon\r\n",
        ] {
            assert_eq!(decode(bad, 64).expect_err(bad).code, "IncompleteBody", "{bad}");
        }
    }
}
