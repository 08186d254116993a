//! Converts OTLP exponential histograms to native histograms. The scale is the schema, and OTLP's
//! bucket indices are lower by one.

use super::otlp_wire::{KeyValue, PointExemplar};
use prost::Message;
use synod_promql::{BUCKETS_MAX, Histogram, InvalidHistogram, ResetHint, SCHEMAS};

/// Default zero bucket threshold for points that specify none.
const ZERO_THRESHOLD: f64 = 1e-128;

#[derive(Message)]
pub(crate) struct ExponentialHistogram {
    #[prost(message, repeated, tag = "1")]
    pub data_points: Vec<ExponentialPoint>,
    #[prost(int32, tag = "2")]
    pub temporality: i32,
}

/// `ExponentialHistogramDataPoint`.
#[derive(Message)]
pub(crate) struct ExponentialPoint {
    #[prost(message, repeated, tag = "1")]
    pub attributes: Vec<KeyValue>,
    #[prost(fixed64, tag = "3")]
    pub time_unix_nano: u64,
    #[prost(fixed64, tag = "4")]
    pub count: u64,
    #[prost(double, optional, tag = "5")]
    pub sum: Option<f64>,
    #[prost(sint32, tag = "6")]
    pub scale: i32,
    #[prost(fixed64, tag = "7")]
    pub zero_count: u64,
    #[prost(message, optional, tag = "8")]
    pub positive: Option<ExponentialBuckets>,
    #[prost(message, optional, tag = "9")]
    pub negative: Option<ExponentialBuckets>,
    #[prost(uint32, tag = "10")]
    pub flags: u32,
    #[prost(message, repeated, tag = "11")]
    pub exemplars: Vec<PointExemplar>,
    #[prost(double, tag = "14")]
    pub zero_threshold: f64,
}

/// `Buckets`: consecutive counts starting at index `offset`.
#[derive(Message)]
pub(crate) struct ExponentialBuckets {
    #[prost(sint32, tag = "1")]
    pub offset: i32,
    #[prost(uint64, repeated, tag = "2")]
    pub bucket_counts: Vec<u64>,
}

/// Converts a point to a native histogram, reducing its resolution if it exceeds the highest
/// schema.
pub(crate) fn to_native(point: &ExponentialPoint) -> Result<Histogram, InvalidHistogram> {
    if point.scale < *SCHEMAS.start() || point.scale > 52 {
        return Err(InvalidHistogram(format!("unsupported scale {}", point.scale)));
    }
    let buckets = |side: &Option<ExponentialBuckets>| {
        let Some(side) = side else { return Ok(Vec::new()) };
        if side.bucket_counts.len() > BUCKETS_MAX {
            let count = side.bucket_counts.len();
            return Err(InvalidHistogram(format!(
                "the exponential histogram has {count} buckets; the limit is {BUCKETS_MAX}"
            )));
        }
        let first = side.offset.checked_add(1);
        let is_in_range =
            |first: &i32| first.checked_add(side.bucket_counts.len() as i32).is_some();
        let Some(first) = first.filter(is_in_range) else {
            return Err(InvalidHistogram("bucket index overflow".into()));
        };
        let populated = (first..).zip(&side.bucket_counts).filter(|(_, count)| **count > 0);
        Ok(populated.map(|(index, count)| (index, *count as f64)).collect())
    };
    let histogram = Histogram {
        hint: ResetHint::Unknown,
        schema: point.scale,
        zero_threshold: match point.zero_threshold {
            0.0 => ZERO_THRESHOLD,
            threshold => threshold,
        },
        zero_count: point.zero_count as f64,
        count: point.count as f64,
        sum: point.sum.unwrap_or(0.0),
        positive: buckets(&point.positive)?,
        negative: buckets(&point.negative)?,
        bounds: Vec::new(),
    };
    let histogram = histogram.reduce_resolution(*SCHEMAS.end());
    histogram.check()?;
    Ok(histogram)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_indexes_are_shifted_and_downscaled() {
        let mut point = ExponentialPoint {
            count: 10,
            sum: Some(3.5),
            scale: 1,
            zero_count: 1,
            positive: Some(ExponentialBuckets { offset: -1, bucket_counts: vec![2, 0, 3] }),
            negative: Some(ExponentialBuckets { offset: 4, bucket_counts: vec![4] }),
            ..ExponentialPoint::default()
        };
        let h = to_native(&point).unwrap();
        assert_eq!((h.schema, h.zero_threshold, h.count), (1, 1e-128, 10.0));
        assert_eq!((h.positive, h.negative), (vec![(0, 2.0), (2, 3.0)], vec![(5, 4.0)]));
        point.scale = 10;
        let h = to_native(&point).unwrap();
        // Downscaling merges four source buckets into one.
        assert_eq!((h.schema, h.positive), (8, vec![(0, 2.0), (1, 3.0)]));
        point.scale = -5;
        assert!(to_native(&point).expect_err("too coarse").0.contains("-5"));
        point.scale = 0;
        point.positive = Some(ExponentialBuckets { offset: i32::MAX, bucket_counts: vec![9] });
        assert!(to_native(&point).expect_err("no such bucket").0.contains("overflow"));
    }
}
