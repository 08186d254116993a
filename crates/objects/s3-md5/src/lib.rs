//! MD5 for ETags, of a single stream or of eight streams in parallel with SIMD.
//!
//! Each MD5 step depends on the previous one, so eight digests take little longer than one.
//!
//! **Must not know**: what it hashes.

pub use fearless_simd::Level;
use fearless_simd::{Simd, dispatch, prelude::*, u8x32, u32x8};
use std::hint::black_box;
use std::num::Wrapping;
use std::ops::{Add, BitAnd, BitOr, BitXor, Not, Sub};

/// The MD5 block size in bytes.
pub const BLOCK_BYTES: usize = 64;
/// The number of digests computed in parallel.
pub const LANES: usize = 8;
const INITIAL_STATE: [Wrapping<u32>; 4] =
    [Wrapping(0x6745_2301), Wrapping(0xefcd_ab89), Wrapping(0x98ba_dcfe), Wrapping(0x1032_5476)];

/// A 32-bit word, or a vector with one word per lane.
trait Word:
    Copy
    + Add<Output = Self>
    + Sub<Output = Self>
    + BitAnd<Output = Self>
    + BitOr<Output = Self>
    + BitXor<Output = Self>
    + Not<Output = Self>
{
    fn plus(self, constant: u32) -> Self;
    fn rotate(self, bits: u32) -> Self;
}

impl Word for Wrapping<u32> {
    #[inline(always)]
    fn plus(self, constant: u32) -> Self {
        self + Wrapping(constant)
    }
    #[inline(always)]
    fn rotate(self, bits: u32) -> Self {
        Wrapping(self.0.rotate_left(bits))
    }
}

impl<S: Simd> Word for u32x8<S> {
    #[inline(always)]
    fn plus(self, constant: u32) -> Self {
        self + constant
    }
    #[inline(always)]
    fn rotate(self, bits: u32) -> Self {
        (self << bits) | (self >> (32 - bits))
    }
}

/// The constant of each step: the integer part of 2³² · |sin(step + 1)|.
#[rustfmt::skip]
const CONSTANTS: [[u32; 16]; 4] = [
    [
        0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee,
        0xf57c_0faf, 0x4787_c62a, 0xa830_4613, 0xfd46_9501,
        0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be,
        0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821,
    ],
    [
        0xf61e_2562, 0xc040_b340, 0x265e_5a51, 0xe9b6_c7aa,
        0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
        0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed,
        0xa9e3_e905, 0xfcef_a3f8, 0x676f_02d9, 0x8d2a_4c8a,
    ],
    [
        0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c,
        0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70,
        0x289b_7ec6, 0xeaa1_27fa, 0xd4ef_3085, 0x0488_1d05,
        0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    ],
    [
        0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039,
        0x655b_59c3, 0x8f0c_cc92, 0xffef_f47d, 0x8584_5dd1,
        0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1,
        0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
    ],
];

/// The sixteen steps of a round.
macro_rules! round {
    ($mix:expr, $turns:expr, $words:expr, $constants:expr, $a:ident $b:ident $c:ident $d:ident) => {
        round!(@ $mix, $turns, $words, $constants, 0, $a $b $c $d);
        round!(@ $mix, $turns, $words, $constants, 4, $a $b $c $d);
        round!(@ $mix, $turns, $words, $constants, 8, $a $b $c $d);
        round!(@ $mix, $turns, $words, $constants, 12, $a $b $c $d);
    };
    (@ $mix:expr, $turns:expr, $words:expr, $constants:expr, $step:expr, $a:ident $b:ident $c:ident $d:ident) => {
        $a = $mix($a + $words($step).plus($constants[$step]), $b, $c, $d).rotate($turns[0]) + $b;
        $d = $mix($d + $words($step + 1).plus($constants[$step + 1]), $a, $b, $c).rotate($turns[1]) + $a;
        $c = $mix($c + $words($step + 2).plus($constants[$step + 2]), $d, $a, $b).rotate($turns[2]) + $d;
        $b = $mix($b + $words($step + 3).plus($constants[$step + 3]), $c, $d, $a).rotate($turns[3]) + $c;
    };
}

/// Processes one block. The constants must be loaded from memory, because the compiler would add
/// literals last, on each step's critical path.
#[inline(always)]
fn compress<W: Word>(sum: &mut [W; 4], m: [W; 16], constants: &[[u32; 16]; 4]) {
    let [mut a, mut b, mut c, mut d] = *sum;
    let mix = |sum: W, b: W, c: W, d: W| sum + (d ^ (b & (c ^ d)));
    round!(mix, [7, 12, 17, 22], |step: usize| m[step], constants[0], a b c d);
    // Split the function into two addends, so the part that does not depend on the previous step is
    // computed in parallel.
    let mix = |sum: W, b: W, c: W, d: W| sum - d + (c | d) + (b & d);
    round!(mix, [5, 9, 14, 20], |step: usize| m[(5 * step + 1) % 16], constants[1], a b c d);
    let mix = |sum: W, b: W, c: W, d: W| sum + (b ^ (c ^ d));
    round!(mix, [4, 11, 16, 23], |step: usize| m[(3 * step + 5) % 16], constants[2], a b c d);
    let mix = |sum: W, b: W, c: W, d: W| sum + (c ^ (b | !d));
    round!(mix, [6, 10, 15, 21], |step: usize| m[7 * step % 16], constants[3], a b c d);
    *sum = [sum[0] + a, sum[1] + b, sum[2] + c, sum[3] + d];
}

/// An incremental MD5 hasher.
#[derive(Clone, Copy)]
pub struct Md5State {
    state: [Wrapping<u32>; 4],
    /// A buffer that starts with the bytes of the incomplete block.
    buffer: [u8; BLOCK_BYTES],
    bytes: u64,
}

impl Default for Md5State {
    fn default() -> Md5State {
        Md5State { state: INITIAL_STATE, buffer: [0; BLOCK_BYTES], bytes: 0 }
    }
}

impl Md5State {
    /// Returns the number of buffered bytes that do not yet fill a block.
    pub fn buffered_len(&self) -> usize {
        (self.bytes % BLOCK_BYTES as u64) as usize
    }

    /// Hashes more data.
    pub fn update(&mut self, mut data: &[u8]) {
        let buffered = self.buffered_len();
        self.bytes += data.len() as u64;
        if buffered > 0 {
            let (head, tail) = data.split_at(data.len().min(BLOCK_BYTES - buffered));
            self.buffer[buffered..buffered + head.len()].copy_from_slice(head);
            if buffered + head.len() < BLOCK_BYTES {
                return;
            }
            compress_blocks(&mut self.state, &[self.buffer]);
            data = tail;
        }
        let (blocks, rest) = data.as_chunks();
        compress_blocks(&mut self.state, blocks);
        self.buffer[..rest.len()].copy_from_slice(rest);
    }

    /// Returns the digest.
    pub fn finish(mut self) -> [u8; 16] {
        let bits = (self.bytes * 8).to_le_bytes();
        // Pad with a one bit, then zeros until eight bytes remain for the length.
        let mut padding = [0; BLOCK_BYTES];
        padding[0] = 0x80;
        let zeros = (2 * BLOCK_BYTES - 9 - self.buffered_len()) % BLOCK_BYTES;
        self.update(&padding[..=zeros]);
        self.update(&bits);
        let mut digest = [0; 16];
        digest
            .as_chunks_mut()
            .0
            .iter_mut()
            .zip(self.state)
            .for_each(|(to, part)| *to = part.0.to_le_bytes());
        digest
    }
}

/// Returns the MD5 digest of `data`.
pub fn md5(data: &[u8]) -> [u8; 16] {
    let mut hasher = Md5State::default();
    hasher.update(data);
    hasher.finish()
}

fn compress_blocks(state: &mut [Wrapping<u32>; 4], blocks: &[[u8; BLOCK_BYTES]]) {
    let constants = black_box(&CONSTANTS);
    for block in blocks {
        let (words, _) = block.as_chunks();
        compress(state, std::array::from_fn(|i| Wrapping(u32::from_le_bytes(words[i]))), constants);
    }
}

/// Hashes the same number of whole blocks into each of eight hashers. None may have buffered bytes.
pub fn update_lanes(
    level: Level,
    sums: &mut [Md5State; LANES],
    blocks: [&[[u8; BLOCK_BYTES]]; LANES],
) {
    dispatch!(level, simd => compress_lanes(simd, sums, blocks));
}

/// Loads eight words from byte offset `from` of each lane's block, and transposes them.
#[inline(always)]
fn load_transposed<S: Simd>(
    simd: S,
    blocks: [&[u8; BLOCK_BYTES]; LANES],
    from: usize,
) -> [u32x8<S>; LANES] {
    let mut rows = [u32x8::splat(simd, 0); LANES];
    for (row, block) in rows.iter_mut().zip(blocks) {
        *row = u32x8::from_bytes(u8x32::from_slice(simd, &block[from..from + 32]));
    }
    // Three perfect shuffles transpose an 8×8 matrix.
    for _ in 0..3 {
        let previous = rows;
        for i in 0..4 {
            let first = previous[i];
            let other = previous[i + 4];
            (rows[2 * i], rows[2 * i + 1]) = (first.zip_low(other), first.zip_high(other));
        }
    }
    rows
}

#[inline(always)]
fn compress_lanes<S: Simd>(
    simd: S,
    hashers: &mut [Md5State; LANES],
    blocks: [&[[u8; BLOCK_BYTES]]; LANES],
) {
    let mut vectors = [u32x8::splat(simd, 0); 4];
    for (part, lanes) in vectors.iter_mut().enumerate() {
        *lanes = u32x8::simd_from(simd, hashers.map(|sum| sum.state[part].0));
    }
    let constants = black_box(&CONSTANTS);
    let count = blocks.map(<[_]>::len).into_iter().min().unwrap_or(0);
    let blocks = blocks.map(|lane_blocks| &lane_blocks[..count]);
    for i in 0..count {
        let block = blocks.map(|lane_blocks| &lane_blocks[i]);
        let low = load_transposed(simd, block, 0);
        let high = load_transposed(simd, block, 32);
        compress(
            &mut vectors,
            std::array::from_fn(|w| if w < 8 { low[w] } else { high[w - 8] }),
            constants,
        );
    }
    for (part, lanes) in vectors.into_iter().enumerate() {
        let lanes: [u32; LANES] = lanes.into();
        hashers.iter_mut().zip(lanes).for_each(|(sum, lane)| sum.state[part] = Wrapping(lane));
    }
    hashers.iter_mut().for_each(|sum| sum.bytes += (count * BLOCK_BYTES) as u64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_the_reference_implementation() {
        let data: Vec<u8> = (0..40_000_u32).map(|i| (i * i / 7) as u8).collect();
        for length in (0..200).chain([4_095, 4_096, 40_000]) {
            let (begin, end) = data[..length].split_at(length / 3);
            let mut sum = Md5State::default();
            sum.update(begin);
            sum.update(end);
            assert_eq!(sum.finish(), ::md5::compute(&data[..length]).0, "{length} bytes");
        }
    }

    #[test]
    fn simd_and_baseline_digests_agree() {
        let data: Vec<u8> = (0..8 * 6_400_u32).map(|i| (i * i / 5) as u8).collect();
        let lanes: [&[u8]; LANES] = std::array::from_fn(|lane| &data[lane * 6_400..][..6_400]);
        for level in [Level::new(), Level::baseline()] {
            let mut sums = [Md5State::default(); LANES];
            update_lanes(level, &mut sums, lanes.map(|lane| lane.as_chunks().0));
            for (sum, lane) in sums.into_iter().zip(lanes) {
                assert_eq!(sum.finish(), ::md5::compute(lane).0);
            }
        }
    }
}
