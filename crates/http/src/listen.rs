//! Listeners: connection limits, timeouts, and HTTP/1 and HTTP/2 on one port.

use crate::begin::{Begun, begin};
use crate::counts::{Counts, Metered, Open};
use crate::front::{Caller, Front, Serves};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io::{self, Cursor};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use synod_coord::{Certificate, Who};
use synod_net::{HANDSHAKE, PeerCertificate, Stream, Tls};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinHandle;

/// The timeout for request headers, which is also the idle timeout between requests. It exceeds the
/// one-minute interval of monitoring.
pub const HEAD_WITHIN: Duration = Duration::from_secs(75);
/// The timeout for a stalled request body.
pub const PIECE_WITHIN: Duration = Duration::from_secs(30);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(30);
const KEEPALIVE_WITHIN: Duration = Duration::from_secs(20);
/// File descriptors reserved for the node's log, state, peers and time series.
const RESERVED: u64 = 512;
/// The grace period for clients to get their responses and disconnect at shutdown.
const LEFT_WITHIN: Duration = Duration::from_secs(3);
/// The grace period for a new connection to send its request at shutdown.
const BEGUN_WITHIN: Duration = Duration::from_millis(100);
/// The poll interval while draining connections.
const LOOK_AGAIN: Duration = Duration::from_millis(5);
/// The minimum interval between log messages about rejected connections.
const TELL_AGAIN: Duration = Duration::from_secs(10);

/// Connection limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// The maximum per client address, so that one client cannot starve the others.
    pub connections_of_one: usize,
    /// The maximum number of concurrent streams per HTTP/2 connection.
    pub streams: u32,
}

/// Returns the connection limit that leaves the node enough of its `allowed` file descriptors.
pub fn reserve_descriptors(allowed: u64) -> usize {
    let most = allowed.saturating_sub(RESERVED).max(allowed / 4);
    usize::try_from(most).unwrap_or(usize::MAX)
}

/// The start of the HTTP/2 preface.
const HTTP2: [u8; 4] = *b"PRI ";
/// The buffer size of an in-process connection.
const INSIDE_BYTES: usize = 256 << 10;

/// The address reported for in-process and Unix socket clients.
const HERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A listener's configuration.
#[derive(Clone, Debug)]
pub struct Listen {
    /// The bind address. Port 0 picks a free port.
    pub address: SocketAddr,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Arc<Tls>>,
    /// The name of the setting with this address, for error messages.
    pub setting: &'static str,
    /// The paths to serve.
    pub serves: Serves,
}

impl From<SocketAddr> for Listen {
    fn from(address: SocketAddr) -> Listen {
        Listen { address, tls: None, setting: "", serves: Serves::All }
    }
}

/// A running server. Closing it stops its listeners.
pub struct Serving {
    tasks: Vec<JoinHandle<()>>,
    counts: Arc<Counts>,
    front: Arc<Front>,
    /// The bound addresses, with port 0 replaced by the actual port.
    pub addresses: Vec<SocketAddr>,
}

/// In-process access to all APIs. By default, callers act as the cluster member itself, and need
/// neither a port nor a certificate.
#[derive(Clone)]
pub struct Inside(Arc<Front>);

impl Inside {
    /// Opens a connection that accepts HTTP/2 or HTTP/1.1, and returns the client's end.
    pub fn connect(&self) -> DuplexStream {
        self.open(Caller { address: HERE, certificate: None, encrypted: false, who: Who::Member })
    }

    /// Opens a connection with the permissions of a caller that the guard has already admitted.
    pub fn connect_for(&self, caller: &Caller) -> DuplexStream {
        self.open(Caller { certificate: None, ..caller.clone() })
    }

    fn open(&self, caller: Caller) -> DuplexStream {
        let (own, other) = tokio::io::duplex(INSIDE_BYTES);
        let front = self.0.clone();
        let service = service_fn(move |request| {
            let (front, caller) = (front.clone(), caller.clone());
            async move { Ok::<_, Infallible>(front.answer(Serves::All, request, caller).await) }
        });
        tokio::spawn(async move {
            let (mut reads, writes) = tokio::io::split(other);
            let mut first = [0; HTTP2.len()];
            if reads.read_exact(&mut first).await.is_err() {
                return;
            }
            let is_http2 = first == HTTP2;
            let stream = TokioIo::new(tokio::io::join(Cursor::new(first).chain(reads), writes));
            let served = match is_http2 {
                true => {
                    http2::Builder::new(TokioExecutor::new())
                        .serve_connection(stream, service)
                        .await
                }
                false => http1::Builder::new().serve_connection(stream, service).await,
            };
            if let Err(e) = served {
                tracing::debug!(error = %e, "a connection within the process ended");
            }
        });
        own
    }
}

impl Serving {
    /// Returns a handle for in-process connections.
    pub fn inside(&self) -> Inside {
        Inside(self.front.clone())
    }

    /// Also serves all APIs on a Unix socket. Replaces a stale socket file.
    pub fn serve_file(&mut self, path: &Path, streams: u32) -> io::Result<()> {
        let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
        if is_socket && std::os::unix::net::UnixStream::connect(path).is_err() {
            std::fs::remove_file(path)?;
        }
        let (socket, front) = (UnixListener::bind(path)?, self.front.clone());
        let listener =
            Listener { front, tls: None, is_also_plain: false, streams, serves: Serves::All };
        self.spawn(accept(Socket::File(socket), listener));
        Ok(())
    }

    fn spawn(&mut self, accepting: impl Future<Output = ()> + Send + 'static) {
        let left = self.counts.left();
        self.tasks.push(tokio::spawn(async move {
            tokio::select! {
                () = accepting => {}
                () = left => {}
            }
        }));
    }

    /// Stops accepting connections.
    pub fn close(&self) {
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Shuts down gracefully: stops accepting connections, finishes requests in flight, and tells
    /// clients to reconnect elsewhere. Applies to all routers that share these counters.
    pub async fn leave(&self) {
        self.counts.leave();
        let all = async {
            while self.counts.open() > 0 {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        if tokio::time::timeout(LEFT_WITHIN, all).await.is_err() {
            let count = self.counts.open();
            tracing::info!(
                count,
                "connections are cut: clients still wait for something, or do not go"
            );
        }
        self.close();
    }
}

impl Front {
    /// Serves all APIs on these addresses, on the current runtime.
    pub async fn serve(self, addresses: &[Listen], limits: Limits) -> io::Result<Serving> {
        self.counts.allow(limits.connections, limits.connections_of_one);
        let front = Arc::new(self);
        let (counts, own) = (front.counts.clone(), front.clone());
        let mut serving = Serving { tasks: Vec::new(), counts, front: own, addresses: Vec::new() };
        for listen @ Listen { address, tls, setting, serves } in addresses {
            // An address listed both with and without TLS gets one listener that accepts both.
            let is_twin = |other: &Listen| {
                let is_same = (other.address, other.serves) == (listen.address, listen.serves);
                is_same && address.port() != 0 && other.tls.is_some() != tls.is_some()
            };
            let is_also_plain = addresses.iter().any(is_twin);
            if is_also_plain && tls.is_none() {
                serving.addresses.push(*address);
                continue;
            }
            let listener = TcpListener::bind(address).await.map_err(|e| {
                let hint = match e.kind() {
                    io::ErrorKind::AddrInUse => {
                        format!("; `ss -ltnp 'sport = :{}'` names who has it", address.port())
                    }
                    _ => String::new(),
                };
                io::Error::new(
                    e.kind(),
                    format!("{setting}: cannot listen on {address}: {e}{hint}"),
                )
            })?;
            serving.addresses.push(listener.local_addr()?);
            if let Some(tls) = tls {
                front.counts.shows(tls);
            }
            let (front, tls, streams) = (front.clone(), tls.clone(), limits.streams);
            let settings = Listener { front, tls, is_also_plain, streams, serves: *serves };
            serving.spawn(accept(Socket::Port(listener), settings));
        }
        Ok(serving)
    }
}

/// The settings that a listener's connections share.
#[derive(Clone)]
struct Listener {
    front: Arc<Front>,
    tls: Option<Arc<Tls>>,
    is_also_plain: bool,
    streams: u32,
    serves: Serves,
}

/// A listening socket.
enum Socket {
    Port(TcpListener),
    File(UnixListener),
}

impl Socket {
    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        let (stream, address) = match self {
            Socket::Port(socket) => socket.accept().await?,
            Socket::File(socket) => return Ok((Stream::Local(socket.accept().await?.0), HERE)),
        };
        let _ = stream.set_nodelay(true);
        // TCP keepalive detects dead peers for every protocol.
        let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_EVERY);
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        Ok((Stream::Plain(stream), address))
    }
}

async fn accept(socket: Socket, listener: Listener) {
    let mut told: Option<tokio::time::Instant> = None;
    loop {
        let (stream, address) = match socket.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "accepting a client failed");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let counts = &listener.front.counts;
        let Some(open) = counts.enter(address.ip()) else {
            if told.is_none_or(|told| told.elapsed() > TELL_AGAIN) {
                told = Some(tokio::time::Instant::now());
                let (count, from) = (counts.open(), address.ip());
                tracing::warn!(
                    count,
                    address = %from,
                    "clients have all connections that they may have, or one address has its part of them: \
                     new ones are closed"
                );
            }
            continue;
        };
        tokio::spawn(connection(stream, address, open, listener.clone()));
    }
}

/// Waits for the client's first bytes. Returns the connection, whether it is HTTP/2, and the client
/// certificate.
async fn begun(
    stream: Stream,
    address: SocketAddr,
    open: Open,
    listener: &mut Listener,
) -> Option<(Begun<Metered<Stream>>, bool, PeerCertificate)> {
    let (stream, shown) = match stream {
        Stream::Plain(stream) => secured(stream, address, listener).await?,
        local => (local, PeerCertificate::default()),
    };
    let metered = Metered { stream, open, stuck: None };
    match tokio::time::timeout(HEAD_WITHIN, begin(metered)).await {
        Ok(Ok(Some((metered, http2)))) => Some((metered, http2, shown)),
        _ => None,
    }
}

/// Performs the TLS handshake if the listener has TLS. On a dual listener, clears `listener.tls`
/// for a plaintext client.
async fn secured(
    stream: TcpStream,
    address: SocketAddr,
    listener: &mut Listener,
) -> Option<(Stream, PeerCertificate)> {
    let mut first = [0];
    let Ok(Ok(1..)) = tokio::time::timeout(HEAD_WITHIN, stream.peek(&mut first)).await else {
        return None;
    };
    listener.tls.take_if(|_| listener.is_also_plain && first != [HANDSHAKE]);
    let Some(tls) = &listener.tls else {
        return Some((Stream::Plain(stream), PeerCertificate::default()));
    };
    let failed =
        |e: &io::Error| tracing::debug!(%address, error = %e, "a client's handshake failed");
    tls.accept(stream).await.inspect_err(failed).ok()
}

async fn connection(stream: Stream, address: SocketAddr, open: Open, mut listener: Listener) {
    let counts = listener.front.counts.clone();
    let too_late = async {
        counts.left().await;
        tokio::time::sleep(BEGUN_WITHIN).await;
    };
    let begun = tokio::select! {
        begun = begun(stream, address, open, &mut listener) => begun,
        () = too_late => None,
    };
    let Some((metered, http2, shown)) = begun else { return };
    let Listener { front, streams, tls, serves, .. } = listener;
    let certificate = shown
        .serial()
        .map(|serial| Arc::new(Certificate::new(shown.name.clone(), &serial, shown.issued_ms)));
    let caller = Caller { address, certificate, encrypted: tls.is_some(), who: Who::Nobody };
    let service = service_fn(move |request| {
        let (front, caller) = (front.clone(), caller.clone());
        async move { Ok::<_, Infallible>(front.answer(serves, request, caller).await) }
    });
    let metered = TokioIo::new(metered);
    let serving = async {
        if http2 {
            let mut http = http2::Builder::new(TokioExecutor::new());
            // gRPC needs no `Date` header, and the router adds one to other responses.
            http.auto_date_header(false)
                .timer(TokioTimer::new())
                .keep_alive_interval(KEEPALIVE_EVERY)
                .keep_alive_timeout(KEEPALIVE_WITHIN)
                .max_concurrent_streams(streams)
                .initial_stream_window_size(1 << 20)
                .initial_connection_window_size(16 << 20);
            let mut connection = pin!(http.serve_connection(metered, service));
            tokio::select! {
                biased;
                served = connection.as_mut() => return served,
                () = counts.left() => connection.as_mut().graceful_shutdown(),
            }
            return connection.await;
        }
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN);
        let mut connection = pin!(http.serve_connection(metered, service));
        tokio::select! {
            biased;
            served = connection.as_mut() => return served,
            () = counts.left() => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    };
    let revoked = async {
        match &tls {
            Some(tls) => tls.revoked(&shown).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        served = serving => if let Err(e) = served {
            tracing::debug!(error = %e, "a client's connection ended");
        },
        () = revoked => tracing::info!(%address, "a client's certificate was revoked: its connection ends"),
    }
}
