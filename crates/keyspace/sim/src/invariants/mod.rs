//! The oracle, its reference models and the invariant checkers.

pub(crate) mod auth;
pub(crate) mod cache;
pub(crate) mod locks;
pub(crate) mod logs;
pub(crate) mod model;
pub(crate) mod oracle;
