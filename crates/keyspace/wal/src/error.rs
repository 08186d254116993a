use std::fmt;
use std::io;

/// A fatal journal error. No further appends are accepted.
#[derive(Debug)]
pub enum JournalError {
    /// The disk failed. A failed sync leaves it unknown what is durable, so the
    /// node must stop.
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file name.
        file: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Acknowledged records cannot be read any more.
    Corrupt {
        /// The file name.
        file: String,
        /// The byte offset.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// The file belongs to another node or has an unsupported format.
    Foreign {
        /// The file name.
        file: String,
        /// A description of the mismatch.
        reason: String,
    },
    /// The batch is larger than a segment can hold.
    TooLarge {
        /// The batch's size.
        bytes: usize,
        /// The maximum size.
        max_bytes: usize,
    },
    /// An earlier error has closed the journal.
    Closed,
}

impl fmt::Display for JournalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JournalError::Io { operation, file, source } => {
                write!(f, "journal: {operation} {file}: {source}")?;
                if source.kind() == io::ErrorKind::StorageFull {
                    write!(f, "; free some space: nothing acknowledged was lost")?;
                }
                Ok(())
            }
            JournalError::Corrupt { file, offset, reason } => write!(
                f,
                "journal: {file} is damaged at byte {offset}: {reason}; this node cannot start \
                 from it. Inspect it with `synod keyspace journal verify`; if the cluster has a quorum \
                 without this node, start it with --rebuild to fetch everything from its peers, \
                 else restore from a snapshot"
            ),
            JournalError::Foreign { file, reason } => {
                write!(f, "journal: {file} is {reason}; check the data directory and the version")
            }
            JournalError::TooLarge { bytes, max_bytes } => {
                write!(
                    f,
                    "journal: a batch of {bytes} bytes exceeds the segment limit of {max_bytes} bytes"
                )
            }
            JournalError::Closed => write!(f, "journal: closed because of an earlier error"),
        }
    }
}

impl std::error::Error for JournalError {}
