//! The protocol of MySQL and MariaDB, from version 4.1 on. A call is a login or a command with all
//! its results. Preparing a statement is a call only if it fails.

use crate::call::{Context, FAILED, LOGIN, OK, REJECTED, Stop, Text, UNKNOWN};
use crate::framer::{Framer, Layout};
use crate::lexer::Dialect;
use crate::pending::{Prepared, Queue};
use crate::shape::{STATEMENT_BYTES_MAX, shape, verb};
use crate::{Database, Side};

/// A packet of this length is continued by the next.
const PACKET_BYTES_MAX: usize = 0xff_ffff;
const GREETING_BYTES_MAX: usize = 1_024;
/// The start of a packet that holds the client's capabilities, or the server's status.
const HEAD_BYTES: usize = 32;

// Capabilities. Those of MariaDB are in the upper half, and count unless `IS_MYSQL` is set.
const IS_MYSQL: u64 = 1;
const PROTOCOL_41: u64 = 1 << 9;
const DEPRECATE_EOF: u64 = 1 << 24;
const QUERY_ATTRIBUTES: u64 = 1 << 27;
const CACHE_METADATA: u64 = 1 << 36;
const TLS: u64 = 1 << 11;
/// zlib, optional metadata and zstd.
const UNSUPPORTED: u64 = (1 << 5) | (1 << 25) | (1 << 26);

// Flags of the server's status.
const IN_TRANSACTION: u64 = 0x01;
const MORE_RESULTS: u64 = 0x08;
const CURSOR_EXISTS: u64 = 0x40;

/// MariaDB's ID for the statement that was prepared last, whose response may be outstanding.
const LAST_PREPARED: u64 = 0xffff_ffff;
/// MariaDB reports progress as an error with this number.
const PROGRESS: u64 = 0xffff;
/// This error rolls the transaction back.
const DEADLOCK: u64 = 1213;
const SYNTAX_ERRORS: [u64; 2] = [1064, 1149];
/// The errors that describe the server's state, and not a mistake in the statement: disk and
/// storage engine, memory, connections, shutdown, read-only mode, and interruptions and timeouts.
const FAILURES: [u64; 22] = [
    3, 1021, 1026, 1030, 1114, 1037, 1038, 1041, 1040, 1129, 1135, 1203, 1226, 1047, 1053, 1290,
    1792, 1836, 1317, 1927, 1969, 3024,
];

/// The errors of a table whose files are damaged, missing or not accessible.
const DAMAGES: [u64; 15] =
    [1004, 1016, 1017, 1018, 1024, 1033, 1034, 1035, 1036, 1194, 1195, 1712, 1812, 1877, 1932];
/// Lower numbers come from the file system or from a storage engine.
const SQL_ERROR_MIN: u64 = 1000;

/// The form of a command's response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Login,
    Results,
    Prepare,
    /// Packets up to an EOF packet.
    Rows,
    OnePacket,
}

/// The position within a response.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Position {
    #[default]
    Start,
    /// This many definitions of a result's columns follow.
    Columns(u64),
    ColumnsEnd,
    Rows,
    /// This many packets remain of the response to a preparation.
    Definitions(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Greeting,
    Handshake,
    Commands,
    /// The client sends a file for `LOAD DATA LOCAL`, up to an empty packet.
    Upload,
}

#[derive(Default)]
pub(crate) struct MySql {
    phase: Phase,
    capabilities: u64,
    client: Framer<4>,
    server: Framer<4>,
    /// Whether a side's next packet continues its last one.
    client_continues: bool,
    server_continues: bool,
    position: Position,
    queue: Queue<Kind>,
    prepared: Prepared,
    is_in_transaction: bool,
}

/// Reads the fields of a packet.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn bytes(&mut self, count: u64) -> Option<&[u8]> {
        let (front, rest) = self.0.split_at_checked(usize::try_from(count).ok()?)?;
        self.0 = rest;
        Some(front)
    }

    fn int(&mut self, size: u64) -> Option<u64> {
        Some(self.bytes(size)?.iter().rev().fold(0, |sum, byte| (sum << 8) | u64::from(*byte)))
    }

    /// Reads a length-encoded integer.
    fn length(&mut self) -> Option<u64> {
        match self.int(1)? {
            0xfc => self.int(2),
            0xfd => self.int(3),
            0xfe => self.int(8),
            small => (small < 0xfb).then_some(small),
        }
    }

    fn skip_string(&mut self) -> Option<()> {
        let len = self.length()?;
        self.bytes(len).map(drop)
    }

    /// Skips the attributes that precede a query's text.
    fn skip_attributes(&mut self) -> Option<()> {
        let count = self.length()?;
        let sets = self.length()?;
        if count == 0 {
            return (sets == 1).then_some(());
        }
        let nulls = self.bytes(count.div_ceil(8))?.to_vec();
        self.int(1).filter(|has_types| *has_types == 1)?;
        let mut types = Vec::new();
        for _ in 0..count {
            types.push(self.int(2)? & 0xff);
            self.skip_string()?;
        }
        for (i, kind) in types.into_iter().enumerate() {
            match kind {
                _ if nulls[i / 8] & (1 << (i % 8)) != 0 => {}
                1 => self.bytes(1).map(drop)?,
                2 | 13 => self.bytes(2).map(drop)?,
                3 | 4 | 9 => self.bytes(4).map(drop)?,
                5 | 8 => self.bytes(8).map(drop)?,
                0 | 7 | 10..=12 | 15 | 16 | 245..=255 => self.skip_string()?,
                _ => return None,
            }
        }
        Some(())
    }
}

fn packet_len([a, b, c, _]: [u8; 4]) -> usize {
    u32::from_le_bytes([a, b, c, 0]) as usize
}

fn with_extensions(capabilities: u64, extensions: u64) -> u64 {
    if capabilities & IS_MYSQL == 0 { capabilities | (extensions << 32) } else { capabilities }
}

fn server_capabilities(greeting: &[u8]) -> Option<u64> {
    let version = greeting.strip_prefix(&[10])?;
    let mut fields = Fields(&version[version.iter().position(|byte| *byte == 0)?..]);
    let (_, low) = (fields.bytes(14).map(drop)?, fields.int(2)?);
    let (_, high) = (fields.int(3)?, fields.int(2)?);
    let (_, extensions) = (fields.int(7)?, fields.int(4)?);
    Some(with_extensions(low | (high << 16), extensions))
}

fn client_capabilities(response: &[u8]) -> Option<u64> {
    Some(with_extensions(Fields(response).int(4)?, Fields(response.get(28..)?).int(4)?))
}

fn error_number(packet: &[u8]) -> Option<u64> {
    Fields(packet.strip_prefix(&[0xff])?).int(2)
}

fn fail(statement: Text, since_us: u64, number: u64, cx: &mut Context<'_>) {
    let is_storage = number < SQL_ERROR_MIN || DAMAGES.contains(&number);
    let status = if is_storage || FAILURES.contains(&number) { FAILED } else { REJECTED };
    let statement = if SYNTAX_ERRORS.contains(&number) { verb(&statement) } else { statement };
    cx.finish(statement, since_us, status, Some(Text::from(&*number.to_string())));
}

impl MySql {
    fn has(&self, capability: u64) -> bool {
        self.capabilities & capability != 0
    }

    fn client_packet(&mut self, now_us: u64) -> Option<()> {
        let continues = self.client.len == PACKET_BYTES_MAX;
        match self.phase {
            _ if std::mem::replace(&mut self.client_continues, continues) => {}
            Phase::Handshake => {
                let wanted = client_capabilities(&self.client.body)?;
                self.capabilities &= wanted;
                if wanted & TLS != 0 || self.has(UNSUPPORTED) || !self.has(PROTOCOL_41) {
                    return None;
                }
                self.phase = Phase::Commands;
                self.queue.push(Kind::Login, LOGIN, now_us).ok()?;
            }
            Phase::Upload if self.client.len == 0 => self.phase = Phase::Commands,
            // The packets of an authentication have higher sequence numbers.
            Phase::Commands if self.client.header[3] == 0 => self.command(now_us)?,
            _ => {}
        }
        Some(())
    }

    fn command(&mut self, now_us: u64) -> Option<()> {
        let mut fields = Fields(&self.client.body);
        let is_cut = self.client.is_cut();
        let (kind, statement) = match fields.int(1)? {
            // Quitting and sending a long parameter get no response.
            0x01 | 0x18 => return Some(()),
            0x02 => (Kind::OnePacket, Text::Fixed("USE …")),
            0x03 if self.has(QUERY_ATTRIBUTES) && fields.skip_attributes().is_none() => {
                (Kind::Results, UNKNOWN)
            }
            0x03 => (Kind::Results, shape(fields.0, Dialect::MySql, is_cut)),
            0x04 => (Kind::Rows, Text::Fixed("(list fields)")),
            0x09 => (Kind::OnePacket, Text::Fixed("(statistics)")),
            0x0c => (Kind::OnePacket, Text::Fixed("KILL …")),
            0x0e => (Kind::OnePacket, Text::Fixed("(ping)")),
            0x11 => (Kind::Login, LOGIN),
            0x16 => {
                let shape = shape(fields.0, Dialect::MySql, is_cut);
                self.prepared.insert(LAST_PREPARED, shape.clone());
                (Kind::Prepare, shape)
            }
            0x17 | 0xfa => (Kind::Results, self.prepared.get(fields.int(4)?)),
            0x19 => {
                self.prepared.remove(fields.int(4)?);
                return Some(());
            }
            0x1a | 0x1f => (Kind::OnePacket, Text::Fixed("(reset)")),
            0x1b => (Kind::OnePacket, Text::Fixed("(set option)")),
            0x1c => (Kind::Rows, Text::Fixed("FETCH …")),
            _ => return None,
        };
        self.queue.push(kind, statement, now_us).ok()
    }

    fn greeting(&mut self, cx: &mut Context<'_>) -> Result<(), Stop> {
        // A server that has too many connections says so instead of its greeting.
        if let Some(number @ 1_000..5_000) = error_number(&self.server.body) {
            fail(LOGIN, cx.now_us, number, cx);
            return Err(Stop::Stream);
        }
        self.capabilities = server_capabilities(&self.server.body).ok_or(Stop::NoGreeting)?;
        self.phase = Phase::Handshake;
        Ok(())
    }

    fn server_packet(&mut self, cx: &mut Context<'_>) -> Option<()> {
        let continues = self.server.len == PACKET_BYTES_MAX;
        if std::mem::replace(&mut self.server_continues, continues) {
            return Some(());
        }
        let error = error_number(&self.server.body);
        let Some(kind) = self.queue.front_kind() else {
            // A server may say why it closes an idle connection.
            return error.map(drop);
        };
        let next = match error {
            Some(PROGRESS) => return Some(()),
            Some(_) => None,
            None => self.next_position(kind)?,
        };
        self.position = next.unwrap_or_default();
        if next.is_none() {
            let call = self.queue.pop()?;
            let status = match self.server.body.first() {
                Some(0) if kind != Kind::Prepare => self.status(false),
                Some(0xfe) => self.status(!self.has(DEPRECATE_EOF)),
                _ => (error == Some(DEADLOCK)).then_some(0),
            };
            if let Some(status) = status {
                self.is_in_transaction = status & IN_TRANSACTION != 0;
            }
            match error {
                Some(number) => fail(call.statement, call.since_us, number, cx),
                None if kind == Kind::Prepare => {}
                None => cx.finish(call.statement, call.since_us, OK, None),
            }
        }
        Some(())
    }

    /// Returns the position after a packet that is no error, or `Some(None)` at the response's end.
    fn next_position(&mut self, kind: Kind) -> Option<Option<Position>> {
        let mut fields = Fields(&self.server.body);
        let has_eof = !self.has(DEPRECATE_EOF);
        let first = *fields.0.first()?;
        // A row can begin with the same byte, but only if it fills a packet.
        let is_end = first == 0xfe && self.server.len < PACKET_BYTES_MAX;
        let rows = if has_eof { Position::ColumnsEnd } else { Position::Rows };
        let next_result = |status: u64| (status & MORE_RESULTS != 0).then_some(Position::Start);
        Some(match (kind, self.position) {
            (Kind::OnePacket, _) => None,
            (Kind::Login, _) => (first != 0).then_some(Position::Start),
            (Kind::Rows, _) => (!is_end).then_some(Position::Rows),
            (_, Position::Definitions(left)) => (left > 1).then(|| Position::Definitions(left - 1)),
            (Kind::Prepare, _) => {
                fields.int(1).filter(|status| *status == 0)?;
                let id = fields.int(4)?;
                let lists = [fields.int(2)?, fields.int(2)?];
                self.prepared.insert(id, self.queue.front()?.statement.clone());
                let packets = lists.iter().map(|len| len + u64::from(has_eof && *len > 0)).sum();
                (packets > 0).then_some(Position::Definitions(packets))
            }
            (_, Position::Start) if first == 0 => next_result(self.status(false)?),
            (_, Position::Start) if first == 0xfb => {
                self.phase = Phase::Upload;
                Some(Position::Start)
            }
            (_, Position::Start) => {
                let count = fields.length().filter(|count| *count > 0)?;
                let is_cached = self.has(CACHE_METADATA) && fields.int(1)? == 0;
                Some(if is_cached { rows } else { Position::Columns(count) })
            }
            (_, Position::Columns(1)) => Some(rows),
            (_, Position::Columns(left)) => Some(Position::Columns(left - 1)),
            (_, Position::ColumnsEnd) if !is_end => return None,
            (_, Position::ColumnsEnd) => {
                (self.status(true)? & CURSOR_EXISTS == 0).then_some(Position::Rows)
            }
            (_, Position::Rows) if is_end => next_result(self.status(has_eof)?),
            (_, Position::Rows) => Some(Position::Rows),
        })
    }

    /// Returns the status flags of an EOF packet or an OK packet.
    fn status(&self, is_eof: bool) -> Option<u64> {
        let mut fields = Fields(self.server.body.get(1..)?);
        if is_eof {
            fields.int(2)?;
        } else {
            fields.length().and_then(|_| fields.length())?;
        }
        fields.int(2)
    }
}

impl Database for MySql {
    fn name(&self) -> &'static str {
        "mysql"
    }

    fn sent(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        loop {
            let layout = |header: [u8; 4]| {
                let kept = match self.phase {
                    Phase::Handshake => HEAD_BYTES,
                    Phase::Commands if header[3] == 0 => STATEMENT_BYTES_MAX,
                    _ => 0,
                };
                Ok(Layout { len: packet_len(header), kept })
            };
            if self.phase == Phase::Greeting {
                return Err(Stop::NoGreeting);
            } else if !self.client.advance(&mut bytes, layout)? {
                return Ok(());
            }
            self.client_packet(cx.now_us).ok_or(Stop::Unreadable)?;
        }
    }

    fn received(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        loop {
            let is_greeting = self.phase == Phase::Greeting;
            let layout = |header: [u8; 4]| match packet_len(header) {
                len if !is_greeting => Ok(Layout { len, kept: HEAD_BYTES }),
                len @ ..GREETING_BYTES_MAX if header[3] == 0 => Ok(Layout { len, kept: len }),
                _ => Err(Stop::NoGreeting),
            };
            if !self.server.advance(&mut bytes, layout)? {
                return Ok(());
            } else if is_greeting {
                self.greeting(cx)?;
            } else {
                self.server_packet(cx).ok_or(Stop::Unreadable)?;
            }
        }
    }

    fn payload(&mut self, side: Side) -> Option<&mut usize> {
        if side == Side::Client { self.client.payload() } else { self.server.payload() }
    }

    fn unanswered(&self) -> Option<(Text, u64)> {
        self.queue.front().map(|call| (call.statement.clone(), call.since_us))
    }

    fn sibling(&self) -> Option<Box<dyn Database>> {
        let MySql { phase, capabilities, .. } = *self;
        let parser = MySql { phase, capabilities, ..MySql::default() };
        (phase == Phase::Commands).then(|| Box::new(parser) as _)
    }

    fn resume(&mut self, bytes: &[u8]) -> bool {
        if matches!(self.phase, Phase::Greeting | Phase::Handshake) {
            return false;
        }
        let capabilities = self.capabilities;
        let prepared = std::mem::take(&mut self.prepared);
        *self = MySql { phase: Phase::Commands, capabilities, prepared, ..MySql::default() };
        let header = bytes.first_chunk().filter(|header: &&[u8; 4]| header[3] == 0);
        header.is_some_and(|header| packet_len(*header) + header.len() == bytes.len())
    }

    fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    fn memory_bytes(&self) -> usize {
        let buffers = self.client.body.capacity() + self.server.body.capacity();
        size_of::<Self>() + buffers + self.queue.memory_bytes() + self.prepared.memory_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::Outcome;

    #[test]
    fn damaged_table_is_a_failure_of_the_server_and_a_duplicate_key_is_not() {
        for (number, status) in [(145, FAILED), (1194, FAILED), (1062, REJECTED)] {
            let mut calls = Vec::new();
            fail(UNKNOWN, 0, number, &mut Context { protocol: "", now_us: 0, calls: &mut calls });
            assert_eq!(calls[0].outcome, Outcome::timed(status, 0, 0));
        }
    }
}
