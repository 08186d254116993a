//! OCI and Docker image formats: references, manifests, configurations and the runtime spec.
//!
//! **Why a crate**: the registry and the job agents share these formats, and neither depends on the
//! other.
//!
//! **Where to look**
//! - `reference.rs`, `manifest.rs`, `config.rs`: the formats of images.
//! - `spec.rs`: the runtime spec. `seccomp.rs` and `apparmor.rs` have its profiles.
//! - `project_files/`: merges a project's changes into the volume of a writable bind mount.
//!
//! **Must not know**: files, sockets, where images are stored.

pub mod apparmor;
mod config;
mod manifest;
mod options;
pub mod project_files;
mod reference;
pub mod seccomp;
mod spec;
mod user;

pub use config::{ImageConfig, ImageHealthCheck};
pub use manifest::{Descriptor, MANIFEST_MAX, MEDIA_TYPES, Manifest, Platform, Referrer};
pub use options::{
    CONTENT_BYTES_MAX, CONTENT_ENTRY, ContainerOptions, Content, FileAccess, MOUNTS_MAX, Mount,
    MountSource, Ulimit, VolumeSeed,
};
pub use reference::{Digest, ImageReference, PinnedImage, validate_name, validate_tag};
pub use spec::{DeviceNode, Namespaces, RuntimeMount, RuntimeSpec};
pub use user::{UnknownAccount, User};

/// Reads `null` as the default value. Go programs write it for empty lists and unset fields.
fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: serde::Deserialize<'de> + Default,
{
    <Option<T> as serde::Deserialize>::deserialize(deserializer).map(Option::unwrap_or_default)
}
