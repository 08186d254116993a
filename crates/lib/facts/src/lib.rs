//! The two kinds of facts that all parts exchange: stored records and errors.
//!
//! A [`Record`] is present, absent or unreadable. An [`Error`] has a kind, by which callers decide, and
//! a message, which only people read.
//!
//! **Where to look**
//! - `record.rs`, `table.rs`: stored records.
//! - `keyspace.rs`: entries, and the conditions and changes of a write.
//! - `error.rs`: errors and their kinds.
//! - `previous.rs`: the sentences that the previous version relies on.
//!
//! **Must not know**: how a key is read, how an error travels, or any particular record.

mod error;
mod keyspace;
pub mod previous;
mod record;
mod table;

pub use error::{Error, ErrorKind, KIND_HEADER};
pub use keyspace::{Change, Condition, Entry, KeyspaceError};
pub use record::{Record, Unreadable, decode, edit, if_readable, with_level};
pub use table::{Listing, Schema, Table};
