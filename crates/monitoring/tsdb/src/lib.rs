//! Time series storage: the last few hours in memory and in a write-ahead log, and older samples in
//! blocks.
//!
//! **What it is**: a [`Head`] of series with compressed chunks (Gorilla, VLDB'15) and a label
//! index, whose full chunks are spilled to files ([`ChunkSpiller`]); a [`SeriesLog`] that makes
//! appends durable and, with the help of the spill files, recovers them after a crash; and a
//! [`BlockSet`] of blocks in Prometheus's format, which receive the head's samples once they are
//! old enough.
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
//! **Where to look**
//! - `head.rs`, `wal.rs`: recent samples, in memory and in the log.
//! - `spill.rs`: moves full chunks from memory to files.
//! - `cut.rs`: writes older samples to blocks. `compact.rs` merges the blocks later, and
//!   `block_set/pack.rs` packs them into a denser encoding.
//!
//! **Design**: `docs/internals/series.md`.
//!
//! **Must not know**: HTTP, scraping, clocks, threads.
//!
//! **Not supported**: out-of-order native histograms (they are rejected), and deleting series
//! (tombstones written by other tools are honoured).

mod bits;
mod block;
mod block_set;
mod chunk;
mod compact;
mod cut;
mod exemplars;
mod head;
mod head_chunk;
mod head_histograms;
mod histogram_chunk;
mod index;
mod limits;
mod out_of_order;
mod replay;
mod spill;
mod spill_format;
mod spill_recovery;
mod varint;
mod wal;

pub use block::Block;
pub use block::bytes::{BlockError, FileReader, ReadAt};
pub use block::index::{ChunkRef, IndexReader, SeriesEntry};
pub use block::meta::{BlockId, BlockMeta, BlockStats, Compaction, ParentBlock};
pub use block::packed::{PackedFile, decode_group};
pub use block::write::{FileSystem, OsFileSystem, WritableFile};
pub use block_set::pack::unpack;
pub use block_set::{BlockEvent, BlockSet, EventCallback, SelectError, merge_series, select_all};
pub use chunk::{Chunk, CorruptChunk, SealedChunk, samples};
pub use cut::trim;
pub use exemplars::{EXEMPLAR_CHARS_MAX, Exemplar, ExemplarError, ExemplarStore};
pub use head::{AppendOutcome, Head, HeadStats, RawLabel, SeriesId};
pub use head_chunk::select;
pub use limits::{AppendError, Limits};
pub use spill::ChunkSpiller;
pub use wal::{LogBatch, LogBuffer, ReplayStats, SeriesLog};
