//! Decides how `synod deploy --adopt` moves a running Docker Compose project into a cluster.
//!
//! **Why a crate**: these decisions can lose data, so they are tested without Docker or a cluster.
//!
//! **Where to look**
//! - `steps.rs`: the next step, from the journal and from what Docker and the cluster show.
//! - `inventory.rs`: which of Docker's files, images and host names become the cluster's.
//! - `unpacking.rs`: the jobs that prepare the nodes. `ending.rs`: what the command reports and advises.
//! - `crates/front/cli/src/job/compose/adopt.rs` takes the steps.
//!
//! **Manual**: `docs/start/moving-in.md`.
//!
//! **Must not know**: files, sockets, the clock, Docker's commands.

mod ending;
mod inventory;
mod steps;
pub mod unpacking;

pub use ending::{Ending, UNCHANGED};
pub use inventory::{
    Container, Engine, Image, Inventory, Mount, MountKind, Source, Tier, Waivers, compose_up,
    dormant, stop_order,
};
pub use steps::{Cluster, Journal, Observation, Phase, Progress, Step, VolumeCopy, next};
