//! The placement algorithm for jobs, with explanations for pending requests.
//!
//! [`plan`] computes one scheduling round: placements, preemptions and a backfill reservation.
//! [`explain`] reports what each node lacks for one request. Both read the same [`ClusterState`], so the
//! explanation matches the decision.
//!
//! **Invariants**
//! - A machine is never overcommitted, and no GPU, port or licence is allocated twice ([`plan`]'s
//!   property test).
//! - A gang is placed as a whole or not at all.
//! - A request that can never fit blocks no other request.
//! - The first blocked request gets a reserved start time, provided that the tasks in its way have
//!   run time limits. Later requests never delay it.
//!
//! **Where to look**
//! - `plan.rs`: one round, which gives tasks their nodes, GPUs and ports.
//! - `ranking.rs`, `spread.rs`: which node a task prefers. `rebalance.rs` says whether a running one
//!   should go there.
//! - `fair_share.rs`, `preempt.rs`: which task goes first, and which makes way.
//! - `explain.rs`: why a task is pending.
//!
//! **Must not know**: clocks, the keyspace.

pub mod benchmark;
mod capacity;
mod explain;
mod fair_share;
mod health;
mod machine;
mod plan;
mod pool;
mod preempt;
mod ranking;
mod rebalance;
mod requirements;
mod reservation;
mod resources;
mod settled;
mod spread;
mod state;

pub use capacity::{ClusterCapacity, NodeCapacity, free_capacity, unschedulable};
pub use explain::{
    CONTAINER_ERROR_ATTRIBUTE, ClosestNode, ContainerError, Explanation, Holder, IMAGES_ATTRIBUTE,
    INIT_ATTRIBUTE, ISOLATION_ATTRIBUTE, Pacing, QueueFull, RejectReason, Resource, Shortfall,
    explain,
};
pub use fair_share::QueueShare;
pub use health::{DISK_FULL_ATTRIBUTE, RECOVERING_ATTRIBUTE, disk_not_full};
pub use plan::{BackfillReservation, Placement, Plan, Preemption, plan};
pub use preempt::PRIORITY_GAP;
pub use ranking::{Affinity, Input, Preferences, Strategy};
pub use rebalance::{MoveReason, chosen_node, move_reason};
pub use requirements::{
    Allocation, GPUS_MAX, Gpu, GpuAllocation, GpuRequest, NAME_MAX, NAMED_MAX, Requirements,
    WHOLE_GPU, validate_name,
};
pub use reservation::{GrantedReservation, ReservationRequest};
pub use resources::{RESOURCE_KINDS, ResourceKind, Resources, format_bits};
pub use settled::SettledUsage;
pub use state::{ClusterState, Constraint, Offer, Operator, PlacementRequest, RunningTask};
