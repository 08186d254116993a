//! The records and messages that commands share with the balancer, the console and the diagnosis.
//!
//! **Why a crate**: the client builds without those servers.
//!
//! **Must not know**: any server.

pub mod console;
pub mod dashboard;
pub mod dashboard_store;
pub mod routes;
pub mod sealing;
pub mod usage;
pub mod zones;
