//! OCI and Docker image formats: references, manifests, configurations and the runtime spec.
//!
//! **Why a crate**: the registry and the job agents share these formats, and neither depends on the
//! other.
//!
//! **Must not know**: files, sockets, where images are stored.

mod config;
mod manifest;
mod reference;
mod spec;
mod user;

pub use config::ImageConfig;
pub use manifest::{Descriptor, MANIFEST_MAX, MEDIA_TYPES, Manifest, Platform};
pub use reference::{Digest, ImageReference, validate_name, validate_tag};
pub use spec::RuntimeSpec;
pub use user::User;
