//! Runs tasks in container images from Synod's object store.
//!
//! Each image is unpacked once per node and shared by its tasks. Each task gets its own writable
//! overlay, and is started by runc or crun.
//!
//! **Invariants**
//! - An image's directory is complete or absent, and exists as long as a task uses it.
//! - A task's mounts disappear when its last process exits, for whatever reason.
//!
//! **Must not know**: jobs, the scheduler.

mod image;
mod registry;
mod root;
mod runtime;
mod unpack;

pub use image::{Image, Images};
pub use registry::{Registry, Resolved};
pub use root::contain;
pub use runtime::{Runtime, Task};
