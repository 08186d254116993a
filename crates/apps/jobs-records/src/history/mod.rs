//! The history of each application: who changed what, and when.
//!
//! No command writes an entry. The node that commits a transaction [derives](Commit::record) the
//! entries from the keys that it writes, and the author from its connection.
//!
//! **Invariants**
//! - The keys are below the keyring, which no version of Synod lets a client write.
//! - An entry holds no secret, no private value of a spec, and no hash of either.
//! - A history is deleted with its application, in the same transaction. If a removal goes
//!   unrecorded, the name's next owner still sees none of the past.

mod derive;
mod entry;
mod runs;
mod settings;
mod store;
mod tenure;

pub use crate::spec::private::HIDDEN;
pub use derive::{CERTIFICATES, Commit, TRACKED_PREFIXES, Write, tracks};
pub use entry::{Author, Entry, Kind, Setting, Verb};
pub use settings::is_size;
pub use settings::{flatten, of_jobs as changed_settings};
pub use store::{ENTRIES, History, Page, Query, REMOVAL_RETENTION_MS, append, removed_ms};
pub use tenure::{application_exists, owned_since_ms};
