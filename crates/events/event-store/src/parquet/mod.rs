//! The format of sealed files, which `docs/internals/events.md` describes.

mod extracts;
mod grams;
mod read;
mod write;

pub use read::decode;
pub(crate) use read::{Reader, unreadable};
pub use write::encode;
pub(crate) use write::encode_with_footer;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const SCHEMA: &str = "message event {
    required int64 time (TIMESTAMP(NANOS, true));
    required binary labels (JSON);
    optional binary line (STRING);
    optional binary fields (JSON);
    optional binary trace_id (STRING);
    required int32 weight;
    required int64 position;
    required int64 sequence;
    optional binary original;
    optional binary grams;
    optional int64 arrival (TIMESTAMP(NANOS, true));
    optional binary extracts;
}";

/// The columns of [`SCHEMA`].
#[derive(Clone, Copy)]
enum Column {
    Time,
    Labels,
    Line,
    Fields,
    TraceId,
    Weight,
    Position,
    Sequence,
    Original,
    /// A file need not have this column, or the later ones.
    Grams,
    Arrival,
    Extracts,
}

const ZSTD_LEVEL: i32 = 1;

/// The key of the [`Footer`] among a file's metadata.
const FOOTER_KEY: &str = "synod";

/// What a store needs to know of a file without reading its events.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Footer {
    /// The size of its events in memory.
    pub decoded_bytes: u64,
    /// The position after the last event of each source.
    pub sources: BTreeMap<String, u64>,
}

impl Footer {
    pub fn add_source(&mut self, source: &str, next: u64) {
        let known = self.sources.entry(source.to_owned()).or_default();
        *known = next.max(*known);
    }
}
