//! A blocking client for any S3-compatible store, and for image registries.
//!
//! **Why a crate**: jobs, backups and the commands need a client, but no server. The server shares its
//! signing, its XML and time formats, and the records and messages that they read.
//!
//! **Invariants**
//! - Each request's signature covers the SHA-256 of its body, so corruption in transit is detected.
//! - A reader gets the bytes of one version of an object, or an error.
//! - An upload becomes visible atomically on [`S3Client::complete`].
//!
//! **Where to look**
//! - `objects.rs`, `reader.rs`, `upload.rs`: requests for objects. `images.rs` copies images from
//!   other registries.
//! - `outbound.rs`: decides which failures are worth a retry.
//! - `signing.rs`, `xml.rs`, `time.rs`: the formats that the server shares.
//! - `admin.rs`, `backup.rs`: what commands and backups read from the server.
//!
//! **Must not know**: the object store.

mod account;
pub mod admin;
pub mod backup;
pub mod blob_id;
pub mod cluster;
mod exposure;
mod images;
pub mod inventory;
mod loan;
mod nodes;
mod objects;
pub mod outbound;
mod reader;
pub mod records;
pub mod signing;
pub mod time;
mod transport;
mod upload;
mod url;
pub mod xml;

pub use account::{ENV_VARIABLES, KeyPair, S3Account, parse_endpoint};
pub use blob_id::BlobId;
pub use exposure::count_sole_copies;
pub use images::{
    DOCKER_HUB, DOCKER_HUB_NAMES, ImageCopy, PullEvent, PullSettings, RegistryLogin, Repository,
};
pub use loan::Loan;
pub use objects::{Listing, ObjectInfo};
pub use reader::ObjectReader;
pub use transport::{S3Client, describe_response, is_transient};
pub use upload::PendingUpload;
pub use url::S3Url;
