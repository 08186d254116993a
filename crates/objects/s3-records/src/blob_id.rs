//! IDs of blobs, the units of storage and replication.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use synod_base::hex;

/// A blob ID: a timestamp plus random bytes, so generating one needs no coordination.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlobId(pub [u8; 16]);

impl BlobId {
    /// Generates an ID for the time `now` (Unix ms).
    pub fn new(now: u64) -> BlobId {
        let mut id = [0; 16];
        // Six bytes of milliseconds last until the year 10889.
        id[..6].copy_from_slice(&now.to_be_bytes()[2..]);
        id[6..].copy_from_slice(&random::<10>());
        BlobId(id)
    }

    /// Returns the creation time in Unix ms.
    pub fn created_ms(self) -> u64 {
        self.0[..6].iter().fold(0, |time, byte| time << 8 | u64::from(*byte))
    }
}

/// Returns cryptographically secure random bytes.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // Without entropy, secrets would be guessable, so panicking is safer than continuing.
    if let Err(e) = getrandom::fill(&mut bytes) {
        panic!("cannot generate random bytes: {e}");
    }
    bytes
}

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for BlobId {
    type Err = String;

    fn from_str(text: &str) -> Result<BlobId, String> {
        let digits = u128::from_str_radix(text, 16).ok();
        let id = digits.filter(|_| text.len() == 32 && !text.starts_with('+'));
        id.map(|id| BlobId(id.to_be_bytes())).ok_or_else(|| format!("invalid blob ID {text:?}"))
    }
}

impl Serialize for BlobId {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for BlobId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<BlobId, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_contains_its_timestamp_and_round_trips() {
        let id = BlobId::new(1_766_224_800_123);
        assert_eq!(id.created_ms(), 1_766_224_800_123);
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "00", "+0000000000000000000000000000000", &"g".repeat(32)] {
            assert!(bad.parse::<BlobId>().is_err(), "{bad}");
        }
    }
}
