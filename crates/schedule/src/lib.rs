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
//! **Must not know**: clocks, the keyspace.

mod resources;
mod reservation;
mod ranking;
mod capacity;
mod limits;
mod machine;
mod requirements;
mod plan;
mod preempt;
mod pool;
mod fair_share;
mod state;
pub mod benchmark;
mod explain;

pub use resources::{Resources, RESOURCE_KINDS, ResourceKind, format_bits, format_bytes};
pub use reservation::{ReservationRequest, GrantedReservation};
pub use ranking::{Affinity, Input, Strategy, Preferences};
pub use capacity::{ClusterCapacity, NodeCapacity, unschedulable, free_capacity};
pub use limits::memory_high;
pub use requirements::{
    GPUS_MAX, Gpu, GpuRequest, GpuAllocation, Allocation, NAME_MAX, NAMED_MAX, Requirements, WHOLE_GPU, validate_name,
};
pub use plan::{Placement, Plan, Preemption, BackfillReservation, plan};
pub use fair_share::QueueShare;
pub use state::{Constraint, Offer, PlacementRequest, RunningTask, ClusterState, Operator};
pub use explain::{Holder, IMAGES_ATTRIBUTE, Shortfall, ClosestNode, Resource, QueueFull, RejectReason, Explanation, explain};
