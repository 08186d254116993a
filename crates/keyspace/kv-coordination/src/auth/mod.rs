//! Caller identities, authorization, and the keys that permissions apply to.

pub(crate) mod access;
pub(crate) mod authorize;
pub(crate) mod guests;
pub(crate) mod identity;
pub(crate) mod patterns;
pub(crate) mod permission_keys;
pub(crate) mod reserved_keys;
pub(crate) mod workers;
