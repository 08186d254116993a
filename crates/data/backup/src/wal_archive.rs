//! The archives of PostgreSQL databases: pgBackRest's repositories, encrypted, in the backups' target.
//!
//! **Invariants**
//! - A [`Series`] holds one line of history. A database that gets other data starts a new one.
//! - A base backup gets a [`Mark`] only after every WAL segment up to that mark was seen in the target.
//! - A restore looks for these segments again, so it never crosses a gap.

mod catalog;
mod chain;
mod check;
mod copy;
mod expired;
mod receipts;
mod retention;
mod store;
mod tail;
#[cfg(test)]
pub(crate) mod tests;
mod usage;
mod watch;

pub use catalog::{BaseKind, Progress, Window};
pub use chain::Mark;
pub use check::check;
pub use expired::prune;
pub use receipts::find_deleted;
pub use store::{PART_BYTES_MAX, Series, WalArchive};
pub use tail::Tail;

pub(crate) use catalog::{BACKUP_INFO, MARKS, Reach, lists_base};
pub(crate) use watch::{Extents, Inspection, Stamp};
