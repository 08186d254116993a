//! The records, messages and formats that the object store shares with its clients and with backups.
//!
//! **Why a crate**: most of their users send no S3 request, and must not depend on the client or the server.
//!
//! **Where to look**
//! - `records.rs`, `cluster.rs`: stored records, and the keys that hold them.
//! - `admin.rs`, `backup.rs`, `inventory.rs`: what commands and backups ask the server.
//! - `signing.rs`, `loan.rs`: signatures, and the key pairs that are lent to jobs.
//! - `xml.rs`: S3's documents.
//!
//! **Must not know**: how a request is sent or served.

pub mod admin;
pub mod backup;
pub mod blob_id;
pub mod cluster;
mod exposure;
pub mod inventory;
mod loan;
pub mod records;
pub mod signing;
pub mod xml;

pub use blob_id::BlobId;
pub use exposure::count_sole_copies;
pub use loan::Loan;
pub use records::KeyPair;
