//! The sources of facts about a case. Each returns its facts, and knows no verdict.

pub(crate) mod attempts;
pub(crate) mod capacity;
pub(crate) mod changes;
pub(crate) mod comparison;
pub(crate) mod conditions;
pub(crate) mod databases;
mod error_codes;
pub(crate) mod errors;
pub(crate) mod holds;
pub(crate) mod manual_changes;
pub(crate) mod processes;
pub(crate) mod resources;
pub(crate) mod statements;
