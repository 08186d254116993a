//! Series sampling for `limit_ratio`. A hash of the labels decides, so the choice is stable, and a
//! ratio and its complement partition the series. The hash is Prometheus's (XXH64, written from its
//! specification), so both keep the same series.

use crate::labels::Labels;

const PRIMES: [u64; 5] = [
    0x9e37_79b1_85eb_ca87,
    0xc2b2_ae3d_27d4_eb4f,
    0x1656_67b1_9e37_79f9,
    0x85eb_ca77_c2b2_ae63,
    0x27d4_eb2f_1656_67c5,
];

/// Returns whether to keep a series: its hash must be below the ratio or, for a negative ratio, at
/// or above the complement.
pub(super) fn is_sampled(labels: &Labels, ratio: f64) -> bool {
    let mut bytes = Vec::new();
    for text in labels.iter().flat_map(|(name, value)| [name, value]) {
        match u8::try_from(text.len()) {
            Ok(length @ 0..=254) => bytes.push(length),
            _ => bytes.extend([&[255], &text.len().to_le_bytes()[..3]].concat()),
        }
        bytes.extend_from_slice(text.as_bytes());
    }
    let position = xxh64(&bytes) as f64 / u64::MAX as f64;
    if ratio >= 0.0 { position < ratio } else { position >= 1.0 + ratio }
}

fn read_le(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn round(state: u64, lane: u64) -> u64 {
    state.wrapping_add(lane.wrapping_mul(PRIMES[1])).rotate_left(31).wrapping_mul(PRIMES[0])
}

/// Computes XXH64 with seed 0.
fn xxh64(bytes: &[u8]) -> u64 {
    let [p1, p2, p3, p4, p5] = PRIMES;
    let mut hash = p5;
    let mut rest = bytes;
    if bytes.len() >= 32 {
        let mut states = [p1.wrapping_add(p2), p2, 0, p1.wrapping_neg()];
        while let Some((stripe, after)) = rest.split_at_checked(32) {
            for (state, lane) in states.iter_mut().zip(stripe.chunks(8)) {
                *state = round(*state, read_le(lane));
            }
            rest = after;
        }
        let rotated =
            states.iter().zip([1, 7, 12, 18]).map(|(state, bits)| state.rotate_left(bits));
        hash = rotated.fold(0, u64::wrapping_add);
        for state in states {
            hash = (hash ^ round(0, state)).wrapping_mul(p1).wrapping_add(p4);
        }
    }
    hash = hash.wrapping_add(bytes.len() as u64);
    while let Some((lane, after)) = rest.split_at_checked(8) {
        hash = (hash ^ round(0, read_le(lane))).rotate_left(27).wrapping_mul(p1).wrapping_add(p4);
        rest = after;
    }
    if let Some((half, after)) = rest.split_at_checked(4) {
        hash ^= read_le(half).wrapping_mul(p1);
        hash = hash.rotate_left(23).wrapping_mul(p2).wrapping_add(p3);
        rest = after;
    }
    for byte in rest {
        hash = (hash ^ u64::from(*byte).wrapping_mul(p5)).rotate_left(11).wrapping_mul(p1);
    }
    hash = (hash ^ hash >> 33).wrapping_mul(p2);
    hash = (hash ^ hash >> 29).wrapping_mul(p3);
    hash ^ hash >> 32
}

#[test]
fn xxh64_matches_reference_vectors() {
    assert_eq!(xxh64(b""), 0xef46_db37_51d8_e999);
    assert_eq!(xxh64(b"a"), 0xd24e_c4f1_a98c_6e5b);
    assert_eq!(xxh64(b"abc"), 0x44bc_2cf5_ad77_0999);
}
