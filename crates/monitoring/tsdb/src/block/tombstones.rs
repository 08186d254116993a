//! Tombstones: time ranges that are deleted but still stored in a block.

use super::bytes::{BlockError, Cursor, damaged};
use std::collections::HashMap;
use synod_base::crc32c;

pub(crate) const MAGIC: u32 = 0x0130_ba30;
pub(crate) const VERSION: u8 = 1;

/// Deleted time ranges (inclusive) by series reference.
#[derive(Debug, Default)]
pub(crate) struct Tombstones(HashMap<u64, Vec<(i64, i64)>>);

impl Tombstones {
    pub fn read(bytes: &[u8]) -> Result<Tombstones, BlockError> {
        let mut head = Cursor(bytes);
        let magic = head.u32()?;
        let version = head.u8()?;
        let Some(len) = head.0.len().checked_sub(4) else {
            return damaged("the tombstones' checksum is missing");
        };
        if magic != MAGIC || version != VERSION {
            return damaged(format!("invalid tombstones: magic {magic:x}, version {version}"));
        }
        let entries = head.take(len)?;
        if crc32c(entries) != head.u32()? {
            return damaged("checksum mismatch in the tombstones");
        }
        let mut cursor = Cursor(entries);
        let mut tombstones = HashMap::<u64, Vec<_>>::new();
        while !cursor.0.is_empty() {
            let series = cursor.uvarint()?;
            let from = cursor.varint()?;
            let to = cursor.varint()?;
            tombstones.entry(series).or_default().push((from, to));
        }
        Ok(Tombstones(tombstones))
    }

    /// Returns the deleted ranges of a series.
    pub fn ranges(&self, series: u32) -> &[(i64, i64)] {
        self.0.get(&u64::from(series)).map_or(&[], Vec::as_slice)
    }

    /// Returns the bytes of an empty tombstones file.
    pub fn empty_file() -> Vec<u8> {
        let mut bytes = MAGIC.to_be_bytes().to_vec();
        bytes.push(VERSION);
        bytes.extend_from_slice(&crc32c(&[]).to_be_bytes());
        bytes
    }
}
