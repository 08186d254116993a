//! Log recovery at startup, and its errors.

use crate::contract::{Entry, SnapshotMeta};
use crate::parts::history::MembershipHistory;
use crate::parts::log::Log;
use std::fmt;
use synod_base::codec::DecodeError;

/// The reason why a node cannot start from its stored data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecoverError {
    /// A record could not be read. Nothing was changed.
    Malformed {
        /// Its position among the records, from 0.
        record: usize,
        /// The decoding error.
        error: DecodeError,
    },
    /// Entries between the boundary and the first one found are missing.
    Gap {
        /// The first missing index.
        missing: u64,
        /// The next one found.
        found: u64,
    },
    /// The state is ahead of the log, so the journal lost entries.
    AppliedAhead {
        /// Applied index of the state.
        applied: u64,
        /// Last index of the log.
        last: u64,
    },
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoverError::Malformed { record, error } => {
                write!(f, "journal record {record} of this cell: {error}")
            }
            RecoverError::Gap { missing, found } => {
                write!(f, "entry {missing} is missing from the journal; the next entry is {found}")
            }
            RecoverError::AppliedAhead { applied, last } => write!(
                f,
                "the state has applied entry {applied}, but the journal ends at {last}: journal entries were lost"
            ),
        }
    }
}

impl std::error::Error for RecoverError {}

/// Rebuilds the log and the membership history from the entries after `start`.
pub(crate) fn restore_log(
    start: SnapshotMeta,
    entries: Vec<Entry>,
) -> Result<(Log, MembershipHistory), RecoverError> {
    let mut log = Log::new(start.index, start.term);
    let mut history = MembershipHistory::new(start.index, start.membership);
    for (i, entry) in entries.iter().enumerate() {
        history.record(entry).map_err(|error| RecoverError::Malformed { record: i, error })?;
    }
    log.append(entries.into());
    Ok((log, history))
}
