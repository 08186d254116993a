use crc_fast::{CrcAlgorithm, Digest, checksum};

/// Returns the CRC-32C (Castagnoli, iSCSI) of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Starts a CRC. Unlike `Digest::new`, it does not compile every SIMD variant into its caller.
#[inline(never)]
pub fn crc_digest(algorithm: CrcAlgorithm) -> Digest {
    Digest::new(algorithm)
}

/// Returns the CRC-32C of the concatenated pieces.
pub fn crc32c_concat(pieces: &[&[u8]]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for piece in pieces {
        digest.update(piece);
    }
    digest.finalize() as u32
}

/// Returns an order-sensitive 64-bit hash of the pieces. Suitable for IDs, but not cryptographic.
pub fn hash64(pieces: &[&[u8]]) -> u64 {
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    for piece in pieces {
        digest.update(&(piece.len() as u64).to_le_bytes());
        digest.update(piece);
    }
    digest.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_test_vectors() {
        // RFC 3720, B.4.
        assert_eq!(crc32c(&[0u8; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xffu8; 32]), 0x62a8_ab43);
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c_concat(&[b"1234", b"", b"56789"]), 0xe306_9283);
    }
}
