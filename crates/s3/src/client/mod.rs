//! A blocking client for any S3-compatible store.
//!
//! **Invariants**
//! - Each request's signature covers the SHA-256 of its body, so corruption in transit is detected.
//! - A reader gets the bytes of one version of an object, or an error.
//! - An upload becomes visible atomically on [`S3Client::complete`].

mod account;
mod nodes;
mod objects;
mod url;
mod reader;
mod transport;
mod upload;

pub use account::{S3Account, ENV_VARIABLES};
pub use objects::{ObjectInfo, Listing};
pub use url::S3Url;
pub use reader::ObjectReader;
pub use transport::S3Client;
pub use upload::PendingUpload;

#[cfg(test)]
mod tests;
