//! Load balancing: chooses the service instance for each request, and records why.
//!
//! **Why a crate**: the proxy calls it for every request, and tests drive it without sockets.
//!
//! **Invariants**
//! - For an exclusive (active/passive) service, only the active instance is ever picked, whatever
//!   fails.
//! - An endpoint that the registry marks as failing is never picked. Silence and ejection are only
//!   suspicions, and are ignored when they affect more than half of the endpoints (panic mode).
//! - The last serving endpoint is never ejected.
//! - A request is never sent to the same endpoint twice.
//!
//! **Where to look**
//! - `policy.rs`: which instance gets a request.
//! - `balancer.rs`: a service's instances, and whether an outlier may be ejected.
//! - `endpoint.rs`: an instance's failures, and how long its ejection lasts.
//! - `retry_budget.rs`: the limit on retries.
//!
//! **Must not know**: sockets, clocks, the registry. Time comes in as a tick, randomness as a seed.

mod balancer;
mod endpoint;
mod event;
mod ewma;
mod maglev;
mod policy;
mod readiness;
mod retry_budget;
mod round_robin;

pub use balancer::{Balancer, BalancerOptions, Endpoint, PickError, PickRequest};
pub use endpoint::{Availability, EndpointId, Member, Outcome, RegistryStatus};
pub use event::BalancerEvent;
pub use policy::Policy;
pub use readiness::{Connectivity, Readiness};
pub use retry_budget::RetryBudget;
