//! HTTP/1.1 towards clients and towards instances: one reader and one writer for both sides. Whoever has a
//! request reads and writes both connections, so nothing passes from task to task.
//!
//! **Why not hyper**: with it a request cost twice what it costs HAProxy. And its server cannot pass on an
//! instance's interim answers, by which an instance decides whether it wants an upload.

mod again;
mod inbox;
mod outbox;
pub(crate) mod server;

pub use again::read_and_write;
pub(crate) use inbox::{HEAD_MAX, Inbox, Unreadable};
pub(crate) use outbox::Outbox;
