//! The data directory: the member's identity, its journal thread, rebuilds and restores.

pub(crate) mod restore;
pub(crate) mod rebuild;
pub(crate) mod journal_writer;
pub(crate) mod identity;
pub(crate) mod disk;
pub(crate) mod journal_backlog;

