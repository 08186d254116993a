//! Notifications for chats and pagers: what to send and when (`outbox.rs`), in which format
//! (`payload.rs`), and what a receiver's response means (`response.rs`).
//!
//! **Invariants**
//! - A receiver's URL is a secret. Only its host appears in listings, errors and logs.
//! - Names and program output stay text in every format: they cannot mention anybody, or end the
//!   block that holds them.
//!
//! **Must not know**: where findings come from, where receivers are stored, and HTTP clients.

pub mod api;
mod message;
mod outbox;
mod payload;
mod receiver;
mod response;
mod text;

pub use message::{Finding, Message, MessageKind};
pub use outbox::{Ledger, Outbox};
pub use payload::Post;
pub use receiver::{Format, Receiver, validate_name};
pub use response::Failure;
