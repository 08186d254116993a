//! Parses and validates requests.
//!
//! **Invariant**: parsing is a pure function of the bytes and never panics.

use crate::budget::{Limit, MULTI_READS, MULTI_WRITES};
use crate::jute::{JuteReader, Malformed};
use crate::watches::{WatchAspect, WatchMode};
use bytes::Bytes;
use synod_kv_state::{Acl, AclEntry, AuthId, NewZnode, ZNODE_PATH_MAX, ZnodeMode, ZnodeOp};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectRequest {
    /// Latest zxid that the client has seen.
    pub last_zxid: i64,
    /// Requested session timeout in ms.
    pub timeout_ms: i32,
    /// Session to resume, or 0 for a new one.
    pub session: i64,
    /// Session password.
    pub password: Bytes,
    /// Whether the request has the `readOnly` field, which old clients omit.
    pub has_read_only: bool,
}

/// Parses the first message of a connection.
pub fn parse_connect(frame: Bytes) -> Result<ConnectRequest, Malformed> {
    let mut r = JuteReader(frame);
    let _version = r.int()?;
    let last_zxid = r.long()?;
    let timeout_ms = r.int()?;
    let session = r.long()?;
    let password = r.buffer()?.unwrap_or_default();
    Ok(ConnectRequest { last_zxid, timeout_ms, session, password, has_read_only: !r.0.is_empty() })
}

/// The response type of a write operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResultShape {
    /// The path of a new node.
    Path,
    PathAndStat,
    /// The node's `Stat`.
    Stat,
    /// An empty response.
    Empty,
    /// The operation is invalid and fails with this code.
    Invalid(i32),
}

/// Watches that a client restores after reconnecting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoredWatches {
    /// Latest zxid that the client has seen.
    pub last_zxid: i64,
    pub data: Vec<Bytes>,
    /// Existence watches.
    pub exists: Vec<Bytes>,
    /// Child watches.
    pub children: Vec<Bytes>,
    pub persistent: Vec<Bytes>,
    /// Persistent recursive watches.
    pub recursive: Vec<Bytes>,
}

/// A set of watch types. A mode of `None` matches any mode.
pub type WatchTypes = &'static [(WatchAspect, Option<WatchMode>)];

/// A request's operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    Ping,
    Close,
    Exists {
        path: Bytes,
        watch: bool,
    },
    GetData {
        path: Bytes,
        watch: bool,
    },
    GetAcl {
        path: Bytes,
    },
    GetChildren {
        path: Bytes,
        watch: bool,
        stat: bool,
    },
    Sync {
        path: Bytes,
    },
    SetWatches(RestoredWatches),
    /// Adds a persistent watch.
    AddWatch {
        path: Bytes,
        mode: WatchMode,
    },
    /// Checks for watches of these types, and removes them if `remove` is set.
    CheckWatches {
        path: Bytes,
        watch_types: WatchTypes,
        remove: bool,
    },
    /// Lists the session's ephemeral nodes with this path prefix.
    Ephemerals {
        prefix: Bytes,
    },
    /// Counts a node's descendants.
    CountDescendants {
        path: Bytes,
    },
    /// A `multiRead` of data or children.
    MultiRead(Vec<(Bytes, WatchAspect)>),
    /// Lists the client's identities.
    WhoAmI,
    /// Adds an identity.
    Auth {
        scheme: Bytes,
        credentials: Bytes,
    },
    /// A step of SASL, with the client's token.
    Sasl(Bytes),
    /// One write, or several applied atomically.
    Write {
        ops: Vec<(ZnodeOp, ResultShape)>,
        multi: bool,
    },
    /// An unsupported operation or variant.
    Unsupported(&'static str),
    /// An invalid request, with its error code.
    Invalid(i32),
    /// A request that exceeds this limit.
    TooLarge(Limit),
}

/// A request with its xid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub xid: i32,
    pub operation: Operation,
}

/// ZooKeeper's error codes.
pub mod code {
    pub const SYSTEM: i32 = -1;
    pub const INCONSISTENT: i32 = -2;
    pub const MARSHALLING: i32 = -5;
    pub const UNIMPLEMENTED: i32 = -6;
    pub const BAD_ARGUMENTS: i32 = -8;
    pub const NO_NODE: i32 = -101;
    pub const NO_AUTH: i32 = -102;
    pub const BAD_VERSION: i32 = -103;
    pub const EPHEMERAL_PARENT: i32 = -108;
    pub const NODE_EXISTS: i32 = -110;
    pub const NOT_EMPTY: i32 = -111;
    pub const INVALID_ACL: i32 = -114;
    pub const AUTH_FAILED: i32 = -115;
    pub const NO_WATCHER: i32 = -121;
    pub const SASL_REQUIRED: i32 = -124;
}

const CREATE: i32 = 1;
const DELETE: i32 = 2;
pub const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const SET_ACL: i32 = 7;
pub const GET_CHILDREN: i32 = 8;
const CHECK: i32 = 13;
const MULTI: i32 = 14;
const CREATE2: i32 = 15;
const CREATE_CONTAINER: i32 = 19;
const CREATE_TTL: i32 = 21;

/// Unimplemented opcodes, with their names in ZooKeeper's documentation.
const UNIMPLEMENTED_OPS: [(i32, &str); 3] =
    [(16, "reconfig"), (20, "deleteContainer"), (-10, "createSession")];
/// The longest time to live in ms, as in ZooKeeper.
const TTL_MS_MAX: i64 = (1 << 40) - 1;

/// Watch types, indexed by ZooKeeper's `WatcherType` minus one.
const WATCHER_TYPES: [WatchTypes; 5] = [
    &[(WatchAspect::Children, Some(WatchMode::Once))],
    &[(WatchAspect::Node, Some(WatchMode::Once))],
    &[(WatchAspect::Children, None), (WatchAspect::Node, None)],
    &[
        (WatchAspect::Node, Some(WatchMode::Persistent)),
        (WatchAspect::Children, Some(WatchMode::Persistent)),
    ],
    &[(WatchAspect::Node, Some(WatchMode::Recursive))],
];

fn opcode_name(opcode: i32) -> &'static str {
    let entry = UNIMPLEMENTED_OPS.iter().find(|(code, _)| *code == opcode);
    entry.map_or("an operation that ZooKeeper 3.9 does not have", |(_, name)| name)
}

/// The reason an operation is rejected during parsing.
enum ParseError {
    Malformed,
    Unsupported(&'static str),
    Invalid(i32),
    TooLarge(Limit),
}

impl From<Malformed> for ParseError {
    fn from(_: Malformed) -> ParseError {
        ParseError::Malformed
    }
}

/// Parses any message after the connect request.
pub fn parse(frame: Bytes) -> Result<Request, Malformed> {
    let mut r = JuteReader(frame);
    let xid = r.int()?;
    let opcode = r.int()?;
    let operation = match parse_operation(opcode, &mut r) {
        Ok(operation) => operation,
        Err(ParseError::Malformed) => return Err(Malformed),
        Err(ParseError::Unsupported(name)) => Operation::Unsupported(name),
        Err(ParseError::Invalid(code)) => Operation::Invalid(code),
        Err(ParseError::TooLarge(limit)) => Operation::TooLarge(limit),
    };
    Ok(Request { xid, operation })
}

fn parse_operation(opcode: i32, r: &mut JuteReader) -> Result<Operation, ParseError> {
    Ok(match opcode {
        11 => Operation::Ping,
        -11 => Operation::Close,
        3 => Operation::Exists { path: r.string()?, watch: r.bool()? },
        GET_DATA => Operation::GetData { path: r.string()?, watch: r.bool()? },
        6 => Operation::GetAcl { path: r.string()? },
        GET_CHILDREN | 12 => Operation::GetChildren {
            path: r.string()?,
            watch: r.bool()?,
            stat: opcode != GET_CHILDREN,
        },
        9 => Operation::Sync { path: r.string()? },
        17 | 18 => {
            let path = r.string()?;
            let type_code = r.int()?;
            let watch_types = usize::try_from(type_code - 1)
                .ok()
                .and_then(|type_code| WATCHER_TYPES.get(type_code));
            Operation::CheckWatches {
                path,
                watch_types: watch_types.ok_or(ParseError::Invalid(code::MARSHALLING))?,
                remove: opcode == 18,
            }
        }
        22 => Operation::MultiRead(parse_multi(r, MULTI_READS, |opcode, r| {
            let aspect = match opcode {
                GET_DATA => WatchAspect::Node,
                GET_CHILDREN => WatchAspect::Children,
                _ => return Err(ParseError::Invalid(code::MARSHALLING)),
            };
            let path = r.string()?;
            let _watch = r.bool()?;
            Ok((path, aspect))
        })?),
        100 => {
            let _type = r.int()?;
            let scheme = r.string()?;
            let credentials = r.buffer()?;
            Operation::Auth { scheme, credentials: credentials.unwrap_or_default() }
        }
        101 | 105 => {
            let last_zxid = r.long()?;
            let mut paths = || r.list(JuteReader::string);
            let data = paths()?;
            let exists = paths()?;
            let children = paths()?;
            let (persistent, recursive) =
                if opcode == 105 { (paths()?, paths()?) } else { (Vec::new(), Vec::new()) };
            Operation::SetWatches(RestoredWatches {
                last_zxid,
                data,
                exists,
                children,
                persistent,
                recursive,
            })
        }
        102 => Operation::Sasl(r.buffer()?.unwrap_or_default()),
        103 => Operation::Ephemerals { prefix: r.string()? },
        104 => Operation::CountDescendants { path: r.string()? },
        106 => {
            let path = r.string()?;
            let mode = match r.int()? {
                0 => WatchMode::Persistent,
                1 => WatchMode::Recursive,
                _ => return Err(ParseError::Invalid(code::MARSHALLING)),
            };
            Operation::AddWatch { path, mode }
        }
        107 => Operation::WhoAmI,
        CREATE | CREATE2 | CREATE_CONTAINER | CREATE_TTL | DELETE | SET_DATA | SET_ACL => {
            Operation::Write { ops: vec![parse_write(opcode, r, false)?], multi: false }
        }
        MULTI => {
            let parse_op = |opcode, r: &mut JuteReader| match parse_write(opcode, r, true) {
                // Defer the error, because earlier operations may fail first.
                Err(ParseError::Invalid(code)) => {
                    Ok((failing_op(Bytes::from_static(b"/")), ResultShape::Invalid(code)))
                }
                _ if opcode == SET_ACL => Err(ParseError::Invalid(code::MARSHALLING)),
                read => read,
            };
            Operation::Write { ops: parse_multi(r, MULTI_WRITES, parse_op)?, multi: true }
        }
        _ => return Err(ParseError::Unsupported(opcode_name(opcode))),
    })
}

/// Parses operations up to the end marker.
fn parse_multi<T>(
    r: &mut JuteReader,
    limit: Limit,
    mut parse_op: impl FnMut(i32, &mut JuteReader) -> Result<T, ParseError>,
) -> Result<Vec<T>, ParseError> {
    let mut ops = Vec::new();
    loop {
        let opcode = r.int()?;
        let is_end = r.bool()?;
        let _error = r.int()?;
        if is_end {
            return Ok(ops);
        }
        limit.check(ops.len() + 1).map_err(ParseError::TooLarge)?;
        ops.push(parse_op(opcode, r)?);
    }
}

/// Returns a placeholder operation that always fails, since no node has this version.
pub fn failing_op(path: Bytes) -> ZnodeOp {
    ZnodeOp::Check { path, version: i32::MIN }
}

fn parse_acl(r: &mut JuteReader) -> Result<Acl, Malformed> {
    let entry = |r: &mut JuteReader| {
        let perms = r.int()?;
        let scheme = r.string()?;
        let id = r.string()?;
        Ok(AclEntry { perms, grantee: AuthId { scheme, id } })
    };
    r.list(entry).map(Acl)
}

/// Parses a write, alone or in a multi. Its ACL is not yet expanded.
fn parse_write(
    opcode: i32,
    r: &mut JuteReader,
    in_multi: bool,
) -> Result<(ZnodeOp, ResultShape), ParseError> {
    Ok(match opcode {
        CREATE | CREATE2 | CREATE_CONTAINER | CREATE_TTL => {
            let path = r.string()?;
            let data = r.buffer()?;
            let acl = parse_acl(r)?;
            let flags = r.int()?;
            let ttl_ms = if opcode == CREATE_TTL { r.long()? } else { -1 };
            // Outside a multi, only the opcode selects a container, not the flag.
            let is_container = opcode == CREATE_CONTAINER || in_multi && flags == 4;
            let (mode, sequential) = match flags {
                5 | 6 if (1..=TTL_MS_MAX).contains(&ttl_ms) => {
                    (ZnodeMode::Ttl(ttl_ms as u64), flags == 6)
                }
                _ if opcode == CREATE_TTL => return Err(ParseError::Invalid(code::BAD_ARGUMENTS)),
                0 | 2 | 4 if is_container => (ZnodeMode::Container, flags == 2),
                0 | 2 | 4 => (ZnodeMode::Persistent, flags == 2),
                1 | 3 => (ZnodeMode::Ephemeral, flags == 3),
                _ => return Err(ParseError::Invalid(code::BAD_ARGUMENTS)),
            };
            if !is_valid_path(&path, sequential) {
                return Err(ParseError::Invalid(code::BAD_ARGUMENTS));
            }
            let has_stat = is_container || opcode != CREATE;
            let shape = if has_stat { ResultShape::PathAndStat } else { ResultShape::Path };
            (ZnodeOp::Create(NewZnode { path, data, mode, sequential, acl }), shape)
        }
        DELETE => {
            let path = r.string()?;
            let version = r.int()?;
            (ZnodeOp::Delete { path: validate_path(path)?, version }, ResultShape::Empty)
        }
        SET_DATA => {
            let path = r.string()?;
            let data = r.buffer()?;
            let version = r.int()?;
            (ZnodeOp::Set { path: validate_path(path)?, data, version }, ResultShape::Stat)
        }
        SET_ACL => {
            let path = r.string()?;
            let acl = parse_acl(r)?;
            let version = r.int()?;
            (ZnodeOp::SetAcl { path: validate_path(path)?, acl, version }, ResultShape::Stat)
        }
        CHECK => {
            let path = r.string()?;
            let version = r.int()?;
            (ZnodeOp::Check { path: validate_path(path)?, version }, ResultShape::Empty)
        }
        _ => return Err(ParseError::Unsupported(opcode_name(opcode))),
    })
}

fn validate_path(path: Bytes) -> Result<Bytes, ParseError> {
    if is_valid_path(&path, false) {
        Ok(path)
    } else {
        Err(ParseError::Invalid(code::BAD_ARGUMENTS))
    }
}

/// Returns whether ZooKeeper accepts this path. A sequential node's path may end in a slash.
pub fn is_valid_path(path: &[u8], sequential: bool) -> bool {
    let Ok(text) = std::str::from_utf8(path) else { return false };
    let Some(below) = text.strip_prefix('/') else { return false };
    let is_forbidden = |c: char| matches!(c, '\0'..='\x1f' | '\x7f'..='\u{9f}' | '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..='\u{ffff}');
    let full_path = if sequential { format!("{below}0") } else { below.to_owned() };
    let is_name = |name: &str| !matches!(name, "" | "." | "..");
    path.len() <= ZNODE_PATH_MAX
        && !text.contains(is_forbidden)
        && (full_path.is_empty() || full_path.split('/').all(is_name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jute::JuteWrite;
    use bytes::{BufMut, BytesMut};
    use proptest::prelude::*;

    fn create(opcode: i32, path: &str, acl: &[(i32, &str, &str)], flags: i32) -> Operation {
        let mut m = BytesMut::new();
        m.put_i32(7);
        m.put_i32(opcode);
        m.string(path.as_bytes());
        m.string(b"data");
        m.put_i32(acl.len() as i32);
        for (rights, scheme, id) in acl {
            m.put_i32(*rights);
            m.string(scheme.as_bytes());
            m.string(id.as_bytes());
        }
        m.put_i32(flags);
        let request = parse(m.freeze()).unwrap();
        assert_eq!(request.xid, 7);
        request.operation
    }

    const OPEN: &[(i32, &str, &str)] = &[(31, "world", "anyone")];

    #[test]
    fn a_ttl_flag_needs_its_own_opcode() {
        let aspect = |path, acl, flags| create(CREATE, path, acl, flags);
        assert_eq!(aspect("/a", OPEN, 5), Operation::Invalid(code::BAD_ARGUMENTS));
        assert!(matches!(aspect("/a", OPEN, 3), Operation::Write { multi: false, .. }));
    }

    #[test]
    fn container_create_uses_opcode_or_flag_in_multi() {
        let mode_of = |operation: Operation| match operation {
            Operation::Write { ops, .. } => match &ops[..] {
                [(ZnodeOp::Create(new), shape)] => (new.mode, *shape),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        };
        let persistent = ZnodeMode::Persistent;
        let container = ZnodeMode::Container;
        assert_eq!(mode_of(create(CREATE, "/a", OPEN, 4)), (persistent, ResultShape::Path));
        let container_mode = mode_of(create(CREATE_CONTAINER, "/a", OPEN, 4));
        assert_eq!(container_mode, (container, ResultShape::PathAndStat));
        let mut body = BytesMut::new();
        for (opcode, is_end) in [(CREATE, 0), (-1, 1)] {
            body.put_i32(opcode);
            body.put_u8(is_end);
            body.put_i32(-1);
            if is_end == 0 {
                body.string(b"/a");
                body.string(b"data");
                body.put_slice(&[0, 0, 0, 0, 0, 0, 0, 4]);
            }
        }
        let operation = parse_operation(MULTI, &mut JuteReader(body.freeze()));
        assert_eq!(operation.map(mode_of).ok(), Some((container, ResultShape::PathAndStat)));
    }

    #[test]
    fn path_validation_matches_zookeeper() {
        for (path, plain, numbered) in [
            ("/", true, true),
            ("/a/b", true, true),
            ("/a/", false, true),
            ("", false, false),
            ("a", false, false),
            ("/a//b", false, false),
            ("/a/./b", false, false),
            ("/a/..", false, true),
            ("/a\0b", false, false),
            ("/\u{1f}", false, false),
            ("/ä", true, true),
        ] {
            assert_eq!(
                [is_valid_path(path.as_bytes(), false), is_valid_path(path.as_bytes(), true)],
                [plain, numbered],
                "{path:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), opcode in 0i32..25) {
            let _ = parse_connect(bytes.clone().into());
            let _ = parse(bytes.clone().into());
            let head = [&[0; 4][..], &opcode.to_be_bytes(), &bytes].concat();
            let _ = parse(head.into());
        }
    }
}
