//! Compressed histogram chunks in Prometheus's integer and float histogram encodings. All samples
//! in a chunk share one bucket layout, stored at its start. Integer counts use delta-of-delta
//! encoding, and float counts use XOR. A counter chunk never contains a reset.

use crate::bits::{BitReader, BitWriter, XorState};
use crate::chunk::{CorruptChunk, SealedChunk};
use std::sync::Arc;
use synod_promql::{
    BUCKETS_MAX, BucketSpan, CUSTOM_SCHEMA, Histogram, HistogramSample, ResetHint, SCHEMAS, Sample,
    is_stale,
};

/// Encoding number of integer histogram chunks.
pub(crate) const INTEGER: u8 = 2;
/// Encoding number of float histogram chunks.
pub(crate) const FLOAT: u8 = 3;
/// Maximum number of samples per chunk. A chunk with large samples is closed earlier.
const SAMPLES_MAX: usize = 240;
const SAMPLES_MIN: usize = 10;
const TARGET_BYTES: usize = 2_048;
/// Header size: the sample count and the counter reset flags.
const HEADER_LEN: usize = 3;
/// Integers up to this value are exact as floats.
const EXACT_INT_MAX: f64 = (1u64 << 53) as f64;
/// Highest schema that can be read. Schemas above the supported range are reduced.
const SCHEMA_MAX: i64 = 52;

/// The bucket layout shared by all histograms in a chunk.
#[derive(Clone, PartialEq, Debug)]
struct Layout {
    schema: i32,
    zero_threshold: f64,
    bounds: Vec<f64>,
    positive: Vec<i32>,
    negative: Vec<i32>,
}

/// Encoder state of one count.
#[derive(Clone, Copy, Debug, Default)]
struct CountEncoder {
    /// Integer encoding: the last value. `delta` is its difference from the value before it.
    last: i64,
    delta: i64,
    /// Float encoding: the last value.
    value: f64,
    xor: XorState,
}

impl CountEncoder {
    fn put(&mut self, bits: &mut BitWriter, encoding: u8, value: f64) {
        if encoding == FLOAT {
            self.xor.write(bits, self.value, value);
            self.value = value;
            return;
        }
        let change = (value as i64).wrapping_sub(self.last);
        bits.put_signed(change.wrapping_sub(self.delta));
        (self.last, self.delta) = (value as i64, change);
    }

    fn get(&mut self, reader: &mut BitReader<'_>, encoding: u8) -> Result<(), CorruptChunk> {
        if encoding == FLOAT {
            self.value = self.xor.read(reader, self.value)?;
            return Ok(());
        }
        self.delta = self.delta.wrapping_add(reader.get_signed()?);
        self.last = self.last.wrapping_add(self.delta);
        Ok(())
    }
}

/// An open histogram chunk.
#[derive(Clone, Debug)]
pub(crate) struct HistogramChunk {
    encoding: u8,
    bits: BitWriter,
    layout: Layout,
    first_at: i64,
    last_at: i64,
    last: Arc<Histogram>,
    last_delta: i64,
    sum: XorState,
    /// Total count, zero bucket, positive buckets and negative buckets, in that order.
    fields: Vec<CountEncoder>,
}

fn is_integral(h: &Histogram) -> bool {
    let is_exact_int = |v: f64| (0.0..=EXACT_INT_MAX).contains(&v) && v.fract() == 0.0;
    let buckets = h.positive.iter().chain(&h.negative);
    is_exact_int(h.count)
        && is_exact_int(h.zero_count)
        && buckets.into_iter().all(|(_, count)| is_exact_int(*count))
}

fn union(layout: &[i32], buckets: &[(i32, f64)]) -> Vec<i32> {
    let mut indices: Vec<i32> = layout.iter().copied().chain(buckets.iter().map(|b| b.0)).collect();
    indices.sort_unstable();
    indices.dedup();
    indices
}

/// Returns the count for each of `indices`, or zero if the bucket is absent.
fn counts<'a>(indices: &'a [i32], buckets: &'a [(i32, f64)]) -> impl Iterator<Item = f64> + 'a {
    let mut next = buckets.iter().peekable();
    indices.iter().map(move |i| next.next_if(|b| b.0 == *i).map_or(0.0, |b| b.1))
}

impl HistogramChunk {
    /// Creates a chunk with its first sample.
    pub fn new(timestamp_ms: i64, first: Arc<Histogram>) -> HistogramChunk {
        let layout = Layout {
            schema: first.schema,
            zero_threshold: first.zero_threshold,
            bounds: first.bounds.clone(),
            positive: union(&[], &first.positive),
            negative: union(&[], &first.negative),
        };
        let encoding = if is_integral(&first) { INTEGER } else { FLOAT };
        HistogramChunk::with_layout(encoding, layout, timestamp_ms, first)
    }

    fn with_layout(
        encoding: u8,
        layout: Layout,
        timestamp_ms: i64,
        first: Arc<Histogram>,
    ) -> HistogramChunk {
        let flags = match first.hint {
            ResetHint::Unknown => 0,
            ResetHint::NoReset => 1,
            ResetHint::Reset => 2,
            ResetHint::Gauge => 3,
        };
        let mut bits = BitWriter::with_header(&[0, 1, flags << 6]);
        layout.put(&mut bits);
        bits.put_signed(timestamp_ms);
        let mut chunk = HistogramChunk {
            encoding,
            bits,
            layout,
            first_at: timestamp_ms,
            last_at: timestamp_ms,
            last: first.clone(),
            last_delta: 0,
            sum: XorState::NONE,
            fields: Vec::new(),
        };
        let values: Vec<f64> = chunk.layout.values(encoding, &first).collect();
        for (position, value) in values.into_iter().enumerate() {
            // The sum follows the two counts.
            if position == 2 {
                chunk.bits.put(first.sum.to_bits(), 64);
            }
            match (encoding, position) {
                (FLOAT, _) => chunk.bits.put(value.to_bits(), 64),
                (_, 0 | 1) => chunk.bits.put_unsigned(value as u64),
                _ => chunk.bits.put_signed(value as i64),
            }
            let field = CountEncoder { last: value as i64, delta: 0, value, xor: XorState::NONE };
            chunk.fields.push(field);
        }
        if chunk.fields.len() == 2 {
            chunk.bits.put(first.sum.to_bits(), 64);
        }
        chunk
    }

    /// Returns the number of samples.
    pub fn len(&self) -> usize {
        crate::chunk::count(&self.bits.bytes)
    }

    pub fn first_at(&self) -> i64 {
        self.first_at
    }

    pub fn last_at(&self) -> i64 {
        self.last_at
    }

    pub fn last(&self) -> &Arc<Histogram> {
        &self.last
    }

    pub fn encoding(&self) -> u8 {
        self.encoding
    }

    pub fn data(&self) -> &[u8] {
        &self.bits.bytes
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        self.bits.bytes.capacity()
            + self.fields.capacity() * size_of::<CountEncoder>()
            + self.last.weight() * size_of::<Sample>()
    }

    /// Makes the chunk immutable and returns it with its encoding.
    pub fn seal(self) -> (u8, SealedChunk) {
        let data = self.bits.bytes.into_boxed_slice();
        (self.encoding, SealedChunk { first: self.first_at, last: self.last_at, data })
    }

    /// Appends a later histogram. Returns `false` if it needs a new chunk.
    pub fn push(&mut self, timestamp_ms: i64, next: &Arc<Histogram>) -> Result<bool, CorruptChunk> {
        let is_gauge = |h: &Histogram| h.hint == ResetHint::Gauge;
        let fits = next.schema == self.layout.schema
            && next.zero_threshold == self.layout.zero_threshold
            && next.bounds == self.layout.bounds
            && is_gauge(next) == is_gauge(&self.last)
            && next.hint != ResetHint::Reset
            && (self.encoding == FLOAT || is_integral(next))
            && self.len() < SAMPLES_MAX
            && (self.len() < SAMPLES_MIN || self.bits.bytes.len() < TARGET_BYTES);
        if !fits || !is_gauge(next) && next.is_reset_since(&self.last) {
            return Ok(false);
        }
        let positive = union(&self.layout.positive, &next.positive);
        let negative = union(&self.layout.negative, &next.negative);
        let has_new_buckets = (positive.len(), negative.len())
            != (self.layout.positive.len(), self.layout.negative.len());
        if has_new_buckets {
            self.widen(positive, negative)?;
        }
        self.append(timestamp_ms, next);
        Ok(true)
    }

    /// Re-encodes the chunk with a wider bucket layout.
    fn widen(&mut self, positive: Vec<i32>, negative: Vec<i32>) -> Result<(), CorruptChunk> {
        let layout = Layout { positive, negative, ..self.layout.clone() };
        let mut widened = Vec::with_capacity(self.len());
        let flags = self.bits.bytes[2];
        for_each_histogram(self.encoding, self.data(), |sample| widened.push(sample))?;
        let mut widened = widened.into_iter();
        let Some(DecodedSample::Histogram(first)) = widened.next() else {
            return Err(CorruptChunk);
        };
        let mut chunk =
            HistogramChunk::with_layout(self.encoding, layout, first.timestamp_ms, first.value);
        chunk.bits.bytes[2] = flags;
        for sample in widened {
            let DecodedSample::Histogram(sample) = sample else { return Err(CorruptChunk) };
            chunk.append(sample.timestamp_ms, &sample.value);
        }
        chunk.last = self.last.clone();
        *self = chunk;
        Ok(())
    }

    fn append(&mut self, timestamp_ms: i64, next: &Arc<Histogram>) {
        let delta = timestamp_ms.wrapping_sub(self.last_at);
        self.bits.put_signed(delta.wrapping_sub(self.last_delta));
        for (position, value) in self.layout.values(self.encoding, next).enumerate() {
            self.fields[position].put(&mut self.bits, self.encoding, value);
            if position == 1 {
                self.sum.write(&mut self.bits, self.last.sum, next.sum);
            }
        }
        (self.last_at, self.last, self.last_delta) = (timestamp_ms, next.clone(), delta);
        let count = self.len() as u16 + 1;
        self.bits.bytes[..2].copy_from_slice(&count.to_be_bytes());
    }
}

impl Layout {
    fn put(&self, bits: &mut BitWriter) {
        put_zero_threshold(bits, self.zero_threshold);
        bits.put_signed(i64::from(self.schema));
        for indices in [&self.positive, &self.negative] {
            let buckets: Vec<(i32, f64)> = indices.iter().map(|i| (*i, 0.0)).collect();
            let spans = Histogram::spans(&buckets);
            bits.put_unsigned(spans.len() as u64);
            for span in spans {
                bits.put_unsigned(u64::from(span.length));
                bits.put_signed(i64::from(span.offset));
            }
        }
        if self.schema == CUSTOM_SCHEMA {
            bits.put_unsigned(self.bounds.len() as u64);
            self.bounds.iter().for_each(|bound| put_bound(bits, *bound));
        }
    }

    /// Reads a layout. Returns `None` for an unknown schema.
    fn get(reader: &mut BitReader<'_>) -> Result<Option<Layout>, CorruptChunk> {
        let zero_threshold = match reader.get(8)? {
            0 => 0.0,
            255 => f64::from_bits(reader.get(64)?),
            exponent => f64::exp2(exponent as f64 - 244.0),
        };
        if !zero_threshold.is_finite() || zero_threshold < 0.0 {
            return Err(CorruptChunk);
        }
        let schema = reader.get_signed()?;
        if !(i64::from(*SCHEMAS.start())..=SCHEMA_MAX).contains(&schema)
            && schema != i64::from(CUSTOM_SCHEMA)
        {
            return Ok(None);
        }
        let positive = read_indices(reader)?;
        let negative = read_indices(reader)?;
        let mut bounds = Vec::new();
        if schema == i64::from(CUSTOM_SCHEMA) {
            let count = reader.get_unsigned()?;
            if count > BUCKETS_MAX as u64 {
                return Err(CorruptChunk);
            }
            for _ in 0..count {
                bounds.push(match reader.get_unsigned()? {
                    0 => f64::from_bits(reader.get(64)?),
                    thousandths => (thousandths - 1) as f64 / 1_000.0,
                });
            }
        }
        Ok(Some(Layout { schema: schema as i32, zero_threshold, bounds, positive, negative }))
    }

    /// Returns a histogram's counts in storage order. In the integer encoding, each bucket is a
    /// delta from the previous bucket.
    fn values<'a>(&'a self, encoding: u8, h: &'a Histogram) -> impl Iterator<Item = f64> + 'a {
        let differences = move |counts: Vec<f64>| {
            let mut previous = 0.0;
            counts.into_iter().map(move |count| match encoding {
                FLOAT => count,
                _ => count - std::mem::replace(&mut previous, count),
            })
        };
        let positive = differences(counts(&self.positive, &h.positive).collect());
        let negative = differences(counts(&self.negative, &h.negative).collect());
        [h.count, h.zero_count].into_iter().chain(positive).chain(negative)
    }

    fn histogram(
        &self,
        encoding: u8,
        hint: ResetHint,
        sum: f64,
        fields: &[CountEncoder],
    ) -> Histogram {
        let value =
            |field: &CountEncoder| if encoding == FLOAT { field.value } else { field.last as f64 };
        let buckets = |indices: &[i32], fields: &[CountEncoder]| -> Vec<(i32, f64)> {
            let mut count = 0.0;
            let decoded = indices.iter().zip(fields).map(|(index, field)| {
                count = if encoding == FLOAT { field.value } else { count + field.last as f64 };
                (*index, count)
            });
            decoded.collect()
        };
        let (positive, negative) = fields[2..].split_at(self.positive.len());
        let histogram = Histogram {
            hint,
            schema: self.schema,
            zero_threshold: self.zero_threshold,
            zero_count: value(&fields[1]),
            count: value(&fields[0]),
            sum,
            positive: buckets(&self.positive, positive),
            negative: buckets(&self.negative, negative),
            bounds: self.bounds.clone(),
        };
        histogram.reduce_resolution(*SCHEMAS.end())
    }
}

fn put_zero_threshold(bits: &mut BitWriter, threshold: f64) {
    if threshold == 0.0 {
        return bits.put(0, 8);
    }
    // Powers of two from 2^-243 to 2^10 are stored as their exponent.
    let exponent = (threshold.to_bits() >> 52) as i64 - 1_023;
    if f64::exp2(exponent as f64) == threshold && (-243..=10).contains(&exponent) {
        return bits.put((exponent + 244) as u64, 8);
    }
    bits.put(255, 8);
    bits.put(threshold.to_bits(), 64);
}

fn put_bound(bits: &mut BitWriter, bound: f64) {
    let thousandths = (bound * 1_000.0).round();
    if (0.0..=33_554_430.0).contains(&thousandths) && thousandths / 1_000.0 == bound {
        return bits.put_unsigned(thousandths as u64 + 1);
    }
    bits.put(0, 1);
    bits.put(bound.to_bits(), 64);
}

fn read_indices(reader: &mut BitReader<'_>) -> Result<Vec<i32>, CorruptChunk> {
    let count = reader.get_unsigned()?;
    let mut spans = Vec::new();
    for _ in 0..count {
        let length = u32::try_from(reader.get_unsigned()?).map_err(|_| CorruptChunk)?;
        let offset = i32::try_from(reader.get_signed()?).map_err(|_| CorruptChunk)?;
        spans.push(BucketSpan { offset, length });
    }
    Histogram::indices(spans).map_err(|_| CorruptChunk)
}

pub(crate) enum DecodedSample {
    Histogram(HistogramSample),
    /// A staleness marker at this timestamp.
    Stale(i64),
}

/// Calls `visit` with each sample of an encoded chunk. Returns whether the schema is known.
pub(crate) fn for_each_histogram(
    encoding: u8,
    data: &[u8],
    mut visit: impl FnMut(DecodedSample),
) -> Result<bool, CorruptChunk> {
    let count = crate::chunk::count(data);
    if data.len() < HEADER_LEN {
        return Err(CorruptChunk);
    }
    if count == 0 {
        return Ok(true);
    }
    let flags = data[2] >> 6;
    let mut reader = BitReader::at_offset(data, HEADER_LEN);
    let Some(layout) = Layout::get(&mut reader)? else { return Ok(false) };
    let mut timestamp_ms = reader.get_signed()?;
    let mut fields =
        vec![CountEncoder::default(); 2 + layout.positive.len() + layout.negative.len()];
    let mut sum = 0.0;
    let mut window = XorState::default();
    let mut delta = 0i64;
    for number in 0..count {
        if number > 0 {
            delta = delta.wrapping_add(reader.get_signed()?);
            timestamp_ms = timestamp_ms.wrapping_add(delta);
        }
        for (position, field) in fields.iter_mut().enumerate() {
            match (number, encoding, position) {
                (1.., ..) => field.get(&mut reader, encoding)?,
                (0, FLOAT, _) => field.value = f64::from_bits(reader.get(64)?),
                (0, _, 0 | 1) => field.last = reader.get_unsigned()? as i64,
                _ => field.last = reader.get_signed()?,
            }
            if position == 1 {
                sum = match number {
                    0 => f64::from_bits(reader.get(64)?),
                    _ => window.read(&mut reader, sum)?,
                };
                // A staleness marker has no bucket data.
                if is_stale(sum) && number > 0 {
                    break;
                }
            }
        }
        if is_stale(sum) {
            visit(DecodedSample::Stale(timestamp_ms));
            continue;
        }
        let hint = match (flags, number) {
            (3, _) => ResetHint::Gauge,
            (_, 1..) => ResetHint::NoReset,
            (2, _) => ResetHint::Reset,
            _ => ResetHint::Unknown,
        };
        let value = Arc::new(layout.histogram(encoding, hint, sum, &fields));
        visit(DecodedSample::Histogram(HistogramSample { timestamp_ms, value }));
    }
    Ok(true)
}
