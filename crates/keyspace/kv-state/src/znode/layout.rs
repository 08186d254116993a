//! The mapping of ZooKeeper's tree to keys, and the types of the command that changes it.
//!
//! | key | value |
//! |---|---|
//! | `synod/znode/n/PARENT\0NAME` | timestamps and data; attached to the session's lease if ephemeral |
//! | `synod/znode/c/PATH` | the numbers of children ever created and currently present |
//! | `synod/znode/t/PATH` | marks the znode as a container if empty, and otherwise holds its time to live |
//! | `synod/znode/x` | empty: a znode has had a time to live, so all members support that |
//! | `synod/znode/s/ID` | a session, attached to its own lease |
//!
//! **Invariants**
//! - A path contains no `\0`, so a znode's children form one range without grandchildren.
//! - The zxids derive from the pairs: `czxid` and `mzxid` are the znode's own revisions, and
//!   `pzxid` is the revision of its child counters.
//! - Malformed commands are rejected without panicking.

use crate::types::{KeyRange, KeyValue};
use crate::znode::acl::{self, Acl, StoredAcl, put_acl};
use bytes::{BufMut, Bytes, BytesMut};
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

/// The common prefix of all ZooKeeper keys.
pub const ZNODES: &str = "synod/znode/";
const NODES: &[u8] = b"synod/znode/n/";
const CHILDREN: &[u8] = b"synod/znode/c/";
const CONTAINERS: &[u8] = b"synod/znode/t/";
const SESSIONS: &[u8] = b"synod/znode/s/";
/// The key that exists once a znode has had a time to live.
pub const ZNODE_TTL_IN_USE: &str = "synod/znode/x";
/// Maximum length of a path, in bytes.
pub const ZNODE_PATH_MAX: usize = 16_000;
/// The path of the tree's root.
pub const ROOT_PATH: &str = "/";
/// The znodes that ZooKeeper clients expect in a new tree.
pub(crate) const BUILTIN_PATHS: [&str; 4] =
    [ROOT_PATH, "/zookeeper", "/zookeeper/config", "/zookeeper/quota"];

/// An ordered batch of one session's write requests. Each request is atomic and has its own
/// revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ZnodeWrites {
    /// The session, whose lease must be alive, or 0 for none.
    pub session: i64,
    /// The revision of the session's record, as a fencing token. A new connection rewrites the
    /// record, which invalidates late requests from the previous one.
    pub session_revision: i64,
    /// The wall time for `ctime` and `mtime`, ms.
    pub at_ms: u64,
    /// The requests, each a single operation or the operations of a multi.
    pub requests: Vec<Vec<ZnodeOp>>,
}

impl ZnodeWrites {
    /// Returns whether the batch may grow the tree.
    pub(crate) fn needs_space(&self) -> bool {
        let grows = |op: &ZnodeOp| matches!(op, ZnodeOp::Create(_) | ZnodeOp::Set { .. });
        self.requests.iter().flatten().any(grows)
    }
}

/// The lifetime of a znode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ZnodeMode {
    /// Persistent: lives until it is deleted.
    Persistent,
    /// Deleted when its session ends.
    Ephemeral,
    /// Deleted once its last child is gone.
    Container,
    /// Deleted once it has no children and its data has not changed for this many milliseconds.
    Ttl(u64),
}

/// A znode to create.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewZnode {
    pub path: Bytes,
    /// The data. Null data differs from empty data.
    pub data: Option<Bytes>,
    /// The lifetime.
    pub mode: ZnodeMode,
    /// Whether to append a sequence number to the path.
    pub sequential: bool,
    /// The initial ACL.
    pub acl: Acl,
}

/// An operation on the tree. A version of -1 matches any version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ZnodeOp {
    Create(NewZnode),
    /// Deletes a node without children.
    Delete {
        path: Bytes,
        /// The expected version.
        version: i32,
    },
    /// Replaces a node's data.
    Set {
        path: Bytes,
        /// The new data.
        data: Option<Bytes>,
        /// The expected version.
        version: i32,
    },
    /// Checks a znode's version without changing it.
    Check {
        path: Bytes,
        /// The expected version.
        version: i32,
    },
    /// Replaces a node's ACL.
    SetAcl {
        path: Bytes,
        /// The new ACL.
        acl: Acl,
        /// The expected ACL version.
        version: i32,
    },
    /// Deletes a container whose last child is gone, or a znode whose TTL has expired.
    DeleteContainer {
        /// The container's path.
        path: Bytes,
    },
}

impl ZnodeOp {}

/// The result of a successful operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ZnodeOpResult {
    /// The full path and stat of the created znode.
    Created(Bytes, ZnodeStat),
    /// The stat of the updated znode.
    Set(ZnodeStat),
    /// A delete or check succeeded.
    Done,
}

/// The reason a request failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ZnodeError {
    /// There is no such node, or no parent.
    NoNode,
    /// The ACL denies the operation.
    NoAuth,
    /// The version does not match.
    BadVersion,
    EphemeralParent,
    /// The znode already exists.
    NodeExists,
    /// The znode has children.
    NotEmpty,
    /// The znode is neither an emptied container nor an expired TTL znode.
    NotEmptiedContainer,
    /// The root cannot be deleted.
    Root,
    /// The path is longer than [`ZNODE_PATH_MAX`].
    TooLong,
}

/// The answer to one request of [`ZnodeWrites`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ZnodeResponse {
    /// The revision after the request.
    pub revision: i64,
    /// The result of each operation, or the index and error of the one that aborted the request.
    pub result: Result<Vec<ZnodeOpResult>, (usize, ZnodeError)>,
}

/// ZooKeeper's `Stat` structure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ZnodeStat {
    /// The revision that created the znode.
    pub czxid: i64,
    /// The revision of the last data change.
    pub mzxid: i64,
    /// The creation time, in milliseconds.
    pub ctime: i64,
    /// The time of the last data change, in milliseconds.
    pub mtime: i64,
    /// The number of data changes.
    pub version: i32,
    /// The number of changes to the list of children.
    pub cversion: i32,
    /// The number of ACL changes.
    pub aversion: i32,
    /// The owning session of an ephemeral znode, or 0.
    pub owner: i64,
    /// The length of the data in bytes.
    pub data_length: i32,
    /// The number of children.
    pub children: i32,
    /// The revision that last changed its list of children.
    pub pzxid: i64,
}

/// Splits a path into parent and name. Returns `None` for the root.
pub fn split_path(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = path.iter().rposition(|b| *b == b'/')?;
    let name = &path[slash + 1..];
    if name.is_empty() {
        return None;
    }
    Some((if slash == 0 { ROOT_PATH.as_bytes() } else { &path[..slash] }, name))
}

/// Returns the key of a znode. The root's name is empty, so it is not its own child.
pub fn znode_key(path: &[u8]) -> Bytes {
    let (parent, name) = split_path(path).unwrap_or((ROOT_PATH.as_bytes(), b""));
    [NODES, parent, b"\0", name].concat().into()
}

/// Returns the key range of a znode's children.
pub fn znode_children(path: &[u8]) -> KeyRange {
    KeyRange {
        key: [NODES, path, b"\0\x01"].concat().into(),
        end: [NODES, path, b"\x01"].concat().into(),
    }
}

/// Returns the key range of a znode's descendants, excluding its children.
pub fn znode_descendants(path: &[u8]) -> KeyRange {
    let path = if path == ROOT_PATH.as_bytes() { b"" } else { path };
    // Skip the root's own children, whose keys have `\0` directly after the slash.
    KeyRange {
        key: [NODES, path, b"/\x01"].concat().into(),
        end: [NODES, path, b"0"].concat().into(),
    }
}

/// Returns the key of a znode's child counters.
pub fn znode_counts_key(path: &[u8]) -> Bytes {
    [CHILDREN, path].concat().into()
}

/// Returns the key that marks a znode as a container.
pub fn znode_container_key(path: &[u8]) -> Bytes {
    [CONTAINERS, path].concat().into()
}

/// Returns the key range of all container markers.
pub fn container_range() -> KeyRange {
    KeyRange { key: Bytes::from_static(CONTAINERS), end: "synod/znode/t0".into() }
}

/// Returns the path that a container marker refers to.
pub fn container_of_key(key: &Bytes) -> Option<Bytes> {
    key.strip_prefix(CONTAINERS).map(|path| key.slice_ref(path))
}

/// Returns the key range of all znodes.
pub fn znode_range() -> KeyRange {
    KeyRange { key: Bytes::from_static(NODES), end: "synod/znode/n0".into() }
}

/// Returns the key range of the whole tree and its sessions.
pub(crate) fn zookeeper_range() -> KeyRange {
    KeyRange { key: ZNODES.into(), end: "synod/znode0".into() }
}

pub fn znode_session_key(session: i64) -> Bytes {
    [SESSIONS, format!("{session:016x}").as_bytes()].concat().into()
}

/// Parses a znode's key into parent and name. Returns `None` for other keys.
pub fn znode_of_key(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = key.strip_prefix(NODES)?;
    let zero = rest.iter().position(|b| *b == 0)?;
    Some((&rest[..zero], &rest[zero + 1..]))
}

/// Parses the session ID from a session's key.
pub fn znode_session_of_key(key: &[u8]) -> Option<i64> {
    let hex = std::str::from_utf8(key.strip_prefix(SESSIONS)?).ok()?;
    i64::from_str_radix(hex, 16).ok()
}

/// Returns the path of a child.
pub fn join_path(parent: &[u8], name: &[u8]) -> Bytes {
    let parent = if parent == ROOT_PATH.as_bytes() { b"" } else { parent };
    [parent, b"/", name].concat().into()
}

/// The size of the header before a znode's data: flags and timestamps.
const HEADER_BYTES: usize = 17;
/// Header flags.
const HAS_DATA: u8 = 1;
const IS_CONTAINER: u8 = 2;

/// The value of a znode's pair.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Znode {
    /// The creation time, in milliseconds.
    pub ctime: u64,
    /// The time of the last data change, in milliseconds.
    pub mtime: u64,
    /// The data, which may be null.
    pub data: Option<Bytes>,
    /// Whether it is a container.
    pub is_container: bool,
}

impl Znode {
    pub(crate) fn encode(&self) -> Bytes {
        let data = self.data.as_deref();
        let mut out = BytesMut::with_capacity(HEADER_BYTES + data.map_or(0, <[u8]>::len));
        out.put_u8(flag_if(data.is_some(), HAS_DATA) | flag_if(self.is_container, IS_CONTAINER));
        out.put_u64(self.ctime);
        out.put_u64(self.mtime);
        out.put_slice(data.unwrap_or_default());
        out.freeze()
    }

    /// Decodes a value without copying the data.
    pub fn decode(value: &Bytes) -> Option<Znode> {
        let number = |offset: usize| {
            Some(u64::from_be_bytes(value.get(offset..offset + 8)?.try_into().ok()?))
        };
        let ctime = number(1)?;
        let mtime = number(9)?;
        let has_flag = |mark: u8| value[0] & mark != 0;
        let data = has_flag(HAS_DATA).then(|| value.slice(HEADER_BYTES..));
        Some(Znode { ctime, mtime, data, is_container: has_flag(IS_CONTAINER) })
    }
}

fn flag_if(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

/// A znode's child counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ChildCounts {
    /// Children ever created.
    pub created: u64,
    /// Children currently present.
    pub present: u64,
}

impl ChildCounts {
    pub(crate) fn encode(self) -> Bytes {
        [self.created.to_be_bytes(), self.present.to_be_bytes()].concat().into()
    }

    pub(crate) fn decode(value: &[u8]) -> Option<ChildCounts> {
        let (created, present) = value.split_first_chunk::<8>()?;
        let present = u64::from_be_bytes(present.try_into().ok()?);
        Some(ChildCounts { created: u64::from_be_bytes(*created), present })
    }
}

/// Builds a znode's stat from its pair, and from its child counters and ACL if they exist.
pub fn znode_stat(
    node: &KeyValue,
    counts: Option<&KeyValue>,
    acl: Option<&StoredAcl>,
) -> ZnodeStat {
    let Znode { ctime, mtime, data, .. } = Znode::decode(&node.value).unwrap_or_default();
    let child_counts = counts.and_then(|kv| ChildCounts::decode(&kv.value)).unwrap_or_default();
    ZnodeStat {
        czxid: node.create_revision,
        mzxid: node.mod_revision,
        ctime: ctime as i64,
        mtime: mtime as i64,
        version: version_of(node),
        // One change per created child, plus one per deleted child.
        cversion: (2 * child_counts.created).wrapping_sub(child_counts.present) as i32,
        aversion: acl.map_or(0, |kept| kept.version),
        owner: node.lease,
        data_length: data.map_or(0, |data| data.len()) as i32,
        children: child_counts.present as i32,
        pzxid: counts.map_or(node.create_revision, |kv| kv.mod_revision),
    }
}

/// Returns whether child counters show that a znode once had children and now has none.
fn is_emptied(counts: &KeyValue) -> bool {
    ChildCounts::decode(&counts.value).is_some_and(|known| known.created > 0 && known.present == 0)
}

/// Returns whether a znode with a marker (see [`znode_container_key`]) is due for deletion at this
/// wall time.
pub fn is_expired(
    marker: &KeyValue,
    node: &KeyValue,
    counts: Option<&KeyValue>,
    now_ms: u64,
) -> bool {
    let Some(ttl_ms) = marker.value.first_chunk().map(|ms| u64::from_be_bytes(*ms)) else {
        return counts.is_some_and(is_emptied);
    };
    let stat = znode_stat(node, counts, None);
    stat.children == 0 && now_ms.saturating_sub(stat.mtime as u64) > ttl_ms
}

/// Returns a znode's data version. ZooKeeper's versions start at 0.
pub(crate) fn version_of(node: &KeyValue) -> i32 {
    node.version.wrapping_sub(1) as i32
}

const EPHEMERAL: u8 = 1;
const SEQUENTIAL: u8 = 2;
const AS_CONTAINER: u8 = 4;
const HAS_ACL: u8 = 8;
const HAS_TTL: u8 = 16;

pub(crate) fn put_writes(out: &mut Vec<u8>, writes: &ZnodeWrites) {
    for number in [writes.session as u64, writes.session_revision as u64, writes.at_ms] {
        put_varint(out, number);
    }
    put_varint(out, writes.requests.len() as u64);
    for ops in &writes.requests {
        put_varint(out, ops.len() as u64);
        ops.iter().for_each(|op| put_op(out, op));
    }
}

fn put_op(out: &mut Vec<u8>, op: &ZnodeOp) {
    let (kind, path, data, version) = match op {
        ZnodeOp::Create(NewZnode { path, data, mode, sequential, acl }) => {
            let mode = match mode {
                ZnodeMode::Persistent => 0,
                ZnodeMode::Ephemeral => EPHEMERAL,
                ZnodeMode::Container => AS_CONTAINER,
                ZnodeMode::Ttl(_) => HAS_TTL,
            };
            let flags = flag_if(*sequential, SEQUENTIAL) | flag_if(!acl.0.is_empty(), HAS_ACL);
            (1, path, Some(data), i32::from(mode | flags))
        }
        ZnodeOp::Delete { path, version } => (2, path, None, *version),
        ZnodeOp::Set { path, data, version } => (3, path, Some(data), *version),
        ZnodeOp::Check { path, version } => (4, path, None, *version),
        ZnodeOp::DeleteContainer { path } => (5, path, None, 0),
        ZnodeOp::SetAcl { path, version, .. } => (6, path, None, *version),
    };
    out.push(kind);
    put_bytes(out, path);
    put_varint(out, u64::from(version as u32));
    if let Some(data) = data {
        out.push(u8::from(data.is_some()));
        put_bytes(out, data.as_deref().unwrap_or_default());
    }
    if let ZnodeOp::Create(NewZnode { mode: ZnodeMode::Ttl(ms), .. }) = op {
        put_varint(out, *ms);
    }
    match op {
        ZnodeOp::Create(new) if !new.acl.0.is_empty() => put_acl(out, &new.acl),
        ZnodeOp::SetAcl { acl, .. } => put_acl(out, acl),
        _ => {}
    }
}

pub(crate) fn read_writes(r: &mut Reader, total: usize) -> Result<ZnodeWrites, DecodeError> {
    let session = r.varint("session")? as i64;
    let session_revision = r.varint("revision of the session")? as i64;
    let at_ms = r.varint("wall time")?;
    let mut requests = Vec::new();
    for _ in 0..r.count("number of requests")? {
        let n = r.count("number of operations")?;
        requests.push((0..n).map(|_| read_op(r, total)).collect::<Result<_, _>>()?);
    }
    Ok(ZnodeWrites { session, session_revision, at_ms, requests })
}

fn read_data(r: &mut Reader) -> Result<Option<Bytes>, DecodeError> {
    let is_some = r.u8("has-data flag")? != 0;
    Ok(Some(r.bytes("data")?).filter(|_| is_some))
}

fn read_op(r: &mut Reader, total: usize) -> Result<ZnodeOp, DecodeError> {
    let offset = total - r.remaining();
    let kind = r.u8("kind of operation")?;
    let path = r.bytes("path")?;
    let version = r.varint("version")? as u32 as i32;
    Ok(match kind {
        1 => {
            let has_flag = |flag: u8| version & i32::from(flag) != 0;
            let data = read_data(r)?;
            let sequential = has_flag(SEQUENTIAL);
            let mode = match (has_flag(EPHEMERAL), has_flag(AS_CONTAINER)) {
                (true, _) => ZnodeMode::Ephemeral,
                (_, true) => ZnodeMode::Container,
                _ if has_flag(HAS_TTL) => ZnodeMode::Ttl(r.varint("time to live")?),
                _ => ZnodeMode::Persistent,
            };
            let acl = if has_flag(HAS_ACL) { acl::read_acl(r)? } else { Acl::default() };
            ZnodeOp::Create(NewZnode { path, data, mode, sequential, acl })
        }
        2 => ZnodeOp::Delete { path, version },
        3 => ZnodeOp::Set { path, data: read_data(r)?, version },
        4 => ZnodeOp::Check { path, version },
        5 => ZnodeOp::DeleteContainer { path },
        6 => ZnodeOp::SetAcl { path, acl: acl::read_acl(r)?, version },
        _ => return Err(DecodeError { item: "kind of operation", offset }),
    })
}
