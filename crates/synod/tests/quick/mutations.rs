//! Runs the fuzz targets (`fuzz/src/lib.rs`) on stable Rust with a bounded number of seeded
//! mutations of valid encodings. With `SYNOD_CORPUS=DIR`, the valid encodings are written there as
//! a seed corpus, one directory per target.

use crate::common;
#[path = "mutations/applications.rs"]
mod applications;
#[path = "../../../../fuzz/src/lib.rs"]
#[allow(dead_code)]
mod entries;
#[path = "mutations/monitor.rs"]
mod monitor;

use bytes::Bytes;
use common::random_requests::{Request, Requests};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use synod_api_etcd::txn_request;
use synod_api_proto::etcdserverpb as pb;
use synod_base::{NodeId, Rng, Tick};
use synod_consensus::{
    Change, Input, Limits, Membership, Output, Proposal, Protocol, Recovered, Refusal, SnapshotMeta,
};
use synod_kv_replica::{PeerMessage, WriteRequest};
use synod_kv_state::{
    Acl, AclEntry, AlarmKind, AuthId, Command, DeleteRequest, KeyRange, MemStore, MemberInfo,
    NewZnode, PutRequest, SnapshotCursor, SnapshotWriter, StateLimits, StateMachine, ZnodeMode,
    ZnodeOp, ZnodeWrites,
};
use synod_wal::{Disk, Journal, MemDisk, segment_name};

const MUTANTS: usize = 20_000;
/// Byte values at codec boundaries.
const CORNERS: [u8; 8] = [0, 1, 0x7f, 0x80, 0xfe, 0xff, 0x40, 0x20];

/// Runs a fuzz target on its valid inputs and on mutations of them.
fn run(name: &str, seeds: &[Vec<u8>], entry: fn(&[u8]) -> bool) {
    run_some(MUTANTS, name, seeds, entry);
}

/// Runs a fuzz target with the given number of mutations. With `TEST_SHORT`, a quarter of them is
/// enough, once the target has both accepted and rejected one.
fn run_some(mutants: usize, name: &str, seeds: &[Vec<u8>], entry: fn(&[u8]) -> bool) {
    if let Some(dir) = std::env::var_os("SYNOD_CORPUS") {
        let dir = std::path::Path::new(&dir).join(name);
        std::fs::create_dir_all(&dir).expect("a folder for the corpus");
        for (i, seed) in seeds.iter().enumerate() {
            std::fs::write(dir.join(i.to_string()), seed).expect("a file of the corpus");
        }
    }
    for seed in seeds {
        assert!(entry(seed), "{name} rejects a valid input: {seed:?}");
    }
    let mut rng = Rng::new(1);
    let enough = if std::env::var_os("TEST_SHORT").is_some() { mutants / 4 } else { mutants };
    let mut tried = 0_usize;
    let mut accepted = 0_usize;
    while tried < enough || (tried < mutants && !(1..tried).contains(&accepted)) {
        let mutant = mutate(&mut rng, seeds);
        let done = std::panic::catch_unwind(|| entry(&mutant));
        let is_accepted = done.unwrap_or_else(|_| panic!("{name}, mutant {tried}: {mutant:?}"));
        accepted += usize::from(is_accepted);
        tried += 1;
    }
    println!("{name}: {accepted} of {tried} mutants are accepted");
    assert!(accepted > 0 && accepted < tried, "{name}: {accepted} of {tried} accepted");
}

/// Picks an input and applies a few random mutations.
fn mutate(rng: &mut Rng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let pick = |rng: &mut Rng| &seeds[rng.below(seeds.len() as u64) as usize];
    let mut bytes = pick(rng).clone();
    for _ in 0..rng.between(1, 4) {
        let offset = rng.below(bytes.len() as u64 + 1) as usize;
        let end = (offset + rng.between(1, 12) as usize).min(bytes.len());
        match rng.below(8) {
            0 => bytes.truncate(offset),
            1 => drop(bytes.drain(offset..end)),
            2 => bytes.insert(offset, rng.next_u64() as u8),
            3 => {
                let duplicate = bytes[offset..end].to_vec();
                bytes.splice(offset..offset, duplicate);
            }
            4 => {
                let other = pick(rng);
                let from = rng.below(other.len() as u64 + 1) as usize;
                bytes.truncate(offset);
                bytes.extend_from_slice(&other[from..]);
            }
            _ if offset == bytes.len() => {}
            5 => bytes[offset] = CORNERS[rng.below(8) as usize],
            6 => bytes[offset] = bytes[offset].wrapping_add(1),
            _ => bytes[offset] ^= 1 << rng.below(8),
        }
    }
    bytes
}

/// Generates client transactions that pass the API's validation.
fn transactions(count: usize) -> Vec<(pb::TxnRequest, Command)> {
    let mut requests = Requests::new(1);
    let mut generated = Vec::new();
    while generated.len() < count {
        if let Request::Txn(txn) = requests.next()
            && let Ok(request) = txn_request(txn.clone(), 128)
        {
            generated.push((txn, Command::Txn(request)));
        }
    }
    generated
}

/// Builds a command with ZooKeeper writes.
fn znodes() -> Command {
    let path = Bytes::from_static(b"/a/b");
    let data = Some(Bytes::from_static(b"data"));
    let create = |mode, sequential| {
        let path = path.clone();
        let data = data.clone();
        let grantee = AuthId { scheme: "digest".into(), id: "ann:hash".into() };
        let acl = Acl(vec![AclEntry { perms: 31, grantee }]);
        ZnodeOp::Create(NewZnode { path, data, mode, sequential, acl })
    };
    let creates = vec![create(ZnodeMode::Ephemeral, true), create(ZnodeMode::Container, false)];
    let set = ZnodeOp::Set { path: path.clone(), data, version: -1 };
    let check = ZnodeOp::Check { path: path.clone(), version: 3 };
    let acl = ZnodeOp::SetAcl { path: path.clone(), acl: Acl::default(), version: 1 };
    let clear = ZnodeOp::DeleteContainer { path: path.clone() };
    let requests =
        vec![creates, vec![check, set, acl, clear, ZnodeOp::Delete { path, version: 4 }]];
    Command::Znodes(ZnodeWrites { session: 77, session_revision: 300, at_ms: 1 << 40, requests })
}

fn commands() -> Vec<Command> {
    let put = PutRequest { key: "k".into(), value: "value".into(), ..PutRequest::default() };
    let range = KeyRange { key: "a".into(), end: "z".into() };
    let member = MemberInfo {
        id: NodeId(9),
        name: "n9".into(),
        peer_urls: vec!["http://127.0.0.1:1".into()],
        client_urls: vec!["http://127.0.0.1:2".into(), String::new()],
    };
    let mut commands = vec![
        Command::Put(PutRequest { lease: 1 << 40, prev_kv: true, ..put.clone() }),
        Command::Put(PutRequest { ignore_value: true, ignore_lease: true, ..put }),
        Command::Delete(DeleteRequest { range, prev_kv: true }),
        Command::Compact { revision: 300 },
        Command::LeaseGrant { id: 77, ttl: 60, clock: 1_000 },
        Command::LeaseRevoke { id: 77 },
        Command::LeaseRenew { ids: vec![1, 2, 1 << 50], clock: 5_000 },
        Command::LeaseExpire { ids: vec![3], clock: 9_000 },
        Command::LeaseClock { clock: 1 << 40 },
        Command::Alarm { raise: true, member: NodeId(9), kind: AlarmKind::NoSpace },
        Command::MemberSet(member.clone()),
        Command::MemberUpdate(member),
        Command::MemberRemove(NodeId(9)),
        znodes(),
    ];
    commands.extend(transactions(20).into_iter().map(|(_, command)| command));
    commands
}

/// Returns real records and messages from a cell that elects a leader, writes, and changes its
/// membership.
fn traffic() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let mut messages = vec![
        PeerMessage::SnapshotChunk {
            stream: 3,
            number: 70_000,
            last: true,
            bytes: Bytes::from_static(b"a piece"),
        },
        PeerMessage::SnapshotAck { stream: 3, next: 9, installed: Some(1 << 33), failed: false },
        PeerMessage::HashRequest { revision: 40 },
        PeerMessage::HashResponse { revision: 40, hash: Some((u32::MAX, 12)) },
        PeerMessage::HashResponse { revision: 41, hash: None },
    ];
    let change = Change { add_learners: BTreeSet::from([NodeId(4)]), ..Change::default() };
    let items = commands().into_iter().map(|c| (1 << 33, WriteRequest::Command(c.encode())));
    let mut items: Vec<_> = items.collect();
    items.push((5, WriteRequest::Change(change, vec![commands()[0].encode()])));
    let id = synod_kv_replica::ForwardId { incarnation: 1 << 60, number: 2 };
    messages.push(PeerMessage::Forward { term: 7, id, items });
    let verdicts = vec![(id, 5, Ok((9, 7))), (id, 6, Err(Refusal::Overloaded))];
    messages.push(PeerMessage::ForwardResponse(verdicts));
    let mut records = Vec::new();
    for protocol in Protocol::ALL {
        let (written, sent) = consensus_traffic(protocol);
        records.extend(written);
        messages.extend(sent.into_iter().map(PeerMessage::Consensus));
    }
    let encode = |m: &PeerMessage| {
        let mut out = Vec::new();
        m.encode(&mut out);
        out
    };
    (records, messages.iter().map(encode).collect())
}

/// Returns all records and messages of three members that elect a leader, write, and add a learner.
fn consensus_traffic(protocol: Protocol) -> (Vec<Vec<u8>>, Vec<synod_consensus::Message>) {
    let membership = Membership::of_voters((1..=3).map(NodeId));
    let first = SnapshotMeta { membership, ..SnapshotMeta::default() };
    let start = |id: u64| {
        let recovered = Recovered { snapshot: first.clone(), ..Recovered::default() };
        let core = protocol.start(NodeId(id), Limits::default(), id, recovered, Tick(0));
        (NodeId(id), core.unwrap())
    };
    let mut members: BTreeMap<NodeId, _> = (1..=3).map(start).collect();
    let mut records = Vec::new();
    let mut messages = Vec::new();
    let mut inputs = VecDeque::new();
    for now in 0..2_000 {
        inputs.extend(members.keys().map(|id| (*id, Input::Tick)));
        if now % 100 == 50 {
            let proposals = vec![Proposal { ticket: now, data: "a command".into() }];
            inputs.extend(members.keys().map(|id| (*id, Input::Propose(proposals.clone()))));
            inputs.extend(members.keys().map(|id| (*id, Input::Read { ticket: now })));
        }
        if now == 1_000 {
            let change = Change { add_learners: [NodeId(4)].into(), ..Change::default() };
            let context = Bytes::from_static(b"addresses");
            let reconfigure = |id: &NodeId| {
                let change = change.clone();
                let context = context.clone();
                (*id, Input::Reconfigure { ticket: now, change: Box::new(change), context })
            };
            inputs.extend(members.keys().map(reconfigure).collect::<Vec<_>>());
        }
        while let Some((id, input)) = inputs.pop_front() {
            let Some(core) = members.get_mut(&id) else { continue };
            let mut out = Vec::new();
            core.step(Tick(now), input, &mut out);
            for output in out {
                match output {
                    Output::Write { seq, record } => {
                        records.push(record.to_bytes().to_vec());
                        inputs.push_back((id, Input::Persisted(seq)));
                    }
                    Output::Send { to, message, .. } => {
                        messages.push(message.clone());
                        inputs.push_back((to, Input::Receive { from: id, message }));
                    }
                    _ => {}
                }
            }
        }
    }
    assert!(records.len() > 40 && messages.len() > 500, "{} {}", records.len(), messages.len());
    // Drop the heartbeats, which would drown out all other messages.
    messages.retain(|m| !m.is_heartbeat());
    (records, messages)
}

#[test]
fn fuzz_journal_segments() {
    let mut seeds = Vec::new();
    for batches in 1..6u8 {
        let (mut journal, _) =
            Journal::open(MemDisk::default(), entries::NODE, entries::options()).unwrap();
        for batch in 0..batches {
            let records = [vec![batch; 5], vec![0xff; 40 * usize::from(batch)], Vec::new()];
            journal.append(records.iter().map(|r| (3, r.as_slice()))).unwrap();
        }
        let mut bytes = journal.into_disk().read(&segment_name(1)).unwrap();
        // Otherwise most mutations would hit the trailing zeros.
        let end = bytes.iter().rposition(|b| *b != 0).unwrap();
        bytes.truncate(end + 1);
        seeds.push(bytes);
    }
    run("journal", &seeds, entries::journal);
}

#[test]
fn fuzz_records_and_peer_messages() {
    let (records, messages) = traffic();
    run("record", &records, entries::record);
    run("message", &messages, entries::message);
    let mut frames = vec![Vec::new(); 8];
    for (i, message) in messages.iter().enumerate() {
        let out = &mut frames[i % 8];
        if out.len() < 2_000 {
            synod_kv_runtime::wire::put_frame(out, 0, |out| out.extend_from_slice(message));
        }
    }
    run("frames", &frames, entries::frames);
}

#[test]
fn fuzz_snapshot_streams() {
    let mut state = StateMachine::open(MemStore::new(), StateLimits::default()).unwrap();
    for (index, command) in commands().iter().cycle().take(60).enumerate() {
        let _ = state.apply(index as u64 + 1, 1, command).unwrap();
    }
    state.commit().unwrap();
    let published = state.reader().published();
    let seeds = [20, 100, 5_000].map(|chunk| {
        let writer = SnapshotWriter::new(Arc::clone(&published), chunk);
        let mut bytes = vec![chunk as u8];
        let mut cursor = SnapshotCursor::default();
        while let Some((chunk, next)) = writer.chunk(&cursor).unwrap() {
            bytes.extend_from_slice(&chunk);
            cursor = next;
        }
        bytes
    });
    run("snapshot", &seeds, entries::snapshot);
    // Checksums reject nearly all of those, so also mutate payloads and recompute the checksums.
    let mut rng = Rng::new(2);
    let mut accepted = 0;
    for i in 0..MUTANTS / 10 {
        let seed = &seeds[rng.below(3) as usize];
        let sealed = change_beneath(&mut rng, seed);
        let done = std::panic::catch_unwind(|| entries::snapshot(&sealed));
        accepted += usize::from(done.unwrap_or_else(|_| panic!("mutant {i}: {sealed:?}")));
    }
    println!("snapshot, sealed anew: {accepted} of {} are accepted", MUTANTS / 10);
    assert!(accepted > 0, "nothing gets through");
}

/// Mutates one frame's payload in a snapshot, and recomputes the checksums.
fn change_beneath(rng: &mut Rng, seed: &[u8]) -> Vec<u8> {
    // The chunk size and the magic come first; then each frame has a length, checksum, kind and
    // payload.
    let mut out = seed[..9].to_vec();
    let mut rest = &seed[9..];
    let mut frames = Vec::new();
    while let Some((head, tail)) = rest.split_first_chunk::<9>() {
        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        frames.push((head[8], tail[..length].to_vec()));
        rest = &tail[length..];
    }
    let index = rng.below(frames.len() as u64) as usize;
    frames[index].1 = mutate(rng, std::slice::from_ref(&frames[index].1));
    for (kind, payload) in frames {
        let offset = (out.len() - 1) as u64;
        let sum = synod_base::crc32c_concat(&[&offset.to_le_bytes(), &[kind], &payload]);
        out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        out.extend_from_slice(&sum.to_le_bytes());
        out.push(kind);
        out.extend_from_slice(&payload);
    }
    out
}

#[test]
fn fuzz_commands_and_transactions() {
    let seeds: Vec<_> = commands().iter().map(|c| c.encode().to_vec()).collect();
    run("command", &seeds, entries::command);
    let seeds: Vec<_> = transactions(40).iter().map(|(txn, _)| txn.encode_to_vec()).collect();
    run("txn", &seeds, entries::txn);
}

#[test]
fn fuzz_http1_messages() {
    let chunks =
        "Transfer-Encoding: chunked\r\n\r\n2;a=b\r\nhi\r\nA\r\n0123456789\r\n0\r\nX: 1\r\n\r\n";
    let seeds = [
        "GET /a?b HTTP/1.1\r\nHost: x\r\n\r\nOPTIONS * HTTP/1.0\nConnection: keep-alive\n\n"
            .to_owned(),
        "PUT http://x:80/a HTTP/1.1\r\nContent-Length: 5\r\n\r\nhelloGET / HTTP/1.1\r\n\r\n"
            .to_owned(),
        format!("POST / HTTP/1.1\r\nHost: x\r\n{chunks}GET / HTTP/1.1\r\n\r\n"),
        format!("HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\n{chunks}"),
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.0 404 Gone\r\n\r\nthe rest"
            .to_owned(),
    ];
    run("http1", &seeds.map(String::into_bytes), entries::http1);
}

#[test]
fn fuzz_zookeeper_requests() {
    run("zookeeper", &crate::zookeeper::requests(), entries::zookeeper);
}

/// Watch and lease requests, both as gRPC streams and as JSON.
#[test]
fn fuzz_grpc_streams_and_json_requests() {
    use pb::watch_request::RequestUnion;
    let create = pb::WatchCreateRequest {
        key: "a".into(),
        range_end: "b".into(),
        start_revision: 1 << 33,
        filters: vec![0, 1],
        prev_kv: true,
        watch_id: 7,
        ..Default::default()
    };
    let cancel = pb::WatchCancelRequest { watch_id: 7 };
    let watch = |union| pb::WatchRequest { request_union: Some(union) }.encode_to_vec();
    let framed = |kind: u8, messages: &[Vec<u8>]| {
        let mut out = vec![kind];
        for message in messages {
            out.push(0);
            out.extend((message.len() as u32).to_be_bytes());
            out.extend(message);
        }
        out
    };
    let create = watch(RequestUnion::CreateRequest(create));
    let cancel = watch(RequestUnion::CancelRequest(cancel));
    let alive = pb::LeaseKeepAliveRequest { id: 1 << 40 }.encode_to_vec();
    let grant = pb::LeaseGrantRequest { ttl: 60, id: -1 }.encode_to_vec();
    let seeds = [framed(0, &[create, cancel]), framed(1, &[alive]), framed(2, &[grant])];
    run("stream", &seeds, entries::stream);

    let texts = [
        "/v3/watch\n{\"create_request\": {\"key\": \"YQ==\", \"filters\": [\"NOPUT\"]}}",
        "/v3/lease/grant\n{\"TTL\": \"60\", \"ID\": 7, \"unknown\": [{}, null]}",
        "/v3/lease/keepalive\n{\"ID\": 7}{\"ID\": 8}",
        "/v3/kv/txn\n{\"compare\": [{\"key\": \"YQ==\", \"result\": \"GREATER\", \"version\": 3}], \
         \"success\": [{\"request_put\": {\"key\": \"YQ==\", \"value\": \"Yg\"}}]}",
        "/synod/v1/lock/acquire\n{}",
    ];
    run("json", &texts.map(|text| text.as_bytes().to_vec()), entries::json);
}

/// The file that lists the journal's segments, with checksums recomputed after each mutation.
#[test]
fn fuzz_journal_mark_file() {
    let (mut journal, _) =
        Journal::open(MemDisk::default(), entries::NODE, entries::options()).unwrap();
    journal.append(std::iter::once((3, &b"a record"[..]))).unwrap();
    let mut disk = journal.into_disk();
    let mark = disk.read(synod_wal::MARK_FILE).unwrap();
    run("mark", &[mark], entries::mark);
}

/// Peer handshakes and their responses.
#[test]
fn fuzz_peer_handshakes() {
    let texts = [
        "{\"kind\": \"stream\", \"cluster\": 7, \"from\": 1, \"to\": 2, \"urls\": [\"http://a:1\"]}",
        "{\"kind\": \"info\"}",
        "{\"kind\": \"rejoin\", \"cluster\": 7, \"member\": {\"id\": 3, \"name\": \"c\", \
         \"peer_urls\": [], \"client_urls\": [], \"learner\": true}}",
        "{\"kind\": \"refused\", \"why\": \"\\u00fc\"}",
        "{\"kind\": \"info\", \"cluster\": 7, \"id\": 1, \"protocol\": \"zab\", \"members\": []}",
    ];
    let framed = |text: &str| [&(text.len() as u32).to_le_bytes(), text.as_bytes()].concat();
    run("opening", &texts.map(framed), entries::opening);
}
