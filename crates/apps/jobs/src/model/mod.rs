//! The pure core: job specs, records and every decision, with no clock, socket, file or thread.
//!
//! The hidden modules are public only for `synod-jobs-agent`.

pub mod history;
pub(crate) mod periodic;
pub mod releases;
#[doc(hidden)]
pub mod scheduling;
#[doc(hidden)]
pub mod services;
#[doc(hidden)]
pub mod spec;
#[doc(hidden)]
pub mod state;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod tests;
#[doc(hidden)]
pub mod volumes;

pub use spec::units;
