//! Decodes the series of a remote-write request. Their labels stay in the request's bytes, because
//! copying them would cost more than storing the samples.

use super::EXPANDED_BYTES_MAX;
use super::histogram::WireHistogram;
use super::wire::{WireExemplar, WireSample, WriteRequestV2};
use crate::api::request_limits::take_delimited;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::cell::Cell;
use std::ops::Range;
use synod_promql::{Labels, NAME};
use synod_tsdb::{Exemplar, RawLabel};

/// A series of a [`Batch`].
pub(super) struct DecodedSeries {
    /// Its part of [`Batch::labels`].
    pub labels: Range<usize>,
    /// Its part of [`Batch::samples`].
    pub samples: Range<usize>,
    pub histograms: Vec<WireHistogram>,
    pub exemplars: Vec<Exemplar>,
}

#[derive(Default)]
pub(super) struct Metadata<'a> {
    pub name: &'a str,
    pub kind: i32,
    pub help: &'a str,
    pub unit: &'a str,
}

/// The contents of a request of either version.
#[derive(Default)]
pub(super) struct Batch<'a> {
    pub series: Vec<DecodedSeries>,
    pub labels: Vec<RawLabel<'a>>,
    pub samples: Vec<WireSample>,
    pub metadata: Vec<Metadata<'a>>,
}

/// The error for a body that is not a `prometheus.WriteRequest`.
#[derive(Debug)]
pub(super) struct Malformed;

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "failed to decode the body as the protobuf message {}", super::VERSION1)
    }
}

impl From<prost::DecodeError> for Malformed {
    fn from(_: prost::DecodeError) -> Malformed {
        Malformed
    }
}

enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Other,
}

/// Takes the next field of a message, with its tag. prost's own messages cannot borrow.
#[inline(always)]
fn next_field<'a>(message: &mut &'a [u8]) -> Result<Option<(u32, Field<'a>)>, Malformed> {
    if message.is_empty() {
        return Ok(None);
    }

    let (tag, wire_type) = decode_key(message)?;
    let field = match wire_type {
        WireType::LengthDelimited => Field::Bytes(take_delimited(message).ok_or(Malformed)?),
        WireType::Varint => Field::Number(decode_varint(message)?),
        _ => {
            skip_field(wire_type, tag, message, DecodeContext::default()).map(|()| Field::Other)?
        }
    };
    Ok(Some((tag, field)))
}

fn decode_label(mut message: &[u8]) -> Result<RawLabel<'_>, Malformed> {
    let mut label = RawLabel::default();
    while let Some(field) = next_field(&mut message)? {
        match field {
            (1, Field::Bytes(name)) => label.0 = name,
            (2, Field::Bytes(value)) => label.1 = value,
            (1 | 2, _) => return Err(Malformed),
            _ => {}
        }
    }
    Ok(label)
}

fn decode_metadata(mut message: &[u8]) -> Result<Metadata<'_>, Malformed> {
    let text = |bytes| str::from_utf8(bytes).map_err(|_| Malformed);

    let mut metadata = Metadata::default();
    while let Some(field) = next_field(&mut message)? {
        match field {
            (1, Field::Number(kind)) => metadata.kind = kind as i32,
            (2, Field::Bytes(name)) => metadata.name = text(name)?,
            (4, Field::Bytes(help)) => metadata.help = text(help)?,
            (5, Field::Bytes(unit)) => metadata.unit = text(unit)?,
            (1 | 2 | 4 | 5, _) => return Err(Malformed),
            _ => {}
        }
    }
    Ok(metadata)
}

fn decode_exemplar(message: &[u8]) -> Result<Exemplar, Malformed> {
    let WireExemplar { labels, value, timestamp } = WireExemplar::decode(message)?;
    let labels = Labels::new(labels.iter().map(|label| (&*label.name, &*label.value)));
    Ok(Exemplar { labels, value, timestamp_ms: timestamp })
}

impl<'a> Batch<'a> {
    /// Decodes a `prometheus.WriteRequest`.
    pub fn from_v1(mut message: &'a [u8]) -> Result<Batch<'a>, Malformed> {
        let mut batch = Batch::default();
        while let Some(field) = next_field(&mut message)? {
            match field {
                (1, Field::Bytes(series)) => batch.add_v1(series)?,
                (3, Field::Bytes(metadata)) => batch.metadata.push(decode_metadata(metadata)?),
                (1 | 3, _) => return Err(Malformed),
                _ => {}
            }
        }
        Ok(batch)
    }

    fn add_v1(&mut self, mut message: &'a [u8]) -> Result<(), Malformed> {
        let start = self.end();
        let mut histograms = Vec::new();
        let mut exemplars = Vec::new();

        while let Some(field) = next_field(&mut message)? {
            match field {
                (1, Field::Bytes(label)) => self.labels.push(decode_label(label)?),
                (2, Field::Bytes(sample)) => self.samples.push(WireSample::decode(sample)?),
                (3, Field::Bytes(exemplar)) => exemplars.push(decode_exemplar(exemplar)?),
                (4, Field::Bytes(histogram)) => histograms.push(WireHistogram::decode(histogram)?),
                (1..=4, _) => return Err(Malformed),
                _ => {}
            }
        }

        self.finish_series(start, histograms, exemplars);
        Ok(())
    }

    /// Returns the numbers of labels and of samples.
    fn end(&self) -> (usize, usize) {
        (self.labels.len(), self.samples.len())
    }

    /// Adds the series whose labels and samples follow `start`.
    fn finish_series(
        &mut self,
        start: (usize, usize),
        histograms: Vec<WireHistogram>,
        exemplars: Vec<Exemplar>,
    ) {
        let labels = start.0..self.labels.len();
        let samples = start.1..self.samples.len();
        self.series.push(DecodedSeries { labels, samples, histograms, exemplars });
    }

    /// Resolves a 2.0 request, which refers to strings by their index in a symbol table.
    pub fn from_v2(message: &'a WriteRequestV2) -> Result<Batch<'a>, String> {
        let symbols = &message.symbols;
        if symbols.first().is_some_and(|first| !first.is_empty()) {
            return Err("symbols[0] is not empty".into());
        }

        let expanded = Cell::new(0);
        let symbol = |index: u32| {
            let found = symbols
                .get(index as usize)
                .ok_or_else(|| format!("symbol reference {index} is out of range"))?;
            expanded.set(expanded.get() + found.len() + size_of::<&str>());
            if expanded.get() > EXPANDED_BYTES_MAX {
                return Err(format!(
                    "the request's symbol references expand to more than {EXPANDED_BYTES_MAX} bytes"
                ));
            }
            Ok::<&str, String>(found.as_str())
        };
        let labels_of = |refs: &[u32]| {
            if !refs.len().is_multiple_of(2) {
                return Err("a series has an odd number of label references: each label needs a name and a value".to_owned());
            }
            let pair = |pair: &[u32]| Ok((symbol(pair[0])?, symbol(pair[1])?));
            refs.chunks_exact(2).map(pair).collect::<Result<Vec<(&str, &str)>, String>>()
        };

        let mut batch = Batch::default();
        for series in &message.timeseries {
            let start = batch.end();
            let pairs = labels_of(&series.labels_refs)?;
            batch
                .labels
                .extend(pairs.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
            batch.samples.extend_from_slice(&series.samples);

            if let Some(metadata) = &series.metadata {
                batch.metadata.push(Metadata {
                    name: pairs.iter().find(|(name, _)| *name == NAME).map_or("", |pair| pair.1),
                    kind: metadata.kind,
                    help: symbol(metadata.help_ref)?,
                    unit: symbol(metadata.unit_ref)?,
                });
            }

            let mut exemplars = Vec::with_capacity(series.exemplars.len());
            for exemplar in &series.exemplars {
                exemplars.push(Exemplar {
                    labels: Labels::new(labels_of(&exemplar.labels_refs)?),
                    value: exemplar.value,
                    timestamp_ms: exemplar.timestamp,
                });
            }
            batch.finish_series(start, series.histograms.clone(), exemplars);
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::super::wire::{Label, MetadataV1, TimeSeries, WriteRequest};
    use super::*;

    fn request() -> Vec<u8> {
        let label = |name: &str, value: &str| Label { name: name.into(), value: value.into() };
        let series = |name: &str, values: &[f64]| TimeSeries {
            labels: vec![label(NAME, name), label("zone", "süd")],
            samples: values
                .iter()
                .map(|value| WireSample { value: *value, timestamp: 7 })
                .collect(),
            ..TimeSeries::default()
        };
        let metadata =
            MetadataV1 { kind: 2, name: "a".into(), help: "A.".into(), unit: "s".into() };

        let timeseries = vec![series("a", &[1.0, 2.0]), series("b", &[3.0])];
        WriteRequest { timeseries, metadata: vec![metadata] }.encode_to_vec()
    }

    #[test]
    fn each_series_has_its_own_labels_and_samples() {
        // Newer senders may add fields.
        let body = [request(), vec![0x78, 1, 0x7d, 0, 0, 0, 0]].concat();
        let batch = Batch::from_v1(&body).unwrap();

        let last = &batch.series[1];
        let expected = [(NAME, "b"), ("zone", "süd")].map(|(n, v)| (n.as_bytes(), v.as_bytes()));
        assert_eq!(batch.labels[last.labels.clone()], expected);
        assert_eq!((batch.series[0].samples.clone(), last.samples.clone()), (0..2, 2..3));
        assert_eq!(batch.samples[2].value, 3.0);

        let Metadata { name, kind, help, unit } = batch.metadata[0];
        assert_eq!((name, kind, help, unit), ("a", 2, "A.", "s"));
    }

    #[test]
    fn whatever_prost_decodes_is_decoded_alike() {
        let body = request();
        let cut = (0..body.len()).map(|length| body[..length].to_vec());
        let changed = (0..body.len() * 7).map(|bit| {
            let mut changed = body.clone();
            changed[bit / 7] ^= 1 << (bit % 7);
            changed
        });

        for body in cut.chain(changed) {
            let ours = Batch::from_v1(&body).map(|batch| batch.end());
            match WriteRequest::decode(&*body) {
                Ok(WriteRequest { timeseries, .. }) => {
                    let labels = timeseries.iter().map(|series| series.labels.len()).sum();
                    let samples = timeseries.iter().map(|series| series.samples.len()).sum();
                    assert_eq!(ours.unwrap(), (labels, samples), "{body:?}");
                }
                // A label's text is checked when its series is created.
                Err(error) => {
                    assert!(ours.is_err() || error.to_string().contains("UTF-8"), "{body:?}")
                }
            }
        }
    }
}
