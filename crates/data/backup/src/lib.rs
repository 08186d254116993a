//! Encrypted, incremental backups of a whole cluster, in a directory or an S3 store. The stored
//! format is described in `docs/internals/backup-format.md`.
//!
//! **Why a crate**: it reads the cluster only through [`ClusterSource`], so tests
//! run it without one.
//!
//! **Invariants**
//! - A manifest is written last, once every chunk that it needs is durable in the target.
//! - A backup deletes no data, and replaces only a chunk that is proven damaged, so it cannot damage
//!   an earlier one. Pruning deletes only chunks that no manifest needs, while no backup runs.
//! - Backups and archives need neither to delete nor to overwrite a file.
//! - A second target gets only authentic files, and a versioned bucket is salvaged by what is authentic.
//! - Nothing that is read from a target is used before it is authenticated.
//! - A restore reads the whole backup before it writes anything.
//! - Memory use does not grow with the size or number of objects, apart from lists of chunk IDs. It does
//!   grow with the number of files in the largest volume.
//!
//! **Where to look**
//! - `create.rs`, `restore.rs`: a backup and its restore.
//! - `retention.rs`, `prune.rs`: which backups stay, and the deletion of the others.
//! - `packed.rs`: copies of files. `wal_archive/` has PostgreSQL's archives.
//! - `application.rs`: teams' backups. `trials.rs` has the results of trials.
//! - `audit.rs`: notices losses in the target. `salvage.rs` undoes them, and `copy.rs` fills a
//!   second target. `first_look.rs` authenticates new files without a download.
//! - `editions.rs`: changes files that cannot be overwritten.
//! - `bucket.rs`: reaches S3.
//!
//! **Must not know**: how the cluster is reached, consensus.

mod application;
pub mod audit;
mod bucket;
mod check;
mod codec;
#[cfg(feature = "server")]
mod compare;
mod copy;
mod create;
mod dump;
mod editions;
mod error;
mod extract;
mod first_look;
mod history;
mod key;
pub mod lineage;
mod location;
mod lock;
mod manifest;
mod objects;
mod packed;
mod prune;
mod reading;
mod records;
pub mod release_notes;
mod repository;
#[cfg(feature = "server")]
mod restore;
mod retention;
mod salvage;
mod sorter;
pub mod status;
pub mod stream;
mod target;
#[cfg(test)]
mod tests;
pub mod trials;
mod upload;
pub mod wal_archive;

pub use bucket::{Bucket, DefaultLock, Extension, KeyRights, Lifecycle};
pub use check::{Damage, check};
#[cfg(feature = "server")]
pub use compare::{PageFn, compare};
pub use copy::{CopyReport, copy, copy_archives};
pub use create::{ClusterSource, Created, create};
pub use dump::DumpWriter;
pub use error::BackupError;
pub use extract::{BucketReader, read_keys, read_users};
pub use history::{CLOCK_SKEW_MAX_MS, History, Shrinkage, Unreadable, VolumeCopy};
pub use key::BackupKey;
pub use manifest::{
    CellManifest, ChunkId, Dump, InstanceVolumes, Manifest, Packed, RecordList, UnreadableBlob,
    VolumeData,
};
pub use objects::{ObjectSource, ReadError};
pub use packed::PackedWriter;
pub use prune::{PRUNE_DEFERRED_EXIT_CODE, PRUNE_REFUSED_EXIT_CODE, PruneReport, prune};
pub use repository::{Repository, Selection};
#[cfg(feature = "server")]
pub use restore::{NewMember, detach, restore};
pub use retention::{KeepReason, Retention};
pub use salvage::{Repair, RepairReport, salvage_time};
pub use target::Target;

/// The version of the stored format.
pub const FORMAT_VERSION: u8 = 1;

/// Receives a phase's name, the bytes done, and the total if it is known.
pub type ProgressFn<'a> = &'a dyn Fn(&'static str, u64, Option<u64>);

type Result<T, E = BackupError> = std::result::Result<T, E>;
