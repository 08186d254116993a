//! Authentication: request signatures, key pairs, caller identities and the audit log.

pub(crate) mod audit;
pub(crate) mod binding;
pub(crate) mod credentials;
pub(crate) mod identity;
pub(crate) mod loan;
pub(crate) mod post_policy;
pub(crate) mod query_headers;
pub(crate) mod rebinding;
pub(crate) mod signing;
pub(crate) mod sigv2;
pub(crate) mod sigv4;
