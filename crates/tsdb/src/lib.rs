//! Time series storage: the last few hours in memory and in a write-ahead log, and older samples in
//! blocks.
//!
//! **What it is**: a [`Head`] of series with compressed chunks (Gorilla, VLDB'15) and a label
//! index, whose full chunks are spilled to files ([`Spill`]); a [`SeriesLog`] that makes appends
//! durable and, with the help of the spill files, recovers them after a crash; and [`Blocks`] in
//! Prometheus's format, which receive the head's samples once they are old enough.
//!
//! **Why a crate**: it owns its log record format and does not use consensus. Each node stores what
//! it ingested itself, and answers queries without a quorum.
//!
//! **Invariants**
//! - The samples of a series ascend in time. An out-of-order sample is either rejected with an
//!   error or stored separately until a block is written ([`Limits::out_of_order`]).
//! - A sample leaves the head, and its segment leaves the log, once a durable block contains it.
//! - A block appears under its name atomically. It is immutable afterwards, except that its chunks
//!   may be packed ([`Limits::pack_after`]), which is reversible byte for byte.
//! - The log is the journal of `synod-wal`: a torn tail is truncated, and corruption in the middle
//!   is an error.
//! - Log records do not depend on deleted segments: series definitions are repeated for each block
//!   range, so a segment can be deleted once its samples are in blocks.
//! - Everything in the spill files is also in the log, and is used only if it matches the log.
//! - [`Limits`] bounds the number of series and the size of their labels and chunks.
//!
//! **Must not know**: HTTP, scraping, clocks, threads.
//!
//! **Not supported**: out-of-order native histograms (they are rejected), and deleting series
//! (tombstones written by other tools are honoured).

mod bits;
mod block;
mod blocks;
mod chunk;
mod chunk_file;
mod compact;
mod cut;
mod exemplars;
mod found;
mod head;
mod held;
mod histogram_chunk;
mod index;
mod late;
mod limits;
mod log;
mod native;
mod replay;
mod spill;
mod varint;

pub use block::Block;
pub use block::bytes::{Fault, FileAt, ReadAt};
pub use block::index::{ChunkRef, IndexReader, SeriesEntry};
pub use block::meta::{BlockId, BlockStats, Compaction, Meta, Parent};
pub use block::packed::{Packed, each_of_group};
pub use block::write::{Files, OutFile, RealFiles};
pub use blocks::pack::unpack;
pub use blocks::{BlockEvent, Blocks, OnEvent, stored, united};
pub use chunk::{Chunk, Corrupt, Sealed, samples};
pub use cut::trim;
pub use exemplars::{EXEMPLAR_CHARS_MAX, Exemplar, Exemplars, NoExemplar};
pub use head::{Head, SeriesId, Stats, Taken};
pub use held::select;
pub use limits::{Limits, Refused};
pub use log::{Batch, Gather, Recovered, SeriesLog};
pub use spill::Spill;
