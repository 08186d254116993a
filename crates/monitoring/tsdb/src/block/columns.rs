//! Columnar encoding of a chunk, smaller than XOR: one column of timestamps, and one of values as
//! integers with a shared decimal scale. For example, 12.5 and 12.75 become 1250 and 1275 with two
//! decimal places. A chunk is encoded this way only if it round-trips byte for byte.
//!
//! A column stores its first number, a step, and each later number's residual from the predicted
//! value. The step is either constant (counters, timestamps) or the previous delta (slowly changing
//! slopes). Residuals use Exp-Golomb codes, so small ones take few bits and an outlier costs at
//! most twice its own length.

use crate::bits::{BitReader, BitWriter};
use crate::chunk::{self, Chunk, CorruptChunk};
use crate::varint::{unzigzag, zigzag};
use synod_promql::Sample;

/// Integers up to this value are exact in an `f64`. Larger ones index [`SPECIAL`].
const EXACT_INT_MAX: i64 = 1 << 53;
/// Non-decimal values: the staleness marker, Go's NaN, the common NaN, both infinities and negative
/// zero.
const SPECIAL: [u64; 6] = [
    0x7ff0_0000_0000_0002,
    0x7ff8_0000_0000_0001,
    0x7ff8_0000_0000_0000,
    0x7ff0_0000_0000_0000,
    0xfff0_0000_0000_0000,
    0x8000_0000_0000_0000,
];
/// Decimal scales. Dividing an integer by an exact power of ten rounds only once, so it yields the
/// same float as parsing the decimal.
const POWERS: [f64; 16] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
/// Width value meaning that all residuals are zero and take no bits.
const ALL_ZERO_WIDTH: u32 = 63;
/// Residuals must be below this limit for their codes to fit.
const RESIDUAL_MAX: u64 = 1 << 62;

/// Returns `value` scaled by `power` as an integer, if that is lossless.
fn scale_to_int(value: f64, power: f64) -> Option<i64> {
    let scaled = (value * power).round();
    if scaled.abs() <= EXACT_INT_MAX as f64 {
        let integer = scaled as i64;
        if (integer as f64 / power).to_bits() == value.to_bits() {
            return Some(integer);
        }
    }
    let special = SPECIAL.iter().position(|bits| *bits == value.to_bits())?;
    Some(EXACT_INT_MAX + 1 + special as i64)
}

/// Returns the fewest decimal places that represent all values, and the scaled integers.
fn scale_all(samples: &[Sample]) -> Option<(usize, Vec<i64>)> {
    let mut decimals = 0;
    for sample in samples {
        while scale_to_int(sample.value, *POWERS.get(decimals)?).is_none() {
            decimals += 1;
        }
    }
    // A large value may overflow at the scale that another value needs.
    let integers =
        samples.iter().map(|s| scale_to_int(s.value, POWERS[decimals])).collect::<Option<_>>()?;
    Some((decimals, integers))
}

/// A candidate encoding of a column.
struct ColumnPlan {
    delta_of_delta: bool,
    step: i64,
    residuals: Vec<u64>,
    width: u32,
    bits: u64,
}

impl ColumnPlan {
    fn new(steps: &[i64], delta_of_delta: bool) -> ColumnPlan {
        let step = if delta_of_delta {
            steps.first().copied()
        } else {
            let mut sorted = steps.to_vec();
            let middle = sorted.len() / 2;
            (!sorted.is_empty()).then(|| *sorted.select_nth_unstable(middle).1)
        };
        let (step, mut last) = (step.unwrap_or(0), step.unwrap_or(0));
        let residual = |next: &i64| {
            let residual = zigzag(next.wrapping_sub(last));
            last = if delta_of_delta { *next } else { last };
            residual
        };
        let residuals: Vec<u64> = steps.iter().map(residual).collect();
        let (width, bits) = best_width(&residuals);
        ColumnPlan { delta_of_delta, step, residuals, width, bits }
    }
}

/// Returns the code width that needs the fewest bits, and that number of bits.
fn best_width(residuals: &[u64]) -> (u32, u64) {
    if residuals.iter().any(|d| *d >= RESIDUAL_MAX) {
        return (0, u64::MAX);
    }
    if residuals.iter().all(|d| *d == 0) {
        return (ALL_ZERO_WIDTH, 0);
    }
    let bits = |width: u32| -> u64 {
        let bit_counts = residuals.iter().map(|d| 2 * u64::from(((d >> width) + 1).ilog2()) + 1);
        bit_counts.sum::<u64>() + u64::from(width) * residuals.len() as u64
    };
    // A width above that of the mean is never better.
    let mean: u64 = residuals.iter().map(|d| d / residuals.len() as u64 + 1).sum();
    let mut best = (mean.ilog2() + 2, u64::MAX);
    while let Some(width) = best.0.checked_sub(1) {
        let bits = bits(width);
        if bits > best.1 {
            break;
        }
        best = (width, bits);
    }
    best
}

/// Writes a column. Returns `None` if a residual is too large.
fn put_column(out: &mut BitWriter, numbers: &[i64]) -> Option<()> {
    let steps: Vec<i64> = numbers.windows(2).map(|two| two[1].wrapping_sub(two[0])).collect();
    let constant = ColumnPlan::new(&steps, false);
    let linear = ColumnPlan::new(&steps, true);
    let plan = if linear.bits < constant.bits { linear } else { constant };
    if plan.bits == u64::MAX {
        return None;
    }
    out.put(u64::from(plan.delta_of_delta), 1);
    out.put(u64::from(plan.width), 6);
    out.varint(*numbers.first()?);
    out.varint(plan.step);
    if plan.width != ALL_ZERO_WIDTH {
        plan.residuals.iter().for_each(|d| out.golomb(*d, plan.width));
    }
    Some(())
}

/// Reads a column of `count` numbers.
fn read_column(
    reader: &mut BitReader<'_>,
    count: usize,
    out: &mut Vec<i64>,
) -> Result<(), CorruptChunk> {
    let linear = reader.get(1)? == 1;
    let width = reader.get(6)? as u32;
    let mut timestamp = reader.varint()?;
    let mut step = reader.varint()?;
    out.clear();
    out.push(timestamp);
    for _ in 1..count {
        let residual = if width == ALL_ZERO_WIDTH { 0 } else { unzigzag(reader.golomb(width)?) };
        let next = step.wrapping_add(residual);
        timestamp = timestamp.wrapping_add(next);
        step = if linear { next } else { step };
        out.push(timestamp);
    }
    Ok(())
}

/// Encodes an XOR chunk as columns. Returns `None` if the result would not round-trip or would not
/// be smaller.
pub(crate) fn pack(data: &[u8]) -> Option<Vec<u8>> {
    let samples = chunk::samples(data).ok()?;
    let (decimals, values) = scale_all(&samples)?;
    let times: Vec<i64> = samples.iter().map(|s| s.timestamp_ms).collect();
    let mut out = BitWriter::with_header(&[]);
    out.uvarint(samples.len() as u64);
    put_column(&mut out, &times)?;
    out.put(decimals as u64, 4);
    put_column(&mut out, &values)?;
    let round_trips = ColumnDecoder::default()
        .decode_xor_chunk(&out.bytes)
        .is_ok_and(|decoded| *decoded == *data);
    (round_trips && out.bytes.len() < data.len()).then_some(out.bytes)
}

/// A column decoder with reusable buffers.
#[derive(Default)]
pub(crate) struct ColumnDecoder {
    times: Vec<i64>,
    values: Vec<i64>,
}

impl ColumnDecoder {
    /// Appends the samples in `from..=to` to `out`.
    pub fn read(
        &mut self,
        data: &[u8],
        (from, to): (i64, i64),
        out: &mut Vec<Sample>,
    ) -> Result<(), CorruptChunk> {
        let mut reader = BitReader::at_offset(data, 0);
        let count = u16::try_from(reader.uvarint()?).map_err(|_| CorruptChunk)?;
        if count == 0 {
            return Err(CorruptChunk);
        }
        read_column(&mut reader, usize::from(count), &mut self.times)?;
        let power = POWERS[reader.get(4)? as usize];
        read_column(&mut reader, usize::from(count), &mut self.values)?;
        let samples = self.times.iter().zip(&self.values);
        let in_range = samples.filter(|(timestamp, _)| (from..=to).contains(*timestamp));
        out.extend(in_range.map(|(timestamp, integer)| Sample {
            timestamp_ms: *timestamp,
            value: unscale(*integer, power),
        }));
        Ok(())
    }

    /// Reconstructs the original XOR chunk from its columns.
    pub fn decode_xor_chunk(&mut self, data: &[u8]) -> Result<Box<[u8]>, CorruptChunk> {
        let mut samples = Vec::new();
        self.read(data, (i64::MIN, i64::MAX), &mut samples)?;
        let (first, rest) = samples.split_first().ok_or(CorruptChunk)?;
        if !samples.is_sorted_by(|a, b| a.timestamp_ms < b.timestamp_ms) {
            return Err(CorruptChunk);
        }
        let mut chunk = Chunk::new(*first);
        rest.iter().for_each(|sample| chunk.push(*sample));
        Ok(chunk.seal().data)
    }
}

#[inline]
fn unscale(integer: i64, power: f64) -> f64 {
    if integer <= EXACT_INT_MAX {
        return integer as f64 / power;
    }
    // The index is out of range only in corrupt data.
    f64::from_bits(*SPECIAL.get((integer - EXACT_INT_MAX - 1) as usize).unwrap_or(&SPECIAL[0]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn chunk_of(samples: &[(i64, f64)]) -> Box<[u8]> {
        let mut remaining = samples
            .iter()
            .map(|(timestamp, value)| Sample { timestamp_ms: *timestamp, value: *value });
        let mut chunk = Chunk::new(remaining.next().unwrap());
        remaining.for_each(|sample| chunk.push(sample));
        chunk.seal().data
    }

    /// Packs the samples into columns, checks the round trip and returns the packed size.
    fn packed_size(samples: &[(i64, f64)]) -> Option<usize> {
        let data = chunk_of(samples);
        let packed = pack(&data)?;
        assert_eq!(ColumnDecoder::default().decode_xor_chunk(&packed), Ok(data));
        Some(packed.len())
    }

    fn numbers() -> impl Strategy<Value = f64> {
        prop_oneof![
            8 => (-1_000_000i64..1_000_000, 0usize..4).prop_map(|(n, p)| n as f64 / POWERS[p]),
            2 => (0..SPECIAL.len()).prop_map(|n| f64::from_bits(SPECIAL[n])),
            1 => any::<i64>().prop_map(|n| n as f64),
            1 => prop::num::f64::ANY,
        ]
    }

    proptest! {
        #[test]
        fn columns_round_trip_to_the_same_chunk(
            start in any::<i64>().prop_map(|timestamp| timestamp / 4),
            steps in prop::collection::vec((1i64..1 << 40, numbers()), 1..200),
        ) {
            let mut timestamp_ms = start;
            let samples: Vec<_> = steps.iter().map(|(step, v)| { timestamp_ms += step; (timestamp_ms, *v) }).collect();
            packed_size(&samples);
        }

        #[test]
        fn arbitrary_bytes_decode_or_return_an_error(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = ColumnDecoder::default().decode_xor_chunk(&bytes);
        }
    }

    fn every_minute(value: impl Fn(i64) -> f64) -> Vec<(i64, f64)> {
        (0..120).map(|n| (1_700_000_000_000 + n * 60_000, value(n))).collect()
    }

    #[test]
    fn typical_series_pack_into_few_bytes() {
        let stale = f64::from_bits(SPECIAL[0]);
        let cases = [
            ("a constant", 20, every_minute(|_| 7.25)),
            ("a steady counter", 20, every_minute(|n| n as f64 / 10.0)),
            ("with an end", 60, every_minute(|n| if n < 119 { 7.25 } else { stale })),
            ("rare steps", 60, every_minute(|n| (n / 30 * 1_000) as f64)),
            ("a reset", 60, every_minute(|n| (n % 60 * 17) as f64)),
        ];
        for (label, max, samples) in cases {
            let bytes = packed_size(&samples).expect(label);
            assert!(bytes <= max, "{label}: {bytes}");
        }
        assert_eq!(packed_size(&every_minute(|n| (n as f64).sqrt())), None, "not decimals");
    }
}
