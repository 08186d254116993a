//! The history of each application: who changed what, and when.
//!
//! No command writes an entry. The node that commits a transaction derives the
//! entries from the keys that it writes, and the author from its connection (`Commit` in `synod-jobs`).
//!
//! **Invariants**
//! - The keys are below the keyring, which no version of Synod lets a client write.
//! - An entry holds no secret, no private value of a spec, and no hash of either.
//! - A history is deleted with its application, in the same transaction. If a removal goes
//!   unrecorded, the name's next owner still sees none of the past.

mod entry;
pub mod settings;
pub mod store;
pub mod tenure;

pub use crate::spec::private::HIDDEN;
pub use entry::{Author, Entry, Kind, RunOrigin, Setting, Verb};
pub use settings::flatten;
pub use store::{ENTRIES, History, Page, Query, REMOVAL_RETENTION_MS, append, removed_ms};
pub use tenure::{Write, application_exists, owned_since_ms};
