//! Encoding of remote-write 1.0 and 2.0 requests.

use crate::ingest::histogram::WireHistogram;
use crate::ingest::wire::{
    ExemplarV2, Label, METRIC_TYPES, MetadataV1, MetadataV2, TimeSeries, TimeSeriesV2,
    WireExemplar, WireSample, WriteRequest, WriteRequestV2,
};
use crate::scrape::exposition::MetricMetadata;
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use synod_promql::{Labels, NAME};
use synod_tsdb::Exemplar;

/// The samples, histograms and exemplars of one series in a request.
#[derive(Default)]
pub(super) struct SeriesData {
    pub samples: Vec<WireSample>,
    pub histograms: Vec<WireHistogram>,
    pub exemplars: Vec<Exemplar>,
}

/// A request, independent of the protocol version.
pub(super) struct Request {
    pub series: Vec<(Labels, SeriesData)>,
    /// Metric metadata for version 1.0. Version 2.0 attaches it to each series instead.
    pub metadata: Vec<MetadataV1>,
}

impl Request {
    /// Returns the number of float and histogram samples.
    pub fn samples(&self) -> u64 {
        let count = |(_, c): &(Labels, SeriesData)| (c.samples.len() + c.histograms.len()) as u64;
        self.series.iter().map(count).sum()
    }

    /// Encodes and compresses the request body.
    pub fn body(&self, version2: bool, metadata: &MetadataMap) -> Bytes {
        compress(&if version2 {
            encode_v2(&self.series, metadata).encode_to_vec()
        } else {
            self.encode_v1().encode_to_vec()
        })
    }

    fn encode_v1(&self) -> WriteRequest {
        let label = |(n, v): (&str, &str)| Label { name: n.to_owned(), value: v.to_owned() };
        let exemplar = |e: &Exemplar| WireExemplar {
            labels: e.labels.iter().map(label).collect(),
            value: e.value,
            timestamp: e.timestamp_ms,
        };
        let series = |(labels, content): &(Labels, SeriesData)| TimeSeries {
            labels: labels.iter().map(label).collect(),
            samples: content.samples.clone(),
            exemplars: content.exemplars.iter().map(exemplar).collect(),
            histograms: content.histograms.clone(),
        };
        let timeseries = self.series.iter().map(series).collect();
        WriteRequest { timeseries, metadata: self.metadata.clone() }
    }
}

/// Builds a compressed remote-write 1.0 body from series and their `(timestamp_ms, value)` samples.
pub fn encode_write_request(series: impl IntoIterator<Item = (Labels, Vec<(i64, f64)>)>) -> Bytes {
    let sample = |(timestamp, value)| WireSample { value, timestamp };
    let to_wire = |(labels, samples): (Labels, Vec<(i64, f64)>)| {
        let samples = samples.into_iter().map(sample).collect();
        (labels, SeriesData { samples, ..SeriesData::default() })
    };
    let request =
        Request { series: series.into_iter().map(to_wire).collect(), metadata: Vec::new() };
    request.body(false, &MetadataMap::new())
}

fn compress(body: &[u8]) -> Bytes {
    // Bodies are far below Snappy's size limit.
    snap::raw::Encoder::new().compress_vec(body).unwrap_or_default().into()
}

pub(crate) type MetadataMap = BTreeMap<String, MetricMetadata>;

/// Looks up the metadata of a series, falling back to the family name for suffixes such as
/// `_bucket` and `_total`.
pub(crate) fn find_metadata<'a>(
    metadata: &'a MetadataMap,
    series: &str,
) -> Option<(&'a str, &'a MetricMetadata)> {
    let suffixes = ["_bucket", "_sum", "_count", "_total"];
    let family = suffixes.into_iter().find_map(|part| series.strip_suffix(part));
    let lookup = |name: &str| metadata.get_key_value(name).map(|(name, m)| (&**name, m));
    lookup(series).or_else(|| lookup(family?))
}

/// Returns the wire enum value of the metric type.
pub(super) fn wire_type(meta: &MetricMetadata) -> i32 {
    METRIC_TYPES.iter().position(|kind| *kind == meta.kind).unwrap_or(0) as i32
}

/// Builds a 2.0 request. One `TimeSeries` may not hold both floats and histograms, so mixed series
/// are split.
fn encode_v2(batch: &[(Labels, SeriesData)], all_metadata: &MetadataMap) -> WriteRequestV2 {
    let mut symbol_refs: HashMap<String, u32> = HashMap::from([(String::new(), 0)]);
    let mut symbols = vec![String::new()];
    let mut intern = |text: &str| {
        if let Some(number) = symbol_refs.get(text) {
            return *number;
        }
        let number = symbols.len() as u32;
        symbols.push(text.to_owned());
        symbol_refs.insert(text.to_owned(), number);
        number
    };
    let refs = |labels: &Labels, intern: &mut dyn FnMut(&str) -> u32| {
        labels.iter().flat_map(|(name, value)| [intern(name), intern(value)]).collect::<Vec<u32>>()
    };
    let mut timeseries = Vec::with_capacity(batch.len());
    for (labels, SeriesData { samples, histograms, exemplars }) in batch {
        let exemplar = |e: &Exemplar| ExemplarV2 {
            labels_refs: refs(&e.labels, &mut intern),
            value: e.value,
            timestamp: e.timestamp_ms,
        };
        let exemplars: Vec<ExemplarV2> = exemplars.iter().map(exemplar).collect();
        let metadata = find_metadata(all_metadata, labels.get(NAME)).map(|(_, meta)| MetadataV2 {
            kind: wire_type(meta),
            help_ref: intern(&meta.help),
            unit_ref: intern(&meta.unit),
        });
        let part = TimeSeriesV2 {
            labels_refs: refs(labels, &mut intern),
            samples: samples.clone(),
            histograms: histograms.clone(),
            exemplars,
            metadata,
        };
        if part.samples.is_empty() || part.histograms.is_empty() {
            timeseries.push(part);
        } else {
            let histograms =
                TimeSeriesV2 { samples: Vec::new(), exemplars: Vec::new(), ..part.clone() };
            timeseries.push(TimeSeriesV2 { histograms: Vec::new(), ..part });
            timeseries.push(histograms);
        }
    }
    WriteRequestV2 { symbols, timeseries }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_and_histograms_are_sent_as_separate_entries() {
        let content = SeriesData {
            samples: vec![WireSample { value: 1.0, timestamp: 5 }],
            histograms: vec![WireHistogram { timestamp: 6, ..WireHistogram::default() }],
            exemplars: vec![Exemplar { labels: Labels::default(), value: 2.0, timestamp_ms: 5 }],
        };
        let batch = [(Labels::new([(NAME, "a")]), content)];
        let WriteRequestV2 { timeseries, .. } = encode_v2(&batch, &MetadataMap::new());
        let parts =
            timeseries.iter().map(|t| (t.samples.len(), t.histograms.len(), t.exemplars.len()));
        assert_eq!(parts.collect::<Vec<_>>(), [(1, 0, 1), (0, 1, 0)]);
        assert_eq!(timeseries[0].labels_refs, timeseries[1].labels_refs);
    }
}
