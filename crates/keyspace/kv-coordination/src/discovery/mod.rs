//! The service registry and its failure detector.

pub(crate) mod heartbeats;
pub(crate) mod instance;
pub(crate) mod phi_accrual;
pub(crate) mod registry;
