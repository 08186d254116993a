//! A blocking client for any S3-compatible store.
//!
//! **Invariants**
//! - Each request's signature covers the SHA-256 of its body, so corruption in transit is detected.
//! - A reader gets the bytes of one version of an object, or an error.
//! - An upload becomes visible atomically on [`Buckets::complete`].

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
