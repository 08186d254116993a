//! Decides what a thread is doing.

use crate::frames::{Frame, bounded, fold, principal};
use crate::syscall::Call;
use serde::Serialize;
use synod_events::sample::{SOCKET_THREAD, State};

/// The target of a Python thread that waits for the interpreter.
const INTERPRETER_LOCK: &str = "GIL";

/// A socket that the task has opened to a server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Connection {
    pub inode: u32,
    /// A service's name, or `HOST:PORT`.
    pub target: String,
    pub is_service: bool,
    /// Whether the server has yet to accept the connection, or to answer.
    pub is_waiting: bool,
}

/// What a file descriptor refers to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Descriptor {
    File(String),
    Pipe,
    Outbound(Connection),
    /// A listener, or a connection that one has accepted.
    Inbound,
    /// A socket whose other end is unknown.
    OtherSocket,
    /// A source of events, such as a timer.
    Events,
}

/// What a runtime knows about a thread's wait.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum RuntimeState {
    /// The system call decides.
    #[default]
    Unknown,
    Sleeping,
    /// It waits to be woken, on an object of this class, if that is known.
    Parked(String),
    /// It waits for a lock that this function holds, if that is known.
    Blocked(String),
    AwaitsInterpreter,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stack {
    /// The thread's name in the runtime, or empty.
    pub thread: String,
    pub state: RuntimeState,
    /// The innermost comes first.
    pub frames: Vec<Frame>,
}

/// One thread in one look.
#[derive(Clone, Copy, Debug)]
pub struct Thread<'a> {
    pub process: &'a str,
    pub name: &'a str,
    /// The state in its `stat` file.
    pub letter: char,
    pub call: Call,
    /// The descriptors of the call.
    pub descriptors: &'a [Descriptor],
    pub stack: &'a Stack,
}

/// The fields by which samples are merged. [`synod_events::sample`] describes them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize)]
pub struct Activity {
    pub state: State,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub target: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub process: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub thread: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub function: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub leaf: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stack: String,
}

impl Activity {
    /// Returns the activity of a socket that stands in for a thread.
    pub fn of_socket(process: &str, connection: &Connection) -> Activity {
        Activity {
            state: State::Network,
            target: bounded(&connection.target),
            peer: if connection.is_service { connection.target.clone() } else { String::new() },
            process: bounded(process),
            thread: SOCKET_THREAD.to_owned(),
            ..Activity::default()
        }
    }
}

/// Returns the name that the threads of one pool share.
pub(crate) fn pool_name(thread: &str) -> String {
    let name = bounded(thread).replace(|c: char| c.is_ascii_digit(), "");
    name.trim_end_matches(['-', '_', '#', ' ', '.']).to_owned()
}

impl Thread<'_> {
    /// Returns the connection on which the thread is blocked.
    pub fn connection(&self) -> Option<&Connection> {
        self.descriptors.iter().find_map(|descriptor| match descriptor {
            // Among several descriptors, an idle connection is only one more source of work.
            Descriptor::Outbound(to) if to.is_waiting || self.descriptors.len() == 1 => Some(to),
            _ => None,
        })
    }

    pub fn activity(&self) -> Activity {
        let (state, target) = self.wait();
        let is_service = self.connection().is_some_and(|to| to.is_service && to.target == target);
        let Stack { thread, frames, .. } = self.stack;

        Activity {
            state,
            target: bounded(target),
            peer: if is_service { target.to_owned() } else { String::new() },
            process: bounded(self.process),
            thread: pool_name(if thread.is_empty() { self.name } else { thread }),
            function: principal(frames).map(Frame::with_line).unwrap_or_default(),
            leaf: frames.first().map(Frame::with_line).unwrap_or_default(),
            stack: fold(frames),
        }
    }

    /// Returns the state of a thread that waits to be woken. Unless the program's own code has asked
    /// for that, it is a pool's idle thread.
    fn parked(&self) -> State {
        if self.stack.frames.iter().any(Frame::is_own) { State::Lock } else { State::Poll }
    }

    fn wait(&self) -> (State, &str) {
        if matches!(self.letter, 'T' | 't') {
            return (State::Stopped, "");
        }

        // The stack was read a moment after the call, and the state must fit the stack.
        match (&self.stack.state, self.call) {
            (RuntimeState::Blocked(holder), _) => (State::Lock, holder),
            (RuntimeState::Parked(class), _) if self.parked() == State::Lock => {
                (State::Lock, class)
            }
            (RuntimeState::Parked(_), _) => (State::Poll, ""),
            (RuntimeState::Sleeping, _) => (State::Sleep, ""),
            (RuntimeState::AwaitsInterpreter, _) => (State::Lock, INTERPRETER_LOCK),
            _ => self.wait_in_kernel(),
        }
    }

    fn wait_in_kernel(&self) -> (State, &str) {
        if let Some(connection) = self.connection() {
            return (State::Network, &connection.target);
        }

        match (self.call, self.descriptors) {
            (Call::Running, _) => (State::Running, ""),
            (Call::LockFile { .. }, [Descriptor::File(path)]) => (State::Lock, path),
            (Call::LockFile { .. } | Call::Futex { is_mutex: true, .. }, _) => (State::Lock, ""),
            (Call::Futex { .. }, _) => (self.parked(), ""),
            (Call::Sleep, _) => (State::Sleep, ""),
            (Call::WaitForChild, _) => (State::Child, ""),

            (Call::Poll { .. }, [Descriptor::Pipe] | [Descriptor::Pipe, Descriptor::Pipe])
                if self.parked() == State::Lock =>
            {
                (State::Pipe, "")
            }
            (Call::Poll { .. } | Call::WaitForWork, _) => (State::Poll, ""),
            (Call::Read { .. }, [Descriptor::Inbound | Descriptor::Events]) => (State::Poll, ""),

            (_, [Descriptor::Inbound | Descriptor::OtherSocket]) => (State::Network, ""),
            (_, [Descriptor::Pipe]) => (State::Pipe, ""),
            (_, [Descriptor::File(path)]) => (State::Disk, path),
            _ if self.letter == 'D' => (State::Disk, ""),
            _ if self.letter == 'R' => (State::Running, ""),
            _ => (State::Other, ""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLL: Call = Call::Poll { array: 0, count: 0 };

    fn activity(call: Call, descriptors: &[Descriptor], stack: &Stack) -> Activity {
        Thread { process: "app", name: "worker-12", letter: 'S', call, descriptors, stack }
            .activity()
    }

    fn database(is_waiting: bool) -> Descriptor {
        let target = "shop-db".to_owned();
        Descriptor::Outbound(Connection { inode: 1, target, is_service: true, is_waiting })
    }

    #[test]
    fn a_wait_for_a_server_differs_from_a_wait_for_work() {
        let state = |call, descriptors: &[_]| activity(call, descriptors, &Stack::default()).state;

        assert_eq!(state(Call::Read { fd: 3 }, &[Descriptor::Inbound]), State::Poll);
        assert_eq!(state(Call::Write { fd: 3 }, &[Descriptor::Inbound]), State::Network);
        assert_eq!(state(POLL, &[Descriptor::Events, database(false)]), State::Poll);
        assert_eq!(state(POLL, &[Descriptor::Events, database(true)]), State::Network);

        let alone = activity(POLL, &[database(false)], &Stack::default());
        assert_eq!([alone.target, alone.peer, alone.thread], ["shop-db", "shop-db", "worker"]);
    }

    #[test]
    fn only_the_programs_own_wait_on_a_condition_is_a_lock() {
        let futex = Call::Futex { address: 8, is_mutex: false };
        let mut stack = Stack::default();

        stack.frames.push(Frame::python("wait", "/usr/lib/python3.12/threading.py", 1));
        assert_eq!(activity(futex, &[], &stack).state, State::Poll);

        stack.frames.push(Frame::python("borrow", "/app/pool.py", 4));
        let waiting = activity(futex, &[], &stack);
        assert_eq!((waiting.state, &*waiting.function), (State::Lock, "borrow (app/pool.py:4)"));
    }
}
