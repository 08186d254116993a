//! A blocking client for any S3-compatible store.
//!
//! **Invariants**
//! - Each request's signature covers the SHA-256 of its body, so corruption in transit is detected.
//! - A reader gets the bytes of one version of an object, or an error.
//! - An upload becomes visible atomically on [`S3Client::complete`].

mod account;
mod images;
mod nodes;
mod objects;
mod reader;
mod transport;
mod upload;
mod url;

pub use account::{ENV_VARIABLES, S3Account};
pub use images::{ImageCopy, RegistryLogin, Repository};
pub use objects::{Listing, ObjectInfo};
pub use reader::ObjectReader;
pub use transport::S3Client;
pub use upload::PendingUpload;
pub use url::S3Url;

#[cfg(test)]
mod tests;
