//! Reader for a block's index (Prometheus format version 2): symbols, series and postings. Only a
//! sample of the table entries is kept in memory; the rest is read on demand.

use super::bytes::{BlockError, Cursor, ReadAhead, ReadAt, damaged, read};
use crate::index::{Postings, SELECTIVITY, intersection};
use hashbrown::HashMap;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_base::crc32c;
use synod_promql::Matcher;

pub(crate) const MAGIC: u32 = 0xbaaa_d700;
pub(crate) const VERSION: u8 = 2;
pub(crate) const TOC_LEN: u64 = 6 * 8 + 4;
/// One in this many table entries is kept in memory.
const SAMPLE_INTERVAL: u32 = 32;
/// Maximum size of a series entry.
const SERIES_BYTES_MAX: u64 = 64 << 20;

/// The location and time range of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkRef {
    /// Timestamp of the first sample.
    pub min: i64,
    /// Timestamp of the last sample.
    pub max: i64,
    /// The 0-based file number in the upper 32 bits, and the offset in the lower 32.
    pub position: u64,
}

/// The index entry of a series.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SeriesEntry {
    /// Symbol references of label names and values, sorted by name.
    pub labels: Vec<(u32, u32)>,
    /// Chunks in time order.
    pub chunks: Vec<ChunkRef>,
}

/// One label name's entries in the postings offset table.
#[derive(Debug, Default)]
struct ValueOffsets {
    /// Sampled values, with the table offset of each entry.
    sampled: Vec<(Box<str>, u32)>,
    /// Total number of values.
    count: u32,
    /// Table offset of the end of the last entry.
    end: u32,
}

/// A reader for a block's index.
#[derive(Debug)]
pub struct IndexReader<R> {
    source: R,
    /// File offset of the first symbol.
    symbols_offset: u64,
    symbol_count: u32,
    /// Offsets of every 32nd symbol and of the end of the last, relative to `symbols_offset`.
    symbol_offsets: Vec<u32>,
    /// File offset of the first entry in the postings offset table.
    table_offset: u64,
    names: BTreeMap<Box<str>, ValueOffsets>,
}

/// Reads a length-prefixed section and verifies its trailing checksum.
fn read_section(source: &impl ReadAt, offset: u64, section: &str) -> Result<Vec<u8>, BlockError> {
    let len = Cursor(&read(source, offset, 4)?).u32()?;
    let mut bytes = read(source, offset + 4, u64::from(len) + 4)?;
    let checksum = Cursor(&bytes[len as usize..]).u32()?;
    bytes.truncate(len as usize);
    if crc32c(&bytes) != checksum {
        return damaged(format!("checksum mismatch in the {section} at {offset}"));
    }
    Ok(bytes)
}

impl<R: ReadAt> IndexReader<R> {
    /// Opens an index and loads its sampled tables.
    pub fn open(source: R) -> Result<IndexReader<R>, BlockError> {
        let head = read(&source, 0, 5)?;
        let mut head = Cursor(&head);
        let magic = head.u32()?;
        let version = head.u8()?;
        if magic != MAGIC || version != VERSION {
            return damaged(format!("invalid index: magic {magic:x}, version {version}"));
        }
        let toc_offset = source.len().saturating_sub(TOC_LEN);
        let toc = read(&source, toc_offset, TOC_LEN)?;
        if crc32c(&toc[..48]) != Cursor(&toc[48..]).u32()? {
            return damaged("checksum mismatch in the table of contents");
        }
        let mut toc = Cursor(&toc);
        let symbols = toc.u64()?;
        toc.take(4 * 8)?;
        let table = toc.u64()?;
        let mut index = IndexReader {
            source,
            symbols_offset: symbols.saturating_add(8),
            symbol_count: 0,
            symbol_offsets: Vec::new(),
            table_offset: table.saturating_add(8),
            names: BTreeMap::new(),
        };
        index.read_symbols(symbols)?;
        index.read_table(table)?;
        Ok(index)
    }

    fn read_symbols(&mut self, offset: u64) -> Result<(), BlockError> {
        let bytes = read_section(&self.source, offset, "symbols")?;
        let mut cursor = Cursor(&bytes);
        self.symbol_count = cursor.u32()?;
        let initial_len = cursor.0.len();
        for number in 0..self.symbol_count {
            if number % SAMPLE_INTERVAL == 0 {
                self.symbol_offsets.push((initial_len - cursor.0.len()) as u32);
            }
            cursor.text()?;
        }
        self.symbol_offsets.push((initial_len - cursor.0.len()) as u32);
        Ok(())
    }

    fn read_table(&mut self, offset: u64) -> Result<(), BlockError> {
        let bytes = read_section(&self.source, offset, "postings table")?;
        let mut cursor = Cursor(&bytes);
        let count = cursor.u32()?;
        let initial_len = cursor.0.len();
        let mut previous: Option<(&str, &str)> = None;
        for _ in 0..count {
            let entry_offset = (initial_len - cursor.0.len()) as u32;
            let (name, value, _) = table_entry(&mut cursor)?;
            if previous.is_some_and(|previous| previous >= (name, value)) {
                return damaged("the postings table is not sorted");
            }
            previous = Some((name, value));
            if !self.names.contains_key(name) {
                self.names.insert(name.into(), ValueOffsets::default());
            }
            let Some(values) = self.names.get_mut(name) else { continue };
            if values.count.is_multiple_of(SAMPLE_INTERVAL) {
                values.sampled.push((value.into(), entry_offset));
            }
            values.count += 1;
            values.end = (initial_len - cursor.0.len()) as u32;
        }
        Ok(())
    }

    /// Returns the number of symbols.
    pub fn symbol_count(&self) -> u32 {
        self.symbol_count
    }

    /// Reads the group of symbols that contains `number`. Returns the number of its first symbol,
    /// and its bytes.
    fn symbol_group(&self, number: u32) -> Result<(u32, Vec<u8>), BlockError> {
        let group = (number / SAMPLE_INTERVAL) as usize;
        let range = self.symbol_offsets.get(group..group + 2);
        let Some(&[begin, end]) = range.filter(|_| number < self.symbol_count) else {
            return damaged(format!("symbol {number} does not exist"));
        };
        let bytes =
            read(&self.source, self.symbols_offset + u64::from(begin), u64::from(end - begin))?;
        Ok((group as u32 * SAMPLE_INTERVAL, bytes))
    }

    /// Returns all label names in ascending order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.keys().map(|name| &**name).filter(|name| !name.is_empty())
    }

    /// Reads a byte range of the postings offset table.
    fn entries(&self, begin: u32, end: u32) -> Result<Vec<u8>, BlockError> {
        read(
            &self.source,
            self.table_offset + u64::from(begin),
            u64::from(end.saturating_sub(begin)),
        )
    }

    /// Calls `visit` with each value of a label, in order, and the offset of its postings.
    pub fn values(&self, name: &str, mut visit: impl FnMut(&str, u64)) -> Result<(), BlockError> {
        let Some(values) = self.names.get(name) else { return Ok(()) };
        let bytes = self.entries(values.sampled[0].1, values.end)?;
        let mut cursor = Cursor(&bytes);
        while !cursor.0.is_empty() {
            let (_, value, offset) = table_entry(&mut cursor)?;
            visit(value, offset);
        }
        Ok(())
    }

    /// Returns the offset of the postings for a label pair.
    fn postings_offset(&self, name: &str, value: &str) -> Result<Option<u64>, BlockError> {
        let Some(values) = self.names.get(name) else { return Ok(None) };
        let upper_bound = values.sampled.partition_point(|(sampled, _)| **sampled <= *value);
        let Some(first) = upper_bound.checked_sub(1) else { return Ok(None) };
        let end = values.sampled.get(upper_bound).map_or(values.end, |(_, pos)| *pos);
        let bytes = self.entries(values.sampled[first].1, end)?;
        let mut cursor = Cursor(&bytes);
        while !cursor.0.is_empty() {
            let (_, found, offset) = table_entry(&mut cursor)?;
            if found == value {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Returns the series that have this label pair.
    pub fn postings_for(&self, name: &str, value: &str) -> Result<Postings, BlockError> {
        self.postings_offset(name, value)?.map_or(Ok(Vec::new()), |offset| self.postings(offset))
    }

    /// Reads the entry of a series.
    pub fn series(&self, number: u32) -> Result<SeriesEntry, BlockError> {
        SeriesReader::new(self).get(number)
    }

    /// Returns all series in order.
    pub fn all_postings(&self) -> Result<Postings, BlockError> {
        self.postings_for("", "")
    }

    fn postings(&self, offset: u64) -> Result<Postings, BlockError> {
        let bytes = read_section(&self.source, offset, "postings")?;
        let mut cursor = Cursor(&bytes);
        let count = cursor.u32()? as usize;
        if cursor.0.len() != count * 4 {
            return damaged(format!("the postings at {offset} do not have {count} entries"));
        }
        let list: Postings = (0..count).map(|_| cursor.u32()).collect::<Result<_, _>>()?;
        if !list.is_sorted_by(|a, b| a < b) {
            return damaged(format!("the postings at {offset} are not in order"));
        }
        Ok(list)
    }

    /// Returns the sorted candidate series, and the matchers still to be checked against each. Like
    /// the head's index, it skips collecting the postings of a pattern if equality matchers leave
    /// few candidates.
    pub fn select<'a>(
        &self,
        matchers: &'a [Matcher],
    ) -> Result<(Postings, Vec<&'a Matcher>), BlockError> {
        let mut equal = Vec::new();
        let mut rest = Vec::new();
        for matcher in matchers.iter().filter(|m| !m.matches_all()) {
            match matcher.equal_to().filter(|value| !value.is_empty()) {
                Some(value) => equal.push(self.postings_for(&matcher.name, value)?),
                None => rest.push(matcher),
            }
        }
        equal.sort_by_key(Vec::len);
        let mut equal = equal.into_iter();
        let mut found = match equal.next() {
            Some(smaller) => equal.fold(smaller, |smaller, larger| intersection(smaller, &larger)),
            None => match self.most_selective(&mut rest)? {
                Some(found) => found,
                None => self.all_postings()?,
            },
        };
        let mut pending = Vec::new();
        for matcher in rest {
            let value_count = match matcher.literals() {
                Some(listed) => listed.len(),
                None => self.names.get(&*matcher.name).map_or(0, |values| values.count as usize),
            };
            if found.len() < value_count || matcher.is_match("") {
                pending.push(matcher);
                continue;
            }
            let offsets = self.postings_offsets(matcher)?;
            let limit = found.len() / SELECTIVITY;
            if offsets.len() <= limit && self.count(&offsets)? <= limit {
                found = intersection(found, &self.union(&offsets)?);
            } else {
                pending.push(matcher);
            }
        }
        Ok((found, pending))
    }

    /// Removes the most selective matcher and returns its series. Returns `None` if every matcher
    /// also matches series without its label.
    fn most_selective(&self, matchers: &mut Vec<&Matcher>) -> Result<Option<Postings>, BlockError> {
        let mut min: Option<(usize, usize, Vec<u64>)> = None;
        for (i, matcher) in matchers.iter().enumerate().filter(|(_, m)| !m.is_match("")) {
            let offsets = self.postings_offsets(matcher)?;
            let count = self.count(&offsets)?;
            if min.as_ref().is_none_or(|(before, ..)| count < *before) {
                min = Some((count, i, offsets));
            }
        }
        let Some((_, i, offsets)) = min else { return Ok(None) };
        matchers.remove(i);
        self.union(&offsets).map(Some)
    }

    /// Returns the postings offsets of the values that `matcher` matches.
    fn postings_offsets(&self, matcher: &Matcher) -> Result<Vec<u64>, BlockError> {
        let mut offsets = Vec::new();
        if let Some(listed) = matcher.literals() {
            for value in listed {
                offsets.extend(self.postings_offset(&matcher.name, value)?);
            }
            return Ok(offsets);
        }
        self.values(&matcher.name, |value, offset| {
            if matcher.is_match(value) {
                offsets.push(offset);
            }
        })?;
        Ok(offsets)
    }

    /// Returns the total length of these postings lists.
    fn count(&self, offsets: &[u64]) -> Result<usize, BlockError> {
        let count = |offset: &u64| {
            // The count follows the section length.
            let bytes = read(&self.source, offset.saturating_add(4), 4)?;
            Ok(Cursor(&bytes).u32()? as usize)
        };
        offsets.iter().map(count).sum()
    }

    /// Returns the union of postings lists of one label.
    fn union(&self, offsets: &[u64]) -> Result<Postings, BlockError> {
        let mut ids = Vec::new();
        for offset in offsets {
            ids.append(&mut self.postings(*offset)?);
        }
        if offsets.len() > 1 {
            ids.sort_unstable();
            ids.dedup();
        }
        Ok(ids)
    }
}

fn table_entry<'a>(cursor: &mut Cursor<'a>) -> Result<(&'a str, &'a str, u64), BlockError> {
    match cursor.u8()? {
        2 => Ok((cursor.text()?, cursor.text()?, cursor.uvarint()?)),
        other => damaged(format!("unsupported postings key with {other} names")),
    }
}

/// A cache of decoded symbols.
pub(crate) struct SymbolCache<'a, R> {
    index: &'a IndexReader<R>,
    cache: HashMap<u32, Arc<str>>,
    /// The most recently read group: the number of its first symbol, and its bytes.
    group: Option<(u32, Vec<u8>)>,
}

impl<'a, R: ReadAt> SymbolCache<'a, R> {
    pub fn new(index: &'a IndexReader<R>) -> SymbolCache<'a, R> {
        SymbolCache { index, cache: HashMap::new(), group: None }
    }

    pub fn get(&mut self, number: u32) -> Result<Arc<str>, BlockError> {
        if let Some(text) = self.cache.get(&number) {
            return Ok(text.clone());
        }
        let first = number / SAMPLE_INTERVAL * SAMPLE_INTERVAL;
        let (_, bytes) = match self.group.take() {
            Some(group) if group.0 == first => self.group.insert(group),
            _ => self.group.insert(self.index.symbol_group(number)?),
        };
        let mut cursor = Cursor(bytes);
        for _ in first..number {
            cursor.text()?;
        }
        let text: Arc<str> = cursor.text()?.into();
        self.cache.insert(number, text.clone());
        Ok(text)
    }
}

/// Streams all symbols of an index in order, without caching them.
pub(crate) struct SymbolIter<'a, R> {
    index: &'a IndexReader<R>,
    next: u32,
    group: Vec<u8>,
    offset: usize,
}

impl<'a, R: ReadAt> SymbolIter<'a, R> {
    pub fn new(index: &'a IndexReader<R>) -> SymbolIter<'a, R> {
        SymbolIter { index, next: 0, group: Vec::new(), offset: 0 }
    }

    /// Returns the next symbol, if any.
    pub fn next(&mut self) -> Result<Option<String>, BlockError> {
        if self.next >= self.index.symbol_count {
            return Ok(None);
        }
        if self.next.is_multiple_of(SAMPLE_INTERVAL) {
            (self.group, self.offset) = (self.index.symbol_group(self.next)?.1, 0);
        }
        let mut cursor = Cursor(&self.group[self.offset..]);
        let text = cursor.text()?.to_owned();
        self.offset = self.group.len() - cursor.0.len();
        self.next += 1;
        Ok(Some(text))
    }
}

/// Reads series entries through a read-ahead buffer.
pub(crate) struct SeriesReader<'a, R> {
    index: &'a IndexReader<R>,
    window: ReadAhead,
}

impl<'a, R: ReadAt> SeriesReader<'a, R> {
    pub fn new(index: &'a IndexReader<R>) -> SeriesReader<'a, R> {
        SeriesReader { index, window: ReadAhead::default() }
    }

    pub fn get(&mut self, number: u32) -> Result<SeriesEntry, BlockError> {
        let offset = u64::from(number) * 16;
        let source = &self.index.source;
        let mut header = Cursor(self.window.get(source, offset, 10)?);
        let available = header.0.len();
        let len = header.uvarint()?;
        let prefix_len = available - header.0.len();
        if len > SERIES_BYTES_MAX || offset + len + 4 > source.len() {
            return damaged(format!("series {number} has an invalid length of {len} bytes"));
        }
        let record = self.window.get(source, offset, prefix_len + len as usize + 4)?;
        let mut cursor = Cursor(&record[prefix_len..]);
        let bytes = cursor.take(len as usize)?;
        if crc32c(bytes) != cursor.u32()? {
            return damaged(format!("checksum mismatch in series {number}"));
        }
        decode_series_entry(bytes)
    }
}

fn decode_series_entry(bytes: &[u8]) -> Result<SeriesEntry, BlockError> {
    let mut cursor = Cursor(bytes);
    let mut entry = SeriesEntry::default();
    for _ in 0..cursor.uvarint()? {
        entry.labels.push((cursor.uvarint_u32()?, cursor.uvarint_u32()?));
    }
    let mut last: Option<ChunkRef> = None;
    for _ in 0..cursor.uvarint()? {
        let chunk = match last {
            None => {
                let min = cursor.varint()?;
                let max = min.wrapping_add(cursor.uvarint()? as i64);
                ChunkRef { min, max, position: cursor.uvarint()? }
            }
            Some(last) => {
                let min = last.max.wrapping_add(cursor.uvarint()? as i64);
                let max = min.wrapping_add(cursor.uvarint()? as i64);
                ChunkRef { min, max, position: last.position.wrapping_add(cursor.varint()? as u64) }
            }
        };
        entry.chunks.push(chunk);
        last = Some(chunk);
    }
    Ok(entry)
}
