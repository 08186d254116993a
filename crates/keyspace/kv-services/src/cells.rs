//! Routes keys to cells, and creates, changes and removes cells. On the cluster's main addresses,
//! the key selects the cell, so clients need no routing logic. A request that spans cells is
//! rejected, because each cell has its own revisions.

use crate::{Error, ErrorCode, Keyspace, Result};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use synod_consensus::Protocol;
use synod_formats::Address;
use synod_kv_replica::WriteRequest;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::{
    AlarmKind, CellDirectory, CellInfo, CellsChange, Command, FIRST_CELL, InitialMember, KeyRange,
    MemberInfo, Op, RangeLocation, TxnRequest,
};

/// The timeout for a new cell to elect a leader.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum port offset. Ports end at 65,535, and some nodes already use high ones.
const PORT_OFFSET_MAX: u32 = 10_000;

fn spans_cells_error(cells: &CellDirectory, range: &KeyRange, spanned: &[u32]) -> Error {
    let text = |key: &[u8]| String::from_utf8_lossy(key).escape_debug().to_string();
    let names: Vec<_> = spanned.iter().map(|number| cells.name(*number)).collect();
    Error::Invalid(format!(
        "the range from \"{}\" to \"{}\" has keys in the cells {}, which have separate revisions: \
         request each cell's keys separately (`synod keyspace cell list` shows their prefixes)",
        text(&range.key),
        text(&range.end),
        names.join(" and ")
    ))
}

/// Returns the cell that holds the whole range, or `None` if this cell does. Fails if the range
/// spans cells.
pub fn route_range(cell: &Keyspace, range: &KeyRange) -> Result<Option<u32>> {
    if cell.handle().cell() != FIRST_CELL {
        return Ok(None);
    }
    let published = cell.handle().published();
    match published.cells().locate(range) {
        RangeLocation::Within(FIRST_CELL) => Ok(None),
        RangeLocation::Within(number) => Ok(Some(number)),
        RangeLocation::Spans(spanned) => Err(spans_cells_error(published.cells(), range, &spanned)),
    }
}

/// Like [`route_range`], for all keys that a transaction may touch.
pub fn route_txn(cell: &Keyspace, txn: &TxnRequest) -> Result<Option<u32>> {
    if cell.handle().cell() != FIRST_CELL || cell.handle().published().cells().is_empty() {
        return Ok(None);
    }
    let mut ranges = Vec::new();
    collect_ranges(txn, &mut ranges);
    let mut targets = Vec::new();
    for range in &ranges {
        targets.push(route_range(cell, range)?.unwrap_or(FIRST_CELL));
    }
    targets.sort_unstable();
    targets.dedup();
    match targets[..] {
        [] | [FIRST_CELL] => Ok(None),
        [number] => Ok(Some(number)),
        _ => {
            let published = cell.handle().published();
            let names: Vec<_> = targets.iter().map(|n| published.cells().name(*n)).collect();
            Err(Error::SpansCells(names.join(" and ")))
        }
    }
}

fn collect_ranges(txn: &TxnRequest, ranges: &mut Vec<KeyRange>) {
    ranges.extend(txn.compare.iter().map(|compare| compare.range.clone()));
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(req) => ranges.push(req.range.clone()),
            Op::Put(req) => {
                ranges.push(KeyRange { key: req.key.clone(), end: Default::default() });
            }
            Op::Delete(req) => ranges.push(req.range.clone()),
            Op::Txn(nested) => collect_ranges(nested, ranges),
        }
    }
}

/// A cell's status as seen by this node.
#[derive(Clone, Debug)]
pub struct CellStatus {
    pub number: u32,
    pub name: String,
    /// The key prefix, which is empty for the first cell.
    pub prefix: Bytes,
    /// The consensus protocol.
    pub protocol: String,
    /// The offset of the cell's dedicated ports, or 0 if it has none.
    pub port_offset: u16,
    /// The leader's name, or empty if this node does not know it.
    pub leader: String,
    /// The current revision.
    pub revision: i64,
    /// The logical size in bytes.
    pub size: u64,
    /// The logical size at which writes are rejected, or 0 for no quota. Not reported for the first
    /// cell.
    pub quota_bytes: u64,
    /// The active alarms.
    pub alarms: Vec<AlarmKind>,
}

fn cell_status(cell: &Keyspace, number: u32, info: Option<&CellInfo>) -> CellStatus {
    let mut status = CellStatus {
        number,
        name: info.map_or("main", |info| &info.name[..]).to_owned(),
        prefix: info.map(|info| info.prefix.clone()).unwrap_or_default(),
        protocol: info.map(|info| info.protocol.clone()).unwrap_or_default(),
        port_offset: info.map_or(0, |info| info.port_offset),
        leader: String::new(),
        revision: 0,
        size: 0,
        quota_bytes: info.map_or(0, |info| info.quota_bytes),
        alarms: Vec::new(),
    };
    if let Some(handle) = cell.handle().for_cell(number) {
        let published = handle.published();
        status.protocol = handle.protocol().to_string();
        status.revision = published.revision();
        status.size = published.logical_size();
        status.alarms = published.alarms().iter().map(|(_, kind)| *kind).collect();
        let leader = handle.leader().and_then(|id| published.members().get(&id).cloned());
        status.leader = leader.map(|member| member.name).unwrap_or_default();
    }
    status
}

/// Lists all cells, starting with the first.
pub async fn list(cell: &Keyspace) -> Result<Vec<CellStatus>> {
    cell.barrier().await?;
    let directory = cell.handle().published().cells().clone();
    let mut cells = vec![cell_status(cell, FIRST_CELL, None)];
    cells.extend(directory.iter().map(|info| cell_status(cell, info.number, Some(info))));
    Ok(cells)
}

/// A request to create a cell.
#[derive(Clone, Debug)]
pub struct CreateCellRequest {
    pub name: String,
    /// The key prefix.
    pub prefix: Bytes,
    /// The consensus protocol. Defaults to the first cell's.
    pub protocol: Option<Protocol>,
    /// The quota in logical bytes, or 0 for none.
    pub quota_bytes: u64,
    /// The offset of the cell's dedicated ports, or 0 for none.
    pub port_offset: u32,
}

/// The nodes' free disk space. A node without space for a new cell's journal would stop entirely.
#[derive(Clone, Default, Debug)]
pub struct NodeDiskSpace {
    /// The bytes that a new cell needs on each node.
    pub needed: u64,
    /// The free bytes by node name, for the nodes that report it.
    pub free: Vec<(String, u64)>,
}

impl NodeDiskSpace {
    fn check(&self) -> Result<()> {
        let Some((node, free)) = self.free.iter().min_by_key(|(_, free)| *free) else {
            return Ok(());
        };
        let missing = self.needed.saturating_sub(*free);
        if missing == 0 {
            return Ok(());
        }
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        Err(Error::Exhausted(format!(
            "the cell was not created: it needs {} MiB on \
             each node's disk, and {node} is {} MiB short",
            mib(self.needed),
            mib(missing)
        )))
    }
}

/// Creates a cell on all voters, and waits until it has a leader.
pub async fn create(
    cell: &Keyspace,
    r: CreateCellRequest,
    disk_space: &NodeDiskSpace,
) -> Result<CellStatus> {
    disk_space.check()?;
    let port_offset = check_offset(r.port_offset)?;
    check_ports(cell, &r.name, port_offset)?;
    let members = cell.handle().published().members().clone();
    let membership = cell.handle().status().consensus.membership.clone();
    let voters = members.values().filter(|m| membership.is_voter(m.id));
    let info = CellInfo {
        number: 0,
        name: r.name.clone(),
        prefix: r.prefix,
        protocol: r.protocol.unwrap_or(cell.handle().protocol()).to_string(),
        quota_bytes: r.quota_bytes,
        port_offset,
        members: voters.map(initial_member).collect(),
    };
    cell.commit(&Command::Cells(CellsChange::Add(info))).await?;
    let created = wait_for_leader(cell, &r.name).await?;
    cell.handle().wait_for_cell_start(created.number).await;
    Ok(created)
}

fn check_offset(requested: u32) -> Result<u16> {
    let offset = u16::try_from(requested).ok().filter(|n| u32::from(*n) <= PORT_OFFSET_MAX);
    offset.ok_or_else(|| {
        Error::Invalid(format!("port offset {requested} exceeds the maximum of {PORT_OFFSET_MAX}"))
    })
}

/// Rejects an offset whose ports collide with another cell's or a member's. A client with all
/// members' addresses would otherwise write to two keyspaces.
fn check_ports(cell: &Keyspace, name: &str, offset: u16) -> Result<()> {
    if offset == 0 {
        return Ok(());
    }
    let published = cell.handle().published();
    let conflict = published.cells().iter().find(|c| c.port_offset == offset && c.name != name);
    if let Some(other) = conflict {
        return Err(Error::Invalid(format!(
            "cell {} already uses port offset {offset}",
            other.name
        )));
    }
    let endpoint = |url: &String| {
        Address::parse(url).map(|address| (address.host().to_owned(), u32::from(address.port)))
    };
    let members = published.members();
    let client_endpoints =
        || members.values().flat_map(|m| m.client_urls.iter().filter_map(endpoint));
    let peer_endpoints = members.values().flat_map(|m| m.peer_urls.iter().filter_map(endpoint));
    let used: BTreeSet<(String, u32)> = client_endpoints().chain(peer_endpoints).collect();
    let cell_endpoints = client_endpoints().map(|(host, port)| (host, port + u32::from(offset)));
    match { cell_endpoints }
        .find(|endpoint| endpoint.1 > u16::MAX.into() || used.contains(endpoint))
    {
        None => Ok(()),
        Some((host, port)) => Err(Error::Invalid(format!(
            "port offset {offset} gives the address {host}:{port}, which is in use or out of \
             range: choose another offset"
        ))),
    }
}

/// Changes a cell's quota or port offset. `None` keeps the current value.
pub async fn change(
    cell: &Keyspace,
    name: &str,
    quota_bytes: Option<u64>,
    port_offset: Option<u32>,
) -> Result<CellStatus> {
    let port_offset = port_offset.map(check_offset).transpose()?;
    cell.barrier().await?;
    let directory = cell.handle().published().cells().clone();
    if name == directory.name(FIRST_CELL) {
        let reason = "cell main cannot be changed with this command: its quota and \
             addresses are node settings (quota-bytes, listen-client-urls)";
        return Err(Error::Invalid(reason.into()));
    }
    check_ports(cell, name, port_offset.unwrap_or(0))?;
    let found = directory.iter().find(|cell| cell.name == name);
    let info = found.ok_or_else(|| cell_not_found(&directory, name))?;
    let set = CellsChange::Set {
        name: name.to_owned(),
        quota_bytes: quota_bytes.unwrap_or(info.quota_bytes),
        port_offset: port_offset.unwrap_or(info.port_offset),
    };
    cell.commit(&Command::Cells(set)).await?;
    let directory = cell.handle().published().cells().clone();
    Ok(cell_status(cell, info.number, directory.get(info.number)))
}

fn cell_not_found(directory: &CellDirectory, name: &str) -> Error {
    let other_names = directory.iter().map(|cell| &cell.name[..]);
    let names: Vec<&str> = ["main"].into_iter().chain(other_names).collect();
    Error::NotFound(format!("cell {name:?} not found; existing cells: {}", names.join(", ")))
}

/// Returns the number of the cell with this name.
pub fn number_of(cell: &Keyspace, name: &str) -> Result<u32> {
    let published = cell.handle().published();
    let directory = published.cells();
    if name == directory.name(FIRST_CELL) {
        return Ok(FIRST_CELL);
    }
    let found = directory.iter().find(|cell| cell.name == name);
    found.map(|cell| cell.number).ok_or_else(|| cell_not_found(directory, name))
}

fn initial_member(member: &MemberInfo) -> InitialMember {
    let name = member.name.clone();
    let peer_urls = member.peer_urls.clone();
    InitialMember { id: member.id, name, peer_urls }
}

/// Waits until this node's member of a newly created cell knows a leader.
async fn wait_for_leader(cell: &Keyspace, name: &str) -> Result<CellStatus> {
    let started = Instant::now();
    loop {
        let cells = cell.handle().published().cells().clone();
        let found = cells.iter().find(|cell| cell.name == name);
        let number = found.map(|cell| cell.number).unwrap_or_default();
        let handle = cell.handle().for_cell(number);
        if handle.is_some_and(|handle| handle.leader().is_some()) {
            return Ok(cell_status(cell, number, found));
        }
        if started.elapsed() > READY_TIMEOUT {
            return Err(Error::TimedOut(format!(
                "cell {name} was created but has no leader yet: check that a majority of the \
                 members is running"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes a cell. A cell that has keys is removed only if `with_keys` is set.
pub async fn remove(cell: &Keyspace, name: String, with_keys: bool) -> Result<()> {
    cell.barrier().await?;
    let directory = cell.handle().published().cells().clone();
    if name == directory.name(FIRST_CELL) {
        return Err(Error::Invalid(
            "cell main cannot be removed: it holds all keys that belong to no other cell".into(),
        ));
    }
    let found = directory.iter().find(|cell| cell.name == name);
    // Without a local member the cell cannot be inspected, so only `with_keys` allows removal.
    let member = found.and_then(|info| Some((info, cell.handle().for_cell(info.number)?)));
    match (&member, found) {
        (Some((info, handle)), _) => close(handle, info, with_keys).await?,
        (None, Some(info)) if !with_keys => drop(cell.handle_of(info.number)?),
        _ => {}
    }
    let removed = cell.commit(&Command::Cells(CellsChange::Remove(name))).await;
    match (removed, member) {
        (Ok(_), _) => Ok(()),
        // The removal may have happened or may still happen, so reopening could lose acknowledged
        // writes.
        (Err(reason), _) if reason.kind() == ErrorCode::Unavailable => {
            Err(Error::CellClosed(Box::new(reason)))
        }
        (Err(reason), Some((_, handle))) => {
            set_closed(&handle, false).await?;
            Err(reason)
        }
        (Err(reason), None) => Err(reason),
    }
}

async fn set_closed(handle: &MemberHandle, closed: bool) -> Result<()> {
    let set = Command::Cells(CellsChange::Close(closed)).encode();
    handle.propose(WriteRequest::Command(set)).await?;
    Ok(())
}

/// Closes a cell to writes, so that no acknowledged write is lost. Reopens it and fails if it has
/// prepared transactions, or keys that must be kept.
async fn close(handle: &MemberHandle, cell: &CellInfo, with_keys: bool) -> Result<()> {
    set_closed(handle, true).await?;
    let published = handle.published();
    // Scan all keys, because the cell accepts any key on its dedicated ports.
    let full_range = KeyRange { key: Bytes::from_static(&[0]), end: Bytes::from_static(&[0]) };
    let reason = if !published.prepared_txns().is_empty() {
        "cross-cell transactions are still pending: try again".to_owned()
    } else if !with_keys && !published.page(&full_range, 1, 0)?.is_empty() {
        format!("cell {} has keys: delete them first, or force the removal", cell.name)
    } else {
        return Ok(());
    };
    set_closed(handle, false).await?;
    Err(Error::Precondition(reason))
}

#[cfg(test)]
mod tests {
    use super::NodeDiskSpace;

    #[test]
    fn new_shard_needs_space_on_every_disk() {
        let check = |free: &[u64]| {
            let free = free.iter().enumerate().map(|(n, free)| (format!("n{n}"), *free << 20));
            NodeDiskSpace { needed: 48 << 20, free: free.collect() }
                .check()
                .map_err(|error| error.to_string())
        };
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[48, 5_000]), Ok(()));
        let refused = check(&[5_000, 18, 47]).expect_err("n1 has too little");
        assert!(refused.contains("48 MiB") && refused.contains("n1 is 30 MiB short"), "{refused}");
    }
}
