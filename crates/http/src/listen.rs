//! Connections: who may have one, for how long it may say nothing, and HTTP/1 and HTTP/2
//! on one port.

use crate::begin::{Begun, begin};
use crate::counts::{Counts, Metered, Open};
use crate::front::{Caller, Front, Serves};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io::{self, Cursor};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use synod_coord::Who;
use synod_net::{PeerCertificate, Stream, Tls};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A connection that has not sent a whole head of a request for so long is closed, also when
/// it waits between two requests. Longer than the minute after which monitoring asks again.
pub const HEAD_WITHIN: Duration = Duration::from_secs(75);
/// A request whose body stands still for so long is given up.
pub const PIECE_WITHIN: Duration = Duration::from_secs(30);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(30);
const KEEPALIVE_WITHIN: Duration = Duration::from_secs(20);
/// Descriptors that clients leave to the node: its log, its state, its peers, its series.
const RESERVED: u64 = 512;
/// How long clients may take to get their answers and to go when the node stops.
const LEFT_WITHIN: Duration = Duration::from_secs(3);
/// A connection that was just made may still bring its request when the node stops.
const BEGUN_WITHIN: Duration = Duration::from_millis(100);
/// Between two looks whether all have gone.
const LOOK_AGAIN: Duration = Duration::from_millis(5);
/// Between two lines of the log about connections that were refused.
const TELL_AGAIN: Duration = Duration::from_secs(10);

/// What connections may take.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Connections at a time.
    pub connections: usize,
    /// Those of one address among them, so that nobody keeps the others out.
    pub connections_of_one: usize,
    /// Concurrent streams of one HTTP/2 connection.
    pub streams: u32,
}

/// How many connections leave the node enough descriptors, if the process may open so many.
pub fn reserve_descriptors(allowed: u64) -> usize {
    let most = allowed.saturating_sub(RESERVED).max(allowed / 4);
    usize::try_from(most).unwrap_or(usize::MAX)
}

/// How a connection of HTTP/2 begins.
const HTTP2: [u8; 4] = *b"PRI ";
/// What a connection within the process holds that nobody has read yet.
const INSIDE_BYTES: usize = 256 << 10;

/// Where a front listens.
#[derive(Clone, Debug)]
pub struct Listen {
    /// The address; port 0: any that is free.
    pub address: SocketAddr,
    /// With what certificates; `None`: in the plain.
    pub tls: Option<Arc<Tls>>,
    /// The setting with this address, for who has to change it.
    pub setting: &'static str,
    /// What is served there.
    pub serves: Serves,
}

impl From<SocketAddr> for Listen {
    fn from(address: SocketAddr) -> Listen {
        Listen { address, tls: None, setting: "", serves: Serves::All }
    }
}

/// A front that is open; closing it ends its listeners.
pub struct Serving {
    tasks: Vec<JoinHandle<()>>,
    counts: Arc<Counts>,
    front: Arc<Front>,
    /// What it listens on (with the real ports where 0 was asked for).
    pub addresses: Vec<SocketAddr>,
}

/// A way to all APIs for what runs in this process. Who comes by it is the member, and needs neither
/// a port nor a certificate.
#[derive(Clone)]
pub struct Inside(Arc<Front>);

impl Inside {
    /// The caller's end of a new connection. He speaks HTTP/2 or HTTP/1.1.
    pub fn connect(&self) -> DuplexStream {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        self.open(Caller { address, certificate: None, encrypted: false, who: Who::Member })
    }

    /// The same for a caller whom the guard has admitted: what is asked there has that caller's rights.
    pub fn connect_for(&self, caller: &Caller) -> DuplexStream {
        self.open(Caller { certificate: caller.who.user().cloned(), ..caller.clone() })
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
    /// See [`Inside`].
    pub fn inside(&self) -> Inside {
        Inside(self.front.clone())
    }

    /// Accepts no more connections.
    pub fn close(&self) {
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Accepts no more connections, and lets the clients go without an error: what they have asked is
    /// answered, and they hear that they have to ask another node from now on. Holds for all fronts that
    /// count together.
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
    /// Serves all APIs on these addresses, on the present runtime.
    pub async fn serve(self, addresses: &[Listen], limits: Limits) -> io::Result<Serving> {
        self.counts.allow(limits.connections, limits.connections_of_one);
        let front = Arc::new(self);
        let (counts, own) = (front.counts.clone(), front.clone());
        let mut serving = Serving { tasks: Vec::new(), counts, front: own, addresses: Vec::new() };
        for Listen { address, tls, setting, serves } in addresses {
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
            let left = front.counts.left();
            let settings = Listener { front, tls, streams, serves: *serves };
            serving.tasks.push(tokio::spawn(async move {
                tokio::select! {
                    () = accept(listener, settings) => {}
                    () = left => {}
                }
            }));
        }
        Ok(serving)
    }
}

/// What a listener's connections have in common.
#[derive(Clone)]
struct Listener {
    front: Arc<Front>,
    tls: Option<Arc<Tls>>,
    streams: u32,
    serves: Serves,
}

async fn accept(socket: TcpListener, listener: Listener) {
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

/// A connection whose client has begun to speak: whether that is HTTP/2, and what certificate it has shown.
async fn begun(
    stream: TcpStream,
    address: SocketAddr,
    open: Open,
    tls: &Option<Arc<Tls>>,
) -> Option<(Begun<Metered<Stream>>, bool, PeerCertificate)> {
    match tokio::time::timeout(HEAD_WITHIN, stream.peek(&mut [0])).await {
        Ok(Ok(1..)) => {}
        _ => return None,
    }
    let (stream, shown) = match tls {
        None => (Stream::Plain(stream), PeerCertificate::default()),
        Some(tls) => match tls.accept(stream).await {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::debug!(%address, error = %e, "a client's handshake failed");
                return None;
            }
        },
    };
    let metered = Metered { stream, open, stuck: None };
    match tokio::time::timeout(HEAD_WITHIN, begin(metered)).await {
        Ok(Ok(Some((metered, http2)))) => Some((metered, http2, shown)),
        _ => None,
    }
}

async fn connection(stream: TcpStream, address: SocketAddr, open: Open, listener: Listener) {
    let _ = stream.set_nodelay(true);
    // Whoever vanished without a word is noticed, whatever the protocol.
    let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_EVERY);
    let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    let counts = listener.front.counts.clone();
    let too_late = async {
        counts.left().await;
        tokio::time::sleep(BEGUN_WITHIN).await;
    };
    let begun = tokio::select! {
        begun = begun(stream, address, open, &listener.tls) => begun,
        () = too_late => None,
    };
    let Some((metered, http2, shown)) = begun else { return };
    let Listener { front, streams, tls, serves } = listener;
    let (certificate, encrypted) = (shown.name.clone(), tls.is_some());
    let caller = Caller { address, certificate, encrypted, who: Who::Nobody };
    let service = service_fn(move |request| {
        let (front, caller) = (front.clone(), caller.clone());
        async move { Ok::<_, Infallible>(front.answer(serves, request, caller).await) }
    });
    let metered = TokioIo::new(metered);
    let serving = async {
        if http2 {
            let mut http = http2::Builder::new(TokioExecutor::new());
            // No call of gRPC needs a date, and the front gives one to all else.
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
