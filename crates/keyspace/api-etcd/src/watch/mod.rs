//! Watches. One hub per cell follows the member's revisions and dispatches each event to the
//! streams with matching watches ([`hub`]). Each stream's task turns the events into responses
//! ([`stream`]).
//!
//! **Invariants**
//! - A watch receives events in revision order, without duplicates or gaps. The events of one
//!   revision arrive together, unless fragmentation was requested.
//! - Each stream's queue is bounded. On overflow, the watch leaves the hub and reads history at its
//!   own pace, so it slows no other watch.
//! - A progress notification for a revision follows every event at or below that revision.

pub(crate) mod hub;
pub(crate) mod leader;
pub(crate) mod stream;
