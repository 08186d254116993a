//! Reads a Parquet file, and decodes only the columns that are asked for.

use super::{Column, FOOTER_KEY, Footer, SCHEMA, extracts, grams};
use bytes::Bytes;
use parquet::bloom_filter::Sbbf;
use parquet::column::page::{Page, PageReader};
use parquet::column::reader::ColumnReaderImpl;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int32Type, Int64Type};
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData};
use parquet::file::reader::ChunkReader;
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::file::statistics::Statistics;
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use synod_events::{Block, Error, Labels, Rows, Texts};

/// The size of the length that precedes a value in a dictionary page.
const LENGTH_BYTES: usize = 4;

static EXPECTED: LazyLock<Type> =
    LazyLock::new(|| parse_message_type(SCHEMA).expect("the schema is valid"));

pub(crate) fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::Unreadable(error.to_string())
}

pub(crate) struct Reader<R> {
    source: Arc<R>,
    metadata: ParquetMetaData,
}

impl<R: ChunkReader + 'static> Reader<R> {
    pub fn open(source: R) -> Result<Reader<R>, Error> {
        let metadata =
            ParquetMetaDataReader::new().parse_and_finish(&source).map_err(unreadable)?;

        // Whoever may write to the bucket can put any file there. Later columns may be added.
        let columns = metadata.file_metadata().schema().get_fields();
        let known = columns.len().clamp(Column::Grams as usize, EXPECTED.get_fields().len());
        if !columns.starts_with(&EXPECTED.get_fields()[..known]) {
            return Err(unreadable("its columns are not those of events"));
        }
        Ok(Reader { source: Arc::new(source), metadata })
    }

    pub fn footer(&self) -> Result<Footer, Error> {
        let mut pairs = self.metadata.file_metadata().key_value_metadata().into_iter().flatten();
        let json = pairs.find(|pair| pair.key == FOOTER_KEY).and_then(|pair| pair.value.as_deref());
        serde_json::from_str(json.unwrap_or_default()).map_err(unreadable)
    }

    pub fn groups(&self) -> impl Iterator<Item = RowGroup<'_, R>> {
        self.metadata.row_groups().iter().map(|metadata| RowGroup {
            source: &self.source,
            metadata,
            columns: Decoded::default(),
        })
    }

    /// Returns all events. The blocks have no source.
    pub fn blocks(&self) -> Result<Vec<Block>, Error> {
        let mut blocks = Vec::new();
        for group in self.groups() {
            for (labels, rows) in group.streams()? {
                let mut block = Block::default();
                block.labels = labels;
                for row in rows {
                    block.push(group.read_row(row)?);
                }
                blocks.push(block);
            }
        }
        Ok(blocks)
    }
}

/// Returns all events of a file.
pub fn decode(file: Bytes) -> Result<Vec<Block>, Error> {
    Reader::open(file)?.blocks()
}

#[derive(Default)]
struct Decoded {
    times: OnceCell<Vec<i64>>,
    positions: OnceCell<Vec<u64>>,
    sequences: OnceCell<Vec<u64>>,
    weights: OnceCell<Vec<u32>>,
    lines: OnceCell<Texts>,
    fields: OnceCell<Texts>,
    trace_ids: OnceCell<Texts>,
    originals: OnceCell<BTreeMap<u32, Vec<u8>>>,
    arrivals: OnceCell<BTreeMap<u32, i64>>,
    extracts: OnceCell<Vec<(ByteArray, OnceCell<Texts>)>>,
}

fn cached<T>(cell: &OnceCell<T>, decode: impl FnOnce() -> Result<T, Error>) -> Result<&T, Error> {
    if let Some(column) = cell.get() {
        return Ok(column);
    }
    let column = decode()?;
    Ok(cell.get_or_init(|| column))
}

pub(crate) struct RowGroup<'a, R> {
    source: &'a Arc<R>,
    metadata: &'a RowGroupMetaData,
    columns: Decoded,
}

impl<R: ChunkReader + 'static> RowGroup<'_, R> {
    /// Returns the times of its oldest and its newest event.
    pub fn time_bounds(&self) -> (i64, i64) {
        match self.metadata.column(Column::Time as usize).statistics() {
            Some(Statistics::Int64(times)) => {
                (*times.min_opt().unwrap_or(&i64::MIN), *times.max_opt().unwrap_or(&i64::MAX))
            }
            _ => (i64::MIN, i64::MAX),
        }
    }

    /// Returns false if no event has this trace ID.
    pub fn may_have_trace(&self, id: &str) -> Result<bool, Error> {
        let column = self.metadata.column(Column::TraceId as usize);
        let filter = Sbbf::read_from_column_chunk(column, &**self.source).map_err(unreadable)?;
        Ok(filter.is_none_or(|filter| filter.check(id)))
    }

    /// Returns false if no line contains this text.
    pub fn may_contain(&self, text: &str) -> Result<bool, Error> {
        if !self.has(Column::Grams) {
            return Ok(true);
        }

        let (sets, _) = self.read_first::<ByteArrayType>(Column::Grams, 1)?;
        Ok(sets.first().is_none_or(|set| grams::may_contain(set.data(), text)))
    }

    fn has(&self, column: Column) -> bool {
        self.metadata.num_columns() > column as usize
    }

    fn len(&self) -> Result<usize, Error> {
        usize::try_from(self.metadata.num_rows()).map_err(unreadable)
    }

    fn pages(&self, column: Column) -> Result<SerializedPageReader<R>, Error> {
        let chunk = self.metadata.column(column as usize);
        SerializedPageReader::new(self.source.clone(), chunk, self.len()?, None).map_err(unreadable)
    }

    /// Returns the values of a column and, if it is optional, a 1 for each row that has a value.
    fn read<T: DataType>(&self, column: Column) -> Result<(Vec<T::T>, Vec<i16>), Error> {
        self.read_first::<T>(column, self.len()?)
    }

    fn read_first<T: DataType>(
        &self,
        column: Column,
        rows: usize,
    ) -> Result<(Vec<T::T>, Vec<i16>), Error> {
        let chunk = self.metadata.column(column as usize);
        let pages = Box::new(self.pages(column)?);

        let mut values = Vec::new();
        let mut levels = Vec::new();
        let mut reader = ColumnReaderImpl::<T>::new(chunk.column_descr_ptr(), pages);
        let read = reader.read_records(rows, Some(&mut levels), None, &mut values);
        match read.map_err(unreadable)? {
            (count, ..) if count == rows => Ok((values, levels)),
            _ => Err(unreadable("a column is shorter than its row group")),
        }
    }

    fn read_unsigned(&self, column: Column) -> Result<Vec<u64>, Error> {
        Ok(self.read::<Int64Type>(column)?.0.into_iter().map(i64::cast_unsigned).collect())
    }

    fn read_texts(&self, column: Column) -> Result<Texts, Error> {
        let (values, levels) = self.read::<ByteArrayType>(column)?;
        let mut text = Vec::with_capacity(values.iter().map(ByteArray::len).sum());
        let mut values = values.iter();

        let ends = levels.iter().map(|level| {
            let value = (*level == 1).then(|| values.next()).flatten();
            text.extend_from_slice(value.map_or(&[], ByteArray::data));
            text.len() as u32
        });
        let ends = ends.collect();
        Texts::from_parts(text, ends)
    }

    /// Returns the streams, each with its rows.
    pub fn streams(&self) -> Result<Vec<(Labels, Range<usize>)>, Error> {
        // Most groups have one stream, which is then the only value of the dictionary.
        let rows = self.len()?;
        let first_page = self.pages(Column::Labels)?.get_next_page().map_err(unreadable)?;
        if let Some(Page::DictionaryPage { num_values: 1, buf, .. }) = first_page
            && rows > 0
        {
            let json = buf.get(LENGTH_BYTES..).unwrap_or_default();
            return Ok(vec![(serde_json::from_slice(json).map_err(unreadable)?, 0..rows)]);
        }

        let (values, _) = self.read::<ByteArrayType>(Column::Labels)?;
        // The values of a dictionary share their bytes.
        let is_same = |a: &ByteArray, b: &ByteArray| std::ptr::eq(a.data(), b.data()) || a == b;

        let mut streams = Vec::new();
        let mut start = 0;
        for run in values.chunk_by(is_same) {
            let labels = serde_json::from_slice(run[0].data()).map_err(unreadable)?;
            let end = start + run.len();
            streams.push((labels, start..end));
            start = end;
        }
        Ok(streams)
    }
}

impl<R: ChunkReader + 'static> Rows for RowGroup<'_, R> {
    fn times(&self) -> Result<&[i64], Error> {
        Ok(cached(&self.columns.times, || Ok(self.read::<Int64Type>(Column::Time)?.0))?)
    }

    fn positions(&self) -> Result<&[u64], Error> {
        Ok(cached(&self.columns.positions, || self.read_unsigned(Column::Position))?)
    }

    fn sequences(&self) -> Result<&[u64], Error> {
        Ok(cached(&self.columns.sequences, || self.read_unsigned(Column::Sequence))?)
    }

    fn weights(&self) -> Result<&[u32], Error> {
        let decode = || {
            let (weights, _) = self.read::<Int32Type>(Column::Weight)?;
            Ok(weights.into_iter().map(i32::cast_unsigned).collect())
        };
        Ok(cached(&self.columns.weights, decode)?)
    }

    fn lines(&self) -> Result<&Texts, Error> {
        cached(&self.columns.lines, || self.read_texts(Column::Line))
    }

    fn fields(&self) -> Result<&Texts, Error> {
        cached(&self.columns.fields, || self.read_texts(Column::Fields))
    }

    fn trace_ids(&self) -> Result<&Texts, Error> {
        cached(&self.columns.trace_ids, || self.read_texts(Column::TraceId))
    }

    fn originals(&self) -> Result<&BTreeMap<u32, Vec<u8>>, Error> {
        cached(&self.columns.originals, || {
            let (values, levels) = self.read::<ByteArrayType>(Column::Original)?;
            let rows = (0..).zip(levels).filter(|(_, level)| *level == 1);
            Ok(rows.zip(values).map(|((row, _), value)| (row, value.data().to_vec())).collect())
        })
    }

    fn arrivals(&self) -> Result<&BTreeMap<u32, i64>, Error> {
        cached(&self.columns.arrivals, || {
            if !self.has(Column::Arrival) {
                return Ok(BTreeMap::new());
            }

            let (values, levels) = self.read::<Int64Type>(Column::Arrival)?;
            let rows = (0..).zip(levels).filter(|(_, level)| *level == 1);
            Ok(rows.map(|(row, _)| row).zip(values).collect())
        })
    }

    fn extracted(&self, name: &str) -> Result<Option<&Texts>, Error> {
        if !self.has(Column::Extracts) {
            return Ok(None);
        }

        let rows = self.len()?;
        let all = cached(&self.columns.extracts, || {
            let count = rows.min(extracts::FIELDS_MAX);
            let (all, _) = self.read_first::<ByteArrayType>(Column::Extracts, count)?;
            Ok(all.into_iter().map(|extract| (extract, OnceCell::new())).collect())
        })?;

        let decoded = all.iter().find_map(|(extract, values)| {
            let frame = extracts::frame_of(extract.data(), name)?;
            Some(cached(values, || extracts::decode(frame, rows)))
        });
        decoded.transpose()
    }
}
