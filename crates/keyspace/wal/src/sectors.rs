//! Sector stamps, which record the batch that last wrote each sector.
//!
//! A power loss during an append may leave any subset of its sectors written. Each sector therefore
//! ends with the number of the batch that last wrote it. If all sectors of an unreadable record
//! carry its batch's stamp, the record was fully written and later corrupted. Otherwise it is a
//! torn write.
//!
//! Offsets are *logical* (into the data, without the stamps) or *physical* (into the file).

use bytes::Bytes;

/// The unit of atomic disk writes.
pub const SECTOR_BYTES: usize = 512;
const STAMP_BYTES: usize = 4;
/// The data bytes per sector, excluding the stamp.
pub(crate) const SECTOR_DATA_BYTES: usize = SECTOR_BYTES - STAMP_BYTES;

/// Converts a logical offset to a file offset.
pub(crate) fn physical_offset(logical: usize) -> usize {
    logical / SECTOR_DATA_BYTES * SECTOR_BYTES + logical % SECTOR_DATA_BYTES
}

/// Returns the logical capacity of a file of `bytes` bytes.
pub(crate) fn capacity(bytes: usize) -> usize {
    bytes / SECTOR_BYTES * SECTOR_DATA_BYTES
}

fn stamp(batch: u64) -> [u8; STAMP_BYTES] {
    (batch as u32).to_le_bytes()
}

/// Fills `out` with the bytes to write at `physical_offset(at)` to store `data` at logical offset
/// `offset`. Pads the last sector with zeros and stamps every sector.
pub(crate) fn stamp_sectors(out: &mut Vec<u8>, offset: usize, mut data: &[u8], batch: u64) {
    out.clear();
    let mut space_left = SECTOR_DATA_BYTES - offset % SECTOR_DATA_BYTES;
    loop {
        let (now, rest) = data.split_at(space_left.min(data.len()));
        out.extend_from_slice(now);
        out.resize(out.len() + space_left - now.len(), 0);
        out.extend_from_slice(&stamp(batch));
        if rest.is_empty() {
            return;
        }
        (data, space_left) = (rest, SECTOR_DATA_BYTES);
    }
}

/// A file split into data and stamps.
pub(crate) struct Sectors {
    /// The data of all sectors.
    pub data: Bytes,
    stamps: Vec<u32>,
}

impl Sectors {
    pub fn read(file: &[u8]) -> Sectors {
        let mut data = Vec::with_capacity(capacity(file.len()));
        let mut stamps = Vec::with_capacity(file.len() / SECTOR_BYTES);
        for sector in file.chunks(SECTOR_BYTES) {
            // A journal never writes a partial trailing sector.
            data.extend_from_slice(&sector[..sector.len().min(SECTOR_DATA_BYTES)]);
            stamps.push(
                sector
                    .get(SECTOR_DATA_BYTES..SECTOR_BYTES)
                    .map_or(0, |s| crate::format::u32_at(s, 0)),
            );
        }
        Sectors { data: data.into(), stamps }
    }

    /// Returns whether `batch` wrote any sector from logical offset `from` on.
    pub fn any_written(&self, from: usize, batch: u64) -> bool {
        self.stamps.iter().skip(from / SECTOR_DATA_BYTES).any(|s| *s == batch as u32)
    }

    /// Returns whether `batch` or its successor wrote every sector in the logical range `from..to`
    /// (at least one sector).
    pub fn all_written(&self, from: usize, to: usize, batch: u64) -> bool {
        let first = from / SECTOR_DATA_BYTES;
        let last = to.max(from + 1).saturating_sub(1) / SECTOR_DATA_BYTES;
        let is_from_batch = |s: &u32| *s == batch as u32 || *s == (batch + 1) as u32;
        self.stamps.get(first..=last).is_some_and(|stamps| stamps.iter().all(is_from_batch))
    }
}
