//! Block metadata: the block ID and `meta.json`.

use super::bytes::{BlockError, damaged};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// Directory suffix of a packed block. It makes Prometheus's tools skip the block.
pub(crate) const PACKED_SUFFIX: &str = ".packed";
/// Crockford's base 32.
const DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
/// Length of a block ID in digits.
const ULID_LEN: usize = 26;

/// A block ID: a ULID, which starts with the creation time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BlockId(u128);

impl BlockId {
    /// Creates an ID from a Unix time in milliseconds and 80 random bits.
    pub fn new(timestamp_ms: i64, random: u128) -> BlockId {
        BlockId((timestamp_ms as u128 & ((1 << 48) - 1)) << 80 | random & ((1 << 80) - 1))
    }
}

impl BlockId {
    /// Parses the ID from the directory name of a packed or plain block. Returns `None` for other
    /// directories.
    pub fn from_dir(dir: &Path) -> Option<BlockId> {
        let name = dir.file_name()?.to_str()?;
        name.strip_suffix(PACKED_SUFFIX).unwrap_or(name).parse().ok()
    }
}

impl fmt::Display for BlockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for place in (0..ULID_LEN as u32).rev() {
            let digit = DIGITS[(self.0 >> (5 * place)) as usize & 31];
            write!(f, "{}", char::from(digit))?;
        }
        Ok(())
    }
}

impl FromStr for BlockId {
    type Err = ();

    fn from_str(text: &str) -> Result<BlockId, ()> {
        // 26 digits hold 130 bits, so the top two must be zero.
        if text.len() != ULID_LEN || text.as_bytes()[0] > b'7' {
            return Err(());
        }
        let digits = text.bytes().map(|b| DIGITS.iter().position(|d| *d == b));
        let value = digits.map(|d| d.map(|d| d as u128)).try_fold(0, |acc, d| Some(acc << 5 | d?));
        value.map(BlockId).ok_or(())
    }
}

/// The contents of `meta.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockMeta {
    /// Block ID.
    pub ulid: String,
    /// Inclusive start of the time range, in milliseconds.
    #[serde(rename = "minTime")]
    pub min_time: i64,
    /// Exclusive end of the time range.
    #[serde(rename = "maxTime")]
    pub max_time: i64,
    /// Sample, series and chunk counts.
    #[serde(default)]
    pub stats: BlockStats,
    /// Compaction history.
    #[serde(default)]
    pub compaction: Compaction,
    /// Format version.
    pub version: u32,
}

/// Size statistics of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockStats {
    /// Number of samples.
    #[serde(rename = "numSamples")]
    pub samples: u64,
    /// Number of series.
    #[serde(rename = "numSeries")]
    pub series: u64,
    /// Number of chunks.
    #[serde(rename = "numChunks")]
    pub chunks: u64,
}

/// The compaction history of a block.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Compaction {
    /// Compaction level. A block cut from the head has level 1.
    pub level: u32,
    /// IDs of the level 1 blocks that this block contains.
    pub sources: Vec<String>,
    /// The blocks that were compacted directly into this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<ParentBlock>,
}

/// An input block of a compaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ParentBlock {
    /// Block ID.
    pub ulid: String,
    /// Inclusive start of the time range.
    #[serde(rename = "minTime")]
    pub min_time: i64,
    /// Exclusive end of the time range.
    #[serde(rename = "maxTime")]
    pub max_time: i64,
}

impl BlockMeta {
    /// Parses `meta.json`.
    pub fn read(bytes: &[u8]) -> Result<BlockMeta, BlockError> {
        let meta: BlockMeta = match serde_json::from_slice(bytes) {
            Ok(meta) => meta,
            Err(e) => return damaged(format!("meta.json: {e}")),
        };
        if meta.version != 1 {
            return damaged(format!("meta.json: unsupported version {}", meta.version));
        }
        if meta.ulid.parse::<BlockId>().is_err() || meta.min_time > meta.max_time {
            return damaged("meta.json: invalid ULID or time range");
        }
        Ok(meta)
    }

    /// Returns the ID of the oldest source block. If two blocks have a sample at the same
    /// timestamp, the one with the older source wins.
    pub fn oldest_source(&self) -> &str {
        self.compaction.sources.iter().min().unwrap_or(&self.ulid)
    }

    /// Returns whether the time ranges overlap.
    pub fn overlaps(&self, other: &BlockMeta) -> bool {
        self.min_time < other.max_time && other.min_time < self.max_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_ids_are_ulids() {
        // The example from the ULID specification.
        let id: BlockId = "01ARZ3NDEKTSV4RRFFQ69G5FAV".parse().unwrap();
        assert_eq!(id.to_string(), "01ARZ3NDEKTSV4RRFFQ69G5FAV");
        assert_eq!(id.0 >> 80, 1_469_922_850_259);
        assert_eq!(BlockId::new(1_469_922_850_259, id.0), id);
        for bad in ["", "wal", "01ARZ3NDEKTSV4RRFFQ69G5FA", "81ARZ3NDEKTSV4RRFFQ69G5FAV"] {
            assert!(bad.parse::<BlockId>().is_err(), "{bad}");
        }
        assert!("01ARZ3NDEKTSV4RRFFQ69G5FAU".parse::<BlockId>().is_err(), "U is no digit");
    }
}
