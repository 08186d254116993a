//! Helpers for tests that run real processes: skips, deadlines and ports.
//!
//! Only tests depend on this crate. It must not know any part of the product.

mod ports;
mod skip;
mod wait;

pub use ports::free_ports;
pub use skip::{program, require_root, skip};
pub use wait::{Deadline, scaled, time_scale, wait_for, wait_until};
