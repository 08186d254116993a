//! The pure core: what an operation does next, with no clock, socket, file or thread.
//!
//! The simulations in `synod-jobs` run it together with the scheduler.

pub mod backup;
pub mod data_copy;
pub mod fill;
pub mod flush;
pub mod moment_copy;
pub mod postgres_major;
pub mod postgres_upgrade;
pub mod pruning;
pub mod reseed;
pub mod sequence;
pub mod trial;
