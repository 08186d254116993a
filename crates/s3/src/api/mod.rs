//! The S3 HTTP API: routing, request decoding and the handlers of all operations.

pub(crate) mod attributes;
pub(crate) mod aws_chunked;
pub(crate) mod bucket_config;
pub(crate) mod buckets;
pub(crate) mod checksum;
pub(crate) mod copy;
pub(crate) mod cors;
pub(crate) mod delete_objects;
pub(crate) mod etag;
pub(crate) mod explain;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod locality;
pub(crate) mod multipart;
pub(crate) mod object_lock;
pub(crate) mod objects;
pub(crate) mod payload;
pub(crate) mod post_object;
pub(crate) mod preconditions;
pub(crate) mod query;
pub(crate) mod router;
pub(crate) mod tagging;
pub(crate) mod unsupported;
pub(crate) mod versions;
pub(crate) mod virtual_host;
pub(crate) mod xml;
