//! HTTP/1.1 for both clients and instances, with one reader and one writer. A single task drives
//! both connections of a request, so nothing passes between tasks.
//!
//! **Why not hyper**: with it, a request cost twice as much as in HAProxy. Its server also cannot
//! forward the 1xx responses by which an instance accepts an upload.

mod reader;
mod roundtrip;
pub(crate) mod server;
mod writer;

pub(crate) use reader::{HEAD_MAX, MessageReader, ParseError};
pub use roundtrip::reserialize;
pub(crate) use writer::MessageWriter;
