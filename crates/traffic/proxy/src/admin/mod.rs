//! The admin pages: status, metrics and request traces.

pub(crate) mod access;
pub(crate) mod exposition;
pub(crate) mod status;
pub(crate) mod targets;
