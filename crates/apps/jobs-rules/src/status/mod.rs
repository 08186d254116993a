//! Reports for people and programs.

pub mod detail;
pub mod json;
pub mod services;
pub mod totals;
