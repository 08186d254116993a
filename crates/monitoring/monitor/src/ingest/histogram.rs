//! Wire format of native histograms in remote-write and remote-read.

use prost::Message;
use std::sync::Arc;
use synod_promql::{BucketSpan, Histogram, HistogramSample, InvalidHistogram, ResetHint};

/// `prometheus.Histogram` and its remote-write 2.0 equivalent. Either the integer fields (with
/// delta-encoded buckets) or the float fields are set.
#[derive(Clone, Message)]
pub struct WireHistogram {
    /// Observation count of an integer histogram.
    #[prost(uint64, optional, tag = "1")]
    pub count_int: Option<u64>,
    /// Observation count of a float histogram.
    #[prost(double, optional, tag = "2")]
    pub count_float: Option<f64>,
    /// Sum of the observations.
    #[prost(double, tag = "3")]
    pub sum: f64,
    /// Bucket resolution.
    #[prost(sint32, tag = "4")]
    pub schema: i32,
    /// Upper bound of the zero bucket.
    #[prost(double, tag = "5")]
    pub zero_threshold: f64,
    /// Zero bucket count of an integer histogram.
    #[prost(uint64, optional, tag = "6")]
    pub zero_count_int: Option<u64>,
    /// Zero bucket count of a float histogram.
    #[prost(double, optional, tag = "7")]
    pub zero_count_float: Option<f64>,
    /// Layout of the negative buckets.
    #[prost(message, repeated, tag = "8")]
    pub negative_spans: Vec<WireSpan>,
    /// Negative bucket counts, each as a delta from the previous bucket.
    #[prost(sint64, repeated, tag = "9")]
    pub negative_deltas: Vec<i64>,
    /// Absolute negative bucket counts.
    #[prost(double, repeated, tag = "10")]
    pub negative_counts: Vec<f64>,
    /// Layout of the positive buckets.
    #[prost(message, repeated, tag = "11")]
    pub positive_spans: Vec<WireSpan>,
    /// Positive bucket counts, each as a delta from the previous bucket.
    #[prost(sint64, repeated, tag = "12")]
    pub positive_deltas: Vec<i64>,
    /// Absolute positive bucket counts.
    #[prost(double, repeated, tag = "13")]
    pub positive_counts: Vec<f64>,
    /// Counter reset hint: 0 unknown, 1 reset, 2 no reset, 3 gauge.
    #[prost(int32, tag = "14")]
    pub reset_hint: i32,
    /// Timestamp in milliseconds.
    #[prost(int64, tag = "15")]
    pub timestamp: i64,
    /// Bounds of custom buckets.
    #[prost(double, repeated, tag = "16")]
    pub custom_values: Vec<f64>,
}

/// `prometheus.BucketSpan`.
#[derive(Clone, Message)]
pub struct WireSpan {
    /// Number of buckets skipped before the span.
    #[prost(sint32, tag = "1")]
    pub offset: i32,
    /// Number of buckets in the span.
    #[prost(uint32, tag = "2")]
    pub length: u32,
}

/// Expands spans into pairs of bucket index and count.
fn expand_spans(
    spans: &[WireSpan],
    deltas: &[i64],
    counts: &[f64],
) -> Result<Vec<(i32, f64)>, InvalidHistogram> {
    let spans = spans.iter().map(|s| BucketSpan { offset: s.offset, length: s.length });
    let indices = Histogram::indices(spans)?;
    let counts: Vec<f64> = if counts.is_empty() {
        let mut sum = 0i64;
        let running_sums = deltas.iter().map(|delta| {
            sum = sum.wrapping_add(*delta);
            sum as f64
        });
        running_sums.collect()
    } else {
        counts.to_vec()
    };
    if indices.len() != counts.len() {
        let described = indices.len();
        let sent = counts.len();
        return Err(InvalidHistogram(format!(
            "the histogram's spans describe {described} buckets, but {sent} bucket counts were sent"
        )));
    }
    Ok(indices.into_iter().zip(counts).collect())
}

/// Decodes and validates a received histogram.
pub(crate) fn decode_histogram(w: &WireHistogram) -> Result<Histogram, InvalidHistogram> {
    let number = |integer: Option<u64>, float: Option<f64>| {
        float.or(integer.map(|count| count as f64)).unwrap_or(0.0)
    };
    let histogram = Histogram {
        hint: match w.reset_hint {
            1 => ResetHint::Reset,
            2 => ResetHint::NoReset,
            3 => ResetHint::Gauge,
            _ => ResetHint::Unknown,
        },
        schema: w.schema,
        zero_threshold: w.zero_threshold,
        zero_count: number(w.zero_count_int, w.zero_count_float),
        count: number(w.count_int, w.count_float),
        sum: w.sum,
        positive: expand_spans(&w.positive_spans, &w.positive_deltas, &w.positive_counts)?,
        negative: expand_spans(&w.negative_spans, &w.negative_deltas, &w.negative_counts)?,
        bounds: w.custom_values.clone(),
    };
    if !histogram.is_stale() {
        histogram.check()?;
    }
    Ok(histogram)
}

/// Encodes a histogram for sending.
pub(crate) fn encode_histogram(sample: &HistogramSample) -> WireHistogram {
    let h: &Arc<Histogram> = &sample.value;
    let spans = |buckets: &[(i32, f64)]| {
        let spans = Histogram::spans(buckets).into_iter();
        spans.map(|s| WireSpan { offset: s.offset, length: s.length }).collect()
    };
    let counts = |buckets: &[(i32, f64)]| buckets.iter().map(|b| b.1).collect::<Vec<f64>>();
    let is_integer = |v: f64| (0.0..=(1u64 << 53) as f64).contains(&v) && v.fract() == 0.0;
    let bucket_counts = h.positive.iter().chain(&h.negative).map(|b| b.1);
    let is_whole = bucket_counts.chain([h.count, h.zero_count]).all(is_integer);
    let mut wire = WireHistogram {
        sum: h.sum,
        schema: h.schema,
        zero_threshold: h.zero_threshold,
        negative_spans: spans(&h.negative),
        positive_spans: spans(&h.positive),
        reset_hint: match h.hint {
            ResetHint::Unknown => 0,
            ResetHint::Reset => 1,
            ResetHint::NoReset => 2,
            ResetHint::Gauge => 3,
        },
        timestamp: sample.timestamp_ms,
        custom_values: h.bounds.clone(),
        ..WireHistogram::default()
    };
    if is_whole {
        let deltas = |buckets: &[(i32, f64)]| {
            let mut previous = 0;
            let to_delta =
                |b: &(i32, f64)| b.1 as i64 - std::mem::replace(&mut previous, b.1 as i64);
            buckets.iter().map(to_delta).collect()
        };
        (wire.count_int, wire.zero_count_int) = (Some(h.count as u64), Some(h.zero_count as u64));
        (wire.positive_deltas, wire.negative_deltas) = (deltas(&h.positive), deltas(&h.negative));
    } else {
        (wire.count_float, wire.zero_count_float) = (Some(h.count), Some(h.zero_count));
        (wire.positive_counts, wire.negative_counts) = (counts(&h.positive), counts(&h.negative));
    }
    wire
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::read_histogram;

    #[test]
    fn histograms_round_trip_through_remote_write() {
        for text in [
            "{{schema:3 count:14 sum:-5 z_bucket:2 z_bucket_w:0.01 buckets:[1 0 9] offset:-4 \
             n_buckets:[2] counter_reset_hint:not_reset}}",
            "{{schema:0 count:1.5 sum:1 z_bucket:0.5 buckets:[0.25 0.75] n_offset:3}}",
            "{{schema:-53 count:3 sum:2 buckets:[1 1 1] custom_values:[0.5 7]}}",
            "{{schema:2 count:-3 sum:2 buckets:[-1 -2] counter_reset_hint:gauge}}",
        ] {
            let value = Arc::new(read_histogram(text).expect(text).0);
            let sample = HistogramSample { timestamp_ms: 7, value };
            let bytes = encode_histogram(&sample).encode_to_vec();
            let retry = WireHistogram::decode(&*bytes).unwrap();
            assert_eq!(
                (retry.timestamp, decode_histogram(&retry)),
                (7, Ok(sample.value.as_ref().clone()))
            );
        }
        let invalid = WireHistogram {
            positive_spans: vec![WireSpan { offset: 0, length: 3 }],
            positive_deltas: vec![1],
            count_int: Some(1),
            ..WireHistogram::default()
        };
        assert!(
            decode_histogram(&invalid)
                .expect_err("too few")
                .0
                .contains("3 buckets, but 1 bucket counts were sent")
        );
        let huge_span = WireSpan { offset: 0, length: u32::MAX };
        let invalid = WireHistogram { positive_spans: vec![huge_span], ..invalid };
        assert!(decode_histogram(&invalid).expect_err("too many").0.contains("10000"));
    }
}
