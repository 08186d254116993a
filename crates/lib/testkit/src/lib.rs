//! Helpers for tests: skips, deadlines, ports, processes and generated files.
//!
//! Only tests depend on this crate. It must not know any part of the product.

mod generated;
mod ports;
mod process;
mod skip;
mod wait;

pub use generated::assert_generated;
pub use ports::free_ports;
pub use process::Process;
pub use skip::{require_peer, require_program, require_root, skip};
pub use wait::{scaled, wait_for, wait_until};
