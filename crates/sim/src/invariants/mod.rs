//! The oracle, its reference models and the invariant checkers.

pub(crate) mod auth;
pub(crate) mod oracle;
pub(crate) mod model;
pub(crate) mod logs;
pub(crate) mod locks;
pub(crate) mod cache;

