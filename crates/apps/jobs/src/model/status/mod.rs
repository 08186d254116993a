//! The reports that only nodes compute.

pub mod noisy;
pub mod overview;
pub mod retries;
