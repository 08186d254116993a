//! Writes blocks as a Parquet file.

use super::{FOOTER_KEY, Footer, SCHEMA, ZSTD_LEVEL, extracts, grams};
use bytes::Bytes;
use parquet::basic::{Compression, Encoding, ZstdLevel};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int32Type, Int64Type};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use std::io;
use std::sync::Arc;
use synod_events::{Block, Kind, Row};
use synod_logql::Entry;

/// A row group is what a query skips or decodes as a whole.
const GROUP_ROWS_MAX: usize = 16 << 10;
const GROUP_BYTES_MAX: usize = 2 << 20;
/// A group of this size ends with its stream, so that a query for another stream can skip it.
const GROUP_BYTES_MIN: usize = 256 << 10;
const TRACE_ID_FALSE_POSITIVES: f64 = 0.005;

fn properties(footer: &Footer) -> Result<WriterProperties> {
    let footer = serde_json::to_string(footer).map_err(|e| ParquetError::External(e.into()))?;
    let mut builder = WriterProperties::builder()
        .set_key_value_metadata(Some(vec![KeyValue::new(FOOTER_KEY.into(), footer)]))
        .set_compression(Compression::ZSTD(ZstdLevel::try_new(ZSTD_LEVEL)?))
        .set_data_page_size_limit(2 * GROUP_BYTES_MAX)
        .set_offset_index_disabled(true)
        .set_dictionary_enabled(false)
        .set_statistics_enabled(EnabledStatistics::None)
        .set_column_statistics_enabled("time".into(), EnabledStatistics::Chunk)
        .set_column_dictionary_enabled("labels".into(), true)
        .set_column_compression("extracts".into(), Compression::UNCOMPRESSED)
        .set_column_bloom_filter_enabled("trace_id".into(), true)
        .set_column_bloom_filter_fpp("trace_id".into(), TRACE_ID_FALSE_POSITIVES)
        .set_column_bloom_filter_max_ndv("trace_id".into(), GROUP_ROWS_MAX as u64);

    for column in ["time", "weight", "position", "sequence", "arrival"] {
        builder = builder.set_column_encoding(column.into(), Encoding::DELTA_BINARY_PACKED);
    }
    Ok(builder.build())
}

/// An optional column of bytes.
#[derive(Default)]
struct Blobs {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// 1 for a row with a value, and 0 for a null.
    levels: Vec<i16>,
}

impl Blobs {
    fn push(&mut self, value: Option<&[u8]>) {
        self.levels.push(value.is_some().into());
        if let Some(value) = value {
            self.bytes.extend_from_slice(value);
            self.ends.push(self.bytes.len());
        }
    }

    /// Stores an empty text as a null.
    fn push_text(&mut self, text: &str) {
        self.push(Some(text.as_bytes()).filter(|bytes| !bytes.is_empty()));
    }

    fn write(self, group: &mut SerializedRowGroupWriter<'_, Vec<u8>>) -> Result<()> {
        let bytes = Bytes::from(self.bytes);
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let values = starts.zip(&self.ends).map(|(start, end)| bytes.slice(start..*end).into());
        write_column::<ByteArrayType>(group, &Vec::from_iter(values), Some(&self.levels))
    }
}

fn write_column<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    values: &[T::T],
    levels: Option<&[i16]>,
) -> Result<()> {
    let mut column = group.next_column()?.expect("the schema has each column that is written");
    column.typed::<T>().write_batch(values, levels, None)?;
    column.close()
}

#[derive(Default)]
struct RowGroup<'a> {
    kind: Option<Kind>,
    entries: Vec<Entry<'a>>,
    times: Vec<i64>,
    labels: Vec<ByteArray>,
    lines: Blobs,
    fields: Blobs,
    trace_ids: Blobs,
    weights: Vec<i32>,
    positions: Vec<i64>,
    sequences: Vec<i64>,
    originals: Blobs,
    arrivals: Vec<Option<i64>>,
}

impl<'a> RowGroup<'a> {
    fn push(&mut self, labels: &ByteArray, row: Row<'a>) {
        let Row { time_ns, line, fields, weight, .. } = row;
        // A trace's ID has a column of its own.
        self.entries.push(Entry { time_ns, line, fields, trace_id: "", weight });

        self.times.push(row.time_ns);
        self.labels.push(labels.clone());
        self.lines.push_text(row.line);
        self.fields.push_text(row.fields);
        self.trace_ids.push_text(row.trace_id);
        self.weights.push(row.weight.cast_signed());
        self.positions.push(row.position.cast_signed());
        self.sequences.push(row.sequence.cast_signed());
        self.originals.push(row.original);
        self.arrivals.push(row.arrival_ns);
    }

    fn bytes(&self) -> usize {
        self.lines.bytes.len() + self.fields.bytes.len() + self.originals.bytes.len()
    }

    fn flush(&mut self, file: &mut SerializedFileWriter<Vec<u8>>) -> Result<()> {
        let rows = std::mem::replace(self, RowGroup { kind: self.kind, ..RowGroup::default() });
        if rows.times.is_empty() {
            return Ok(());
        }

        // The group's first row holds the set for all its lines.
        let mut grams = Blobs::default();
        grams.push(grams::of(&rows.lines.bytes).as_deref());
        grams.levels.resize(rows.times.len(), 0);

        let mut extracts = Blobs::default();
        extracts::of(&rows.entries, rows.kind)?.iter().for_each(|it| extracts.push(Some(it)));
        extracts.levels.resize(rows.times.len(), 0);

        let arrivals = Vec::from_iter(rows.arrivals.iter().flatten().copied());
        let has_arrival = Vec::from_iter(rows.arrivals.iter().map(|it| i16::from(it.is_some())));

        let mut group = file.next_row_group()?;
        write_column::<Int64Type>(&mut group, &rows.times, None)?;
        write_column::<ByteArrayType>(&mut group, &rows.labels, None)?;
        rows.lines.write(&mut group)?;
        rows.fields.write(&mut group)?;
        rows.trace_ids.write(&mut group)?;
        write_column::<Int32Type>(&mut group, &rows.weights, None)?;
        write_column::<Int64Type>(&mut group, &rows.positions, None)?;
        write_column::<Int64Type>(&mut group, &rows.sequences, None)?;
        rows.originals.write(&mut group)?;
        grams.write(&mut group)?;
        write_column::<Int64Type>(&mut group, &arrivals, Some(&has_arrival))?;
        extracts.write(&mut group)?;
        group.close().map(drop)
    }
}

fn write(mut blocks: Vec<&Block>, footer: &Footer) -> Result<Vec<u8>> {
    let schema = Arc::new(parse_message_type(SCHEMA)?);
    let mut file = SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties(footer)?))?;

    // The lines of one stream compress best together.
    blocks.sort_by(|a, b| a.labels.cmp(&b.labels));

    let kind = blocks.first().and_then(|block| Kind::of(&block.labels));
    let mut group = RowGroup { kind, ..RowGroup::default() };
    for stream in blocks.chunk_by(|a, b| a.labels == b.labels) {
        let labels = serde_json::to_vec(&stream[0].labels);
        let labels = ByteArray::from(labels.map_err(|e| ParquetError::External(e.into()))?);

        for row in stream.iter().flat_map(|block| block.rows()) {
            group.push(&labels, row);
            if group.times.len() >= GROUP_ROWS_MAX || group.bytes() >= GROUP_BYTES_MAX {
                group.flush(&mut file)?;
            }
        }
        if group.bytes() >= GROUP_BYTES_MIN {
            group.flush(&mut file)?;
        }
    }

    group.flush(&mut file)?;
    file.into_inner()
}

/// Encodes blocks, and adds their size and their sources to `footer`.
pub(crate) fn encode_with_footer(blocks: Vec<&Block>, footer: &mut Footer) -> io::Result<Vec<u8>> {
    for block in &blocks {
        footer.decoded_bytes += block.bytes() as u64;
        if let Some(last) = block.rows().next_back().filter(|_| !block.source.is_empty()) {
            footer.add_source(&block.source, last.position + 1);
        }
    }
    write(blocks, footer).map_err(io::Error::other)
}

/// Returns the file for blocks whose events are numbered.
pub fn encode(blocks: &[Block]) -> io::Result<Vec<u8>> {
    encode_with_footer(blocks.iter().collect(), &mut Footer::default())
}
