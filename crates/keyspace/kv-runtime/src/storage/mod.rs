//! The data directory: the member's identity, its journal thread, rebuilds and restores.

pub(crate) mod disk;
pub(crate) mod identity;
pub(crate) mod journal_backlog;
pub(crate) mod journal_writer;
pub(crate) mod rebuild;
pub(crate) mod restore;
pub(crate) mod restore_editor;
pub(crate) mod succession;
