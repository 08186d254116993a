//! Finds the calls and their outcomes in the bytes of a connection from a client to a service.
//!
//! A call starts when the client has sent it, and ends when the service has answered. A database's
//! errors get the HTTP status that fits them, so that all services are judged alike. A [`Parser`] takes
//! the bytes themselves, and a [`Sampler`] takes a copy of a client's TCP segments.
//!
//! **Invariants**
//! - A parser only observes. It keeps at most [`MEMORY_BYTES_MAX`] bytes, and treats a connection
//!   that it does not understand as opaque.
//! - A database's calls do not depend on how the bytes are split.
//! - A [`Call`] contains no value of a statement, no key, and no text of an error.
//!
//! **Where to look**
//! - `http.rs`, `http2.rs`, `fastcgi.rs`, `postgres.rs`, `mysql.rs`, `redis.rs`: one for each protocol.
//!   `hpack.rs` reads the headers of HTTP/2, and `grpc.rs` has the statuses and methods of gRPC.
//! - `sampler.rs`: finds calls in a sample of packets. `events.rs` makes events of them.
//! - `lexer.rs`, `shape.rs`: reduce SQL to shapes without values.
//! - `session.rs`: follows transactions. `handshakes.rs` follows outside connections.
//!
//! **Must not know**: sockets, clocks, series.

mod attempts;
mod call;
mod connection;
mod events;
mod fastcgi;
mod framer;
pub mod grpc;
mod handshakes;
mod hpack;
mod http;
mod http2;
mod lexer;
mod mysql;
pub mod path_pattern;
mod pending;
mod postgres;
mod redis;
mod redis_commands;
mod report;
mod sampler;
mod session;
mod shape;
mod table;

pub use attempts::AttemptTable;
pub use call::{Call, Outcome, Text};
pub use connection::Segment;
pub use events::{CallEvent, CallEvents};
pub use fastcgi::FASTCGI;
pub use handshakes::Handshakes;
pub use http2::HTTP2;
pub use lexer::Dialect;
pub use redis_commands::is_blocking_command;
pub use report::{AttemptKind, Attempts, Hold, HoldKind, StatementCalls};
pub use sampler::{Exclusions, PERIOD_US, Sampler};
pub use shape::{SHAPE_BYTES_MAX, STATEMENT_BYTES_MAX, shape};
pub use table::{SHAPES_MAX, StatementCounts, StatementTable};

use call::{Context, Stop};
use fastcgi::FastCgi;
use http2::Http2;
use mysql::MySql;
use postgres::Postgres;
use redis::Redis;
use session::{Held, Session};

/// The most that a parser keeps, with a full pipeline and a full set of prepared statements.
pub const MEMORY_BYTES_MAX: usize = 768 << 10;
/// The age from which a transaction, a lock or an unanswered call is reported.
const HOLD_US_MIN: u64 = 1_000_000;

/// The sender of some bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    Client,
    Server,
}

/// The parser of one database protocol, of FastCGI or of HTTP/2.
trait Database: Send {
    /// Returns the value of the label `protocol`.
    fn name(&self) -> &'static str;
    fn sent(&mut self, bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop>;
    fn received(&mut self, bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Stop>;
    /// Returns the count of the payload bytes that come next from a side, unless they are needed.
    fn payload(&mut self, side: Side) -> Option<&mut usize>;
    /// Returns the statement and the start of the oldest call that must get a response.
    fn unanswered(&self) -> Option<(Text, u64)>;
    /// Returns a parser for another connection of the same client that is past its login.
    fn sibling(&self) -> Option<Box<dyn Database>>;
    /// Forgets the calls in progress, if the client's bytes look like the start of a new one.
    fn resume(&mut self, bytes: &[u8]) -> bool;
    fn memory_bytes(&self) -> usize;
    /// Returns whether the server last reported an open transaction.
    fn is_in_transaction(&self) -> bool {
        false
    }
}

enum State {
    /// The client has sent nothing yet.
    Unknown {
        has_server_spoken: bool,
    },
    Http {
        pending_since_us: Option<u64>,
    },
    Database(Box<dyn Database>),
    /// Each response to some bytes counts as a call.
    Opaque {
        is_pending: bool,
    },
    /// The connection has become a stream, so no more calls follow.
    Stream,
}

/// Follows one connection. Times are microseconds on any monotonic clock.
pub struct Parser {
    state: State,
    /// Whether it has missed bytes, and waits for [`Parser::resume`].
    is_lost: bool,
    /// Whether its position is a guess, so that unreadable bytes do not show an unknown protocol.
    has_resumed: bool,
    session: Session,
}

impl Default for Parser {
    fn default() -> Parser {
        Parser::with(State::Unknown { has_server_spoken: false })
    }
}

impl Parser {
    fn with(state: State) -> Parser {
        Parser { state, is_lost: false, has_resumed: false, session: Session::default() }
    }

    /// Returns a parser for a connection whose position in its protocol is unknown.
    pub fn opaque() -> Parser {
        Parser::with(State::Opaque { is_pending: false })
    }

    /// Returns a parser for another connection to the same server, whose start was missed.
    pub(crate) fn sibling(&self) -> Option<Parser> {
        let state = match &self.state {
            State::Database(database) => State::Database(database.sibling()?),
            State::Http { .. } => State::Http { pending_since_us: None },
            _ => return None,
        };
        Some(Parser { is_lost: true, ..Parser::with(state) })
    }

    /// Continues after missed bytes, if these bytes of the client look like the start of a call.
    pub(crate) fn resume(&mut self, bytes: &[u8]) {
        (self.has_resumed, self.session) = (true, Session::default());
        self.is_lost = !match &mut self.state {
            State::Database(database) => database.resume(bytes),
            State::Http { pending_since_us } => {
                *pending_since_us = None;
                http::is_request(bytes)
            }
            _ => true,
        };
    }

    /// Returns the start of the oldest timed call that awaits its response.
    pub(crate) fn pending_since_us(&self) -> Option<u64> {
        match &self.state {
            _ if self.is_lost => None,
            State::Database(database) => Some(database.unanswered()?.1),
            State::Http { pending_since_us } => *pending_since_us,
            _ => None,
        }
    }

    /// Returns what the connection has kept open for a while.
    pub(crate) fn held(&self, now_us: u64) -> Option<Held> {
        let State::Database(database) = &self.state else { return None };
        let kind = match database.name() {
            _ if self.is_lost => return None,
            // Redis has no locks, and its commands may block by design.
            "redis" => return None,
            // A gRPC call may wait for its first message by design.
            HTTP2 => return None,
            FASTCGI => HoldKind::Request,
            _ => HoldKind::Running,
        };
        let is_old = |held: &Held| now_us.saturating_sub(held.2) >= HOLD_US_MIN;
        let pending = database.unanswered().map(|(shape, since_us)| (kind, shape, since_us));
        match self.session.held.clone().filter(is_old) {
            Some(held) if held.0 == HoldKind::Lock => Some(held),
            // A transaction whose statement gets no response may be a victim itself.
            held => pending.filter(is_old).or(held),
        }
    }

    /// Takes the next bytes from a side, and appends the calls that they end.
    pub fn feed(&mut self, side: Side, bytes: &[u8], now_us: u64, calls: &mut Vec<Call>) {
        let Some(first) = bytes.first().filter(|_| !self.is_lost) else { return };
        if let State::Unknown { has_server_spoken } = self.state {
            self.state = match (side, first) {
                (Side::Server, _) if has_server_spoken => return,
                (Side::Server, _) => State::Database(Box::<MySql>::default()),
                (_, 0) => State::Database(Box::<Postgres>::default()),
                (_, 1) => State::Database(Box::<FastCgi>::default()),
                (_, b'*') => State::Database(Box::<Redis>::default()),
                _ if http2::is_preface(bytes) => State::Database(Box::new(Http2::from_start())),
                _ if http::is_request(bytes) => State::Http { pending_since_us: None },
                _ => State::Opaque { is_pending: false },
            };
        }
        match (&mut self.state, side) {
            (State::Database(database), _) => {
                let known = calls.len();
                let mut cx = Context { protocol: database.name(), now_us, calls };
                let parsed = match side {
                    Side::Client => database.sent(bytes, &mut cx),
                    Side::Server => database.received(bytes, &mut cx),
                };
                self.session.observe(&calls[known..], database.is_in_transaction(), now_us);
                let Err(stop) = parsed else { return };
                self.state = match stop {
                    Stop::Unreadable if self.has_resumed => return self.is_lost = true,
                    Stop::Unreadable => State::Opaque { is_pending: side == Side::Client },
                    Stop::Stream => State::Stream,
                    Stop::NoGreeting => State::Unknown { has_server_spoken: true },
                };
                if stop == Stop::NoGreeting {
                    self.feed(side, bytes, now_us, calls);
                }
            }
            (State::Http { pending_since_us }, Side::Server) => {
                let Some(status) = http::status(bytes) else { return };
                let call = |since_us| Call::plain(Outcome::timed(status, since_us, now_us));
                calls.extend(pending_since_us.take().map(call));
                if status == 101 {
                    self.state = State::Stream;
                }
            }
            _ => self.skip(side, bytes.len(), now_us, calls),
        }
    }

    /// Returns how many of a side's next bytes may go to [`Parser::skip`] instead of
    /// [`Parser::feed`]. `usize::MAX` means that the side is never parsed again.
    pub fn skippable(&mut self, side: Side) -> usize {
        match (&mut self.state, side) {
            (State::Unknown { .. }, _) | (State::Http { .. }, Side::Server) => 0,
            // A payload's last byte may end a call.
            (State::Database(database), _) => {
                database.payload(side).map_or(0, |left| left.saturating_sub(1))
            }
            _ => usize::MAX,
        }
    }

    /// Notes that `count` bytes have passed unseen. More than [`Parser::skippable`] allows make the
    /// connection opaque.
    pub fn skip(&mut self, side: Side, count: usize, now_us: u64, calls: &mut Vec<Call>) {
        if count > self.skippable(side) {
            *self = Parser::opaque();
        }
        match (&mut self.state, side) {
            _ if count == 0 => {}
            (State::Database(database), _) => {
                if let Some(left) = database.payload(side) {
                    *left -= count;
                }
            }
            (State::Http { pending_since_us }, _) => {
                pending_since_us.get_or_insert(now_us);
            }
            (State::Opaque { is_pending }, Side::Client) => *is_pending = true,
            (State::Opaque { is_pending }, Side::Server) => {
                calls.extend(std::mem::take(is_pending).then(|| Call::plain(Outcome::Untimed)));
            }
            (State::Unknown { .. } | State::Stream, _) => {}
        }
    }

    /// Ends the connection, which `closer` has closed. Returns the call that has failed thereby.
    pub fn close(&mut self, closer: Side, now_us: u64) -> Option<Call> {
        let (status, code) = match closer {
            Side::Client => (499, "(abandoned)"),
            Side::Server => (502, "(disconnected)"),
        };
        match std::mem::replace(&mut self.state, State::Stream) {
            _ if self.is_lost => None,
            State::Http { pending_since_us } => {
                Some(Call::plain(Outcome::timed(status, pending_since_us?, now_us)))
            }
            State::Database(database) => {
                let (statement, since_us) = database.unanswered()?;
                Some(Call {
                    protocol: database.name(),
                    outcome: Outcome::timed(status, since_us, now_us),
                    statement: Some(statement),
                    error: Some(Text::Fixed(code)),
                })
            }
            _ => None,
        }
    }

    /// Returns an upper estimate of the memory that the parser holds.
    pub fn memory_bytes(&self) -> usize {
        if let State::Database(database) = &self.state { database.memory_bytes() } else { 0 }
    }
}
