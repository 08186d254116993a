//! S3's additional checksums (`x-amz-checksum-*`).

use crate::error::{S3Error, S3Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::{CrcAlgorithm, Digest, checksum_combine};
use http::HeaderMap;
use ring::digest;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChecksumAlgorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

const PREFIX: &str = "x-amz-checksum-";
/// Header suffixes that do not name an algorithm.
const NON_ALGORITHM_SUFFIXES: [&str; 3] = ["algorithm", "mode", "type"];

impl ChecksumAlgorithm {
    pub const ALL: [ChecksumAlgorithm; 5] = [
        ChecksumAlgorithm::Crc32,
        ChecksumAlgorithm::Crc32c,
        ChecksumAlgorithm::Crc64Nvme,
        ChecksumAlgorithm::Sha1,
        ChecksumAlgorithm::Sha256,
    ];

    /// Returns the algorithm's S3 name.
    pub fn name(self) -> &'static str {
        match self {
            ChecksumAlgorithm::Crc32 => "CRC32",
            ChecksumAlgorithm::Crc32c => "CRC32C",
            ChecksumAlgorithm::Crc64Nvme => "CRC64NVME",
            ChecksumAlgorithm::Sha1 => "SHA1",
            ChecksumAlgorithm::Sha256 => "SHA256",
        }
    }

    pub fn parse(name: &str) -> S3Result<ChecksumAlgorithm> {
        let found =
            ChecksumAlgorithm::ALL.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| S3Error::not_implemented(&format!("the checksum algorithm {name:?}")))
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
            ChecksumAlgorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            ChecksumAlgorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            ChecksumAlgorithm::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            ChecksumAlgorithm::Sha1 | ChecksumAlgorithm::Sha256 => None,
        }
    }

    /// Combines the CRCs of two adjacent pieces, given the second's length. Returns `None` for SHA
    /// algorithms.
    pub fn combine(self, first: &[u8], second: &[u8], length: u64) -> Option<Vec<u8>> {
        let algorithm = self.crc()?;
        let number = |sum: &[u8]| sum.iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
        let combined = checksum_combine(algorithm, number(first), number(second), length);
        Some(self.crc_to_bytes(combined))
    }

    fn crc_to_bytes(self, sum: u64) -> Vec<u8> {
        let from = if self == ChecksumAlgorithm::Crc64Nvme { 0 } else { 4 };
        sum.to_be_bytes()[from..].to_vec()
    }

    /// Computes the checksum of `bytes`.
    pub fn compute(self, bytes: &[u8]) -> Vec<u8> {
        let mut hasher = ChecksumHasher::new(self);
        hasher.update(bytes);
        hasher.finish()
    }
}

/// A checksum that is being computed.
pub struct ChecksumHasher {
    pub algorithm: ChecksumAlgorithm,
    state: State,
}

enum State {
    Crc(Digest),
    Hash(digest::Context),
}

impl ChecksumHasher {
    pub fn new(kind: ChecksumAlgorithm) -> ChecksumHasher {
        let hash = match kind {
            ChecksumAlgorithm::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            _ => &digest::SHA256,
        };
        let state = match kind.crc() {
            Some(algorithm) => State::Crc(synod_base::crc_digest(algorithm)),
            None => State::Hash(digest::Context::new(hash)),
        };
        ChecksumHasher { algorithm: kind, state }
    }

    pub fn update(&mut self, data: &[u8]) {
        match &mut self.state {
            State::Crc(digest) => digest.update(data),
            State::Hash(context) => context.update(data),
        }
    }

    pub fn finish(self) -> Vec<u8> {
        match self.state {
            State::Crc(digest) => self.algorithm.crc_to_bytes(digest.finalize()),
            State::Hash(context) => context.finish().as_ref().to_vec(),
        }
    }
}

/// Returns the S3 checksum type of an object's checksum.
pub fn checksum_type(sum: &str) -> &'static str {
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
pub enum DeclaredChecksum {
    Absent,
    InHeader(ChecksumAlgorithm, String),
    /// The checksum follows in a trailer.
    InTrailer(ChecksumAlgorithm),
}

/// Parses the declared checksum from the headers.
pub fn from_headers(headers: &HeaderMap) -> S3Result<DeclaredChecksum> {
    let mut claim = DeclaredChecksum::Absent;
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix(PREFIX) else { continue };
        if NON_ALGORITHM_SUFFIXES.contains(&name) {
            continue;
        }
        if !matches!(claim, DeclaredChecksum::Absent) {
            return Err(S3Error::bad_request(
                "InvalidRequest",
                "Only one checksum header is allowed.",
            ));
        }
        claim = DeclaredChecksum::InHeader(
            ChecksumAlgorithm::parse(name)?,
            value.to_str().unwrap_or_default().to_owned(),
        );
    }
    if let (DeclaredChecksum::Absent, Some(trailer)) = (&claim, headers.get("x-amz-trailer")) {
        let name = trailer.to_str().unwrap_or_default().trim().to_ascii_lowercase();
        if let Some(name) = name.strip_prefix(PREFIX) {
            claim = DeclaredChecksum::InTrailer(ChecksumAlgorithm::parse(name)?);
        }
    }
    Ok(claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_known_values() {
        let checksum = |kind: ChecksumAlgorithm| encode(&kind.compute(b"123456789"));
        assert_eq!(checksum(ChecksumAlgorithm::Crc32), "y/Q5Jg==");
        assert_eq!(checksum(ChecksumAlgorithm::Crc32c), "4waSgw==");
        assert_eq!(checksum(ChecksumAlgorithm::Crc64Nvme), "rosUhgp5mIg=");
        assert_eq!(checksum(ChecksumAlgorithm::Sha1), "98O8HYCOBHMq32eZZczDTKeuNEE=");
        assert_eq!(
            checksum(ChecksumAlgorithm::Sha256),
            "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="
        );
    }

    #[test]
    fn crc_checksums_of_parts_combine() {
        for kind in
            [ChecksumAlgorithm::Crc32, ChecksumAlgorithm::Crc32c, ChecksumAlgorithm::Crc64Nvme]
        {
            let combined = kind.combine(&kind.compute(b"1234"), &kind.compute(b"56789"), 5);
            assert_eq!(combined, Some(kind.compute(b"123456789")));
        }
        assert_eq!(ChecksumAlgorithm::Sha1.combine(b"", b"", 0), None);
    }
}
