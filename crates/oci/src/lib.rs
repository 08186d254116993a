//! OCI and Docker image formats: references, manifests, configurations and the runtime spec.
//!
//! **Why a crate**: the registry and the job agents share these formats, and neither depends on the
//! other.
//!
//! **Must not know**: files, sockets, where images are stored.

mod config;
mod manifest;
mod name;
mod spec;
mod user;

pub use config::Config;
pub use manifest::{Descriptor, KINDS, MANIFEST_MAX, Manifest, Platform};
pub use name::{Digest, Named, check_name, check_tag};
pub use spec::Spec;
pub use user::User;
