//! Reads a Compose file, translates its services into job specifications, and compares them with
//! what the cluster runs.
//!
//! **Why a crate**: the Compose specification is a language of its own, and nothing else needs it.
//!
//! **Invariants**
//! - Every setting is obeyed or listed in [`Findings`]. One that is not known to be harmless is
//!   refused.
//! - No finding quotes the value of an environment variable.
//!
//! **Where to look**
//! - `document.rs`: merges a project's files. `project.rs` selects and orders the services.
//! - `service.rs`: translates one service into a job, with `container.rs`, `networks.rs` and
//!   `volumes.rs`. `extension.rs` reads its `x-synod`.
//! - `bind_mounts.rs`, `writable_files.rs`, `directories.rs`: turn writable bind mounts into volumes.
//!   `edits.rs` decides which of the project's changed files those get, and `bind_volumes.rs` adds them.
//! - `environments.rs`: reads a project as one of its environments, apart from production.
//! - `sharing.rs`: groups the services that share volumes.
//! - `routing.rs`: turns published ports into routes.
//! - `release.rs`, `plan.rs`: complete the jobs, and build the request for a release.
//!
//! **Manual**: `docs/guides/deploy.md` and `docs/reference/compose.md`.
//!
//! **Must not know**: files, sockets, the clock, the process's environment.

mod bind_mounts;
mod bind_volumes;
mod build;
mod canonical;
mod container;
mod defaults;
mod directories;
mod dockerfile;
mod document;
mod dotenv;
mod edits;
mod environments;
mod extension;
mod files;
mod findings;
mod from_docker;
mod host;
mod images;
mod interpolate;
mod machine;
mod merge;
mod monitoring;
mod nesting;
mod networks;
mod path_patterns;
mod plan;
mod project;
mod promotion;
mod release;
mod restart;
mod route_files;
mod routing;
mod service;
mod sharing;
mod siblings;
mod single_points;
mod standby;
mod syntax;
#[cfg(test)]
mod tests;
mod volumes;
mod writable_files;
mod yaml;

pub use bind_volumes::BindVolume;
pub use build::Build;
pub use directories::Directory;
pub use dockerfile::Dockerfile;
pub use document::FILE_BYTES_MAX;
pub use dotenv::{read_env_file, read_secrets, uses_unset_variable};
pub use edits::{Answer, Edits};
pub use environments::{
    Choice, ENVIRONMENT_VARIABLE, Outline, Selected, Selection, outline, read_environment,
};
pub use findings::{Finding, Findings};
pub use from_docker::DockerData;
pub use interpolate::Variables;
pub use path_patterns::PathPatterns;
pub use plan::{active_jobs, conflicts, orphans};
pub use project::{Input, PathKind, Project, read};
pub use promotion::promotable_release;
pub use release::{Source, Upload};
pub use service::{Condition, Dependency, ImageSource, Service, rust_architecture};
pub use sharing::{Group, check_replicas};
pub use siblings::Siblings;
pub use single_points::SinglePoint;
pub use synod_jobs_records::releases::{PRODUCTION, environment_application};
pub use syntax::split_words;
pub use volumes::{add_image_volumes, image_volumes_of};
