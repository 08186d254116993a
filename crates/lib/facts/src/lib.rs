//! The two kinds of facts that all parts exchange: stored records and errors.
//!
//! A [`Record`] is present, absent or unreadable. An [`Error`] has a kind, by which callers decide, and
//! a message, which only people read. [`legacy`] finds the kind in the words of a peer that sends none.
//!
//! **Where to look**
//! - `record.rs`, `table.rs`: stored records.
//! - `error.rs`: errors and their kinds. `legacy.rs` has the sentences of older nodes.
//!
//! **Must not know**: how a key is read, how an error travels, or any particular record.

mod error;
pub mod legacy;
mod record;
mod table;

pub use error::{Error, ErrorKind, KIND_HEADER};
pub use record::{Record, Unreadable, decode, edit, if_readable, with_level};
pub use table::{Listing, Schema, Table};
