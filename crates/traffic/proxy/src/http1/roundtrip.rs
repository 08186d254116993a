//! Parses and re-serializes messages, for fuzzing.

use super::{MessageReader, MessageWriter, ParseError};
use crate::fields::{Name, NameSet};
use http_body::Frame;
use std::task::{Context, Waker};

const FRAMING: NameSet = NameSet::from_names(&[Name::ContentLength, Name::TransferEncoding]);

/// Re-serializes the complete requests or responses at the start of `bytes`, fed in pieces of size
/// `chunk` and followed by EOF. Each body is written as one frame.
pub fn reserialize(bytes: &[u8], chunk: usize, are_responses: bool) -> Vec<u8> {
    let mut source =
        Source { reader: MessageReader::default(), chunks: bytes.chunks(chunk.max(1)) };
    let mut written = Vec::new();
    while let Ok(mut message) = source.message(are_responses) {
        let cx = &mut Context::from_waker(Waker::noop());
        // Writing to a `Vec` never blocks.
        let _ = message.poll_flush(&mut written, cx, &mut 0);
    }
    written
}

struct Source<'a> {
    reader: MessageReader,
    chunks: std::slice::Chunks<'a, u8>,
}

impl Source<'_> {
    /// Feeds the next piece; returns `false` at EOF.
    fn fill(&mut self) -> bool {
        self.chunks.next().inspect(|chunk| self.reader.extend(chunk)).is_some()
    }

    fn message(&mut self, is_response: bool) -> Result<MessageWriter, ParseError> {
        let mut out = MessageWriter::default();
        while !self.head(is_response, &mut out)? {
            if !self.fill() {
                return Err(ParseError::Invalid("the request body was aborted"));
            }
        }
        let mut body = Vec::new();
        let mut trailers = None;
        while !self.reader.is_at_end() {
            match self.reader.frame()?.map(Frame::into_data) {
                Some(Ok(data)) => body.extend_from_slice(&data),
                Some(Err(other)) => trailers = Some(other),
                None if self.reader.is_at_end() || self.fill() => {}
                None => self.reader.on_eof()?,
            }
        }
        [Frame::data(body.into())].into_iter().chain(trailers).for_each(|frame| out.frame(frame));
        out.end();
        Ok(out)
    }

    /// Copies the head; returns `false` if it is incomplete.
    fn head(&mut self, is_response: bool, out: &mut MessageWriter) -> Result<bool, ParseError> {
        if is_response {
            let Some((mut response, _)) = self.reader.response(false)? else { return Ok(false) };
            response.fields.remove(FRAMING);
            out.response(&response, self.reader.length(), self.reader.length().is_none());
        } else {
            let Some((mut request, _)) = self.reader.request()? else { return Ok(false) };
            request.fields.remove(FRAMING);
            out.request(&request);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::reserialize;

    fn roundtrip(text: &str, are_responses: bool) -> String {
        let unsplit = reserialize(text.as_bytes(), usize::MAX, are_responses);
        for chunk in [1, 2, 7] {
            assert_eq!(reserialize(text.as_bytes(), chunk, are_responses), unsplit, "{text:?}");
        }
        String::from_utf8_lossy(&unsplit).into_owned()
    }

    #[test]
    fn message_framing_is_normalized() {
        let head = "POST /a HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n";
        let received = format!(
            "\r\n{head}002 ;a=\"b\"\r\nhi\r\nA\r\n0123456789\r\n0\r\nHost: y\r\nA: 1\r\n\r\n"
        );
        assert_eq!(
            roundtrip(&received, false),
            format!("{head}c\r\nhi0123456789\r\n0\r\na: 1\r\n\r\n")
        );
        let input = "PUT http://x?a HTTP/1.0\nContent-Length: 02\nContent-Length:2\n\nokGET /#a HTTP/1.1\n\n";
        let normalized = "PUT /?a HTTP/1.1\r\ncontent-length: 2\r\n\r\nokGET / HTTP/1.1\r\n\r\n";
        assert_eq!(roundtrip(input, false), normalized);
        let chunks = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nall\r\n0\r\n\r\n";
        assert_eq!(roundtrip("HTTP/1.0 200\r\n\r\nall", true), chunks);
    }

    #[test]
    fn malformed_chunks_are_rejected() {
        for chunks in [
            "\r\n\r\n",
            "0\n\r\n",
            "+0\r\n\r\n",
            " 0\r\n\r\n",
            "0x0\r\n\r\n",
            "0 0\r\n\r\n",
            "0;a\rb\r\n\r\n",
            "2;\nxx\r\n0\r\n\r\n",
            "2\r\nxx\n0\r\n\r\n",
            "1\r\nxx\r\n0\r\n\r\n",
            "10000000000000000\r\n\r\n",
            "0\r\nGET / HTTP/1.1\r\n\r\n",
        ] {
            let received = format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}");
            assert_eq!(roundtrip(&received, false), "", "{chunks:?}");
        }
    }
}
