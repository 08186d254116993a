//! The set of all runs of four bytes in a row group's lines, which rules out most groups for a rare
//! word.
//!
//! LogQL searches for any part of a line, so an index of whole words would not do. Letters of either
//! case count as one, and so do all digits. Otherwise IDs and numbers would fill the set.
//!
//! **Invariant**: the hash and the classes are a part of the files' format.

const BITS: usize = 1 << u16::BITS;
/// A shorter text is searched sooner than its set is read.
const TEXT_BYTES_MIN: usize = 16 << 10;
const GRAM_BYTES: usize = 4;

/// A well-mixed number for each class of bytes.
static CLASSES: [u16; 256] = {
    let mut classes = [0; 256];
    let mut byte = 0;
    while byte < classes.len() {
        let class = match (byte as u8).to_ascii_lowercase() {
            b'0'..=b'9' => b'0',
            other => other,
        };
        classes[byte] = ((class as u32).wrapping_mul(0x9e37_79b1) >> u16::BITS) as u16;
        byte += 1;
    }
    classes
};

/// Yields the hash of the last four bytes at each position. The first three are of fewer bytes.
fn hashes(text: &[u8]) -> impl Iterator<Item = usize> {
    text.iter().scan(0_u16, |hash, byte| {
        *hash = (*hash << (u16::BITS as usize / GRAM_BYTES)) ^ CLASSES[usize::from(*byte)];
        Some(usize::from(*hash))
    })
}

/// Returns the set for a text, unless it is not worth having.
pub(super) fn of(text: &[u8]) -> Option<Vec<u8>> {
    if text.len() < TEXT_BYTES_MIN {
        return None;
    }

    // A whole byte can be set without reading it first.
    let mut is_seen = vec![0_u8; BITS];
    hashes(text).for_each(|hash| is_seen[hash] = 1);

    let pack = |flags: &[u8]| flags.iter().rev().fold(0, |bits, flag| bits << 1 | flag);
    Some(is_seen.chunks(8).map(pack).collect())
}

/// Returns false if the text of a set cannot contain `needle`.
pub(super) fn may_contain(set: &[u8], needle: &str) -> bool {
    let has = |hash: usize| set.get(hash / 8).is_none_or(|bits| bits >> (hash % 8) & 1 == 1);
    hashes(needle.as_bytes()).skip(GRAM_BYTES - 1).all(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_of_a_text_passes_and_other_words_do_not() {
        let line = "GET /Orders/4711 余额不足 took=3ms";
        let set = of((line.repeat(1_000) + "the end").as_bytes()).unwrap();

        let offsets = || line.char_indices().map(|(at, _)| at).chain([line.len()]);
        for (start, end) in offsets().flat_map(|start| offsets().map(move |end| (start, end))) {
            assert!(may_contain(&set, line.get(start..end).unwrap_or("the end")));
        }
        for absent in ["deadlock", "/Orders/x", "签名失败"] {
            assert!(!may_contain(&set, absent), "{absent}");
        }
    }
}
