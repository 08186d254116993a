//! Backups of a whole cluster, in a directory or an S3 store. The stored format is described in
//! `docs/internals/backup-format.md`.
//!
//! **Why a crate**: it reads the cluster only through a byte stream and [`ObjectSource`], so tests
//! run it without one.
//!
//! **Invariants**
//! - A manifest is written last, once every chunk that it needs is durable in the target.
//! - No file is deleted, and only a chunk that is proven damaged is replaced, so a backup cannot
//!   damage an earlier one.
//! - Nothing that is read from a target is used before it is authenticated.
//! - A restore reads the whole backup before it writes anything.
//! - Memory use does not grow with the size or number of objects, apart from lists of chunk IDs.
//!
//! **Must not know**: how the cluster is reached, consensus.

mod check;
mod create;
mod error;
mod key;
mod manifest;
mod objects;
mod records;
mod repository;
mod restore;
mod sorter;
pub mod stream;
mod target;
#[cfg(test)]
mod tests;

pub use check::{Damage, check};
pub use create::create;
pub use error::BackupError;
pub use key::BackupKey;
pub use manifest::{CellManifest, ChunkId, Manifest, RecordList};
pub use objects::ObjectSource;
pub use repository::{Repository, Selection};
pub use restore::{NewMember, restore};
pub use target::Target;

/// The version of the stored format.
pub const FORMAT_VERSION: u8 = 1;

/// Receives a phase's name, the bytes done, and the total if it is known.
pub type ProgressFn<'a> = &'a dyn Fn(&'static str, u64, Option<u64>);

type Result<T, E = BackupError> = std::result::Result<T, E>;
