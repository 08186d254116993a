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
    SetAside {
        /// Original path.
        block: PathBuf,
        /// New path, or the error from moving the block.
        to: Result<PathBuf, String>,
        /// Description of the corruption.
        why: String,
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
    NotPacked(PathBuf, String),
    /// The packed form is corrupt, so the block reverted to its plain form.
    PlainAgain(PathBuf, String),
    /// A plain block was deleted because a packed copy exists.
    Twice(PathBuf),
    /// A block was dropped because it is older than the retention time.
    Retired(PathBuf),
    /// A block was dropped early because the blocks and the log exceeded this size limit.
    CutShort(PathBuf, u64),
    /// A path could not be deleted.
    Stays(PathBuf, String),
    /// The block has chunks with an unknown encoding, which queries omit.
    OtherChunks(PathBuf),
}

impl BlockEvent {
    /// Returns whether the event should be logged as a warning.
    pub fn is_warning(&self) -> bool {
        matches!(self, BlockEvent::CutShort(..))
    }

    /// Returns whether the event is an error that needs an operator's attention.
    pub fn is_trouble(&self) -> bool {
        use BlockEvent::*;
        let packing = matches!(self, NotPacked(..) | PlainAgain(..));
        packing || matches!(self, SetAside { .. } | Unreadable(..) | Stays(..) | OtherChunks(_))
    }
}

impl fmt::Display for BlockEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BlockEvent::Opened(count) => write!(f, "{count} blocks are open"),
            BlockEvent::Unfinished(path) => {
                write!(f, "{} was not finished and is deleted", path.display())
            }
            BlockEvent::SetAside { block, to: Ok(to), why } => {
                let (block, to) = (block.display(), to.display());
                write!(f, "the block {block} is damaged ({why}); it was moved to {to}")
            }
            BlockEvent::SetAside { block, to: Err(e), why } => {
                let block = block.display();
                write!(f, "the block {block} is damaged ({why}), and cannot be moved: {e}")
            }
            BlockEvent::Unreadable(path, why) => {
                write!(f, "the block {} cannot be read: {why}", path.display())
            }
            BlockEvent::Cut(path) => write!(f, "cut the block {} off the head", path.display()),
            BlockEvent::Compacted(count, Some(path)) => {
                write!(f, "{count} blocks became {}", path.display())
            }
            BlockEvent::Compacted(count, None) => {
                write!(f, "nothing was left of {count} blocks")
            }
            BlockEvent::Packed(path, before, after) => {
                write!(f, "packed {before} bytes into {after}: {}", path.display())
            }
            BlockEvent::Unpackable(path, why) => {
                write!(f, "the block {} stays as it is, it cannot be packed: {why}", path.display())
            }
            BlockEvent::NotPacked(path, why) => {
                write!(f, "the block {} cannot be packed, look at it: {why}", path.display())
            }
            BlockEvent::PlainAgain(path, why) => write!(
                f,
                "the packed form of {} is damaged ({why}); the one before was still there, and counts",
                path.display()
            ),
            BlockEvent::Twice(path) => {
                write!(f, "deleted the block {}: it is there packed too", path.display())
            }
            BlockEvent::Retired(path) => {
                write!(f, "dropped the block {}: it is older than the retention", path.display())
            }
            BlockEvent::CutShort(path, limit) => write!(
                f,
                "dropped the block {}, which the retention would keep: more than {limit} bytes",
                path.display()
            ),
            BlockEvent::Stays(path, why) => {
                write!(f, "{} cannot be deleted: {why}", path.display())
            }
            BlockEvent::OtherChunks(path) => write!(
                f,
                "the block {} has chunks of a kind that is not known, which are left out of answers",
                path.display()
            ),
        }
    }
}
