//! The client of the cluster's registry, which holds the images and the mounted files of jobs.
//!
//! **Why a crate**: commands and the job API use the registry, and must not depend on the container
//! runtime.
//!
//! **Where to look**
//! - `registry.rs`: looks up, pulls and pushes images.
//! - `content.rs`: packs mounted files. `content_tree.rs` lists them.
//!
//! **Must not know**: jobs, how a container runs.

mod content;
mod content_tree;
mod registry;

pub use content::Archive;
pub use registry::{LAYERS_MAX, Registry, SavedImage, verify_digest};
