//! A blocking client for any S3-compatible store, and for image registries.
//!
//! **Why a crate**: jobs, backups and the commands need a client, but no server. What they share with the
//! server is in `synod-s3-records`.
//!
//! **Invariants**
//! - Each request's signature covers the SHA-256 of its body, so corruption in transit is detected.
//! - A reader gets the bytes of one version of an object, or an error.
//! - An upload becomes visible atomically on [`S3Client::complete`].
//!
//! **Where to look**
//! - `objects.rs`, `reader.rs`, `upload.rs`: requests for objects. `images.rs` copies images from
//!   other registries.
//! - `transport.rs`: signs, sends and repeats a request.
//!
//! **Must not know**: the object store.

mod account;
mod images;
mod nodes;
mod objects;
mod reader;
mod s3_url;
mod transport;
mod upload;

pub use account::{ENV_VARIABLES, S3Account, parse_endpoint};
pub use images::{
    DOCKER_HUB, DOCKER_HUB_NAMES, ImageCopy, PullEvent, PullSettings, RegistryLogin, Repository,
};
pub use objects::{Listing, ObjectInfo};
pub use reader::ObjectReader;
pub use s3_url::S3Url;
pub use transport::{S3Client, describe_response, is_transient};
pub use upload::PendingUpload;
