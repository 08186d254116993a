//! Reports for people and programs.

pub(crate) mod detail;
mod noisy;
pub(crate) mod overview;
pub(crate) mod releases;
pub(crate) mod report;
mod retries;
pub(crate) mod status_json;
