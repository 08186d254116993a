//! The reports that only nodes compute.

pub mod machine;
pub mod noisy;
pub mod overview;
pub mod retries;
