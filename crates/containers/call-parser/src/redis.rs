//! Redis's protocols RESP2 and RESP3. A call is a command, and its shape is the command's name.

use crate::call::{Context, FAILED, OK, OTHER, Outcome, REDIRECTED, REJECTED, Stop, Text, UNKNOWN};
use crate::framer::take;
use crate::pending::Queue;
use crate::redis_commands::{Kind, Known};
use crate::{Database, Side};

/// The start of a line or a string that is kept. It holds any length, name or error prefix.
const HEAD_BYTES: usize = 32;
/// The prefixes of errors. A script can invent others from its arguments.
const ERRORS: [(&str, u16); 25] = [
    ("OOM", FAILED),
    ("MISCONF", FAILED),
    ("READONLY", FAILED),
    ("LOADING", FAILED),
    ("BUSY", FAILED),
    ("MASTERDOWN", FAILED),
    ("NOREPLICAS", FAILED),
    ("ERR max number of clients", FAILED),
    // Clients handle these by repeating the command in another form.
    ("MOVED", REDIRECTED),
    ("ASK", REDIRECTED),
    ("NOSCRIPT", REDIRECTED),
    ("BUSYGROUP", REJECTED),
    ("BUSYKEY", REJECTED),
    ("CLUSTERDOWN", REJECTED),
    ("CROSSSLOT", REJECTED),
    ("DENIED", REJECTED),
    ("ERR", REJECTED),
    ("EXECABORT", REJECTED),
    ("NOAUTH", REJECTED),
    ("NOGROUP", REJECTED),
    ("NOPERM", REJECTED),
    ("NOPROTO", REJECTED),
    ("TRYAGAIN", REJECTED),
    ("WRONGPASS", REJECTED),
    ("WRONGTYPE", REJECTED),
];

/// Splits a stream into elements: lines, and strings with the line that gives their length.
#[derive(Default)]
struct Elements {
    /// The first byte of the current element, or 0 between elements.
    kind: u8,
    /// The start of its line without that byte, or of its string.
    head: Vec<u8>,
    /// The bytes of its string that have not arrived, with the line break after it.
    remaining: usize,
}

fn number(line: &[u8]) -> Result<i64, Stop> {
    let number = std::str::from_utf8(line).ok().and_then(|text| text.parse::<i32>().ok());
    number.map(i64::from).ok_or(Stop::Unreadable)
}

impl Elements {
    fn keep(&mut self, part: &[u8]) {
        self.head.extend_from_slice(&part[..part.len().min(HEAD_BYTES - self.head.len())]);
    }

    /// Consumes bytes up to the end of an element, and returns its kind if it has reached one.
    fn advance(&mut self, bytes: &mut &[u8], kinds: &[u8]) -> Result<Option<u8>, Stop> {
        if self.kind == 0 {
            let [kind] = take(bytes, 1) else { return Ok(None) };
            if !kinds.contains(kind) {
                return Err(Stop::Unreadable);
            }
            self.kind = *kind;
            self.head.clear();
        }
        if self.remaining == 0 {
            let end = bytes.iter().position(|byte| *byte == b'\n');
            self.keep(take(bytes, end.unwrap_or(usize::MAX)));
            if take(bytes, 1).is_empty() {
                return Ok(None);
            }
            self.head.pop_if(|byte| *byte == b'\r');
            if let b'$' | b'=' | b'!' = self.kind {
                self.remaining = usize::try_from(number(&self.head)?).map_or(0, |len| len + 2);
                self.head.clear();
            }
        }
        let part = take(bytes, self.remaining);
        self.keep(part);
        self.remaining -= part.len();
        Ok((self.remaining == 0).then(|| std::mem::take(&mut self.kind)))
    }
}

#[derive(Default)]
pub(crate) struct Redis {
    client: Elements,
    server: Elements,
    /// The arguments of the current command that have arrived, and all of them.
    arguments: (i64, i64),
    command: Option<Known>,
    queue: Queue<Kind>,
    /// The elements of the current reply that have not arrived, at any depth.
    elements_left: i64,
    /// Whether the current reply is a message that no command has asked for.
    is_push: bool,
    /// The current reply's first error. That of `EXEC` can hold one for each command.
    error: Option<(Text, u16)>,
    /// When the last blocking command ended. The commands behind it have only waited until then.
    unblocked_us: u64,
}

fn classify(message: &[u8]) -> (Text, u16) {
    let is_prefix = |(prefix, _): &&(&str, u16)| {
        matches!(message.strip_prefix(prefix.as_bytes()), Some([] | [b' ' | b'\r', ..]))
    };
    let known = ERRORS.iter().find(is_prefix);
    known.map_or((OTHER, REJECTED), |(prefix, status)| (Text::Fixed(prefix), *status))
}

impl Redis {
    fn argument(&mut self, now_us: u64) -> Result<(), Stop> {
        let word = self.client.head.strip_suffix(b"\r\n").unwrap_or_default();
        self.arguments.0 += 1;
        match (self.arguments.0, &mut self.command) {
            (1, command) => *command = Known::find(word),
            (2, Some(command)) => command.refine(word),
            _ => {}
        }
        match self.command {
            _ if self.arguments.0 < self.arguments.1 => Ok(()),
            // It turns replies off.
            Some(command) if command.shape == "CLIENT REPLY" => Err(Stop::Unreadable),
            Some(command) => self.queue.push(command.kind, Text::Fixed(command.shape), now_us),
            None => self.queue.push(Kind::Timed, UNKNOWN, now_us),
        }
    }

    fn reply(&mut self, cx: &mut Context<'_>) -> Result<(), Stop> {
        let (code, status) = self.error.take().unzip();
        if self.is_push && self.queue.front_kind() != Some(Kind::Subscribes) {
            return Ok(());
        }
        // A server may say why it closes an idle connection.
        let Some(call) = self.queue.pop() else { return code.map(drop).ok_or(Stop::Unreadable) };
        match (call.kind, status.unwrap_or(OK)) {
            (Kind::Subscribes, OK) => {
                cx.push(call.statement, Outcome::Untimed, None);
                return Err(Stop::Stream);
            }
            (Kind::Probes, OK | REJECTED) => cx.push(call.statement, Outcome::Untimed, None),
            (Kind::Blocks, OK | REJECTED) => {
                self.unblocked_us = cx.now_us;
                cx.push(call.statement, Outcome::Untimed, code);
            }
            (_, status) => {
                cx.finish(call.statement, call.since_us.max(self.unblocked_us), status, code);
            }
        }
        Ok(())
    }
}

impl Database for Redis {
    fn name(&self) -> &'static str {
        "redis"
    }

    fn sent(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        loop {
            // The server ignores an empty line between commands.
            let kinds: &[u8] = if self.arguments.0 < self.arguments.1 { b"$" } else { b"*\r" };
            match self.client.advance(&mut bytes, kinds)? {
                None => return Ok(()),
                Some(b'*') => self.arguments = (0, number(&self.client.head)?),
                Some(b'$') => self.argument(cx.now_us)?,
                Some(_) if self.client.head.is_empty() => {}
                Some(_) => return Err(Stop::Unreadable),
            }
        }
    }

    fn received(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        while let Some(kind) = self.server.advance(&mut bytes, b"$+:*-_,#%~>=(!|")? {
            if self.elements_left == 0 {
                (self.elements_left, self.is_push) = (1, kind == b'>');
            }
            let children = match kind {
                b'*' | b'~' | b'>' => number(&self.server.head)?.max(0),
                b'%' => 2 * number(&self.server.head)?.max(0),
                // Attributes precede the element that they describe.
                b'|' => 2 * number(&self.server.head)?.max(0) + 1,
                _ => 0,
            };
            if matches!(kind, b'-' | b'!') && self.error.is_none() {
                self.error = Some(classify(&self.server.head));
            }
            self.elements_left = self.elements_left.saturating_add(children - 1);
            if self.elements_left == 0 {
                self.reply(cx)?;
            }
        }
        Ok(())
    }

    fn payload(&mut self, side: Side) -> Option<&mut usize> {
        let elements = if side == Side::Client { &mut self.client } else { &mut self.server };
        (elements.head.len() == HEAD_BYTES).then_some(&mut elements.remaining)
    }

    fn unanswered(&self) -> Option<(Text, u64)> {
        let call = self.queue.front().filter(|call| call.kind == Kind::Timed)?;
        Some((call.statement.clone(), call.since_us.max(self.unblocked_us)))
    }

    fn sibling(&self) -> Option<Box<dyn Database>> {
        Some(Box::<Redis>::default())
    }

    fn resume(&mut self, bytes: &[u8]) -> bool {
        *self = Redis::default();
        matches!(bytes, [b'*', b'1'..=b'9', ..])
    }

    fn memory_bytes(&self) -> usize {
        let buffers = self.client.head.capacity() + self.server.head.capacity();
        size_of::<Self>() + buffers + self.queue.memory_bytes()
    }
}
