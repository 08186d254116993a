//! Reports for people and programs.

pub mod releases;
pub mod report;
