//! A node's events on its disk, and the Parquet files that they are sealed into.
//!
//! A *partition* holds the events of one application and kind. New events are in its *head*, which
//! is in memory and in a journal. Sealing turns the head into a file, and small files are merged.
//!
//! **Invariants**
//! - A store numbers its events as they arrive, and never uses a number twice.
//! - A file's name says which numbers of which store it has. Of two files whose numbers overlap, one
//!   covers the other, and only that one counts. So a crash at any step counts no event twice.
//! - A partition has all its store's events from some number on, its *floor*. Whoever needs the
//!   earlier ones reads them from the object store.
//!
//! **Where to look**
//! - `store.rs`: appends and snapshots. `upkeep.rs` seals, merges, rewrites and drops files.
//! - `name.rs`: the names of files. `policy.rs` decides which to merge and which to delete.
//! - `journal.rs`, `parquet/`: the two formats, which `docs/internals/events.md` describes.
//! - `scan.rs`: runs a query over a snapshot, or over files in memory.
//!
//! **Must not know**: other nodes, the object store, jobs, or who may read what.

mod journal;
mod local_file;
mod name;
mod parquet;
pub mod policy;
mod scan;
mod store;
mod upkeep;

pub use self::parquet::{decode, encode};
pub use local_file::LocalFile;
pub use name::{FileName, Listing, Partition};
pub use scan::{Scanned, Scanner, nearest_first, without_matches};
pub use store::{BudgetOf, Snapshot, Store, Usage};
