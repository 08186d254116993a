//! The cell directory: the key prefixes that the first cell has delegated to other cells.
//!
//! **Invariants**
//! - Prefixes neither nest nor repeat, so each key belongs to one cell.
//! - Cell numbers are never reused, so a removed cell's leftovers are never mistaken for a new
//!   cell's data.
//! - The first cell has no keys under a prefix when it delegates it, and accepts none afterwards.

use crate::storage::records;
use crate::twophase::prepared::{TwoPhaseStep, TxnPart};
use crate::types::{Command, KeyRange, Op, TxnRequest};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_base::NodeId;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

/// The number of a cluster's initial cell.
pub const FIRST_CELL: u32 = 1;
/// Maximum number of cells besides the first. Each has its own thread, journal and heartbeats.
pub const CELLS_MAX: usize = 31;
/// Maximum length of a cell name, in bytes.
pub const CELL_NAME_MAX: usize = 64;
/// Maximum length of a prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 1_024;
/// The prefix of Synod's internal keys in the first cell.
const RESERVED_PREFIX: &[u8] = b"synod/";

/// The directory entry of a cell other than the first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CellInfo {
    /// The number assigned by the directory.
    pub number: u32,
    pub name: String,
    /// The key prefix that the cell owns.
    pub prefix: Bytes,
    /// The consensus protocol: `raft`, `paxos` or `zab`.
    pub protocol: String,
    /// The logical size in bytes at which writes are rejected, or 0 for no quota.
    pub quota_bytes: u64,
    /// The offset of the cell's dedicated client port from each node's client port, or 0 for no
    /// dedicated port.
    pub port_offset: u16,
    /// The initial members, by their IDs in the first cell. A node that has since lost its disk has
    /// a new ID and must not bootstrap the cell again.
    pub members: Vec<InitialMember>,
}

/// An initial member of a cell.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct InitialMember {
    /// The member's ID in the first cell.
    pub id: NodeId,
    pub name: String,
    pub peer_urls: Vec<String>,
}

impl CellInfo {
    /// Returns the key range that the cell owns.
    pub fn range(&self) -> KeyRange {
        KeyRange { key: self.prefix.clone(), end: prefix_end(&self.prefix) }
    }
}

/// Returns the exclusive range end for a prefix, or `\0` if it is unbounded.
fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|b| *b != 0xff) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        }
        None => Bytes::from_static(&[0]),
    }
}

/// A change to the cell directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CellsChange {
    /// Adds a cell. The given number is ignored.
    Add(CellInfo),
    /// Removes the named cell and its keys.
    Remove(String),
    /// Disables or re-enables writes. Applied in the log of a cell that is being removed.
    Close(bool),
    /// Updates a cell's quota and port offset.
    Set {
        name: String,
        /// See [`CellInfo::quota_bytes`].
        quota_bytes: u64,
        /// See [`CellInfo::port_offset`].
        port_offset: u16,
    },
}

/// The reason a directory change was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CellsError {
    /// The name is empty, too long, taken, or has other characters than `a-z`, `0-9` and `-`.
    BadName,
    /// The prefix is empty, too long, or overlaps Synod's internal keys.
    BadPrefix,
    /// The prefix overlaps another cell's prefix.
    PrefixTaken,
    /// The first cell has keys under the prefix.
    PrefixInUse,
    /// The maximum number of cells is reached.
    TooMany,
    /// There is no cell of this name.
    NotFound,
}

/// The cell directory, which maps key prefixes to cells.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CellDirectory {
    /// The last number assigned, or 0 if none.
    last_number: u32,
    by_number: BTreeMap<u32, CellInfo>,
    /// Whether this cell is being removed and rejects writes.
    closed: bool,
}

/// The location of a key range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RangeLocation {
    /// Entirely within this cell.
    Within(u32),
    /// Spread across these cells.
    Spans(Vec<u32>),
}

impl CellDirectory {
    /// Returns whether only the first cell exists.
    pub fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// Iterates over all cells but the first, ordered by number.
    pub fn iter(&self) -> impl Iterator<Item = &CellInfo> {
        self.by_number.values()
    }

    /// Looks up a cell by number. Returns `None` for the first cell.
    pub fn get(&self, number: u32) -> Option<&CellInfo> {
        self.by_number.get(&number)
    }

    /// Returns whether this number was ever assigned, even to a cell that has been removed.
    pub fn was_assigned(&self, number: u32) -> bool {
        number > FIRST_CELL && number <= self.last_number
    }

    pub fn name(&self, number: u32) -> &str {
        self.by_number.get(&number).map_or("main", |cell| &cell.name)
    }

    /// Returns the cells that hold the keys of a range.
    pub fn locate(&self, range: &KeyRange) -> RangeLocation {
        let mut overlapping = Vec::new();
        for cell in self.by_number.values() {
            let cell_range = cell.range();
            if contains_range(&cell_range, range) {
                return RangeLocation::Within(cell.number);
            }
            if cell_range.overlaps(range) {
                overlapping.push(cell.number);
            }
        }
        if overlapping.is_empty() {
            return RangeLocation::Within(FIRST_CELL);
        }
        overlapping.insert(0, FIRST_CELL);
        RangeLocation::Spans(overlapping)
    }

    /// Returns whether a read-only transaction touches keys delegated to another cell.
    pub(crate) fn txn_touches_delegated(&self, txn: &TxnRequest) -> bool {
        let is_delegated =
            |range: &KeyRange| self.by_number.values().any(|cell| cell.range().overlaps(range));
        !self.by_number.is_empty() && any_range(txn, &is_delegated)
    }

    /// Returns whether a command touches delegated keys, or any key of a closed cell.
    pub(crate) fn touches_delegated(&self, command: &Command) -> bool {
        if self.by_number.is_empty() && !self.closed {
            return false;
        }
        let is_delegated = |range: &KeyRange| {
            self.closed || self.by_number.values().any(|cell| cell.range().overlaps(range))
        };
        match command {
            Command::Put(put) => {
                is_delegated(&KeyRange { key: put.key.clone(), end: Bytes::new() })
            }
            Command::Delete(delete) => is_delegated(&delete.range),
            Command::Txn(txn)
            | Command::TwoPhase(
                TwoPhaseStep::Prepare(TxnPart { txn, .. })
                | TwoPhaseStep::Decide { part: TxnPart { txn, .. }, .. },
            ) => any_range(txn, &is_delegated),
            _ => false,
        }
    }

    /// Validates and applies a change. `in_use` reports whether the first cell has keys in a range.
    pub(crate) fn change<E>(
        &mut self,
        change: &CellsChange,
        in_use: impl FnOnce(&KeyRange) -> Result<bool, E>,
    ) -> Result<Result<(), CellsError>, E> {
        match change {
            CellsChange::Close(closed) => {
                self.closed = *closed;
                Ok(Ok(()))
            }
            CellsChange::Remove(name) => {
                let found =
                    self.by_number.values().find(|cell| cell.name == *name).map(|c| c.number);
                Ok(found
                    .map(|number| drop(self.by_number.remove(&number)))
                    .ok_or(CellsError::NotFound))
            }
            CellsChange::Set { name, quota_bytes, port_offset } => {
                let Some(cell) = self.by_number.values_mut().find(|cell| cell.name == *name) else {
                    return Ok(Err(CellsError::NotFound));
                };
                (cell.quota_bytes, cell.port_offset) = (*quota_bytes, *port_offset);
                Ok(Ok(()))
            }
            CellsChange::Add(new) => {
                if let Err(error) = self.check(new) {
                    return Ok(Err(error));
                }
                if in_use(&new.range())? {
                    return Ok(Err(CellsError::PrefixInUse));
                }
                self.last_number = self.last_number.max(FIRST_CELL) + 1;
                let number = self.last_number;
                self.by_number.insert(number, CellInfo { number, ..new.clone() });
                Ok(Ok(()))
            }
        }
    }

    fn check(&self, new: &CellInfo) -> Result<(), CellsError> {
        let is_name_char = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let is_taken = new.name == self.name(FIRST_CELL) || self.iter().any(|c| c.name == new.name);
        let nests = |a: &[u8], b: &[u8]| a.starts_with(b) || b.starts_with(a);
        let has_valid_length = !new.name.is_empty() && new.name.len() <= CELL_NAME_MAX;
        if is_taken || !has_valid_length || !new.name.bytes().all(is_name_char) {
            Err(CellsError::BadName)
        } else if new.prefix.is_empty()
            || new.prefix.len() > PREFIX_BYTES_MAX
            || nests(&new.prefix, RESERVED_PREFIX)
        {
            Err(CellsError::BadPrefix)
        } else if self.iter().any(|cell| nests(&cell.prefix, &new.prefix)) {
            Err(CellsError::PrefixTaken)
        } else if self.by_number.len() >= CELLS_MAX {
            Err(CellsError::TooMany)
        } else {
            Ok(())
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_varint(&mut out, u64::from(self.last_number));
        out.push(u8::from(self.closed));
        put_varint(&mut out, self.by_number.len() as u64);
        self.by_number.values().for_each(|cell| put_cell(&mut out, cell));
        out.into()
    }

    pub(crate) fn decode(record: Bytes) -> Result<CellDirectory, DecodeError> {
        let mut r = Reader::new(record);
        let mut cells = CellDirectory {
            last_number: r.varint("last cell")? as u32,
            closed: r.u8("cell-closed flag")? != 0,
            by_number: BTreeMap::new(),
        };
        for _ in 0..r.count("number of cells")? {
            let cell = read_cell(&mut r)?;
            cells.by_number.insert(cell.number, cell);
        }
        r.end("end of the cells")?;
        Ok(cells)
    }
}

/// Returns whether `outer` contains all of `inner`.
fn contains_range(outer: &KeyRange, inner: &KeyRange) -> bool {
    if !records::contains(outer, &inner.key) {
        return false;
    }
    match (records::bounds(outer), records::bounds(inner)) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some((_, None)), Some(_)) => true,
        (Some((_, Some(_))), Some((_, None))) => false,
        (Some((_, Some(outer))), Some((_, Some(inner)))) => inner <= outer,
    }
}

impl KeyRange {
    /// Returns whether the two ranges intersect.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        match (records::bounds(self), records::bounds(other)) {
            (None, _) => records::contains(other, &self.key),
            (_, None) => records::contains(self, &other.key),
            (Some((a, a_end)), Some((b, b_end))) => {
                a_end.is_none_or(|end| b < end) && b_end.is_none_or(|end| a < end)
            }
        }
    }
}

/// Returns whether `predicate` is true for any range that a transaction may touch.
fn any_range(txn: &TxnRequest, predicate: &impl Fn(&KeyRange) -> bool) -> bool {
    txn.compare.iter().any(|compare| predicate(&compare.range))
        || txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Range(req) => predicate(&req.range),
            Op::Put(req) => predicate(&KeyRange { key: req.key.clone(), end: Bytes::new() }),
            Op::Delete(req) => predicate(&req.range),
            Op::Txn(nested) => any_range(nested, predicate),
        })
}

fn put_cell(out: &mut Vec<u8>, cell: &CellInfo) {
    put_varint(out, u64::from(cell.number));
    put_bytes(out, cell.name.as_bytes());
    put_bytes(out, &cell.prefix);
    put_bytes(out, cell.protocol.as_bytes());
    put_varint(out, cell.quota_bytes);
    put_varint(out, u64::from(cell.port_offset));
    put_varint(out, cell.members.len() as u64);
    for member in &cell.members {
        put_varint(out, member.id.0);
        put_bytes(out, member.name.as_bytes());
        put_varint(out, member.peer_urls.len() as u64);
        member.peer_urls.iter().for_each(|url| put_bytes(out, url.as_bytes()));
    }
}

fn read_cell(r: &mut Reader) -> Result<CellInfo, DecodeError> {
    let mut cell = CellInfo {
        number: r.varint("cell's number")? as u32,
        name: r.string("cell's name")?,
        prefix: r.bytes("cell's prefix")?,
        protocol: r.string("cell's protocol")?,
        quota_bytes: r.varint("cell's quota")?,
        port_offset: r.varint("cell's ports")? as u16,
        members: Vec::new(),
    };
    for _ in 0..r.count("number of members")? {
        let id = NodeId(r.varint("member's number")?);
        let name = r.string("member's name")?;
        let count = r.count("number of addresses")?;
        let peer_urls = (0..count).map(|_| r.string("address")).collect::<Result<_, _>>()?;
        cell.members.push(InitialMember { id, name, peer_urls });
    }
    Ok(cell)
}

/// Appends a change.
pub(crate) fn put_change(out: &mut Vec<u8>, change: &CellsChange) {
    match change {
        CellsChange::Add(new) => {
            out.push(1);
            put_cell(out, new);
        }
        CellsChange::Remove(name) => {
            out.push(2);
            put_bytes(out, name.as_bytes());
        }
        CellsChange::Close(closed) => {
            out.push(3);
            out.push(u8::from(*closed));
        }
        CellsChange::Set { name, quota_bytes, port_offset } => {
            out.push(4);
            put_bytes(out, name.as_bytes());
            put_varint(out, *quota_bytes);
            put_varint(out, u64::from(*port_offset));
        }
    }
}

/// Reads what [`put_change`] wrote.
pub(crate) fn read_change(r: &mut Reader) -> Result<CellsChange, DecodeError> {
    match r.u8("kind of change")? {
        1 => Ok(CellsChange::Add(read_cell(r)?)),
        2 => Ok(CellsChange::Remove(r.string("cell's name")?)),
        3 => Ok(CellsChange::Close(r.u8("cell-closed flag")? != 0)),
        4 => Ok(CellsChange::Set {
            name: r.string("cell's name")?,
            quota_bytes: r.varint("cell's quota")?,
            port_offset: r.varint("cell's ports")? as u16,
        }),
        _ => Err(DecodeError { item: "kind of change", offset: 2 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    fn add(cells: &mut CellDirectory, name: &str, prefix: &'static str) -> Result<(), CellsError> {
        let new = CellInfo { name: name.into(), prefix: prefix.into(), ..CellInfo::default() };
        let done = cells.change::<Infallible>(&CellsChange::Add(new), |_| Ok(prefix == "used/"));
        done.unwrap_or_else(|never| match never {})
    }

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }

    #[test]
    fn each_key_belongs_to_one_shard() {
        let mut cells = CellDirectory::default();
        add(&mut cells, "orders", "/orders/").unwrap();
        add(&mut cells, "stock", "/stock/").unwrap();
        for (key, end, number) in [
            ("/orders/1", "", 2),
            ("/orders/", "/orders0", 2),
            ("/stock/a", "/stock/b", 3),
            ("/orders", "", 1),
            ("/orders0", "/stock/", 1),
            ("a", "\0", 1),
        ] {
            assert_eq!(
                cells.locate(&range(key, end)),
                RangeLocation::Within(number),
                "{key} to {end}"
            );
        }
        assert_eq!(cells.locate(&range("/orders/", "\0")), RangeLocation::Spans(vec![1, 2, 3]));
        assert_eq!(cells.locate(&range("/a", "/orders/b")), RangeLocation::Spans(vec![1, 2]));
        let put = |key: &'static str| {
            Command::Put(crate::types::PutRequest { key: key.into(), ..Default::default() })
        };
        assert!(
            cells.touches_delegated(&put("/orders/7")) && !cells.touches_delegated(&put("/order"))
        );
    }

    #[test]
    fn shards_are_validated_and_numbers_never_reused() {
        let mut cells = CellDirectory::default();
        add(&mut cells, "orders", "/orders/").unwrap();
        for (name, prefix, expected) in [
            ("orders", "/x/", CellsError::BadName),
            ("main", "/x/", CellsError::BadName),
            ("A b", "/x/", CellsError::BadName),
            ("x", "", CellsError::BadPrefix),
            ("x", "synod/x", CellsError::BadPrefix),
            ("x", "s", CellsError::BadPrefix),
            ("x", "/orders/old/", CellsError::PrefixTaken),
            ("x", "/", CellsError::PrefixTaken),
            ("x", "used/", CellsError::PrefixInUse),
        ] {
            assert_eq!(add(&mut cells, name, prefix), Err(expected), "{name} {prefix}");
        }
        let remove = CellsChange::Remove("orders".into());
        let mut remove_cell = || cells.change::<Infallible>(&remove, |_| Ok(false));
        assert_eq!(remove_cell(), Ok(Ok(())));
        assert_eq!(remove_cell(), Ok(Err(CellsError::NotFound)));
        add(&mut cells, "orders", "/orders/").expect("new again");
        assert_eq!(cells.iter().map(|c| c.number).collect::<Vec<_>>(), [3]);
        assert_eq!(CellDirectory::decode(cells.encode()), Ok(cells));
    }

    #[test]
    fn prefix_of_max_bytes_has_no_upper_bound() {
        assert_eq!(&prefix_end(b"a\xff")[..], b"b");
        assert_eq!(&prefix_end(b"\xff\xff")[..], b"\0");
    }
}
