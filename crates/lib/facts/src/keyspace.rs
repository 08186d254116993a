//! What is read from the keyspace and written to it. Pure code plans writes with these types, and a client
//! carries them out.

use crate::{Error, ErrorKind, Unreadable};
use bytes::Bytes;
use std::fmt;

/// A key's value and metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The stored value.
    pub value: Bytes,
    /// Creation revision, usable as a fencing token.
    pub created: i64,
    /// Revision of the last write.
    pub modified: i64,
    /// Session that the key is attached to, or 0.
    pub session: i64,
}

/// A precondition checked when a write commits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The key was created at this revision; 0 means it does not exist.
    Created(String, i64),
    /// The key was last written at this revision; 0 means it does not exist.
    Modified(String, i64),
}

/// One operation in a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Writes a key and value, attached to a session (0 for none).
    Put(String, Bytes, i64),
    /// Deletes a key.
    Delete(String),
    /// Deletes all keys with this prefix.
    DeleteAll(String),
}

/// Why a request to the keyspace has given no result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyspaceError {
    /// No node responded, for this reason. A write may or may not have been applied.
    Unavailable(String),
    /// The request has failed in any other way.
    Failed(Error),
    /// The response holds a record that cannot be decoded.
    Unreadable(Unreadable),
}

impl KeyspaceError {
    pub fn kind(&self) -> ErrorKind {
        match self {
            KeyspaceError::Unavailable(_) => ErrorKind::Unavailable,
            KeyspaceError::Failed(error) => error.kind,
            KeyspaceError::Unreadable(_) => ErrorKind::Unreadable,
        }
    }
}

impl fmt::Display for KeyspaceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyspaceError::Unavailable(reason) => write!(f, "no endpoint answers ({reason})"),
            KeyspaceError::Failed(error) => write!(f, "{error}"),
            KeyspaceError::Unreadable(record) => write!(f, "{record}"),
        }
    }
}

impl From<Unreadable> for KeyspaceError {
    fn from(record: Unreadable) -> KeyspaceError {
        KeyspaceError::Unreadable(record)
    }
}
