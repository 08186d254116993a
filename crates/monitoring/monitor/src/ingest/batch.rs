//! Decodes the series of a remote-write request. Their labels stay in the request's bytes, because
//! copying them would cost more than storing the samples.

use super::histogram::WireHistogram;
use super::wire::{WireExemplar, WireSample, WriteRequestV2};
use super::{EXPANDED_BYTES_MAX, HttpError, VERSION1};
use crate::api::request_limits::{count_items, take_delimited};
use http::StatusCode;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::cell::Cell;
use std::ops::Range;
use synod_promql::{Labels, NAME};
use synod_tsdb::{Exemplar, RawLabel};

/// The items that may be decoded before they are charged.
const UNCHARGED_ITEMS_MAX: usize = 1_024;

/// What the memory of a decoded request depends on.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    /// Strings and nested messages.
    pub items: usize,
    /// The bytes of the fields that hold packed numbers.
    pub packed: usize,
    /// The bytes to which references to symbols may expand.
    pub expanded: usize,
}

/// Admits a request of some size, or refuses it.
pub(super) type Charge<'a> = &'a mut dyn FnMut(Size) -> Result<(), HttpError>;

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

#[cold]
fn malformed() -> HttpError {
    (
        StatusCode::BAD_REQUEST,
        format!("failed to decode the body as the protobuf message {VERSION1}"),
    )
}

enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Other,
}

/// Takes the next field of a message, with its tag. prost's own messages cannot borrow.
#[inline(always)]
fn take_field<'a>(message: &mut &'a [u8]) -> Option<(u32, Field<'a>)> {
    let (tag, wire_type) = decode_key(message).ok()?;
    let field = match wire_type {
        WireType::LengthDelimited => Field::Bytes(take_delimited(message)?),
        WireType::Varint => Field::Number(decode_varint(message).ok()?),
        _ => {
            skip_field(wire_type, tag, message, DecodeContext::default()).ok()?;
            Field::Other
        }
    };
    Some((tag, field))
}

/// Decodes a `prometheus.WriteRequest`, and measures it in the same pass.
struct Decoder<'a, 'c> {
    batch: Batch<'a>,
    size: Size,
    charged_items: usize,
    charge: Charge<'c>,
}

impl<'a> Decoder<'a, '_> {
    fn charge(&mut self) -> Result<(), HttpError> {
        self.charged_items = self.size.items;
        (self.charge)(self.size)
    }

    #[inline(always)]
    fn next_field(&mut self, message: &mut &'a [u8]) -> Result<(u32, Field<'a>), HttpError> {
        let field = take_field(message).ok_or_else(malformed)?;
        self.size.items += usize::from(matches!(field.1, Field::Bytes(_)));
        if self.size.items > self.charged_items + UNCHARGED_ITEMS_MAX {
            self.charge()?;
        }
        Ok(field)
    }

    /// Has prost decode a message whose parts it allocates.
    fn owned<M: Message + Default>(&mut self, message: &[u8]) -> Result<M, HttpError> {
        self.size.items += count_items(message);
        self.charge()?;
        M::decode(message).map_err(|_| malformed())
    }

    fn request(&mut self, mut message: &'a [u8]) -> Result<(), HttpError> {
        while !message.is_empty() {
            match self.next_field(&mut message)? {
                (1, Field::Bytes(series)) => self.series(series)?,
                (3, Field::Bytes(metadata)) => self.metadata(metadata)?,
                (1 | 3, _) => return Err(malformed()),
                _ => {}
            }
        }
        self.charge()
    }

    fn series(&mut self, mut message: &'a [u8]) -> Result<(), HttpError> {
        let start = self.batch.end();
        let mut histograms = Vec::new();
        let mut exemplars = Vec::new();

        while !message.is_empty() {
            match self.next_field(&mut message)? {
                (1, Field::Bytes(label)) => self.label(label)?,
                (2, Field::Bytes(sample)) => {
                    self.batch.samples.push(WireSample::decode(sample).map_err(|_| malformed())?);
                }
                (3, Field::Bytes(exemplar)) => {
                    let WireExemplar { labels, value, timestamp } = self.owned(exemplar)?;
                    let labels = Labels::new(labels.iter().map(|it| (&*it.name, &*it.value)));
                    exemplars.push(Exemplar { labels, value, timestamp_ms: timestamp });
                }
                (4, Field::Bytes(histogram)) => {
                    self.size.packed += histogram.len();
                    histograms.push(self.owned(histogram)?);
                }
                (1..=4, _) => return Err(malformed()),
                _ => {}
            }
        }

        self.batch.finish_series(start, histograms, exemplars);
        Ok(())
    }

    #[inline(always)]
    fn label(&mut self, mut message: &'a [u8]) -> Result<(), HttpError> {
        let mut label = RawLabel::default();
        while !message.is_empty() {
            match self.next_field(&mut message)? {
                (1, Field::Bytes(name)) => label.0 = name,
                (2, Field::Bytes(value)) => label.1 = value,
                (1 | 2, _) => return Err(malformed()),
                _ => {}
            }
        }

        self.batch.labels.push(label);
        Ok(())
    }

    fn metadata(&mut self, mut message: &'a [u8]) -> Result<(), HttpError> {
        let text = |bytes| str::from_utf8(bytes).map_err(|_| malformed());

        let mut metadata = Metadata::default();
        while !message.is_empty() {
            match self.next_field(&mut message)? {
                (1, Field::Number(kind)) => metadata.kind = kind as i32,
                (2, Field::Bytes(name)) => metadata.name = text(name)?,
                (4, Field::Bytes(help)) => metadata.help = text(help)?,
                (5, Field::Bytes(unit)) => metadata.unit = text(unit)?,
                (1 | 2 | 4 | 5, _) => return Err(malformed()),
                _ => {}
            }
        }

        self.batch.metadata.push(metadata);
        Ok(())
    }
}

impl<'a> Batch<'a> {
    /// Decodes a 1.0 request. It calls `charge` as it goes, and last with the whole size.
    pub fn from_v1(message: &'a [u8], charge: Charge<'_>) -> Result<Batch<'a>, HttpError> {
        let mut decoder =
            Decoder { batch: Batch::default(), size: Size::default(), charged_items: 0, charge };
        decoder.request(message)?;
        Ok(decoder.batch)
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
        let batch = Batch::from_v1(&body, &mut |_| Ok(())).unwrap();

        let last = &batch.series[1];
        let expected = [(NAME, "b"), ("zone", "süd")].map(|(n, v)| (n.as_bytes(), v.as_bytes()));
        assert_eq!(batch.labels[last.labels.clone()], expected);
        assert_eq!((batch.series[0].samples.clone(), last.samples.clone()), (0..2, 2..3));
        assert_eq!(batch.samples[2].value, 3.0);

        let Metadata { name, kind, help, unit } = batch.metadata[0];
        assert_eq!((name, kind, help, unit), ("a", 2, "A.", "s"));
    }

    #[test]
    fn decoding_stops_soon_after_the_limit() {
        let empty_series = [0x0a_u8, 0].repeat(100_000);
        let mut seen = 0;
        let mut charge = |size: Size| {
            seen = size.items;
            if seen > 5_000 { Err((StatusCode::PAYLOAD_TOO_LARGE, String::new())) } else { Ok(()) }
        };

        assert!(Batch::from_v1(&empty_series[..10_000], &mut charge).is_ok());
        assert!(Batch::from_v1(&empty_series[..10_002], &mut charge).is_err());
        assert!(Batch::from_v1(&empty_series, &mut charge).is_err());
        assert!(seen <= 5_001 + UNCHARGED_ITEMS_MAX, "{seen}");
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
            let ours = Batch::from_v1(&body, &mut |_| Ok(())).map(|batch| batch.end());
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
