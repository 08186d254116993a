//! FastCGI without multiplexing, as web servers speak it to PHP-FPM. As in HTTP, a call ends with the
//! head of its response. A response that follows output on stderr has the error `stderr`.

use crate::call::{Context, OK, Stop, Text, UNAVAILABLE};
use crate::framer::{Framer, Layout};
use crate::{Database, Side};

/// The protocol of its calls.
pub const FASTCGI: &str = "fastcgi";
const REQUEST: Text = Text::Fixed("(request)");
const BEGIN_REQUEST: u8 = 1;
const END_REQUEST: u8 = 3;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;
/// The start of a response that is searched for its status.
const HEAD_BYTES: usize = 1_024;

#[derive(Default)]
pub(crate) struct FastCgi {
    client: Framer<8>,
    server: Framer<8>,
    has_begun: bool,
    pending_since_us: Option<u64>,
    has_stderr: bool,
}

fn layout(header: [u8; 8], kept: usize) -> Result<Layout, Stop> {
    let [1, kind @ 1..=11, _, _, high, low, padding, _] = header else {
        return Err(Stop::Unreadable);
    };
    let len = usize::from(u16::from_be_bytes([high, low])) + usize::from(padding);
    Ok(Layout { len, kept: if kind == STDOUT { kept } else { 0 } })
}

fn is_request(bytes: &[u8]) -> bool {
    matches!(bytes, [1, BEGIN_REQUEST, _, _, 0, 8, ..])
}

fn status(head: &[u8]) -> Option<u16> {
    let lines = head.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let mut fields =
        lines.take_while(|line| !line.is_empty()).filter_map(|l| l.split_at_checked(7));
    let (_, value) = fields.find(|(name, _)| name.eq_ignore_ascii_case(b"status:"))?;
    let status: u16 = std::str::from_utf8(value.trim_ascii().get(..3)?).ok()?.parse().ok()?;
    (100..600).contains(&status).then_some(status)
}

impl Database for FastCgi {
    fn name(&self) -> &'static str {
        FASTCGI
    }

    fn sent(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        while self.client.advance(&mut bytes, |header| layout(header, 0))? {
            if is_request(&self.client.header) {
                (self.has_begun, self.has_stderr) = (true, false);
                if self.pending_since_us.replace(cx.now_us).is_some() {
                    return Err(Stop::Unreadable);
                }
            }
        }
        Ok(())
    }

    fn received(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        if !self.has_begun {
            return Err(Stop::Unreadable);
        }
        let kept = if self.pending_since_us.is_some() { HEAD_BYTES } else { 0 };
        while self.server.advance(&mut bytes, |header| layout(header, kept))? {
            let kind = self.server.header[1];
            let has_content = self.server.len > 0;
            self.has_stderr |= kind == STDERR && has_content;
            let status = match kind {
                STDOUT if has_content => status(&self.server.body).unwrap_or(OK),
                END_REQUEST => UNAVAILABLE,
                _ => continue,
            };
            if let Some(since_us) = self.pending_since_us.take() {
                let error = self.has_stderr.then_some(Text::Fixed("stderr"));
                cx.finish(REQUEST, since_us, status, error);
            }
        }
        Ok(())
    }

    fn payload(&mut self, side: Side) -> Option<&mut usize> {
        if side == Side::Client { self.client.payload() } else { self.server.payload() }
    }

    fn unanswered(&self) -> Option<(Text, u64)> {
        Some((REQUEST, self.pending_since_us?))
    }

    fn sibling(&self) -> Option<Box<dyn Database>> {
        self.has_begun.then(|| Box::<FastCgi>::default() as _)
    }

    fn resume(&mut self, bytes: &[u8]) -> bool {
        *self = FastCgi::default();
        is_request(bytes)
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.server.body.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Outcome, Parser};

    fn record(kind: u8, body: &[u8]) -> Vec<u8> {
        [&[1, kind, 0, 1, 0, body.len() as u8, 2, 0][..], body, &[0, 0]].concat()
    }

    #[test]
    fn calls_have_their_status_and_stderr_however_the_bytes_are_split() {
        let failure = [record(STDERR, b"oops"), record(STDOUT, b"Status: 500 No\r\n\r\n")].concat();
        let success = record(STDOUT, b"A: b\r\n\r\nStatus: 404");
        for size in [1, 7, 99] {
            let mut parser = Parser::default();
            let mut calls = Vec::new();
            for response in [failure.clone(), success.clone(), Vec::new()] {
                for part in record(BEGIN_REQUEST, &[0; 8]).chunks(size) {
                    parser.feed(Side::Client, part, 1, &mut calls);
                }
                for part in [response, record(END_REQUEST, &[0; 8])].concat().chunks(size) {
                    parser.feed(Side::Server, part, 9, &mut calls);
                }
            }
            let found = Vec::from_iter(calls.iter().map(|one| (one.outcome, one.error.is_some())));
            let expected = [500, 200, 503].map(|code| (Outcome::timed(code, 1, 9), code == 500));
            assert_eq!(found, expected);
        }
    }
}
