//! Utilities shared by all layers: IDs, ticks, seeded randomness, checksums, the binary codec,
//! and explanations of mistakes in user-written text files.
//!
//! **Why a crate**: the pure layers can depend on it without gaining access to I/O.
//!
//! **Invariants**: nothing here reads a clock, a file, a socket or the operating system's entropy;
//! the same inputs give the same outputs on every machine.
//!
//! **Where to look**
//! - `id.rs`, `rng.rs`, `checksum.rs`, `codec.rs`, `text.rs`: the utilities.
//! - `version.rs`: the cluster versions that this program supports.
//!
//! **Must not know**: any other crate of the workspace.

mod checksum;
pub mod codec;
mod escape;
mod hexadecimal;
mod id;
mod planted_bugs;
mod rng;
mod text;
mod version;

pub use checksum::{crc_digest, crc32c, crc32c_concat, hash64};
pub use escape::printable;
pub use hexadecimal::{hex, parse_hex};
pub use id::{CellId, NodeId, Tick};
pub use planted_bugs::is_planted;
#[cfg(feature = "planted")]
pub use planted_bugs::plant;
pub use rng::Rng;
pub use text::{describe_type, explain_serde_error, hidden_mistake};
pub use version::Version;
