//! Blob files on the local disk: their IDs, format and buffers.

pub(crate) mod format;
pub(crate) mod frame_pool;
pub(crate) mod store;
pub(crate) mod write_buffer;

pub use synod_s3_records::blob_id;
