//! The on-disk state store: implements [`synod_kv_state::Store`] on the fjall project's log-structured
//! merge tree.
//!
//! **Why a crate**: no other crate knows the storage library or the store's threads and files.
//!
//! **Why the bare tree instead of the fjall database**: fjall has its own journal, which is
//! redundant because Synod's journal replays everything above the applied index. That second
//! journal would double the bytes written, block every commit on its fsync, and need a replay on
//! open. Without it, a sync is a memtable flush that runs concurrently with commits.
//!
//! **Invariants**
//! - All key spaces share one custom memtable (the tree's own stay empty) and one tree, whose keys
//!   are prefixed with the space. Memtables are sealed only between batches and flushed in order,
//!   so the disk always holds the state after some commit.
//! - A batch too large for memory bypasses the memtable. Its tables enter the tree in one step,
//!   after all earlier batches.
//! - The writer creates views between batches. Data that a view can read is never removed from disk
//!   (`PinnedSeqnos`).
//! - No commit blocks on compaction. Commits are throttled while it is behind (`throttle.rs`).
//! - A merge that meets a full disk is discarded and repeated later. Any other failed write is final.
//! - Each staged state is a generation with its own directory. The file `CURRENT` names the active
//!   generation and is replaced atomically.
//!
//! **Where to look**
//! - `memtable.rs`: the recent writes, in memory. `tables.rs` reads the tree below them.
//! - `disk.rs`, `generation.rs`: the store's directories.
//!
//! **Must not know**: revisions, leases, consensus.

mod btree;
mod disk;
mod generation;
mod memtable;
mod merge;
mod options;
mod retired;
mod tables;
mod throttle;
mod view;

pub use disk::DiskStore;
pub use options::DiskOptions;
pub use view::DiskView;
