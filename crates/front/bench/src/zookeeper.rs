//! ZooKeeper workloads on raw connections. Implements just enough of the protocol for reads, writes
//! and the lock recipe (sequential create, list, watch the predecessor, delete).

use super::{BenchReport, CommonArgs, histogram, show_progress};
use crate::CliResult;
use bytes::{Buf, BufMut, Bytes};
use hdrhistogram::Histogram;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};
use synod_base::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const CREATE: i32 = 1;
const DELETE: i32 = 2;
/// `getData`, which sets a watch only if the znode exists.
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const GET_CHILDREN: i32 = 8;
/// The xid of a watch notification.
const NOTIFICATION_XID: i32 = -1;
const NO_NODE: i32 = -101;
const NODE_EXISTS: i32 = -110;
/// Create flags for an ephemeral sequential znode.
const EPHEMERAL_SEQUENTIAL: i32 = 3;
const SEQUENTIAL: i32 = 2;
const PERSISTENT: i32 = 0;
const ANY_VERSION: i32 = -1;
/// The longest session timeout that a server allows by default.
const SESSION_MS: i32 = 40_000;
/// Maximum response size.
const PACKET_MAX: usize = 16 << 20;

/// Operation to benchmark.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ZkOperation {
    /// Create a znode
    Create,
    /// Read the client's own znode
    Get,
    /// Write the client's own znode
    Set,
    /// Acquire and release one of --keys locks with ZooKeeper's lock recipe
    Lock,
}

struct LoadState {
    kind: ZkOperation,
    value: Vec<u8>,
    args: CommonArgs,
    warmup_end: Instant,
    end: Instant,
    done: Cell<u64>,
    failed: Cell<u64>,
    latencies: RefCell<Histogram<u64>>,
    error: RefCell<Option<String>>,
}

/// Runs `synod bench zookeeper`. All sessions are opened before the load starts.
pub async fn run(kind: ZkOperation, args: CommonArgs) -> CliResult {
    let name = match kind {
        ZkOperation::Create => "zookeeper-create",
        ZkOperation::Get => "zookeeper-get",
        ZkOperation::Set => "zookeeper-set",
        ZkOperation::Lock => "zookeeper-lock",
    };
    let value = vec![b'v'; args.value_bytes];
    let sessions = prepare(kind, &args, &value).await?;
    let warmup = Duration::from_secs_f64(args.warmup);
    let count_from = Instant::now() + warmup;
    let clients = args.clients;
    let output = args.output;
    let shared = Rc::new(LoadState {
        kind,
        value,
        warmup_end: count_from,
        end: count_from + Duration::from_secs_f64(args.seconds),
        args,
        done: Cell::new(0),
        failed: Cell::new(0),
        latencies: RefCell::new(histogram()),
        error: RefCell::new(None),
    });
    let local = tokio::task::LocalSet::new();
    for (number, (session, own_path)) in sessions.into_iter().enumerate() {
        let shared = shared.clone();
        local.spawn_local(async move {
            if let Err(e) = client(&shared, number, session, &own_path).await {
                shared.failed.set(shared.failed.get() + 1);
                *shared.error.borrow_mut() = Some(e);
            }
        });
    }
    let total = shared.end - Instant::now();
    let progress = shared.clone();
    tokio::select! {
        () = local => {}
        () = show_progress(name, total, move || progress.done.get()) => {}
    }
    let measured_time = Instant::now().min(shared.end).saturating_duration_since(count_from);
    let report = BenchReport::new(
        name,
        clients,
        &shared.latencies.borrow(),
        shared.failed.get(),
        measured_time.as_secs_f64(),
        shared.error.borrow().clone(),
    );
    report.print(output);
    if report.ok == 0 {
        return Err(report.error.unwrap_or_else(|| "no request was answered".into()));
    }
    Ok(())
}

/// Opens a session and creates a znode for each client.
async fn prepare(
    kind: ZkOperation,
    args: &CommonArgs,
    value: &[u8],
) -> CliResult<Vec<(Session, String)>> {
    let endpoint = |number: usize| &args.endpoints[number % args.endpoints.len()];
    let mut first = Session::open(endpoint(0)).await?;
    first.ensure_znode("/bench").await?;
    for lock in (0..args.keys).take_while(|_| kind == ZkOperation::Lock) {
        first.ensure_znode(&format!("/bench/{lock}")).await?;
    }
    let mut clients = Vec::new();
    for number in 0..args.clients {
        let mut session = Session::open(endpoint(number)).await?;
        let own_path = session.create("/bench/client-", value, SEQUENTIAL).await?;
        let own_path =
            take_text(&mut own_path.map_err(|e| format!("cannot create a node: error {e}"))?)?;
        clients.push((session, own_path));
    }
    Ok(clients)
}

async fn client(
    shared: &LoadState,
    number: usize,
    mut session: Session,
    own_path: &str,
) -> CliResult {
    let mut rng = Rng::new(number as u64 + 1);
    let value = &shared.value[..];
    let child = format!("{own_path}/");
    loop {
        let started_at = Instant::now();
        if started_at >= shared.end {
            return Ok(());
        }
        match shared.kind {
            ZkOperation::Create => {
                let created = session.create(&child, value, SEQUENTIAL).await?;
                created.map_err(|e| format!("cannot create below {own_path}: error {e}"))?
            }
            ZkOperation::Get => {
                session
                    .call(GET_DATA, |out| put_text_then(out, own_path, |out| out.put_u8(0)))
                    .await?
            }
            ZkOperation::Set => {
                let rest = |out: &mut Vec<u8>| {
                    put_bytes(out, value);
                    out.put_i32(ANY_VERSION);
                };
                session.call(SET_DATA, |out| put_text_then(out, own_path, rest)).await?
            }
            ZkOperation::Lock => {
                let node =
                    session.acquire(&format!("/bench/{}", rng.below(shared.args.keys))).await?;
                let rest = |out: &mut Vec<u8>| out.put_i32(ANY_VERSION);
                session.call(DELETE, |out| put_text_then(out, &node, rest)).await?
            }
        };
        shared.done.set(shared.done.get() + 1);
        let now = Instant::now();
        if started_at >= shared.warmup_end && now <= shared.end {
            let us = now.duration_since(started_at).as_micros() as u64;
            // Recording fails only above ten minutes, which no request reaches.
            let _ = shared.latencies.borrow_mut().record(us.max(1));
        }
    }
}

struct Session {
    stream: BufReader<TcpStream>,
    xid: i32,
    /// Paths whose watches have fired.
    fired: BTreeSet<String>,
}

impl Session {
    async fn open(endpoint: &str) -> CliResult<Session> {
        let address = endpoint.trim_start_matches("http://");
        let to_message = |e: std::io::Error| format!("{address}: {e}");
        let stream = TcpStream::connect(address).await.map_err(to_message)?;
        stream.set_nodelay(true).map_err(to_message)?;
        let mut session =
            Session { stream: BufReader::new(stream), xid: 0, fired: BTreeSet::new() };
        let mut connect_request = Vec::new();
        connect_request.put_i32(0); // The protocol's version.
        connect_request.put_i64(0); // Nothing was seen yet.
        connect_request.put_i32(SESSION_MS);
        connect_request.put_i64(0); // A new session,
        put_bytes(&mut connect_request, &[0; 16]); // without a password,
        connect_request.put_u8(0); // that writes.
        session.send(&connect_request).await?;
        let mut connect_response = session.read_packet().await?;
        if connect_response.remaining() < 16 || connect_response.get_i64() as i32 <= 0 {
            return Err(format!("{address}: the session was refused"));
        }
        Ok(session)
    }

    async fn send(&mut self, packet: &[u8]) -> CliResult {
        let mut out = Vec::with_capacity(packet.len() + 4);
        put_bytes(&mut out, packet);
        self.stream.write_all(&out).await.map_err(|e| e.to_string())
    }

    async fn read_packet(&mut self) -> CliResult<Bytes> {
        let length = self.stream.read_i32().await.map_err(|e| e.to_string())?;
        let length = usize::try_from(length).ok().filter(|l| *l <= PACKET_MAX);
        let mut packet = vec![0; length.ok_or("invalid packet length")?];
        self.stream.read_exact(&mut packet).await.map_err(|e| e.to_string())?;
        Ok(packet.into())
    }

    /// Reads the next response or watch notification as (xid, error code, body).
    async fn read_response(&mut self) -> CliResult<(i32, i32, Bytes)> {
        let mut packet = self.read_packet().await?;
        if packet.remaining() < 16 {
            return Err("a response without a header".into());
        }
        let (number, _, error) = (packet.get_i32(), packet.get_i64(), packet.get_i32());
        if number == NOTIFICATION_XID && packet.remaining() >= 8 {
            packet.advance(8);
            self.fired.insert(take_text(&mut packet)?);
        }
        Ok((number, error, packet))
    }

    /// Sends one request. The inner error is the server's error code.
    async fn try_call(
        &mut self,
        opcode: i32,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> CliResult<Result<Bytes, i32>> {
        self.xid += 1;
        let mut request = Vec::new();
        request.put_i32(self.xid);
        request.put_i32(opcode);
        fill(&mut request);
        self.send(&request).await?;
        loop {
            let (number, error, rest) = self.read_response().await?;
            if number == self.xid {
                return Ok(if error == 0 { Ok(rest) } else { Err(error) });
            }
        }
    }

    async fn call(&mut self, kind: i32, fill: impl FnOnce(&mut Vec<u8>)) -> CliResult<Bytes> {
        self.try_call(kind, fill).await?.map_err(|e| format!("request of kind {kind}: error {e}"))
    }

    async fn create(
        &mut self,
        path: &str,
        data: &[u8],
        flags: i32,
    ) -> CliResult<Result<Bytes, i32>> {
        let fill = |out: &mut Vec<u8>| {
            put_bytes(out, path.as_bytes());
            put_bytes(out, data);
            out.put_i32(1); // One entry in its list: everything, to everybody.
            out.put_i32(31);
            put_bytes(out, b"world");
            put_bytes(out, b"anyone");
            out.put_i32(flags);
        };
        self.try_call(CREATE, fill).await
    }

    /// Creates a persistent znode if it does not exist.
    async fn ensure_znode(&mut self, path: &str) -> CliResult {
        match self.create(path, b"", PERSISTENT).await? {
            Ok(_) | Err(NODE_EXISTS) => Ok(()),
            Err(e) => Err(format!("cannot create {path}: error {e}")),
        }
    }

    /// Acquires a lock by ZooKeeper's recipe: join the queue, then watch the predecessor.
    async fn acquire(&mut self, lock: &str) -> CliResult<String> {
        let created = self.create(&format!("{lock}/lock-"), b"", EPHEMERAL_SEQUENTIAL).await?;
        let mut created = created.map_err(|e| format!("cannot queue at {lock}: error {e}"))?;
        let node = take_text(&mut created)?;
        let own_name = node.rsplit_once('/').map_or("", |(_, name)| name).to_owned();
        loop {
            let list = self
                .call(GET_CHILDREN, |out| put_text_then(out, lock, |out| out.put_u8(0)))
                .await?;
            let queue = take_list(list)?;
            let Some(before) = queue.range(..own_name.clone()).next_back() else { return Ok(node) };
            let predecessor_path = format!("{lock}/{before}");
            self.fired.clear();
            let watch =
                |out: &mut Vec<u8>| put_text_then(out, &predecessor_path, |out| out.put_u8(1));
            match self.try_call(GET_DATA, watch).await? {
                Ok(_) => {
                    while !self.fired.contains(&predecessor_path) {
                        self.read_response().await?;
                    }
                }
                Err(NO_NODE) => {}
                Err(e) => return Err(format!("cannot watch {predecessor_path}: error {e}")),
            }
        }
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_i32(bytes.len() as i32);
    out.put_slice(bytes);
}

fn put_text_then(out: &mut Vec<u8>, text: &str, rest: impl FnOnce(&mut Vec<u8>)) {
    put_bytes(out, text.as_bytes());
    rest(out);
}

fn take_text(packet: &mut Bytes) -> CliResult<String> {
    let truncated = || "a truncated response".to_owned();
    if packet.remaining() < 4 {
        return Err(truncated());
    }
    let length = usize::try_from(packet.get_i32()).map_err(|_| truncated())?;
    if packet.remaining() < length {
        return Err(truncated());
    }
    String::from_utf8(packet.split_to(length).to_vec()).map_err(|e| e.to_string())
}

fn take_list(mut packet: Bytes) -> CliResult<BTreeSet<String>> {
    if packet.remaining() < 4 {
        return Err("a truncated response".into());
    }
    let count = packet.get_i32();
    (0..count).map(|_| take_text(&mut packet)).collect()
}
