//! Blob files on the local disk: their IDs, format and buffers.

pub(crate) mod store;
pub(crate) mod format;
pub(crate) mod frame_pool;
pub(crate) mod write_buffer;
pub(crate) mod blob_id;

