//! Incidents (`incident`), the life of logged errors (`errors.rs`), and their notifications for chats, pagers and mail: what to send and when
//! (`outbox.rs`, `silence.rs`), what is news (`signature.rs`), which findings share a message (`story.rs`), who sends without a quorum (`stand_in.rs`), in which format
//! (`payload.rs`, `robot.rs`, `mail.rs`), and what a receiver's response means (`response.rs`).
//! `builtin_alerts.rs` says which incidents report the problems of the built-in alerts. `weekly.rs` has the weekly report.
//!
//! **Invariants**
//! - A receiver's URL is a secret. Only its host appears in listings, errors and logs.
//! - Names and program output stay text in every format: they cannot mention anybody, or end the
//!   block that holds them.
//!
//! **Must not know**: where findings come from, where receivers are stored, and HTTP clients.

pub mod api;
mod builtin_alerts;
mod errors;
mod heartbeat;
mod incident;
mod ledger;
mod mail;
mod message;
mod outbox;
mod payload;
mod receiver;
mod response;
mod robot;
mod signature;
mod silence;
mod stand_in;
mod story;
mod text;
mod weekly;

pub use builtin_alerts::{BUILTIN_ALERTS, BuiltinAlert};
pub use errors::{ErrorRecord, ErrorSighting, ErrorState};
pub use heartbeat::Heartbeat;
pub use incident::{
    Ending, Endings, IncidentRecord, Intervention, OpenIncident, PastIncident, RETENTION_DAYS,
    Symptom, Tracker, expired,
};
pub use ledger::{Ledger, Notes};
pub use mail::{Mail, MailServer, MailTls};
pub use message::{FORECAST, REMEDY};
pub use message::{Finding, Message, MessageKind, NEW_ERROR, Presence};
pub use outbox::Outbox;
pub use payload::Post;
pub use receiver::{Format, Receiver, validate_name};
pub use response::Failure;
pub use signature::Signature;
pub use silence::{Matchers, Muting, Silence};
pub use stand_in::{Mandate, NodeReport, Peer, PeerState, StandIn};
pub use weekly::{WeeklyAttempt, WeeklyReport};
