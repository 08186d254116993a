//! Events in columns.
//!
//! **Invariant**: all columns of a [`Block`] have the same length, and each text ends at a
//! character's boundary. Decoding checks both, so reading a row cannot fail.

use crate::{Error, Kind, Labels, label, millis, nanos, text};
use prost::Message;
use std::collections::BTreeMap;
use std::ops::Range;

/// A column of strings in one allocation.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Texts {
    #[prost(string, tag = "1")]
    text: String,
    #[prost(fixed32, repeated, tag = "2")]
    ends: Vec<u32>,
}

impl Texts {
    /// Takes concatenated strings, with the offset at which each ends.
    pub fn from_parts(text: Vec<u8>, ends: Vec<u32>) -> Result<Texts, Error> {
        let texts = String::from_utf8(text).map(|text| Texts { text, ends });
        let texts = texts.ok().filter(Texts::is_valid);
        texts.ok_or_else(|| Error::Unreadable("a column of text is not valid UTF-8".into()))
    }

    fn is_valid(&self) -> bool {
        self.ends.is_sorted()
            && self.ends.iter().all(|end| self.text.is_char_boundary(*end as usize))
    }

    pub fn push(&mut self, text: &str) {
        self.text.push_str(text);
        self.ends.push(self.text.len() as u32);
    }

    fn start(&self, row: usize) -> usize {
        row.checked_sub(1).map_or(0, |previous| self.ends[previous] as usize)
    }

    #[inline]
    pub fn get(&self, row: usize) -> &str {
        &self.text[self.byte_range(row)]
    }

    /// Returns where a row is in [`Texts::joined`].
    #[inline]
    pub fn byte_range(&self, row: usize) -> Range<usize> {
        self.start(row)..self.ends[row] as usize
    }

    /// Returns all strings without a separator.
    pub fn joined(&self) -> &str {
        &self.text
    }

    /// Returns the rows among `rows` that may contain `needle`, in order.
    pub fn candidates(&self, rows: Range<usize>, needle: &str) -> Vec<usize> {
        let finder = memchr::memmem::Finder::new(needle);
        let text = &self.text.as_bytes()[..self.start(rows.end)];

        let mut found = Vec::new();
        let mut row = rows.start;
        while row < rows.end {
            let from = self.start(row);
            let Some(at) = finder.find(&text[from..]).map(|at| from + at) else { break };

            row +=
                self.ends[row..rows.end].partition_point(|end| (*end as usize) < at + needle.len());
            found.push(row);
            row += 1;
        }
        found
    }
}

/// One event, borrowed from its columns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Row<'a> {
    pub time_ns: i64,
    /// Orders the events of a stream. For a line of output, it is the line's offset.
    pub position: u64,
    /// Orders the events of a store by their arrival. The store assigns it.
    pub sequence: u64,
    /// The number of events that this one stands for.
    pub weight: u32,
    pub line: &'a str,
    /// A JSON object, or empty.
    pub fields: &'a str,
    pub trace_id: &'a str,
    /// The bytes that the program wrote, if they differ from `line`.
    pub original: Option<&'a [u8]>,
    /// The time of its arrival, if it is dated later than that. The store sets it.
    pub arrival_ns: Option<i64>,
}

impl Default for Row<'_> {
    fn default() -> Self {
        Row {
            time_ns: 0,
            position: 0,
            sequence: 0,
            weight: 1,
            line: "",
            fields: "",
            trace_id: "",
            original: None,
            arrival_ns: None,
        }
    }
}

/// Columns of events, which may be decoded on first use.
pub trait Rows {
    fn times(&self) -> Result<&[i64], Error>;
    fn positions(&self) -> Result<&[u64], Error>;
    fn sequences(&self) -> Result<&[u64], Error>;
    fn weights(&self) -> Result<&[u32], Error>;
    fn lines(&self) -> Result<&Texts, Error>;
    fn fields(&self) -> Result<&Texts, Error>;
    fn trace_ids(&self) -> Result<&Texts, Error>;
    fn originals(&self) -> Result<&BTreeMap<u32, Vec<u8>>, Error>;
    fn arrivals(&self) -> Result<&BTreeMap<u32, i64>, Error>;

    /// Returns each row's value of a field, if that was extracted in advance.
    fn extracted(&self, _name: &str) -> Result<Option<&Texts>, Error> {
        Ok(None)
    }

    /// Returns one event, for which it needs all columns.
    fn read_row(&self, row: usize) -> Result<Row<'_>, Error> {
        Ok(Row {
            time_ns: self.times()?[row],
            position: self.positions()?[row],
            sequence: self.sequences()?[row],
            weight: self.weights()?[row],
            line: self.lines()?.get(row),
            fields: self.fields()?.get(row),
            trace_id: self.trace_ids()?.get(row),
            original: self.originals()?.get(&(row as u32)).map(Vec::as_slice),
            arrival_ns: self.arrivals()?.get(&(row as u32)).copied(),
        })
    }
}

/// Events of one stream.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Block {
    #[prost(btree_map = "string, string", tag = "1")]
    pub labels: Labels,
    /// Names a sender whose positions only rise, so that the store can drop what it sends twice. If
    /// it is empty, the store assigns the positions.
    #[prost(string, tag = "2")]
    pub source: String,
    #[prost(sfixed64, repeated, tag = "3")]
    times: Vec<i64>,
    #[prost(fixed64, repeated, tag = "4")]
    positions: Vec<u64>,
    #[prost(fixed64, repeated, tag = "5")]
    sequences: Vec<u64>,
    #[prost(uint32, repeated, tag = "6")]
    weights: Vec<u32>,
    #[prost(message, required, tag = "7")]
    lines: Texts,
    #[prost(message, required, tag = "8")]
    fields: Texts,
    #[prost(message, required, tag = "9")]
    trace_ids: Texts,
    #[prost(btree_map = "uint32, bytes", tag = "10")]
    originals: BTreeMap<u32, Vec<u8>>,
    #[prost(btree_map = "uint32, sfixed64", tag = "11")]
    arrivals: BTreeMap<u32, i64>,
}

/// The memory of a row, without its texts.
const ROW_BYTES: usize = 40;

impl Block {
    pub fn new(kind: Kind, mut labels: Labels) -> Block {
        labels.insert(label::KIND.into(), kind.name().into());
        Block { labels, ..Block::default() }
    }

    /// Returns a block of the same stream and source, without events.
    pub fn emptied(&self) -> Block {
        Block { labels: self.labels.clone(), source: self.source.clone(), ..Block::default() }
    }

    pub fn len(&self) -> usize {
        self.times.len()
    }

    pub fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// Returns its approximate size in memory.
    pub fn bytes(&self) -> usize {
        let texts = [&self.lines, &self.fields, &self.trace_ids].map(|texts| texts.text.len());
        let labels = self.labels.iter().map(|(name, value)| name.len() + value.len() + ROW_BYTES);
        let originals = self.originals.values().map(Vec::len);
        let entries = self.len() + self.arrivals.len();
        entries * ROW_BYTES + texts.into_iter().chain(labels).chain(originals).sum::<usize>()
    }

    /// Adds an event as it is.
    pub fn push(&mut self, row: Row<'_>) {
        if let Some(original) = row.original {
            self.originals.insert(self.len() as u32, original.to_vec());
        }
        if let Some(arrival_ns) = row.arrival_ns {
            self.arrivals.insert(self.len() as u32, arrival_ns);
        }
        self.times.push(row.time_ns);
        self.positions.push(row.position);
        self.sequences.push(row.sequence);
        self.weights.push(row.weight);
        self.lines.push(row.line);
        self.fields.push(row.fields);
        self.trace_ids.push(row.trace_id);
    }

    /// Adds an event whose line a program wrote as `bytes`. It makes the line searchable, and finds
    /// its trace ID unless `row` has one.
    pub fn push_written(&mut self, row: Row<'_>, bytes: &[u8]) {
        let line = text::searchable(bytes);
        let original = (line.as_bytes() != bytes).then_some(bytes);
        let row = Row { line: &line, original, ..row };

        // A query prefers the stream's label, so the index must have that.
        let of_stream = self.labels.get("trace_id").cloned();
        let found = of_stream.or_else(|| row.trace_id.is_empty().then(|| text::trace_id(row))?);
        self.push(Row { trace_id: found.as_deref().unwrap_or(row.trace_id), ..row });
    }

    #[inline]
    pub fn row(&self, row: usize) -> Row<'_> {
        Row {
            time_ns: self.times[row],
            position: self.positions[row],
            sequence: self.sequences[row],
            weight: self.weights[row],
            line: self.lines.get(row),
            fields: self.fields.get(row),
            trace_id: self.trace_ids.get(row),
            original: self.originals.get(&(row as u32)).map(Vec::as_slice),
            arrival_ns: self.arrivals.get(&(row as u32)).copied(),
        }
    }

    pub fn rows(&self) -> impl DoubleEndedIterator<Item = Row<'_>> {
        (0..self.len()).map(|row| self.row(row))
    }

    /// Returns a copy with the events that `keep` accepts.
    pub fn filtered(&self, mut keep: impl FnMut(&Row<'_>) -> bool) -> Block {
        let mut block = self.emptied();
        self.rows().filter(|row| keep(row)).for_each(|row| block.push(row));
        block
    }

    /// Numbers the events from `first`.
    pub fn assign_sequences(&mut self, first: u64) {
        self.sequences = Vec::from_iter(first..first + self.len() as u64);
        if self.source.is_empty() {
            self.positions.clone_from(&self.sequences);
        }
    }

    /// Notes the arrival of the events that are dated ahead. They belong to the team that has their
    /// application now, whoever has it by their date.
    pub fn note_arrival(&mut self, now_ms: u64) {
        let ahead = (0..).zip(&self.times).filter(|(_, time_ns)| millis(**time_ns) > now_ms);
        self.arrivals = ahead.map(|(row, _)| (row, nanos(now_ms))).collect();
    }

    /// Returns the earliest time that an event has, or at which it has arrived.
    pub fn earliest_ns(&self) -> Option<i64> {
        self.times.iter().chain(self.arrivals.values()).copied().min()
    }

    /// Returns the times of the oldest and the newest event.
    pub fn time_bounds(&self) -> Option<(i64, i64)> {
        Some((*self.times.iter().min()?, *self.times.iter().max()?))
    }

    /// Returns whether `needle` occurs in a line or in the fields. It may span two events.
    pub fn mentions(&self, needle: &str) -> bool {
        let finder = memchr::memmem::Finder::new(needle);
        [&self.lines, &self.fields].iter().any(|texts| finder.find(texts.text.as_bytes()).is_some())
    }

    fn is_valid(&self) -> bool {
        let numbers = [self.positions.len(), self.sequences.len(), self.weights.len()];
        let texts = [&self.lines, &self.fields, &self.trace_ids];

        numbers.iter().all(|length| *length == self.len())
            && texts.iter().all(|texts| texts.ends.len() == self.len() && texts.is_valid())
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Block, Error> {
        let block = Block::decode(bytes).ok().filter(Block::is_valid);
        block.ok_or_else(|| Error::Unreadable("a block of events is malformed".into()))
    }
}

impl Rows for Block {
    fn times(&self) -> Result<&[i64], Error> {
        Ok(&self.times)
    }

    fn positions(&self) -> Result<&[u64], Error> {
        Ok(&self.positions)
    }

    fn sequences(&self) -> Result<&[u64], Error> {
        Ok(&self.sequences)
    }

    fn weights(&self) -> Result<&[u32], Error> {
        Ok(&self.weights)
    }

    fn lines(&self) -> Result<&Texts, Error> {
        Ok(&self.lines)
    }

    fn fields(&self) -> Result<&Texts, Error> {
        Ok(&self.fields)
    }

    fn trace_ids(&self) -> Result<&Texts, Error> {
        Ok(&self.trace_ids)
    }

    fn originals(&self) -> Result<&BTreeMap<u32, Vec<u8>>, Error> {
        Ok(&self.originals)
    }

    fn arrivals(&self) -> Result<&BTreeMap<u32, i64>, Error> {
        Ok(&self.arrivals)
    }
}

/// What a machine sends to a node in one request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub blocks: Vec<Block>,
}

impl Batch {
    /// The maximum size of an encoded batch.
    pub const BYTES_MAX: usize = 64 << 20;

    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Batch, Error> {
        let batch = Batch::decode(bytes).ok();
        let batch = batch.filter(|batch| batch.blocks.iter().all(Block::is_valid));
        batch.ok_or_else(|| Error::Invalid("the batch of events is malformed".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(rows: &[&str]) -> Texts {
        let mut texts = Texts::default();
        rows.iter().for_each(|row| texts.push(row));
        texts
    }

    #[test]
    fn candidates_include_every_row_with_the_needle() {
        let texts = texts(&["aa", "", "a", "aaa", "b", "余额aa"]);

        assert_eq!(texts.candidates(0..6, "aaa"), [2, 3]);
        assert_eq!(texts.candidates(1..6, "余额"), [5]);
        assert_eq!(texts.candidates(0..4, "b"), [0; 0]);
    }

    #[test]
    fn decoding_refuses_columns_that_disagree() {
        let mut block = Block::new(Kind::Log, Labels::new());
        block.push(Row { line: "é", ..Row::default() });
        assert_eq!(Block::from_bytes(&block.to_bytes()), Ok(block.clone()));

        let mut split = block.clone();
        split.lines.ends = vec![1];
        assert!(Block::from_bytes(&split.to_bytes()).is_err());

        block.times.push(1);
        assert!(Batch::from_bytes(&Batch { blocks: vec![block] }.to_bytes()).is_err());
    }
}
