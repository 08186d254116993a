//! Encoding helpers shared by messages and records.

use crate::contract::{Entry, EntryKind};
use crate::entries::Entries;
use crate::event::VoteRefusal;
use std::fmt;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

pub fn put_all(out: &mut Vec<u8>, values: &[u64]) {
    values.iter().for_each(|&v| put_varint(out, v));
}

pub fn read_bool(r: &mut Reader, item: &'static str) -> Result<bool, DecodeError> {
    match r.u8(item)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError { item, offset: 0 }),
    }
}

pub fn put_option(out: &mut Vec<u8>, value: Option<u64>) {
    out.push(u8::from(value.is_some()));
    put_varint(out, value.unwrap_or(0));
}

pub fn read_option(r: &mut Reader, item: &'static str) -> Result<Option<u64>, DecodeError> {
    let is_some = r.u8(item)? != 0;
    let value = r.varint(item)?;
    Ok(is_some.then_some(value))
}

/// Encodes an entry without its index, which is implied by its position.
pub fn put_entry(out: &mut Vec<u8>, e: &Entry) {
    let kind = match e.kind {
        EntryKind::Command => 0,
        EntryKind::Noop => 1,
        EntryKind::Config => 2,
    };
    // Most numbers are one byte.
    if e.term < 0x80 && e.data.len() < 0x80 {
        out.extend_from_slice(&[e.term as u8, kind, e.data.len() as u8]);
        return out.extend_from_slice(&e.data);
    }
    put_varint(out, e.term);
    out.push(kind);
    put_bytes(out, &e.data);
}

/// Encodes consecutive entries, prefixed by their count.
pub fn put_entries(out: &mut Vec<u8>, entries: &[Entry]) {
    put_varint(out, entries.len() as u64);
    entries.iter().for_each(|e| put_entry(out, e));
}

/// Returns the size that [`put_entries`] writes, for preallocation.
pub fn entries_len(entries: &[Entry]) -> usize {
    let entry = |e: &Entry| varint_len(e.term) + 1 + varint_len(e.data.len() as u64) + e.data.len();
    varint_len(entries.len() as u64) + entries.iter().map(entry).sum::<usize>()
}

/// Returns the encoded length of a varint: seven bits per byte, and at least one byte.
fn varint_len(v: u64) -> usize {
    (70 - (v | 1).leading_zeros() as usize) / 7
}

/// Decodes an entry whose index is known.
pub fn read_entry(r: &mut Reader, index: u64) -> Result<Entry, DecodeError> {
    let term = r.varint("entry term")?;
    let kind = match r.u8("entry kind")? {
        0 => EntryKind::Command,
        1 => EntryKind::Noop,
        2 => EntryKind::Config,
        _ => return Err(DecodeError { item: "entry kind", offset: 0 }),
    };
    Ok(Entry { index, term, kind, data: r.bytes("entry data")? })
}

/// Decodes count-prefixed entries that start at index `first`.
pub fn read_entries(r: &mut Reader, first: u64) -> Result<Entries, DecodeError> {
    let n = r.count("entry count")?;
    // An entry takes at least three bytes, so a bogus count cannot allocate more than a small
    // multiple of the input size.
    let mut entries = Vec::with_capacity(n.min(r.remaining() / 3));
    for i in 0..n as u64 {
        let Some(index) = first.checked_add(i) else {
            return Err(DecodeError { item: "entry index", offset: 0 });
        };
        entries.push(read_entry(r, index)?);
    }
    Ok(entries.into())
}

pub fn put_refusal(out: &mut Vec<u8>, refused: Option<VoteRefusal>) {
    out.push(match refused {
        None => 0,
        Some(VoteRefusal::LeaderAlive) => 1,
        Some(VoteRefusal::LogBehind) => 2,
        Some(VoteRefusal::AlreadyVoted) => 3,
        Some(VoteRefusal::OldTerm) => 4,
    });
}

pub fn read_refusal(r: &mut Reader) -> Result<Option<VoteRefusal>, DecodeError> {
    Ok(match r.u8("vote")? {
        0 => None,
        1 => Some(VoteRefusal::LeaderAlive),
        2 => Some(VoteRefusal::LogBehind),
        3 => Some(VoteRefusal::AlreadyVoted),
        4 => Some(VoteRefusal::OldTerm),
        _ => return Err(DecodeError { item: "vote", offset: 0 }),
    })
}

/// Displays entries as `index:term`.
pub struct EntryIds<'a>(pub &'a [Entry]);

impl fmt::Display for EntryIds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, e) in self.0.iter().enumerate() {
            let separator = if i > 0 { " " } else { "" };
            write!(f, "{separator}{}:{}", e.index, e.term)?;
        }
        Ok(())
    }
}
