//! Finds the requests and their outcomes in the bytes of a connection from a container.
//!
//! A request starts when the container sends data, and ends when the service responds. A database's
//! errors get the HTTP status that fits them, so that all services are judged alike.
//!
//! **Invariant**: a parser only observes. It keeps at most [`ERROR_BYTES_MAX`] bytes, and treats a
//! connection that it does not understand as opaque.

const OK: u16 = 200;
const REDIRECTED: u16 = 307;
const REJECTED: u16 = 400;
const FAILED: u16 = 500;

/// The start of a PostgreSQL error that is searched for its code.
const ERROR_BYTES_MAX: usize = 96;
/// The first messages of a PostgreSQL client, after their length: version 3 of the protocol, and the
/// requests for TLS and for GSSAPI encryption.
const POSTGRES_STARTUP: &[u8] = &[0, 3, 0];
const POSTGRES_ENCRYPTION: [&[u8]; 2] = [&[4, 210, 22, 47], &[4, 210, 22, 48]];
const POSTGRES_TERMINATE: &[u8] = b"X\0\0\0\x04";
/// The SQLSTATE prefixes that describe the server's state, and not a mistake in the statement:
/// connections, read-only mode, resources, shutdowns and timeouts, the system, and internal errors.
const POSTGRES_FAILURES: [&str; 7] = ["08", "25006", "53", "57", "58", "F0", "XX"];
const REDIS_FAILURES: [&str; 8] = [
    "-OOM ",
    "-MISCONF ",
    "-READONLY ",
    "-LOADING ",
    "-BUSY ",
    "-MASTERDOWN ",
    "-NOREPLICAS ",
    "-ERR max number of clients",
];
/// Errors that clients handle by repeating the command in another form.
const REDIS_REDIRECTS: [&str; 3] = ["-MOVED ", "-ASK ", "-NOSCRIPT "];
/// The prefixes of the commands that block by design, and of those that clients try on each
/// connection and that older servers reject.
const REDIS_UNTIMED: [&str; 11] = [
    "BLPOP", "BRPOP", "BLMOVE", "BLMPOP", "BZ", "XREAD", "WAIT", "PSYNC", "REPLCONF", "CLIENT",
    "HELLO",
];

/// How a request ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Status(u16),
    /// The request may block by design, as with a queue, so its duration is not a latency.
    Untimed,
}

/// What is known about a connection.
#[derive(Default)]
pub(super) enum Parser {
    /// The container has sent nothing yet.
    #[default]
    Unknown,
    Http,
    /// A PostgreSQL client has asked for encryption, and the answer is a single byte.
    PostgresEncryption,
    Postgres(PostgresResponses),
    Redis {
        is_untimed: bool,
    },
    Opaque,
    /// The connection has become a stream, so no more requests follow.
    Upgraded,
}

fn has_prefix(bytes: &[u8], prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| {
        bytes.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
    })
}

/// Returns what follows the line with which `bytes` begins.
fn next_line(bytes: &[u8]) -> Option<&[u8]> {
    Some(&bytes[bytes.iter().position(|byte| *byte == b'\n')? + 1..])
}

/// Returns a RESP request from its command's name on.
fn redis_command(bytes: &[u8]) -> Option<&[u8]> {
    next_line(next_line(bytes.strip_prefix(b"*")?)?.strip_prefix(b"$")?)
}

impl Parser {
    /// Returns the value of the label `protocol`, which only databases have.
    pub fn database(&self) -> &'static str {
        match self {
            Parser::Postgres(_) => "postgresql",
            Parser::Redis { .. } => "redis",
            _ => "",
        }
    }

    /// Returns whether a request that gets no response has failed.
    pub fn needs_response(&self) -> bool {
        matches!(self, Parser::Http | Parser::Postgres(_) | Parser::Redis { is_untimed: false })
    }

    fn detect(bytes: &[u8]) -> Parser {
        let method_len = bytes.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
        let postgres = bytes.strip_prefix(&[0, 0]).and_then(|rest| rest.get(2..)).unwrap_or(&[]);
        if method_len >= 3 && bytes[method_len..].starts_with(b" /") {
            Parser::Http
        } else if postgres.starts_with(POSTGRES_STARTUP) {
            Parser::Postgres(PostgresResponses::default())
        } else if POSTGRES_ENCRYPTION.contains(&postgres) {
            Parser::PostgresEncryption
        } else if redis_command(bytes).is_some() {
            Parser::Redis { is_untimed: false }
        } else {
            Parser::Opaque
        }
    }

    /// Takes bytes from the container, and returns whether they are part of a request.
    pub fn sent(&mut self, bytes: &[u8]) -> bool {
        if let Parser::Unknown = self {
            *self = Parser::detect(bytes);
        }
        match self {
            Parser::Redis { is_untimed } => {
                if let Some(command) = redis_command(bytes) {
                    *is_untimed = has_prefix(command, &REDIS_UNTIMED);
                }
                true
            }
            Parser::Postgres(_) => bytes != POSTGRES_TERMINATE,
            Parser::PostgresEncryption | Parser::Upgraded => false,
            Parser::Unknown | Parser::Http | Parser::Opaque => true,
        }
    }

    /// Takes bytes from the service, and returns the outcome of the request that they end.
    pub fn received(&mut self, bytes: &[u8]) -> Option<Outcome> {
        match self {
            Parser::Unknown | Parser::Upgraded => None,
            Parser::Opaque => Some(Outcome::Untimed),
            Parser::Http => {
                let status = http_status(bytes)?;
                if status == 101 {
                    *self = Parser::Upgraded;
                }
                Some(Outcome::Status(status))
            }
            Parser::PostgresEncryption => {
                *self = if bytes == b"N" { Parser::Unknown } else { Parser::Opaque };
                None
            }
            Parser::Postgres(responses) => {
                let status = responses.parse(bytes);
                if responses.is_lost {
                    *self = Parser::Opaque;
                }
                status.map(Outcome::Status)
            }
            Parser::Redis { is_untimed } => match redis_status(bytes) {
                OK | REJECTED if *is_untimed => Some(Outcome::Untimed),
                status => Some(Outcome::Status(status)),
            },
        }
    }
}

/// Returns the status of the final response, which may follow interim ones at once.
fn http_status(mut bytes: &[u8]) -> Option<u16> {
    loop {
        let digits = bytes.strip_prefix(b"HTTP/1.")?.get(2..5)?;
        let status = std::str::from_utf8(digits).ok()?.parse().ok()?;
        if status >= 200 || status == 101 {
            return Some(status);
        }
        bytes = &bytes[bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4..];
    }
}

/// Judges a pipeline by its first reply that is neither a status nor a number.
fn redis_status(mut bytes: &[u8]) -> u16 {
    while let ([b'+' | b':', ..], Some(rest)) = (bytes, next_line(bytes)) {
        bytes = rest;
    }
    match bytes {
        _ if has_prefix(bytes, &REDIS_FAILURES) => FAILED,
        _ if has_prefix(bytes, &REDIS_REDIRECTS) => REDIRECTED,
        [b'-', b'A'..=b'Z', b'A'..=b'Z', b'A'..=b'Z', ..] => REJECTED,
        _ => OK,
    }
}

/// Follows the messages of a PostgreSQL server, each a type, a length and a body.
#[derive(Default)]
pub(super) struct PostgresResponses {
    header: [u8; 5],
    header_len: usize,
    /// The bytes of the current message's body that have not arrived.
    remaining: usize,
    error: Vec<u8>,
    /// Whether the next `ReadyForQuery` belongs to a request that an error has already ended.
    has_failed: bool,
    /// Whether the bytes are not this protocol, or have become a replication stream.
    is_lost: bool,
}

impl PostgresResponses {
    /// Returns the worst status of the requests that end in `bytes`.
    fn parse(&mut self, mut bytes: &[u8]) -> Option<u16> {
        let mut worst = None;
        while !self.is_lost {
            while self.header_len < self.header.len() {
                let Some((byte, rest)) = bytes.split_first() else { return worst };
                (self.header[self.header_len], bytes) = (*byte, rest);
                self.header_len += 1;
                if let (5, [kind, length @ ..]) = (self.header_len, self.header) {
                    let body = u32::from_be_bytes(length).checked_sub(4);
                    self.is_lost = body.is_none() || !kind.is_ascii_alphanumeric() || kind == b'W';
                    self.remaining = body.unwrap_or(0) as usize;
                }
            }
            let (body, rest) = bytes.split_at(self.remaining.min(bytes.len()));
            if self.header[0] == b'E' {
                self.error.extend(body.iter().take(ERROR_BYTES_MAX - self.error.len()));
            }
            (self.remaining, bytes) = (self.remaining - body.len(), rest);
            if self.remaining > 0 {
                break;
            }
            self.header_len = 0;
            worst = worst.max(self.end_message());
        }
        worst
    }

    fn end_message(&mut self) -> Option<u16> {
        match self.header[0] {
            // No `ReadyForQuery` follows a fatal error.
            b'E' => {
                self.has_failed = true;
                let fields = std::mem::take(&mut self.error);
                let code = fields.split(|byte| *byte == 0).find_map(|f| f.strip_prefix(b"C"));
                let is_failure = code.is_some_and(|code| has_prefix(code, &POSTGRES_FAILURES));
                Some(if is_failure { FAILED } else { REJECTED })
            }
            b'Z' => (!std::mem::take(&mut self.has_failed)).then_some(OK),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTUP: &[u8] = b"\0\0\0\x10\0\x03\0\0user\0a\0\0";
    const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
    }

    fn error(code: &str) -> Vec<u8> {
        message(b'E', format!("SERROR\0VERROR\0C{code}\0M{}\0\0", "x".repeat(200)).as_bytes())
    }

    #[test]
    fn postgres_outcomes_do_not_depend_on_how_the_bytes_are_split() {
        let ready = message(b'Z', b"I");
        let row = message(b'D', &error("53100"));
        let responses = [
            ([row, ready.clone()].concat(), OK),
            ([error("53100"), ready.clone()].concat(), FAILED),
            ([error("23505"), ready.clone()].concat(), REJECTED),
            (ready, OK),
            (error("57P01"), FAILED),
        ];
        for size in 1..300 {
            let mut parser = Parser::default();
            assert!(!parser.sent(SSL_REQUEST) && parser.received(b"N").is_none());
            assert!(parser.sent(STARTUP) && parser.database() == "postgresql");
            for (bytes, status) in &responses {
                let outcomes: Vec<_> =
                    bytes.chunks(size).flat_map(|b| parser.received(b)).collect();
                assert_eq!(outcomes, [Outcome::Status(*status)], "in pieces of {size}");
            }
            assert!(!parser.sent(POSTGRES_TERMINATE));
        }
    }

    #[test]
    fn tls_and_foreign_bytes_make_a_connection_opaque() {
        for (first, answer) in [(SSL_REQUEST, &b"S"[..]), (STARTUP, b"\x16\x03\x01\0\0")] {
            let mut parser = Parser::default();
            parser.sent(first);
            parser.received(answer);
            assert!(parser.sent(b"\x16\x03") && parser.database().is_empty());
            assert_eq!(parser.received(&error("53100")), Some(Outcome::Untimed));
        }
    }

    #[test]
    fn redis_errors_have_a_class_and_blocking_commands_no_latency() {
        let mut parser = Parser::default();
        for (command, reply, outcome) in [
            ("GET", "$4\r\n-OOM \r\n", Outcome::Status(OK)),
            ("MULTI", "+OK\r\n-OOM command not allowed\r\n", Outcome::Status(FAILED)),
            ("LPUSH", "-WRONGTYPE Operation\r\n", Outcome::Status(REJECTED)),
            ("EVALSHA", "-NOSCRIPT No matching script\r\n", Outcome::Status(REDIRECTED)),
            ("CLIENT", "-ERR unknown subcommand 'SETINFO'\r\n", Outcome::Untimed),
            ("brpop", "*-1\r\n", Outcome::Untimed),
            ("BRPOP", "-LOADING Redis is loading\r\n", Outcome::Status(FAILED)),
        ] {
            assert!(parser.sent(format!("*1\r\n${}\r\n{command}\r\n", command.len()).as_bytes()));
            assert_eq!(parser.received(reply.as_bytes()), Some(outcome), "{command}");
        }
        assert_eq!(parser.database(), "redis");
    }

    #[test]
    fn mutated_conversations_keep_memory_bounded() {
        let mut rng = synod_base::Rng::new(1);
        let replies = [error("53100"), message(b'Z', b"I"), b"+OK\r\nHTTP/1.1 100 \r\n\r\n".into()];
        for first in [STARTUP, SSL_REQUEST, b"*1\r\n$4\r\nPING\r\n", b"GET / "].repeat(500) {
            let mut parser = Parser::default();
            parser.sent(first);
            for _ in 0..8 {
                let mut bytes = replies[rng.below(3) as usize].clone();
                let position = rng.below(bytes.len() as u64) as usize;
                bytes[position] = rng.below(256) as u8;
                bytes.truncate(1 + rng.below(400) as usize);
                parser.received(&bytes);
                parser.sent(&bytes);
                if let Parser::Postgres(responses) = &parser {
                    assert!(responses.error.len() <= ERROR_BYTES_MAX);
                }
            }
        }
    }
}
