//! Reports for people and programs.

pub(crate) mod detail;
pub(crate) mod report;
pub(crate) mod status_json;
