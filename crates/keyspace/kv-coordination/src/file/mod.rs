//! Small files (Burrows, OSDI'06, sections 2.3 to 2.7): a tree of nodes whose contents are read and
//! written whole, with coherent client caches.
//!
//! **Keyspace layout**, all under [`FILES`]
//! - A node is one key under `node/`. The path's depth precedes the path, so a node's children form
//!   a contiguous range. An ephemeral node is attached to its session's lease.
//! - A client that caches an [`CacheKey`] (a node's contents or absence, or its children's names) has
//!   a *registration* under `cache/`. The transaction that reads the object creates the
//!   registration and attaches it to the session.
//! - A writer that finds registrations sets a *mark* under `mark/`, attached to its own lease. The
//!   mark blocks new registrations and asks clients to release existing ones.
//!
//! **Invariants**
//! - A transaction changes an object only if it has no registrations, so a registered object is
//!   unchanged since it was read. Marks, clocks and events affect only how long a writer waits.
//! - A client reads from its [`FileCache`] only while its session is safe and it has not begun to
//!   release the registration (leases: Gray and Cheriton, SOSP'89).
//! - Ephemeral nodes are never cached, because session expiry does not wait for caches.
//! - The content generation is the key's modification revision, so it increases even across
//!   deletions.

mod cache;
mod node;
mod path;
#[cfg(test)]
mod tests;
mod txns;
mod writer;

pub use cache::{CacheLimits, CacheStats, CachedValue, FileCache, FillId};
pub use node::{CONTENTS_BYTES_MAX, Child, Damaged, Node};
pub use path::{CacheKey, CacheKeyKind, FilePath, InvalidPath};
pub use txns::{
    Expect, FileChange, FileWrite, LIST_MAX, Registration, WriteRejection, mark_range, no_files,
    parse_mark, parse_read, parse_registration, read_request, register, release,
};
pub use writer::{FileWriter, WriteStep};

/// The prefix of all file keys. Nothing else writes there.
pub const FILES: &str = "synod/file/";

/// The gRPC metadata that marks the file of a `Set` call as secret.
pub const SECRET_HEADER: &str = "synod-secret";
