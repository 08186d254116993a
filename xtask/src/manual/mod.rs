//! The manual: its generated page of settings, its links, and its site.

pub mod links;
pub mod settings;
pub mod site;
