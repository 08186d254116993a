//! The journal (write-ahead log), which stores what a node must persist before it responds. Records
//! are tagged by cell, and one fsync covers a whole batch (group commit).
//!
//! **Why a crate**: the file format and its recovery rules are self-contained.
//! `docs/internals/journal.md` describes the format.
//!
//! **Invariants**
//! - Recovery returns a record only if its checksum is valid for *this* position (node, segment,
//!   offset) and it chains to its predecessor.
//! - A batch is valid only with its footer, so an append is atomic.
//! - [`Journal::append`] returns only after the data is durable. After an error the journal refuses
//!   all appends (a failed fsync is never retried).
//! - A torn tail is truncated. A bad record followed by a valid later batch is
//!   [`JournalError::Corrupt`], and is never skipped.
//! - A missing, empty or truncated segment that held acknowledged records is also reported as
//!   damaged. A mark file records how far the journal had reached.
//!
//! **Where to look**
//! - `journal.rs`: appends, and recovery after a crash.
//! - `format.rs`, `scan.rs`: segments and their checksums.
//!
//! **Must not know**: the meaning of records, consensus, threads, the underlying file system
//! ([`Disk`]).

mod disk;
mod error;
mod format;
mod index;
mod journal;
mod retention;
mod scan;
mod sectors;
mod segment_mark;
#[cfg(test)]
mod tests;

pub use disk::{Disk, MemDisk};
pub use error::JournalError;
pub use format::{Record, SEGMENT_HEADER_LEN, UnknownVersion, VERSION, VERSION_OLDEST};
pub use index::{ReadPlan, SegmentIndex};
pub use journal::{Journal, JournalOptions, Recovery};
pub use retention::SegmentRetention;
pub use scan::{ScannedBatch, SegmentScan, SegmentTail, scan_segment, segment_name};
pub use sectors::SECTOR_BYTES;
pub use segment_mark::{MARK_FILE, SegmentMark};
