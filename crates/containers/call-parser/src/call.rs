//! The results of parsing.

use std::ops::Deref;
use std::sync::Arc;

pub(crate) const OK: u16 = 200;
pub(crate) const REDIRECTED: u16 = 307;
pub(crate) const REJECTED: u16 = 400;
pub(crate) const FAILED: u16 = 500;
pub(crate) const UNAVAILABLE: u16 = 503;

pub(crate) const LOGIN: Text = Text::Fixed("(login)");
/// Stands for the statements and error codes beyond a limit.
pub(crate) const OTHER: Text = Text::Fixed("(other)");
/// Stands for a statement that cannot be read, or whose preparation was forgotten.
pub(crate) const UNKNOWN: Text = Text::Fixed("(unknown)");

/// A string that is cheap to clone.
#[derive(Clone, Debug)]
pub enum Text {
    Fixed(&'static str),
    Shared(Arc<str>),
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Fixed(text) => text,
            Text::Shared(text) => text,
        }
    }
}

impl PartialEq for Text {
    fn eq(&self, other: &Text) -> bool {
        **self == **other
    }
}

impl Eq for Text {}

impl Ord for Text {
    fn cmp(&self, other: &Text) -> std::cmp::Ordering {
        (**self).cmp(other)
    }
}

impl PartialOrd for Text {
    fn partial_cmp(&self, other: &Text) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Text {
        Text::Shared(text.into())
    }
}

/// How a call ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Timed {
        status: u16,
        latency_us: u64,
    },
    /// The call may block by design, as with a queue, so its duration is not a latency.
    Untimed,
}

impl Outcome {
    pub(crate) fn timed(status: u16, since_us: u64, now_us: u64) -> Outcome {
        Outcome::Timed { status, latency_us: now_us.saturating_sub(since_us) }
    }
}

/// A request, statement, command or login that has ended.
#[derive(Clone, PartialEq, Debug)]
pub struct Call {
    /// `postgresql`, `mysql`, `redis`, `fastcgi`, `http2`, or an empty string for any other protocol.
    pub protocol: &'static str,
    pub outcome: Outcome,
    /// The shape of a database's statement, or the page of a gRPC method.
    pub statement: Option<Text>,
    /// A SQLSTATE, the number of a MySQL error, or the prefix of a Redis error.
    pub error: Option<Text>,
}

impl Call {
    pub(crate) fn plain(outcome: Outcome) -> Call {
        Call { protocol: "", outcome, statement: None, error: None }
    }
}

/// The reason why a database's parser ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stop {
    /// The bytes are encrypted, compressed, or not understood.
    Unreadable,
    /// The connection carries a subscription or replication from now on.
    Stream,
    /// The server has spoken first, but is not MySQL.
    NoGreeting,
}

/// The time of the bytes that are being parsed, and the calls that they end.
pub(crate) struct Context<'a> {
    pub protocol: &'static str,
    pub now_us: u64,
    pub calls: &'a mut Vec<Call>,
}

impl Context<'_> {
    pub fn finish(&mut self, statement: Text, since_us: u64, status: u16, error: Option<Text>) {
        self.push(statement, Outcome::timed(status, since_us, self.now_us), error);
    }

    pub fn push(&mut self, statement: Text, outcome: Outcome, error: Option<Text>) {
        let protocol = self.protocol;
        let statement = Some(statement);
        self.calls.push(Call { protocol, outcome, statement, error });
    }
}
