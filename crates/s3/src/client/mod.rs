//! A client of this and of any other S3 store, for threads that may wait.
//!
//! **Invariants**
//! - Each request is signed with the SHA-256 of its body, so that no byte changes on its way to the
//!   store unseen.
//! - A reader gets the bytes of one version of an object, or an error.
//! - What was uploaded appears when [`Buckets::complete`] says so, whole or not at all.

mod account;
mod nodes;
mod objects;
mod place;
mod reader;
mod send;
mod upload;

pub use account::{Account, VARIABLES};
pub use objects::{Found, Listing};
pub use place::Place;
pub use reader::Reader;
pub use send::Buckets;
pub use upload::Pending;

#[cfg(test)]
mod tests;
