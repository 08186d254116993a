//! Decides how `synod deploy --adopt` moves a running Docker Compose project into a cluster.
//!
//! **Why a crate**: these decisions can lose data, so they are tested without Docker or a cluster.
//!
//! **Where to look**
//! - `steps.rs`: the next step, from the journal and from what Docker and the cluster show.
//! - `inventory.rs`: which of Docker's directories and images become the cluster's.
//! - `crates/front/cli/src/job/compose/adopt.rs` takes the steps.
//!
//! **Manual**: `docs/use/moving-in.md`.
//!
//! **Must not know**: files, sockets, the clock, Docker's commands.

mod inventory;
mod steps;

pub use inventory::{Container, Inventory, Mount, MountKind, Tier, dormant, stop_order};
pub use steps::{Cluster, Ending, Journal, Observation, Phase, Progress, Step, VolumeCopy, next};
