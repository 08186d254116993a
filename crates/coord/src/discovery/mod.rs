//! The service registry and its failure detector.

pub(crate) mod instance;
pub(crate) mod registry;
pub(crate) mod phi_accrual;
pub(crate) mod heartbeats;

