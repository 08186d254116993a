//! Listeners: connection limits, timeouts, and HTTP/1 and HTTP/2 on one port.

use crate::coalesce::coalesce_writes;
use crate::preface::{SniffedStream, sniff_protocol};
use crate::router::{Caller, Router, ServedPaths};
use crate::stats::{ConnectionGuard, Metered, ServerStats};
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
use synod_kv_coordination::{ClientCertificate, Principal};
use synod_process::{CallerSlot, owner};
use synod_tls::{HANDSHAKE_BYTE, PeerCertificate, Stream, Tls};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinHandle;

/// The timeout for request headers, which is also the idle timeout between requests. It exceeds the
/// one-minute interval at which monitoring polls.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(75);
/// The timeout for a stalled request body.
pub const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// File descriptors reserved for the node's log, state, peers and time series.
const RESERVED_DESCRIPTORS: u64 = 512;
/// The grace period for clients to get their responses and disconnect at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);
/// The grace period for a new connection to send its request at shutdown.
const FIRST_REQUEST_GRACE: Duration = Duration::from_millis(100);
/// The poll interval while draining connections.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum interval between log messages about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// The maximum per client address, so that one client cannot starve the others.
    pub connections_per_address: usize,
    /// The maximum number of concurrent streams per HTTP/2 connection.
    pub streams: u32,
}

/// Returns the connection limit that leaves the node enough of its `allowed` file descriptors.
pub fn reserve_descriptors(allowed: u64) -> usize {
    let max = allowed.saturating_sub(RESERVED_DESCRIPTORS).max(allowed / 4);
    usize::try_from(max).unwrap_or(usize::MAX)
}

/// The start of the HTTP/2 preface.
const HTTP2: [u8; 4] = *b"PRI ";
/// The buffer size of an in-process connection.
const IN_PROCESS_BUFFER_BYTES: usize = 256 << 10;

/// The address reported for in-process and Unix socket clients.
const LOCAL_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A listener's configuration.
#[derive(Clone, Debug)]
pub struct ListenConfig {
    /// The bind address. Port 0 picks a free port.
    pub address: SocketAddr,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Arc<Tls>>,
    /// The name of the setting with this address, for error messages.
    pub setting: &'static str,
    /// The paths to serve.
    pub served_paths: ServedPaths,
}

impl From<SocketAddr> for ListenConfig {
    fn from(address: SocketAddr) -> ListenConfig {
        ListenConfig { address, tls: None, setting: "", served_paths: ServedPaths::All }
    }
}

/// A running server. Closing it stops its listeners.
pub struct ServerHandle {
    tasks: Vec<JoinHandle<()>>,
    stats: Arc<ServerStats>,
    router: Arc<Router>,
    /// The bound addresses, with port 0 replaced by the actual port.
    pub addresses: Vec<SocketAddr>,
}

/// In-process access to all APIs. By default, callers act as the cluster member itself, and need
/// neither a port nor a certificate.
#[derive(Clone)]
pub struct InProcess(Arc<Router>);

impl InProcess {
    /// Opens a connection that accepts HTTP/2 or HTTP/1.1, and returns the client's end.
    pub fn connect(&self) -> DuplexStream {
        self.open(Caller {
            address: LOCAL_ADDRESS,
            certificate: None,
            encrypted: false,
            tls_version: None,
            identity: Principal::Member,
            job: None,
        })
    }

    /// Opens a connection with the permissions of a caller that the guard has already admitted.
    pub fn connect_for(&self, caller: &Caller) -> DuplexStream {
        self.open(Caller { certificate: None, ..caller.clone() })
    }

    fn open(&self, caller: Caller) -> DuplexStream {
        let (client_end, other) = tokio::io::duplex(IN_PROCESS_BUFFER_BYTES);
        let router = self.0.clone();
        let service = service_fn(move |request| {
            let router = router.clone();
            let caller = caller.clone();
            async move { Ok::<_, Infallible>(router.dispatch(ServedPaths::All, request, caller).await) }
        });
        synod_task::spawn(async move {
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
                tracing::debug!(error = %e, "an in-process connection closed");
            }
        });
        client_end
    }
}

impl ServerHandle {
    /// Returns a handle for in-process connections.
    pub fn in_process(&self) -> InProcess {
        InProcess(self.router.clone())
    }

    /// Also serves all APIs on a Unix socket. Replaces a stale socket file.
    pub fn serve_unix(&mut self, path: &Path, streams: u32) -> io::Result<()> {
        let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
        let is_stale = |e: io::Error| e.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_stale) {
            std::fs::remove_file(path)?;
        }
        let socket = UnixListener::bind(path)?;
        let router = self.router.clone();
        let listener = Listener {
            router,
            tls: None,
            accepts_plaintext: false,
            streams,
            served_paths: ServedPaths::All,
        };
        self.spawn(accept(Socket::Unix(socket), listener));
        Ok(())
    }

    fn spawn(&mut self, accepting: impl Future<Output = ()> + Send + 'static) {
        let draining = self.stats.on_drain();
        self.tasks.push(synod_task::spawn(async move {
            tokio::select! {
                () = accepting => {}
                () = draining => {}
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
    pub async fn shut_down(&self) {
        self.stats.start_drain();
        let drained = async {
            while self.stats.open() > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(SHUTDOWN_GRACE, drained).await.is_err() {
            let count = self.stats.open();
            tracing::info!(count, "closing connections that are still open at shutdown");
        }
        self.close();
    }
}

impl Router {
    /// Serves all APIs on these addresses, on the current runtime.
    pub async fn serve(
        self,
        addresses: &[ListenConfig],
        limits: ConnectionLimits,
    ) -> io::Result<ServerHandle> {
        self.stats.set_limits(limits.connections, limits.connections_per_address);
        let router = Arc::new(self);
        let stats = router.stats.clone();
        let shared_router = router.clone();
        let mut serving =
            ServerHandle { tasks: Vec::new(), stats, router: shared_router, addresses: Vec::new() };
        for listen @ ListenConfig { address, tls, setting, served_paths: serves } in addresses {
            // An address listed both with and without TLS gets one listener that accepts both.
            let is_dual_counterpart = |other: &ListenConfig| {
                let is_same =
                    (other.address, other.served_paths) == (listen.address, listen.served_paths);
                is_same && address.port() != 0 && other.tls.is_some() != tls.is_some()
            };
            let is_also_plain = addresses.iter().any(is_dual_counterpart);
            if is_also_plain && tls.is_none() {
                serving.addresses.push(*address);
                continue;
            }
            let listener = TcpListener::bind(address).await.map_err(|e| {
                let hint = match e.kind() {
                    io::ErrorKind::AddrInUse => {
                        format!(
                            "; `ss -ltnp 'sport = :{}'` shows which process uses it",
                            address.port()
                        )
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
                router.stats.set_tls(tls);
            }
            let router = router.clone();
            let tls = tls.clone();
            let streams = limits.streams;
            let settings = Listener {
                router,
                tls,
                accepts_plaintext: is_also_plain,
                streams,
                served_paths: *serves,
            };
            serving.spawn(synod_task::boxed(accept(Socket::Tcp(listener), settings)));
        }
        Ok(serving)
    }
}

/// The settings that a listener's connections share.
#[derive(Clone)]
struct Listener {
    router: Arc<Router>,
    tls: Option<Arc<Tls>>,
    accepts_plaintext: bool,
    streams: u32,
    served_paths: ServedPaths,
}

/// A listening socket.
enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Socket {
    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        let (stream, address) = match self {
            Socket::Tcp(socket) => socket.accept().await?,
            Socket::Unix(socket) => {
                return Ok((Stream::Local(socket.accept().await?.0), LOCAL_ADDRESS));
            }
        };
        let _ = stream.set_nodelay(true);
        // TCP keepalive detects dead peers for every protocol.
        let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        Ok((Stream::Plain(stream), address))
    }
}

async fn accept(socket: Socket, listener: Listener) {
    let mut last_logged: Option<tokio::time::Instant> = None;
    loop {
        let (stream, address) = match socket.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "cannot accept a client connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let stats = &listener.router.stats;
        let Some(open) = stats.admit(address.ip()) else {
            if last_logged.is_none_or(|last_logged| last_logged.elapsed() > LOG_INTERVAL) {
                last_logged = Some(tokio::time::Instant::now());
                let count = stats.open();
                let from = address.ip();
                tracing::warn!(
                    count,
                    address = %from,
                    "the total or per-address connection limit is reached; refusing new connections"
                );
            }
            continue;
        };
        synod_task::spawn(serve_connection(stream, address, open, listener.clone()));
    }
}

/// Waits for the client's first bytes. Returns the connection, whether it is HTTP/2, and the client
/// certificate.
async fn establish(
    stream: Stream,
    address: SocketAddr,
    guard: ConnectionGuard,
    listener: &mut Listener,
) -> Option<Established> {
    let (stream, peer) = match stream {
        Stream::Plain(stream) => accept_tls(stream, address, listener).await?,
        local => (local, PeerCertificate::default()),
    };
    let tls_version = stream.tls_version();
    let metered = Metered { stream, guard, write_timer: None };
    match tokio::time::timeout(HEADER_TIMEOUT, sniff_protocol(metered)).await {
        Ok(Ok(Some((metered, http2)))) => Some(Established { metered, http2, peer, tls_version }),
        _ => None,
    }
}

/// A connection that is ready for its first request.
struct Established {
    metered: SniffedStream<Metered<Stream>>,
    http2: bool,
    peer: PeerCertificate,
    tls_version: Option<&'static str>,
}

/// Performs the TLS handshake if the listener has TLS. On a dual listener, clears `listener.tls`
/// for a plaintext client.
async fn accept_tls(
    stream: TcpStream,
    address: SocketAddr,
    listener: &mut Listener,
) -> Option<(Stream, PeerCertificate)> {
    let mut first = [0];
    let Ok(Ok(1..)) = tokio::time::timeout(HEADER_TIMEOUT, stream.peek(&mut first)).await else {
        return None;
    };
    listener.tls.take_if(|_| listener.accepts_plaintext && first != [HANDSHAKE_BYTE]);
    let Some(tls) = &listener.tls else {
        return Some((Stream::Plain(stream), PeerCertificate::default()));
    };
    let failed =
        |e: &io::Error| tracing::debug!(%address, error = %e, "a client's handshake failed");
    tls.accept(stream).await.inspect_err(failed).ok()
}

/// Returns the slot for the job that has opened a connection.
fn origin_of(stream: &Stream, client: SocketAddr) -> CallerSlot {
    let slot = CallerSlot::default();
    if let Stream::Plain(stream) = stream
        && let Ok(server) = stream.local_addr()
    {
        slot.set_addresses(client, server);
    }
    slot
}

/// Returns who a client is until it presents credentials.
fn initial_identity(stream: &Stream, client: SocketAddr) -> Principal {
    let Stream::Plain(stream) = stream else { return Principal::Anonymous };

    match stream.local_addr() {
        Ok(server) if !owner::is_strange_client(client, server) => Principal::Anonymous,
        _ => Principal::Guest,
    }
}

async fn serve_connection(
    stream: Stream,
    address: SocketAddr,
    guard: ConnectionGuard,
    mut listener: Listener,
) {
    let stats = listener.router.stats.clone();
    let origin = Arc::new(origin_of(&stream, address));
    let identity = initial_identity(&stream, address);
    let drain_deadline = async {
        stats.on_drain().await;
        tokio::time::sleep(FIRST_REQUEST_GRACE).await;
    };
    let established = tokio::select! {
        started = establish(stream, address, guard, &mut listener) => started,
        () = drain_deadline => None,
    };
    let Some(Established { metered, http2, peer, tls_version }) = established else { return };
    let Listener { router, streams, tls, served_paths: serves, .. } = listener;
    let certificate = peer
        .serial()
        .map(|serial| ClientCertificate::new(peer.name.clone(), &serial, peer.issued_ms))
        .map(|certificate| Arc::new(certificate.expiring(peer.expires_ms)));
    let revocation = certificate.as_ref().and_then(|cert| router.guard.revocation(cert));
    let caller =
        Caller { address, certificate, encrypted: tls.is_some(), tls_version, identity, job: None };
    let upgrades = tokio::sync::watch::Sender::new(());
    let permits = upgrades.clone();
    let service = service_fn(move |mut request: crate::Request| {
        if !http2 && request.headers().contains_key(http::header::UPGRADE) {
            request.extensions_mut().insert(crate::upgrade::Permit(permits.subscribe()));
        }
        let router = router.clone();
        let mut caller = caller.clone();
        // The owner's balancer forwards anybody's requests.
        if owner::is_set() && request.headers().contains_key("x-forwarded-for") {
            caller.identity = Principal::Guest;
        }
        let origin = origin.clone();
        async move {
            caller.job = router.stats.usage().job_of(&origin).await;
            Ok::<_, Infallible>(router.dispatch(serves, request, caller).await)
        }
    });
    let serving = async {
        if http2 {
            let mut http = http2::Builder::new(TokioExecutor::new());
            // gRPC needs no `Date` header, and the router adds one to other responses.
            http.auto_date_header(false)
                .timer(TokioTimer::new())
                .keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(KEEPALIVE_TIMEOUT)
                .max_concurrent_streams(streams)
                .initial_stream_window_size(1 << 20)
                .initial_connection_window_size(16 << 20);
            let (stream, flusher) = coalesce_writes(metered);
            let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
            let until_closed = async {
                tokio::select! {
                    biased;
                    served = connection.as_mut() => return served,
                    () = stats.on_drain() => connection.as_mut().graceful_shutdown(),
                }
                connection.await
            };
            return flusher.drive(until_closed).await?.map_err(io::Error::other);
        }
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        let connection = http.serve_connection(TokioIo::new(metered), service).with_upgrades();
        let mut connection = pin!(connection);
        let until_closed = async {
            connection.as_mut().await.map_err(io::Error::other)?;
            // Another protocol may have taken the connection. It ends when this future does.
            tokio::select! {
                () = upgrades.closed() => Ok(()),
                () = stats.on_drain() => Ok(()),
            }
        };
        tokio::select! {
            biased;
            served = until_closed => return served,
            () = stats.on_drain() => connection.as_mut().graceful_shutdown(),
        }
        connection.await.map_err(io::Error::other)
    };
    let revoked = async {
        match (&tls, revocation) {
            (Some(tls), None) => tls.wait_revoked(&peer).await,
            (Some(tls), Some(revocation)) => tokio::select! {
                () = tls.wait_revoked(&peer) => {}
                () = revocation => {}
            },
            (None, _) => std::future::pending().await,
        }
    };
    tokio::select! {
        served = serving => if let Err(e) = served {
            tracing::debug!(error = %e, "a client's connection ended");
        },
        () = revoked => tracing::info!(%address, "closing a connection: the client's certificate was revoked"),
    }
}
