//! Parses and validates requests.
//!
//! **Invariant**: parsing is a pure function of the bytes and never panics.

use crate::budget::{Limit, MULTI_READS, MULTI_WRITES};
use crate::jute::{Malformed, Reader};
use crate::watches::{Mode, Of};
use bytes::Bytes;
use synod_mvcc::{Acl, AclEntry, AuthId, NewZnode, ZNODE_PATH_MAX, ZnodeLife, ZnodeOp};

/// The connect request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// Latest zxid that the client has seen.
    pub seen: i64,
    /// Requested session timeout in ms.
    pub timeout_ms: i32,
    /// Session to resume, or 0 for a new one.
    pub session: i64,
    /// Session password.
    pub password: Bytes,
    /// Whether the request has the `readOnly` field, which old clients omit.
    pub says_read_only: bool,
}

/// Parses the first message of a connection.
pub fn hello(frame: Bytes) -> Result<Hello, Malformed> {
    let mut r = Reader(frame);
    let _version = r.int()?;
    let (seen, timeout_ms, session) = (r.long()?, r.int()?, r.long()?);
    let password = r.buffer()?.unwrap_or_default();
    Ok(Hello { seen, timeout_ms, session, password, says_read_only: !r.0.is_empty() })
}

/// The response type of a write operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// The path of a new node.
    Path,
    /// The path and its `Stat`.
    PathAndStat,
    /// The node's `Stat`.
    Stat,
    /// An empty response.
    Nothing,
    /// The operation is invalid and fails with this code.
    Never(i32),
}

/// Watches that a client restores after reconnecting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Watched {
    /// Latest zxid that the client has seen.
    pub seen: i64,
    /// Data watches.
    pub data: Vec<Bytes>,
    /// Existence watches.
    pub missing: Vec<Bytes>,
    /// Child watches.
    pub children: Vec<Bytes>,
    /// Persistent watches.
    pub always: Vec<Bytes>,
    /// Persistent recursive watches.
    pub below: Vec<Bytes>,
}

/// A set of watch types. A mode of `None` matches any mode.
pub type Ways = &'static [(Of, Option<Mode>)];

/// A request's operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ask {
    Ping,
    Close,
    Exists {
        path: Bytes,
        watch: bool,
    },
    Data {
        path: Bytes,
        watch: bool,
    },
    Acl {
        path: Bytes,
    },
    Children {
        path: Bytes,
        watch: bool,
        stat: bool,
    },
    Sync {
        path: Bytes,
    },
    SetWatches(Watched),
    /// Adds a persistent watch.
    AddWatch {
        path: Bytes,
        mode: Mode,
    },
    /// Checks for watches of these types, and removes them if `ends` is set.
    Watches {
        path: Bytes,
        ways: Ways,
        ends: bool,
    },
    /// Lists the session's ephemeral nodes with this path prefix.
    Ephemerals {
        prefix: Bytes,
    },
    /// Counts a node's descendants.
    CountBelow {
        path: Bytes,
    },
    /// A `multiRead` of data or children.
    Reads(Vec<(Bytes, Of)>),
    /// Lists the client's identities.
    WhoAmI,
    /// Adds an identity.
    Auth {
        scheme: Bytes,
        proof: Bytes,
    },
    /// One write, or several applied atomically.
    Write {
        ops: Vec<(ZnodeOp, Shape)>,
        multi: bool,
    },
    /// An unsupported operation or variant.
    Refused(&'static str),
    /// An invalid request, with its error code.
    Wrong(i32),
    /// A request that exceeds this limit.
    TooLarge(Limit),
}

/// A request with its xid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub xid: i32,
    pub ask: Ask,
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
const NOT_BUILT: [(i32, &str); 5] = [
    (16, "reconfig"),
    (20, "deleteContainer"),
    (CREATE_TTL, "createTTL"),
    (102, "sasl"),
    (-10, "createSession"),
];

/// Watch types, indexed by ZooKeeper's `WatcherType` minus one.
const WAYS: [Ways; 5] = [
    &[(Of::Children, Some(Mode::Once))],
    &[(Of::Node, Some(Mode::Once))],
    &[(Of::Children, None), (Of::Node, None)],
    &[(Of::Node, Some(Mode::Always)), (Of::Children, Some(Mode::Always))],
    &[(Of::Node, Some(Mode::Below))],
];

fn name_of(kind: i32) -> &'static str {
    let known = NOT_BUILT.iter().find(|(code, _)| *code == kind);
    known.map_or("an operation that ZooKeeper 3.9 does not have", |(_, name)| name)
}

/// The reason an operation is rejected during parsing.
enum No {
    Malformed,
    Refused(&'static str),
    Wrong(i32),
    TooLarge(Limit),
}

impl From<Malformed> for No {
    fn from(_: Malformed) -> No {
        No::Malformed
    }
}

/// Parses any message after the connect request.
pub fn read(frame: Bytes) -> Result<Request, Malformed> {
    let mut r = Reader(frame);
    let (xid, kind) = (r.int()?, r.int()?);
    let ask = match ask(kind, &mut r) {
        Ok(ask) => ask,
        Err(No::Malformed) => return Err(Malformed),
        Err(No::Refused(name)) => Ask::Refused(name),
        Err(No::Wrong(code)) => Ask::Wrong(code),
        Err(No::TooLarge(limit)) => Ask::TooLarge(limit),
    };
    Ok(Request { xid, ask })
}

fn ask(kind: i32, r: &mut Reader) -> Result<Ask, No> {
    Ok(match kind {
        11 => Ask::Ping,
        -11 => Ask::Close,
        3 => Ask::Exists { path: r.string()?, watch: r.bool()? },
        GET_DATA => Ask::Data { path: r.string()?, watch: r.bool()? },
        6 => Ask::Acl { path: r.string()? },
        GET_CHILDREN | 12 => {
            Ask::Children { path: r.string()?, watch: r.bool()?, stat: kind != GET_CHILDREN }
        }
        9 => Ask::Sync { path: r.string()? },
        17 | 18 => {
            let (path, way) = (r.string()?, r.int()?);
            let ways = usize::try_from(way - 1).ok().and_then(|way| WAYS.get(way));
            Ask::Watches { path, ways: ways.ok_or(No::Wrong(code::MARSHALLING))?, ends: kind == 18 }
        }
        22 => Ask::Reads(multi(r, MULTI_READS, |kind, r| {
            let of = match kind {
                GET_DATA => Of::Node,
                GET_CHILDREN => Of::Children,
                _ => return Err(No::Wrong(code::MARSHALLING)),
            };
            let (path, _watch) = (r.string()?, r.bool()?);
            Ok((path, of))
        })?),
        100 => {
            let (_type, scheme, proof) = (r.int()?, r.string()?, r.buffer()?);
            Ask::Auth { scheme, proof: proof.unwrap_or_default() }
        }
        101 | 105 => {
            let (seen, mut paths) = (r.long()?, || r.list(Reader::string));
            let (data, missing, children) = (paths()?, paths()?, paths()?);
            let (always, below) =
                if kind == 105 { (paths()?, paths()?) } else { (Vec::new(), Vec::new()) };
            Ask::SetWatches(Watched { seen, data, missing, children, always, below })
        }
        103 => Ask::Ephemerals { prefix: r.string()? },
        104 => Ask::CountBelow { path: r.string()? },
        106 => {
            let path = r.string()?;
            let mode = match r.int()? {
                0 => Mode::Always,
                1 => Mode::Below,
                _ => return Err(No::Wrong(code::MARSHALLING)),
            };
            Ask::AddWatch { path, mode }
        }
        107 => Ask::WhoAmI,
        CREATE | CREATE2 | CREATE_CONTAINER | DELETE | SET_DATA | SET_ACL => {
            Ask::Write { ops: vec![write(kind, r, false)?], multi: false }
        }
        MULTI => {
            let one = |kind, r: &mut Reader| match write(kind, r, true) {
                // Defer the error, because earlier operations may fail first.
                Err(No::Wrong(code)) => Ok((never(Bytes::from_static(b"/")), Shape::Never(code))),
                _ if kind == SET_ACL => Err(No::Wrong(code::MARSHALLING)),
                read => read,
            };
            Ask::Write { ops: multi(r, MULTI_WRITES, one)?, multi: true }
        }
        _ => return Err(No::Refused(name_of(kind))),
    })
}

/// Parses operations up to the end marker.
fn multi<T>(
    r: &mut Reader,
    limit: Limit,
    mut one: impl FnMut(i32, &mut Reader) -> Result<T, No>,
) -> Result<Vec<T>, No> {
    let mut all = Vec::new();
    loop {
        let (kind, is_end, _error) = (r.int()?, r.bool()?, r.int()?);
        if is_end {
            return Ok(all);
        }
        limit.check(all.len() + 1).map_err(No::TooLarge)?;
        all.push(one(kind, r)?);
    }
}

/// Returns a placeholder operation that always fails, since no node has this version.
pub fn never(path: Bytes) -> ZnodeOp {
    ZnodeOp::Check { path, version: i32::MIN }
}

fn acl(r: &mut Reader) -> Result<Acl, Malformed> {
    let entry = |r: &mut Reader| {
        let (perms, scheme, id) = (r.int()?, r.string()?, r.string()?);
        Ok(AclEntry { perms, to: AuthId { scheme, id } })
    };
    r.list(entry).map(Acl)
}

/// Parses a write, alone or in a multi. Its ACL is not yet expanded.
fn write(kind: i32, r: &mut Reader, in_multi: bool) -> Result<(ZnodeOp, Shape), No> {
    Ok(match kind {
        CREATE | CREATE2 | CREATE_CONTAINER => {
            let (path, data) = (r.string()?, r.buffer()?);
            let acl = acl(r)?;
            let flags = r.int()?;
            // Outside a multi, only the opcode selects a container, not the flag.
            let is_container = kind == CREATE_CONTAINER || in_multi && flags == 4;
            let (life, sequential) = match flags {
                0 | 2 | 4 if is_container => (ZnodeLife::Container, flags == 2),
                0 | 2 | 4 => (ZnodeLife::Lasting, flags == 2),
                1 | 3 => (ZnodeLife::Ephemeral, flags == 3),
                5 | 6 => return Err(No::Refused("a node with a time to live")),
                _ => return Err(No::Wrong(code::BAD_ARGUMENTS)),
            };
            if !is_path(&path, sequential) {
                return Err(No::Wrong(code::BAD_ARGUMENTS));
            }
            let has_stat = is_container || kind != CREATE;
            let shape = if has_stat { Shape::PathAndStat } else { Shape::Path };
            (ZnodeOp::Create(NewZnode { path, data, life, sequential, acl }), shape)
        }
        DELETE => {
            let (path, version) = (r.string()?, r.int()?);
            (ZnodeOp::Delete { path: checked(path)?, version }, Shape::Nothing)
        }
        SET_DATA => {
            let (path, data, version) = (r.string()?, r.buffer()?, r.int()?);
            (ZnodeOp::Set { path: checked(path)?, data, version }, Shape::Stat)
        }
        SET_ACL => {
            let (path, acl, version) = (r.string()?, acl(r)?, r.int()?);
            (ZnodeOp::SetAcl { path: checked(path)?, acl, version }, Shape::Stat)
        }
        CHECK => {
            let (path, version) = (r.string()?, r.int()?);
            (ZnodeOp::Check { path: checked(path)?, version }, Shape::Nothing)
        }
        _ => return Err(No::Refused(name_of(kind))),
    })
}

fn checked(path: Bytes) -> Result<Bytes, No> {
    if is_path(&path, false) { Ok(path) } else { Err(No::Wrong(code::BAD_ARGUMENTS)) }
}

/// Returns whether ZooKeeper accepts this path. A sequential node's path may end in a slash.
pub fn is_path(path: &[u8], gets_number: bool) -> bool {
    let Ok(text) = std::str::from_utf8(path) else { return false };
    let Some(below) = text.strip_prefix('/') else { return false };
    let is_odd = |c: char| matches!(c, '\0'..='\x1f' | '\x7f'..='\u{9f}' | '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..='\u{ffff}');
    let whole = match gets_number {
        true => format!("{below}0"),
        false => below.to_owned(),
    };
    let is_name = |name: &str| !matches!(name, "" | "." | "..");
    path.len() <= ZNODE_PATH_MAX
        && !text.contains(is_odd)
        && (whole.is_empty() || whole.split('/').all(is_name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jute::Put;
    use bytes::{BufMut, BytesMut};
    use proptest::prelude::*;

    fn create(kind: i32, path: &str, acl: &[(i32, &str, &str)], flags: i32) -> Ask {
        let mut m = BytesMut::new();
        m.put_i32(7);
        m.put_i32(kind);
        m.string(path.as_bytes());
        m.string(b"data");
        m.put_i32(acl.len() as i32);
        for (rights, scheme, id) in acl {
            m.put_i32(*rights);
            m.string(scheme.as_bytes());
            m.string(id.as_bytes());
        }
        m.put_i32(flags);
        let request = read(m.freeze()).expect("a whole message");
        assert_eq!(request.xid, 7);
        request.ask
    }

    const OPEN: &[(i32, &str, &str)] = &[(31, "world", "anyone")];

    #[test]
    fn what_is_not_built_is_refused_by_name() {
        let of = |path, acl, flags| create(CREATE, path, acl, flags);
        assert_eq!(of("/a", OPEN, 5), Ask::Refused("a node with a time to live"));
        assert!(matches!(of("/a", OPEN, 3), Ask::Write { multi: false, .. }));
    }

    #[test]
    fn a_container_is_known_by_its_operation_alone_and_by_its_flag_in_a_multi() {
        let life = |ask: Ask| match ask {
            Ask::Write { ops, .. } => match &ops[..] {
                [(ZnodeOp::Create(new), shape)] => (new.life, *shape),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        };
        let (lasting, container) = (ZnodeLife::Lasting, ZnodeLife::Container);
        assert_eq!(life(create(CREATE, "/a", OPEN, 4)), (lasting, Shape::Path));
        let alone = life(create(CREATE_CONTAINER, "/a", OPEN, 4));
        assert_eq!(alone, (container, Shape::PathAndStat));
        let mut body = BytesMut::new();
        for (kind, is_end) in [(CREATE, 0), (-1, 1)] {
            body.put_i32(kind);
            body.put_u8(is_end);
            body.put_i32(-1);
            if is_end == 0 {
                body.string(b"/a");
                body.string(b"data");
                body.put_slice(&[0, 0, 0, 0, 0, 0, 0, 4]);
            }
        }
        let ask = ask(MULTI, &mut Reader(body.freeze()));
        assert_eq!(ask.map(life).ok(), Some((container, Shape::PathAndStat)));
    }

    #[test]
    fn paths_are_zookeepers() {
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
                [is_path(path.as_bytes(), false), is_path(path.as_bytes(), true)],
                [plain, numbered],
                "{path:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), kind in 0i32..25) {
            let _ = hello(bytes.clone().into());
            let _ = read(bytes.clone().into());
            let head = [&[0; 4][..], &kind.to_be_bytes(), &bytes].concat();
            let _ = read(head.into());
        }
    }
}
