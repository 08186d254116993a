//! Reads a running ZooKeeper's tree over the client protocol and converts it to Synod records,
//! including data, ACLs and stats. Ephemeral znodes are skipped.

mod unwritable;
pub(crate) mod zoo_cfg;

use bytes::{BufMut, Bytes, BytesMut};
use std::collections::{HashMap, VecDeque};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use synod_api_zookeeper::jute::{JuteReader, JuteWrite, Malformed};
use synod_cli_base::note;
use synod_cli_base::progress::Progress;
use synod_kv_state::{
    Acl, AclEntry, AuthId, AuthStore, MemStore, PublishedState, StateImporter, StateLimits,
    StateMachine, Store, ZnodeStat, join_path, perms, split_path, znode_pairs,
};
use unwritable::AclMap;

type CliResult<T = ()> = Result<T, String>;

/// Number of znodes requested per batch.
const BATCH_SIZE: usize = 200;
/// Maximum response size in bytes.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// The znode that lists ZooKeeper's servers. It is emptied so that clients do not reconnect to
/// those servers.
const CONFIG_PATH: &str = "/zookeeper/config";

const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const GET_ACL: i32 = 6;
const GET_CHILDREN: i32 = 8;
const AUTH: i32 = 100;
const CLOSE: i32 = -11;
const NO_NODE: i32 = -101;
const NO_AUTH: i32 = -102;

/// A ZooKeeper client session.
struct SourceSession {
    stream: TcpStream,
    /// The highest zxid seen in a response.
    last_zxid: i64,
}

/// A znode read from the source.
struct SourceZnode {
    path: Bytes,
    data: Option<Bytes>,
    stat: ZnodeStat,
    acl: Acl,
}

fn malformed_response(_: Malformed) -> String {
    "malformed response from ZooKeeper".into()
}

fn connection_error(e: std::io::Error) -> String {
    format!("lost the connection to ZooKeeper: {e}")
}

fn read_stat(r: &mut JuteReader) -> Result<ZnodeStat, Malformed> {
    Ok(ZnodeStat {
        czxid: r.long()?,
        mzxid: r.long()?,
        ctime: r.long()?,
        mtime: r.long()?,
        version: r.int()?,
        cversion: r.int()?,
        aversion: r.int()?,
        owner: r.long()?,
        data_length: r.int()?,
        children: r.int()?,
        pzxid: r.long()?,
    })
}

fn read_acl(r: &mut JuteReader) -> Result<Acl, Malformed> {
    let entry = |r: &mut JuteReader| {
        let perms = r.int()?;
        let scheme = r.string()?;
        let id = r.string()?;
        Ok(AclEntry { perms, grantee: AuthId { scheme, id } })
    };
    let entries = r.list(entry)?;
    let is_open = entries == [AclEntry { perms: perms::ALL, grantee: AuthId::ANYONE }];
    Ok(if is_open { Acl::default() } else { Acl(entries) })
}

impl SourceSession {
    fn open(address: &str, auth: &[String]) -> CliResult<SourceSession> {
        let stream = TcpStream::connect(address).map_err(|e| format!("{address}: {e}"))?;
        stream.set_read_timeout(Some(IO_TIMEOUT)).map_err(connection_error)?;
        let mut source = SourceSession { stream, last_zxid: 0 };
        let mut hello = BytesMut::new();
        hello.put_i32(0);
        hello.put_i64(0);
        hello.put_i32(IO_TIMEOUT.as_millis() as i32);
        hello.put_i64(0);
        hello.string(&[0; 16]);
        hello.put_u8(0);
        source.send(&hello)?;
        let mut welcome = JuteReader(source.receive()?);
        let _version = welcome.int().map_err(malformed_response)?;
        let timeout = welcome.int().map_err(malformed_response)?;
        if timeout <= 0 {
            return Err(format!("{address} refused to open a session"));
        }
        for pair in auth {
            source.send_request(AUTH, |out| {
                out.put_i32(0);
                out.string(b"digest");
                out.string(pair.as_bytes());
            })?;
            source.read_response()?.map_err(|_| format!("{address} rejected --auth"))?;
        }
        Ok(source)
    }

    fn send(&mut self, message: &[u8]) -> CliResult {
        let length = (message.len() as i32).to_be_bytes();
        self.stream.write_all(&[&length, message].concat()).map_err(connection_error)
    }

    fn receive(&mut self) -> CliResult<Bytes> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).map_err(connection_error)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_RESPONSE_BYTES {
            return Err(malformed_response(Malformed));
        }
        let mut message = vec![0; length];
        self.stream.read_exact(&mut message).map_err(connection_error)?;
        Ok(message.into())
    }

    fn send_request(&mut self, kind: i32, fill: impl FnOnce(&mut BytesMut)) -> CliResult {
        let mut request = BytesMut::new();
        request.put_i32(1);
        request.put_i32(kind);
        fill(&mut request);
        self.send(&request)
    }

    /// Reads the next response. Responses arrive in request order.
    fn read_response(&mut self) -> CliResult<Result<JuteReader, i32>> {
        let mut r = JuteReader(self.receive()?);
        let mut head = || Ok((r.int()?, r.long()?, r.int()?));
        let (_, newest, error) = head().map_err(malformed_response)?;
        self.last_zxid = self.last_zxid.max(newest);
        Ok(if error == 0 { Ok(r) } else { Err(error) })
    }

    /// Reads a znode and its children's names. Returns `None` if it has been deleted.
    fn read_znode(&mut self, path: &Bytes) -> CliResult<Option<(SourceZnode, Vec<Bytes>)>> {
        let responses = [self.read_response()?, self.read_response()?, self.read_response()?];
        let display_path = String::from_utf8_lossy(path);
        let access_denied = || {
            format!(
                "{display_path}: access denied by the znode's ACL: pass --auth \
                 NAME:PASSWORD for a user with admin permission on the znode"
            )
        };
        let [Ok(mut data), Ok(mut about), Ok(mut names)] = responses else {
            let errors: Vec<i32> = responses.into_iter().filter_map(Result::err).collect();
            return match errors[..] {
                [NO_AUTH, ..] => Err(access_denied()),
                [NO_NODE, ..] => Ok(None),
                _ => Err(format!("{display_path}: ZooKeeper returned errors: {errors:?}")),
            };
        };
        let mut decode = || {
            let (data, stat) = (data.buffer()?, read_stat(&mut data)?);
            let acl = read_acl(&mut about)?;
            let names = names.list(JuteReader::string)?;
            Ok((SourceZnode { path: path.clone(), data, stat, acl }, names))
        };
        let (found, names) = decode().map_err(malformed_response)?;
        // ZooKeeper masks digest hashes for clients without admin permission.
        let is_hidden = |entry: &AclEntry| {
            entry.grantee.scheme == "digest" && entry.grantee.id.ends_with(b":x")
        };
        if found.acl.0.iter().any(is_hidden) {
            Err(access_denied())
        } else {
            Ok(Some((found, names)))
        }
    }

    fn read_tree(&mut self) -> CliResult<Vec<SourceZnode>> {
        let mut znodes = Vec::new();
        let mut left = VecDeque::from([Bytes::from_static(b"/")]);
        let bar = Progress::new("reading");
        while !left.is_empty() {
            let batch: Vec<Bytes> = left.drain(..left.len().min(BATCH_SIZE)).collect();
            for path in &batch {
                self.send_request(GET_DATA, |out| put_path(out, path))?;
                self.send_request(GET_ACL, |out| out.string(path))?;
                self.send_request(GET_CHILDREN, |out| put_path(out, path))?;
            }
            for path in &batch {
                let Some((found, names)) = self.read_znode(path)? else { continue };
                left.extend(names.iter().map(|name| join_path(path, name)));
                znodes.push(found);
            }
            bar.show_count(znodes.len() as u64, (znodes.len() + left.len()) as u64);
        }
        bar.finish();
        Ok(znodes)
    }

    /// Checks that no znode has changed, which proves that the tree is a consistent snapshot.
    fn verify_unchanged(&mut self, znodes: &[SourceZnode]) -> CliResult {
        for batch in znodes.chunks(BATCH_SIZE) {
            for found in batch {
                self.send_request(EXISTS, |out| put_path(out, &found.path))?;
            }
            for found in batch {
                let current = self.read_response()?.map(|mut r| read_stat(&mut r)).ok().transpose();
                if current.map_err(malformed_response)? != Some(found.stat) {
                    let path = String::from_utf8_lossy(&found.path);
                    return Err(format!(
                        "{path} changed during the copy: stop ZooKeeper's clients first"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn put_path(out: &mut BytesMut, path: &[u8]) {
    out.string(path);
    out.put_u8(0);
}

pub struct ImportedTree {
    /// The tree as key-value state.
    pub state: Arc<PublishedState<<MemStore as Store>::StoreView>>,
    /// Number of imported znodes.
    pub nodes: usize,
    /// Number of skipped ephemeral znodes.
    pub skipped: usize,
}

/// Reads the tree of the ZooKeeper at `address`. `auth` holds `NAME:PASSWORD` pairs, and `map_acl`
/// the values of `--map-acl`. Warns about znodes that clients could not write in Synod.
pub fn read(address: &str, auth: &[String], map_acl: &[String]) -> CliResult<ImportedTree> {
    let acl_map = AclMap::parse(map_acl)?;
    let mut source = SourceSession::open(address, auth)?;
    let mut znodes = source.read_tree()?;
    source.verify_unchanged(&znodes)?;
    // If this fails, the session expires.
    let _ = source.send_request(CLOSE, |_| {});
    let mut ephemeral_counts: HashMap<Bytes, i32> = HashMap::new();
    let total_count = znodes.len();
    znodes.retain(|node| {
        if node.stat.owner != 0
            && let Some((parent, _)) = split_path(&node.path)
        {
            *ephemeral_counts.entry(Bytes::copy_from_slice(parent)).or_default() += 1;
        }
        node.stat.owner == 0
    });
    let store_error = |e: synod_kv_state::StoreError| e.to_string();
    let mut import = StateImporter::default();
    let mut kept = MemStore::new();
    // Sub-revision counters, to distinguish writes within one revision.
    let mut sub_revisions: HashMap<i64, u32> = HashMap::new();
    kept.stage_begin().map_err(store_error)?;
    let nodes = znodes.len();
    for SourceZnode { path, data, mut stat, acl } in znodes {
        // Adjust the stat as if the ephemeral children had been deleted.
        let ephemeral_count = ephemeral_counts.get(&path).copied().unwrap_or_default();
        stat.children -= ephemeral_count;
        stat.cversion = stat.cversion.wrapping_add(ephemeral_count);
        let data = if path == CONFIG_PATH { Some(Bytes::new()) } else { data };
        let acl = acl_map.apply(acl);
        for warning in unwritable::warnings(&path, data.as_ref().map_or(0, Bytes::len), &acl) {
            note(&format!("warning: {warning}"));
        }
        for pair in znode_pairs(&path, data, &stat, acl) {
            let sub = sub_revisions.entry(pair.mod_revision).or_default();
            kept.stage_put(import.pair(pair, *sub)).map_err(store_error)?;
            *sub += 1;
        }
    }
    kept.stage_put(import.finish(source.last_zxid, &AuthStore::default())).map_err(store_error)?;
    kept.stage_swap().map_err(store_error)?;
    let state = StateMachine::open(kept, StateLimits::default()).map_err(store_error)?;
    Ok(ImportedTree { state: state.reader().published(), nodes, skipped: total_count - nodes })
}
