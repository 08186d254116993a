//! The placement algorithm for jobs, with explanations for pending requests.
//!
//! [`plan`] computes one scheduling round: placements, preemptions and a backfill reservation.
//! [`why`] reports what each node lacks for one request. Both read the same [`State`], so the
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

mod amounts;
mod ask;
mod choice;
mod left;
mod limits;
mod machine;
mod needs;
mod plan;
mod preempt;
mod room;
mod shares;
mod state;
pub mod trial;
mod why;

pub use amounts::{Amounts, KINDS, Kind, bits_text, bytes_text};
pub use ask::{Ask, Held};
pub use choice::{Affinity, Input, Strategy, Wishes};
pub use left::{Left, NodeLeft, hopeless, left};
pub use limits::memory_high;
pub use needs::{
    GPUS_MAX, Gpu, GpuNeed, GpuPart, Holds, NAME_MAX, NAMED_MAX, Needs, WHOLE, check_name,
};
pub use plan::{Place, Plan, Preemption, Reservation, plan};
pub use shares::QueueShare;
pub use state::{Constraint, Offer, Request, Running, State, Test};
pub use why::{Holder, IMAGES, Lack, Nearest, Part, QueueFull, Reason, Why, why};
