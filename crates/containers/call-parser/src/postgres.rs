//! PostgreSQL's protocol, version 3. A call is a login, a `Query` or an `Execute`. Preparing a
//! statement is a call only if it fails.

use crate::call::{Context, FAILED, LOGIN, OK, OTHER, REJECTED, Stop, Text};
use crate::framer::{Framer, Layout, take};
use crate::lexer::Dialect;
use crate::pending::{Pending, Prepared, Queue};
use crate::shape::{STATEMENT_BYTES_MAX, shape, verb};
use crate::{Database, Side};

/// The start of a message that is searched for names, or for an error's code.
const HEAD_BYTES: usize = 160;
/// The server's limit on the first message.
const STARTUP_BYTES_MAX: usize = 10_000;
/// The SQLSTATE prefixes that describe the server's state, and not a mistake in the statement:
/// connections, read-only mode, resources, shutdowns and timeouts, the system, and internal errors.
const FAILURES: [&str; 7] = ["08", "25006", "53", "57", "58", "F0", "XX"];
const SYNTAX_ERROR: &str = "42601";
/// The two namespaces, as `Close` names them.
const STATEMENT: u8 = b'S';
const PORTAL: u8 = b'P';

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A login or a simple query, which `ReadyForQuery` ends.
    Query,
    Execute,
    Sync,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Startup,
    /// The client has asked for TLS or GSSAPI encryption, and the answer is a single byte.
    Encryption,
    Messages,
}

#[derive(Default)]
pub(crate) struct Postgres {
    phase: Phase,
    startup: Framer<8>,
    client: Framer<5>,
    server: Framer<5>,
    queue: Queue<Kind>,
    prepared: Prepared,
    /// The statement that was parsed after the last `Execute` or `Sync`, and the time of that.
    parsed: Option<(Text, u64)>,
    /// After an error, the kind of the entry that the next `ReadyForQuery` answers. The server
    /// skips everything before it.
    recovers_at: Option<Kind>,
    /// A transaction that has failed does not count, because it has released its locks.
    is_in_transaction: bool,
}

fn startup_layout([a, b, c, d, code @ ..]: [u8; 8]) -> Result<Layout, Stop> {
    match (u32::from_be_bytes([a, b, c, d]) as usize, code) {
        (8, [4, 210, 22, 47 | 48]) => Ok(Layout { len: 0, kept: 0 }),
        (len @ 9..=STARTUP_BYTES_MAX, [0, 3, 0, _]) => Ok(Layout { len: len - 8, kept: 0 }),
        _ => Err(Stop::Unreadable),
    }
}

fn layout(side: Side, [kind, length @ ..]: [u8; 5]) -> Result<Layout, Stop> {
    let kept = match (side, kind) {
        (Side::Client, b'Q' | b'P') => STATEMENT_BYTES_MAX,
        (Side::Client, b'B' | b'C' | b'E') | (Side::Server, b'E') => HEAD_BYTES,
        (Side::Client, b'D' | b'F' | b'H' | b'S' | b'X' | b'c' | b'd' | b'f' | b'p') => 0,
        (Side::Server, b'Z') => 1,
        (Side::Server, b'W') => return Err(Stop::Stream),
        (Side::Server, _) if kind.is_ascii_alphanumeric() => 0,
        _ => return Err(Stop::Unreadable),
    };
    let len = usize::try_from(i32::from_be_bytes(length)).ok().and_then(|len| len.checked_sub(4));
    Ok(Layout { len: len.ok_or(Stop::Unreadable)?, kept })
}

/// Removes a string and its terminator from the front.
fn string<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let len = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    let text = take(bytes, len);
    take(bytes, 1);
    text
}

/// Removes a name from the front, and returns its FNV-1a hash.
fn name_id(namespace: u8, bytes: &mut &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    [namespace].iter().chain(string(bytes)).fold(0xcbf2_9ce4_8422_2325, step)
}

fn sqlstate(fields: &[u8]) -> Option<&str> {
    let code = fields.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"C"))?;
    let is_valid = code.len() == 5 && code.iter().all(|c| matches!(c, b'0'..=b'9' | b'A'..=b'Z'));
    std::str::from_utf8(code).ok().filter(|_| is_valid)
}

impl Postgres {
    fn client_message(&mut self, now_us: u64) -> Result<(), Stop> {
        let mut body = &self.client.body[..];
        let is_cut = self.client.is_cut();
        let read_shape = |body: &mut &[u8]| {
            let len = body.len();
            let text = string(body);
            shape(text, Dialect::Postgres, is_cut && text.len() == len)
        };
        match self.client.header[0] {
            b'Q' => self.queue.push(Kind::Query, read_shape(&mut body), now_us)?,
            b'F' => self.queue.push(Kind::Query, Text::Fixed("(function call)"), now_us)?,
            b'P' => {
                let id = name_id(STATEMENT, &mut body);
                let shape = read_shape(&mut body);
                self.parsed = Some((shape.clone(), now_us));
                self.prepared.insert(id, shape);
            }
            b'B' => {
                let portal = name_id(PORTAL, &mut body);
                let shape = self.prepared.get(name_id(STATEMENT, &mut body));
                self.prepared.insert(portal, shape);
            }
            b'E' => {
                self.parsed = None;
                let shape = self.prepared.get(name_id(PORTAL, &mut body));
                self.queue.push(Kind::Execute, shape, now_us)?;
            }
            b'S' => {
                // Without a statement to prepare, only the implicit commit can fail here.
                let shape = self.parsed.take().map_or(Text::Fixed("COMMIT"), |(shape, _)| shape);
                self.queue.push(Kind::Sync, shape, now_us)?;
            }
            b'C' => {
                if let [namespace, name @ ..] = body {
                    self.prepared.remove(name_id(*namespace, &mut &name[..]));
                }
            }
            // The server ignores a `Sync` while it reads the data of a `COPY`.
            b'c' | b'f' => self.queue.drop_last(Kind::Sync),
            _ => {}
        }
        Ok(())
    }

    fn server_message(&mut self, cx: &mut Context<'_>) {
        if self.server.header[0] == b'Z' {
            self.is_in_transaction = self.server.body == b"T";
        }
        match (self.server.header[0], self.recovers_at) {
            // No `ReadyForQuery` follows a fatal error, so the call ends here.
            (b'E', None) => self.fail(cx),
            (b'C' | b'I' | b's', None) if self.queue.front_kind() == Some(Kind::Execute) => {
                if let Some(call) = self.queue.pop() {
                    cx.finish(call.statement, call.since_us, OK, None);
                }
            }
            (b'Z', None) => {
                if let Some(call) = self.queue.pop().filter(|call| call.kind == Kind::Query) {
                    cx.finish(call.statement, call.since_us, OK, None);
                }
            }
            (b'Z', Some(kind)) => {
                while self.queue.pop().is_some_and(|call| call.kind != kind) {}
                self.recovers_at = None;
            }
            _ => {}
        }
    }

    fn fail(&mut self, cx: &mut Context<'_>) {
        let Some((statement, since_us)) = self.unanswered().or_else(|| self.parsed.take()) else {
            return;
        };
        let is_query = self.queue.front_kind() == Some(Kind::Query);
        self.recovers_at = Some(if is_query { Kind::Query } else { Kind::Sync });
        let code = sqlstate(&self.server.body).map_or(OTHER, Text::from);
        let is_failure = FAILURES.iter().any(|prefix| code.starts_with(prefix));
        let statement = if &*code == SYNTAX_ERROR { verb(&statement) } else { statement };
        cx.finish(statement, since_us, if is_failure { FAILED } else { REJECTED }, Some(code));
    }
}

impl Database for Postgres {
    fn name(&self) -> &'static str {
        "postgresql"
    }

    fn sent(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        while !bytes.is_empty() {
            match self.phase {
                Phase::Encryption => return Err(Stop::Unreadable),
                Phase::Startup if !self.startup.advance(&mut bytes, startup_layout)? => {}
                Phase::Startup if self.startup.len == 0 => self.phase = Phase::Encryption,
                Phase::Startup => {
                    self.phase = Phase::Messages;
                    self.queue.push(Kind::Query, LOGIN, cx.now_us)?;
                }
                Phase::Messages => {
                    if self.client.advance(&mut bytes, |header| layout(Side::Client, header))? {
                        self.client_message(cx.now_us)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn received(&mut self, mut bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop> {
        match (self.phase, bytes) {
            (Phase::Encryption, b"N") => self.phase = Phase::Startup,
            (Phase::Messages, _) => {
                while self.server.advance(&mut bytes, |header| layout(Side::Server, header))? {
                    self.server_message(cx);
                }
            }
            _ => return Err(Stop::Unreadable),
        }
        Ok(())
    }

    fn payload(&mut self, side: Side) -> Option<&mut usize> {
        if side == Side::Client { self.client.payload() } else { self.server.payload() }
    }

    fn unanswered(&self) -> Option<(Text, u64)> {
        let Pending { statement, since_us, .. } = self.queue.front()?;
        self.recovers_at.is_none().then(|| (statement.clone(), *since_us))
    }

    fn sibling(&self) -> Option<Box<dyn Database>> {
        let parser = Postgres { phase: Phase::Messages, ..Postgres::default() };
        (self.phase == Phase::Messages).then(|| Box::new(parser) as _)
    }

    fn resume(&mut self, bytes: &[u8]) -> bool {
        let prepared = std::mem::take(&mut self.prepared);
        *self = Postgres { phase: Phase::Messages, prepared, ..Postgres::default() };
        // The two zeros begin a length below 64 KiB, and are rare in other places.
        matches!(bytes, [b'Q' | b'P' | b'B', 0, 0, ..])
    }

    fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    fn memory_bytes(&self) -> usize {
        let buffers = self.client.body.capacity() + self.server.body.capacity();
        size_of::<Self>() + buffers + self.queue.memory_bytes() + self.prepared.memory_bytes()
    }
}
