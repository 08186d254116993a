//! S3's additional checksums (`x-amz-checksum-*`).

use crate::error::{Outcome, Refused};
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::{CrcAlgorithm, Digest, checksum_combine};
use http::HeaderMap;
use ring::digest;
use serde::{Deserialize, Serialize};

/// A checksum algorithm.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

const PREFIX: &str = "x-amz-checksum-";
/// Header suffixes that do not name an algorithm.
const OTHERS: [&str; 3] = ["algorithm", "mode", "type"];

impl Kind {
    pub const ALL: [Kind; 5] =
        [Kind::Crc32, Kind::Crc32c, Kind::Crc64Nvme, Kind::Sha1, Kind::Sha256];

    /// Returns the algorithm's S3 name.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Crc32 => "CRC32",
            Kind::Crc32c => "CRC32C",
            Kind::Crc64Nvme => "CRC64NVME",
            Kind::Sha1 => "SHA1",
            Kind::Sha256 => "SHA256",
        }
    }

    pub fn of(name: &str) -> Outcome<Kind> {
        let found = Kind::ALL.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| Refused::not_built(&format!("the checksum algorithm {name:?}")))
    }

    /// Returns the checksum's header name.
    pub fn header(self) -> String {
        format!("{PREFIX}{}", self.name().to_ascii_lowercase())
    }

    /// Returns the checksum's XML element name.
    pub fn element(self) -> String {
        format!("Checksum{}", self.name())
    }

    fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Kind::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Kind::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Kind::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Kind::Sha1 | Kind::Sha256 => None,
        }
    }

    /// Combines the CRCs of two adjacent pieces, given the second's length. Returns `None` for SHA
    /// algorithms.
    pub fn combine(self, first: &[u8], second: &[u8], length: u64) -> Option<Vec<u8>> {
        let algorithm = self.crc()?;
        let number = |sum: &[u8]| sum.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
        let both = checksum_combine(algorithm, number(first), number(second), length);
        Some(self.bytes(both))
    }

    fn bytes(self, sum: u64) -> Vec<u8> {
        let from = if self == Kind::Crc64Nvme { 0 } else { 4 };
        sum.to_be_bytes()[from..].to_vec()
    }

    /// Computes the checksum of `bytes`.
    pub fn sum(self, bytes: &[u8]) -> Vec<u8> {
        let mut running = Running::new(self);
        running.update(bytes);
        running.finish()
    }
}

/// A checksum that is being computed.
pub struct Running {
    pub kind: Kind,
    state: State,
}

enum State {
    Crc(Digest),
    Hash(digest::Context),
}

impl Running {
    pub fn new(kind: Kind) -> Running {
        let hash = match kind {
            Kind::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            _ => &digest::SHA256,
        };
        let state = match kind.crc() {
            Some(algorithm) => State::Crc(Digest::new(algorithm)),
            None => State::Hash(digest::Context::new(hash)),
        };
        Running { kind, state }
    }

    pub fn update(&mut self, data: &[u8]) {
        match &mut self.state {
            State::Crc(digest) => digest.update(data),
            State::Hash(context) => context.update(data),
        }
    }

    pub fn finish(self) -> Vec<u8> {
        match self.state {
            State::Crc(digest) => self.kind.bytes(digest.finalize()),
            State::Hash(context) => context.finish().as_ref().to_vec(),
        }
    }
}

/// Returns the S3 checksum type of an object's checksum.
pub fn whole_or_parts(sum: &str) -> &'static str {
    if sum.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" }
}

/// Encodes a checksum in Base64, as headers require.
pub fn encode(sum: &[u8]) -> String {
    BASE64_STANDARD.encode(sum)
}

pub fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text.trim()).ok()
}

/// The checksum that a request declares for its body.
pub enum Claim {
    Nothing,
    /// The checksum is in a header.
    Is(Kind, String),
    /// The checksum follows in a trailer.
    Follows(Kind),
}

/// Parses the declared checksum from the headers.
pub fn claim(headers: &HeaderMap) -> Outcome<Claim> {
    let mut claim = Claim::Nothing;
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix(PREFIX) else { continue };
        if OTHERS.contains(&name) {
            continue;
        }
        if !matches!(claim, Claim::Nothing) {
            return Err(Refused::bad("InvalidRequest", "There is more than one checksum header."));
        }
        claim = Claim::Is(Kind::of(name)?, value.to_str().unwrap_or_default().to_owned());
    }
    if let (Claim::Nothing, Some(trailer)) = (&claim, headers.get("x-amz-trailer")) {
        let name = trailer.to_str().unwrap_or_default().trim().to_ascii_lowercase();
        if let Some(name) = name.strip_prefix(PREFIX) {
            claim = Claim::Follows(Kind::of(name)?);
        }
    }
    Ok(claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_values() {
        let of = |kind: Kind| encode(&kind.sum(b"123456789"));
        assert_eq!(of(Kind::Crc32), "y/Q5Jg==");
        assert_eq!(of(Kind::Crc32c), "4waSgw==");
        assert_eq!(of(Kind::Crc64Nvme), "rosUhgp5mIg=");
        assert_eq!(of(Kind::Sha1), "98O8HYCOBHMq32eZZczDTKeuNEE=");
        assert_eq!(of(Kind::Sha256), "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU=");
    }

    #[test]
    fn sums_of_pieces_combine() {
        for kind in [Kind::Crc32, Kind::Crc32c, Kind::Crc64Nvme] {
            let both = kind.combine(&kind.sum(b"1234"), &kind.sum(b"56789"), 5);
            assert_eq!(both, Some(kind.sum(b"123456789")));
        }
        assert_eq!(Kind::Sha1.combine(b"", b"", 0), None);
    }
}
