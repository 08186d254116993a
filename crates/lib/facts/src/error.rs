//! Errors with a kind, a message and advice.

use std::fmt::{self, Display};
use synod_advice::Command;

/// The gRPC trailer that has the [name](ErrorKind::name) of an error's kind.
pub const KIND_HEADER: &str = "synod-error-kind";

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// The part of an error by which a caller decides.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        #[non_exhaustive]
        pub enum ErrorKind {
            $($(#[$doc])* $kind,)*
            /// No caller tells it from other errors, or only a newer version knows its kind.
            #[default]
            Other,
        }

        impl ErrorKind {
            /// Returns the name on the wire. A released name never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(ErrorKind::$kind => $name,)*
                    ErrorKind::Other => "other",
                }
            }

            /// Returns the kind with this name, or else [`ErrorKind::Other`].
            pub fn from_name(name: &str) -> ErrorKind {
                match name {
                    $($name => ErrorKind::$kind,)*
                    _ => ErrorKind::Other,
                }
            }
        }
    };
}

kinds! {
    /// The request is wrong, and would fail again.
    Invalid = "invalid",
    /// The request's subject does not exist.
    NotFound = "not_found",
    /// The caller's roles do not allow the request.
    Denied = "denied",
    /// Something else has changed the subject, or is using it.
    Conflict = "conflict",
    /// There was no definite answer. A write may have been applied.
    Unavailable = "unavailable",
    /// A record that the request depends on is damaged, or a newer version wrote it.
    Unreadable = "unreadable",
    /// The node does not have this method.
    UnknownMethod = "unknown_method",
    /// Some members must be upgraded first.
    OldMembers = "old_members",
    /// The session has ended.
    SessionOver = "session_over",
    /// The sequencer's holder has lost the lock.
    StaleSequencer = "stale_sequencer",
    /// The session is not a candidate in the election.
    NoCandidate = "no_candidate",
    /// Another session has registered the instance.
    InstanceTaken = "instance_taken",
    /// The file has another generation than the writer expects.
    FileChanged = "file_changed",
    /// The file does not exist.
    NoFile = "no_file",
    /// The file's parent does not exist.
    NoParent = "no_parent",
    /// Other clients did not drop their copies of the file in time.
    FileCached = "file_cached",
    /// The cluster does not encrypt its secrets.
    NotSealed = "not_sealed",
    /// The transaction has keys in several cells.
    SpansCells = "spans_cells",
    /// The cluster has removed this node, worker or balancer.
    Removed = "removed",
}

/// An error. `?` converts it to and from a `String`, which has no kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Error {
    pub kind: ErrorKind,
    pub message: String,
    /// A command that helps, and what it does.
    pub advice: Option<(Command, &'static str)>,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        Error { kind, message: message.into(), advice: None }
    }

    /// Adds advice. `effect` continues the command as a sentence, such as "deletes it".
    #[must_use]
    pub fn advise(self, command: Command, effect: &'static str) -> Error {
        Error { advice: Some((command, effect)), ..self }
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;

        match &self.advice {
            Some((command, effect)) => write!(f, "; {command} {effect}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {}

impl From<String> for Error {
    fn from(message: String) -> Error {
        Error::new(ErrorKind::Other, message)
    }
}

impl From<&str> for Error {
    fn from(message: &str) -> Error {
        Error::new(ErrorKind::Other, message)
    }
}

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_follows_the_message() {
        let error = Error::new(ErrorKind::Conflict, "it is taken")
            .advise(synod_advice::del("a b"), "frees it");

        assert_eq!(String::from(error), "it is taken; `synod del 'a b'` frees it");
    }
}
