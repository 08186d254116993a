//! The fields of a [`Kind::Sample`](crate::Kind::Sample). A field without a value is left out.

use serde::{Deserialize, Serialize};

/// The name of a [`State`].
pub const STATE: &str = "state";
/// What the thread waits for: a file's path, a service's name, `HOST:PORT`, or the [`FUNCTION`] of
/// the thread that holds a lock.
pub const TARGET: &str = "target";
/// The service at the other end of a socket, as a call's `callee` names it.
pub const PEER: &str = "peer";
pub const PROCESS: &str = "process";
/// The thread's name without its digits, or [`SOCKET_THREAD`].
pub const THREAD: &str = "thread";
/// The innermost frame of the program's own code, or else of a library.
pub const FUNCTION: &str = "function";
/// The innermost frame.
pub const LEAF: &str = "leaf";
/// The frames, root first, joined with [`FRAME_SEPARATOR`].
pub const STACK: &str = "stack";
/// The thread time that the event stands for.
pub const SECONDS: &str = "seconds";
/// The length of the period that the event covers. The period ends at the event's time.
pub const SPAN_MS: &str = "span_ms";

pub const FRAME_SEPARATOR: &str = ";";
/// The [`THREAD`] of a socket that awaits an answer while no thread is blocked on it.
pub const SOCKET_THREAD: &str = "socket";

/// What a thread is doing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// It uses a CPU, or waits for one.
    Running,
    /// It connects, or waits on one socket.
    Network,
    Disk,
    Pipe,
    /// It waits for a child process to exit.
    Child,
    Lock,
    Sleep,
    /// It waits for work.
    Poll,
    Stopped,
    #[default]
    Other,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Running => "running",
            State::Network => "network",
            State::Disk => "disk",
            State::Pipe => "pipe",
            State::Child => "child",
            State::Lock => "lock",
            State::Sleep => "sleep",
            State::Poll => "poll",
            State::Stopped => "stopped",
            State::Other => "other",
        }
    }
}
