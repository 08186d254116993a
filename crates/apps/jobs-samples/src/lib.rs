//! Turns looks at a task's threads into samples, and decides when to look again.
//!
//! A *look* reads all threads of one task once. A *sample* is the time that alike threads have spent
//! in one state and stack.
//!
//! **Why a crate**: it is the pure core of `synod-jobs-sampler`.
//!
//! **Where to look**
//! - `syscall.rs` reads a thread's system call, and `activity.rs` turns that into a state.
//! - `frames.rs`: names functions, and tells a program's own code from its libraries.
//! - `hotspot.rs`, `php.rs`: read the stacks of these runtimes.
//! - `window.rs` merges looks into events. `pace.rs` sets their rate.
//!
//! **Manual**: `docs/reference/events.md#profiles`.
//!
//! **Must not know**: jobs, or where events go.

mod activity;
mod frames;
pub mod hotspot;
mod pace;
pub mod php;
mod syscall;
mod window;

pub use activity::{Activity, Connection, Descriptor, RuntimeState, Stack, Thread};
pub use frames::Frame;
pub use pace::Pace;
pub use syscall::{Call, Syscall};
pub use window::Window;
