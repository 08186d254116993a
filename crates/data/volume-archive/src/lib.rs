//! Copies the directories of volumes into a stream, and back.
//!
//! A copy takes several *passes*. The first sends everything, and each later one only what has changed
//! since the one before. Only the last pass needs the writers to be paused or stopped, and the result
//! is the directories' state during that pass. A copy ends with an [`Index`], and a later copy that begins
//! with that index neither reads nor sends the unchanged files. A [`Catalog`] keeps such copies in packs,
//! and a [`StandbyDir`] keeps the latest as files.
//!
//! **Invariants**
//! - No symbolic link is followed, whatever a program does to a directory meanwhile, and whatever a
//!   stream contains.
//! - A stream that is cut off or damaged is an error, and the caller then discards the directories.
//!
//! **Where to look**
//! - `export.rs`, `extract.rs`: from a directory that is being written into a stream, and back.
//! - `index.rs`, `walk.rs`: what the receiver has, and the pass that sends what it lacks.
//! - `packs.rs`: the packs in which a backup stores a copy.
//! - `extract/`: keeps a standby up to date.
//! - `kernel/`: fanotify and clones.
//! - `tar_reader.rs`: reads archives and image layers. `copy.rs` serves `synod cp`.
//!
//! Backups and moves use this crate through `crates/apps/jobs-agent/src/volume_transfer.rs`.
//!
//! **Must not know**: jobs, where a stream goes, how writers are paused.

mod compare;
pub mod copy;
mod export;
mod extract;
mod format;
mod index;
mod kernel;
mod os;
mod pack_dir;
mod packs;
mod pause;
mod rename;
pub mod tar_reader;
mod tarball;
#[cfg(test)]
mod tests;
mod unpack;
mod walk;
mod xattrs;

pub use export::{Effort, Exporter, Pass, Watch};
pub use extract::extract;
pub use extract::scrub::{Scrub, is_damage};
pub use extract::standby::StandbyDir;
pub use index::Index;
pub use pack_dir::PackDir;
pub use packs::{Catalog, PackStore};
pub use pause::PAUSE_MAX;
pub use rename::rename;
pub use tarball::{Spooled, from_tar};
pub use unpack::Unpacker;
