//! Events reported by block management.

use std::fmt;
use std::path::PathBuf;

/// A block event, for logging.
#[derive(Debug)]
pub enum BlockEvent {
    /// The number of blocks opened at startup.
    Opened(usize),
    /// A partial write left by a crash was deleted.
    Unfinished(PathBuf),
    /// A corrupt block was moved aside.
    Quarantined {
        /// Original path.
        block: PathBuf,
        /// New path, or the error from moving the block.
        to: Result<PathBuf, String>,
        /// Description of the corruption.
        reason: String,
    },
    /// An I/O error currently prevents reading the block.
    Unreadable(PathBuf, String),
    /// A block was cut from the head.
    Cut(PathBuf),
    /// This many blocks were compacted. The path is `None` if no samples remained.
    Compacted(usize, Option<PathBuf>),
    /// A block was packed, with its size before and after.
    Packed(PathBuf, u64, u64),
    /// The block's layout does not support packing, so it is left unchanged.
    Unpackable(PathBuf, String),
    /// Packing failed because of corruption or an I/O error. It is not retried until the next
    /// startup.
    PackFailed(PathBuf, String),
    /// The packed form is corrupt, so the block reverted to its plain form.
    RevertedToPlain(PathBuf, String),
    /// A plain block was deleted because a packed copy exists.
    DuplicateDeleted(PathBuf),
    /// A block was dropped because it is older than the retention time.
    Expired(PathBuf),
    /// A block was dropped early because the blocks and the log exceeded this size limit.
    Evicted(PathBuf, u64),
    /// A path could not be deleted.
    DeleteFailed(PathBuf, String),
    /// The block has chunks with an unknown encoding, which queries omit.
    UnknownChunks(PathBuf),
}

impl BlockEvent {
    /// Returns whether the event should be logged as a warning.
    pub fn is_warning(&self) -> bool {
        matches!(self, BlockEvent::Evicted(..))
    }

    /// Returns whether the event is an error that needs an operator's attention.
    pub fn is_error(&self) -> bool {
        use BlockEvent::*;
        let packing = matches!(self, PackFailed(..) | RevertedToPlain(..));
        packing
            || matches!(
                self,
                Quarantined { .. } | Unreadable(..) | DeleteFailed(..) | UnknownChunks(_)
            )
    }
}

impl fmt::Display for BlockEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BlockEvent::Opened(count) => write!(f, "opened {count} blocks"),
            BlockEvent::Unfinished(path) => {
                write!(f, "deleted the incomplete block {}", path.display())
            }
            BlockEvent::Quarantined { block, to: Ok(to), reason } => {
                let block = block.display();
                let to = to.display();
                write!(f, "the block {block} is damaged ({reason}); it was moved to {to}")
            }
            BlockEvent::Quarantined { block, to: Err(e), reason } => {
                let block = block.display();
                write!(f, "the block {block} is damaged ({reason}), and cannot be moved: {e}")
            }
            BlockEvent::Unreadable(path, reason) => {
                write!(f, "the block {} cannot be read: {reason}", path.display())
            }
            BlockEvent::Cut(path) => {
                write!(f, "wrote the block {} from the samples in memory", path.display())
            }
            BlockEvent::Compacted(count, Some(path)) => {
                write!(f, "compacted {count} blocks into {}", path.display())
            }
            BlockEvent::Compacted(count, None) => {
                write!(f, "compacted {count} blocks; no samples remained")
            }
            BlockEvent::Packed(path, before, after) => {
                write!(f, "packed a block from {before} to {after} bytes: {}", path.display())
            }
            BlockEvent::Unpackable(path, reason) => {
                write!(
                    f,
                    "the block {} cannot be packed and is left unpacked: {reason}",
                    path.display()
                )
            }
            BlockEvent::PackFailed(path, reason) => {
                write!(f, "the block {} cannot be packed: {reason}", path.display())
            }
            BlockEvent::RevertedToPlain(path, reason) => write!(
                f,
                "the packed form of {} is damaged ({reason}); using the unpacked copy",
                path.display()
            ),
            BlockEvent::DuplicateDeleted(path) => {
                write!(f, "deleted the block {}: a packed copy exists", path.display())
            }
            BlockEvent::Expired(path) => {
                write!(
                    f,
                    "dropped the block {}: it is older than the retention period",
                    path.display()
                )
            }
            BlockEvent::Evicted(path, limit) => write!(
                f,
                "dropped the block {} before its retention period ended: stored metrics exceed the limit of {limit} bytes",
                path.display()
            ),
            BlockEvent::DeleteFailed(path, reason) => {
                write!(f, "{} cannot be deleted: {reason}", path.display())
            }
            BlockEvent::UnknownChunks(path) => write!(
                f,
                "the block {} has chunks with an unknown encoding, which queries omit",
                path.display()
            ),
        }
    }
}
