//! The storage interface, its record formats, the write buffer and an in-memory store.

pub(crate) mod interface;
pub(crate) mod memory;
pub(crate) mod overlay;
pub(crate) mod packed;
pub(crate) mod persistent_map;
pub(crate) mod records;
