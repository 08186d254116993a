//! Listeners for client traffic and for the admin pages.

use crate::acme::Acceptors;
use crate::admin::{access, status, targets};
use crate::catalog::Catalog;
use crate::downstream::{ClientConnection, ClientStream, Trust};
use crate::headers::check_hosts;
use crate::passthrough::Passthrough;
use crate::proxy_protocol::{self, ProxyHeader};
use crate::tunnel::proxy_tcp;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use synod_process::owner::is_strange_client;
use synod_tls::{HANDSHAKE_TIMEOUT, Stream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::error::Elapsed;

/// Maximum concurrent client connections. Others wait in the listen backlog.
const CONNECTIONS_MAX: u32 = 32_768;
/// Maximum concurrent admin connections. Each blocking query holds one.
const ADMIN_CONNECTIONS_MAX: u32 = 1_024;
/// Delay before peeking again at a partial HTTP/2 preface.
const PEEK_RETRY_DELAY: Duration = Duration::from_millis(5);
/// Delay after a failed accept, such as when out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay before trying again to reopen a port that another program has taken meanwhile.
const REOPEN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between sweeps of idle upstream connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The kind of clients that a listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Audience {
    /// Trusted clients, which may ask for any service by name and see the details of errors.
    Internal,
    /// Untrusted clients: only routes are served, and errors are redacted.
    Public,
}

/// The protocol that a listener expects.
#[derive(Clone)]
enum Frontend {
    /// HTTP or TCP, with or without TLS, as the settings say.
    Configured,
    /// TLS. The client's SNI selects a certificate, or a route that passes the connection on.
    Https(Arc<Acceptors>),
    /// Any, for the TCP route of this port.
    Port(u16),
}

impl Frontend {
    /// Returns the route that takes a whole connection, if there is one.
    async fn find_passthrough(
        &self,
        stream: &TcpStream,
        catalog: &Catalog,
    ) -> Result<Option<Passthrough>, Elapsed> {
        match self {
            Frontend::Configured => Ok(None),
            Frontend::Https(_) => {
                tokio::time::timeout(HANDSHAKE_TIMEOUT, Passthrough::of_tls(stream, catalog)).await
            }
            Frontend::Port(port) => Ok(Some(Passthrough::Tcp(*port))),
        }
    }
}

/// A listener for client traffic. Dropping it stops accepting.
pub struct Proxy {
    address: SocketAddr,
    catalog: Arc<Catalog>,
    stopping: watch::Sender<bool>,
    permits: Arc<Semaphore>,
    tasks: [JoinHandle<()>; 2],
}

pub(crate) async fn bind(address: &str) -> io::Result<(TcpListener, SocketAddr)> {
    let explain = |e: io::Error| {
        let port = address.rsplit_once(':').map_or(address, |(_, port)| port);
        let hint = match e.kind() {
            io::ErrorKind::AddrInUse => {
                format!("; `ss -ltnp 'sport = :{port}'` shows which process uses it")
            }
            _ => String::new(),
        };
        io::Error::new(e.kind(), format!("cannot listen on {address}: {e}{hint}"))
    };
    let listener = TcpListener::bind(address).await.map_err(explain)?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Waits for a free slot, then accepts a connection. Dropping the permit frees the slot.
pub(crate) async fn accept(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
) -> Option<(TcpStream, SocketAddr, tokio::sync::OwnedSemaphorePermit)> {
    let permit = permits.clone().acquire_owned().await.ok()?;
    loop {
        match listener.accept().await {
            Ok((stream, from)) => return Some((stream, from, permit)),
            Err(e) => {
                tracing::warn!(target: "synod::proxy", error = %e, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// The task that accepts a listener's connections.
struct Acceptor {
    audience: Audience,
    frontend: Frontend,
    catalog: Arc<Catalog>,
    permits: Arc<Semaphore>,
}

impl Acceptor {
    /// Accepts connections, but closes a public port while the balancer cannot serve. Closing each
    /// connection would not do: a client that has connected tries no other address.
    async fn run(self, mut listener: TcpListener, address: SocketAddr) {
        let mut refusal = self.catalog.refusal.subscribe();
        let is_public = self.audience == Audience::Public;
        loop {
            tokio::select! {
                biased;
                _ = refusal.wait_for(Option::is_some), if is_public => {}
                () = self.accept_all(listener) => return,
            }
            listener = loop {
                drop(refusal.wait_for(Option::is_none).await);
                match bind(&address.to_string()).await {
                    Ok((listener, _)) => break listener,
                    Err(e) => {
                        self.catalog.lost_ports.send_modify(|lost| {
                            if lost.insert(address.port(), e.to_string()).is_none() {
                                tracing::warn!(target: "synod::proxy", error = %e, "cannot reopen a port; retrying");
                            }
                        });
                    }
                }
                tokio::time::sleep(REOPEN_RETRY_DELAY).await;
            };
            self.catalog.lost_ports.send_modify(|lost| drop(lost.remove(&address.port())));
        }
    }

    /// Dropping the future closes the port, and each connection once its requests are answered.
    async fn accept_all(&self, listener: TcpListener) {
        let open = watch::Sender::new(());
        while let Some((stream, from, permit)) = accept(&listener, &self.permits).await {
            let frontend = self.frontend.clone();
            let catalog = self.catalog.clone();
            let serving = serve(stream, from, self.audience, frontend, catalog, open.subscribe());
            synod_task::spawn(async move {
                serving.await;
                drop(permit);
            });
        }
    }
}

impl Proxy {
    /// Listens on `HOST:PORT`.
    pub async fn start(address: &str, catalog: Arc<Catalog>) -> io::Result<Proxy> {
        Proxy::listen(address, catalog, Audience::Internal, Frontend::Configured).await
    }

    /// Listens on `HOST:PORT` for untrusted clients: it serves routes only, and its errors name no
    /// service or instance.
    pub async fn start_public(address: &str, catalog: Arc<Catalog>) -> io::Result<Proxy> {
        if catalog.settings.tcp || catalog.settings.service.is_some() {
            let reason = "a public listener serves routes, so it cannot be combined with --service";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        Proxy::listen(address, catalog, Audience::Public, Frontend::Configured).await
    }

    /// Like [`Proxy::start_public`], with the certificates of [`crate::maintain_certificates`]. A
    /// public listener without TLS then answers challenges, and redirects to this one.
    pub async fn start_https(address: &str, catalog: Arc<Catalog>) -> io::Result<Proxy> {
        let acceptors = Arc::new(Acceptors::new(&catalog.certificates)?);
        let proxy =
            Proxy::listen(address, catalog, Audience::Public, Frontend::Https(acceptors)).await?;
        proxy.catalog.certificates.https_port.get_or_init(|| proxy.address.port());
        Ok(proxy)
    }

    /// Listens for the TCP route of a port.
    pub(crate) async fn start_port(
        address: SocketAddr,
        catalog: Arc<Catalog>,
    ) -> io::Result<Proxy> {
        let frontend = Frontend::Port(address.port());
        Proxy::listen(&address.to_string(), catalog, Audience::Public, frontend).await
    }

    async fn listen(
        address: &str,
        catalog: Arc<Catalog>,
        audience: Audience,
        frontend: Frontend,
    ) -> io::Result<Proxy> {
        let (listener, address) = bind(address).await?;
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX as usize));
        let stopping = watch::Sender::new(false);
        let mut stop = stopping.subscribe();
        let acceptor =
            Acceptor { audience, frontend, catalog: catalog.clone(), permits: permits.clone() };
        let listening = synod_task::spawn(async move {
            tokio::select! {
                () = acceptor.run(listener, address) => {}
                _ = stop.changed() => {}
            }
        });
        let sweep_catalog = catalog.clone();
        let sweeping = synod_task::spawn(async move {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                sweep_catalog.services().values().for_each(|service| service.sweep());
            }
        });
        Ok(Proxy { address, catalog, stopping, permits, tasks: [listening, sweeping] })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting requests and waits for those in flight, up to the drain timeout. Returns
    /// whether all finished.
    pub async fn stop(self) -> bool {
        self.stopping.send_replace(true);
        let all_permits = self.permits.acquire_many(CONNECTIONS_MAX);
        tokio::time::timeout(self.catalog.settings.timeouts.drain, all_permits).await.is_ok()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.catalog.lost_ports.send_modify(|lost| drop(lost.remove(&self.address.port())));
    }
}

/// Serves a client connection until it closes. The sender of `stop` is dropped to ask for that.
async fn serve(
    stream: TcpStream,
    from: SocketAddr,
    audience: Audience,
    frontend: Frontend,
    catalog: Arc<Catalog>,
    mut stop: watch::Receiver<()>,
) {
    let _ = stream.set_nodelay(true);
    let has_header = catalog.settings.expects_proxy_header(from.ip());
    let identifies_caller = catalog.settings.record && !has_header;
    let own_address = identifies_caller.then(|| stream.local_addr().ok()).flatten();
    let counters = catalog.frontend.clone();
    let timeouts = catalog.settings.timeouts;
    counters.connections.inc();
    let task_counters = counters.clone();
    let _open = task_counters.open.track();
    let front = if audience == Audience::Public { catalog.front() } else { None };
    let mut header = ProxyHeader::default();
    let mut passthrough = None;
    let established = async {
        let mut stream = stream;
        if has_header {
            header = read_proxy_header(&mut stream, from, timeouts.head).await?;
        }
        passthrough = frontend.find_passthrough(&stream, &catalog).await.ok()?;
        if passthrough.is_some() {
            return Some((Stream::Plain(stream), false));
        }
        if let Frontend::Https(acceptors) = &frontend {
            let peer = header.client.unwrap_or(from).ip();
            let is_front = front.as_ref().is_some_and(|front| front.contains(peer));
            let acceptor = if is_front { &acceptors.for_proxy } else { &acceptors.for_visitors };
            let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
            let stream = Stream::Accepted(Box::new(accepted.ok()?.ok()?));
            let http2 = stream.protocol() == Some(b"h2");
            return Some((stream, http2));
        }
        match &catalog.settings.tls {
            Some(tls) => {
                let stream = tls.accept(stream).await.ok()?.0;
                let http2 = stream.protocol() == Some(b"h2");
                Some((stream, http2))
            }
            None if catalog.settings.tcp => Some((Stream::Plain(stream), false)),
            None => {
                let http2 = speaks_http2(&stream).await;
                Some((Stream::Plain(stream), http2))
            }
        }
    };
    let established = tokio::select! {
        established = established => established,
        _ = stop.changed() => return,
        () = tokio::time::sleep(timeouts.idle) => return,
    };
    let Some((stream, http2)) = established else { return counters.malformed.inc() };
    let secure = matches!(frontend, Frontend::Https(_))
        || catalog.settings.tls.is_some()
        || header.is_secure;
    // A sender of PROXY headers relays its client's bytes, so the HTTP headers are that client's.
    let sender = if has_header { header.client } else { Some(from) };
    let listed = &catalog.settings.trusted_proxies;
    let trust = match (sender, &front) {
        (Some(sender), Some(front)) if front.contains(sender.ip()) => Trust::Front(front.clone()),
        (Some(sender), _) if listed.contains(sender.ip()) => Trust::Listed(listed.clone()),
        _ => Trust::None,
    };
    let address = sender.unwrap_or(from).ip();
    let client =
        ClientConnection::new(address, trust, front, http2, secure, audience, catalog.clock);
    if let Some(passthrough) = passthrough {
        let stream = ClientStream { stream, client, counters };
        let carried = Box::pin(passthrough.carry(stream, sender.unwrap_or(from), &catalog));
        // These connections may never end, so a shutdown does not wait for them.
        return tokio::select! {
            () = carried => {}
            _ = stop.changed() => {}
        };
    }
    if catalog.settings.tcp {
        return proxy_tcp(ClientStream { stream, client, counters }, &catalog).await;
    }
    if let Some(own_address) = own_address.filter(|_| audience == Audience::Internal) {
        client.caller.set_addresses(from, own_address);
    }
    let client_stream = ClientStream { stream, client: client.clone(), counters };
    if http2 {
        // Boxed so that HTTP/1.1 connections do not pay for this large future.
        let mut connection = Box::pin(crate::http2::serve(client_stream, &catalog));
        drive_connection(connection.as_mut(), &client, &catalog, stop).await;
        return;
    }
    let connection = pin!(crate::http1::server::serve(client_stream, &catalog));
    if let Some(Some(tunnel)) = drive_connection(connection, &client, &catalog, stop).await {
        // Tunnels have their own timeout, and shutdown does not wait for them.
        synod_task::spawn(tunnel);
    }
}

async fn read_proxy_header(
    stream: &mut TcpStream,
    peer: SocketAddr,
    limit: Duration,
) -> Option<ProxyHeader> {
    let read = tokio::time::timeout(limit, proxy_protocol::read(stream)).await;
    let header = read.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    if let Err(e) = &header {
        tracing::debug!(target: "synod::proxy", %peer, error = %e, "closing a connection without a valid PROXY protocol header");
    }
    header.ok()
}

/// Returns whether the client starts with the HTTP/2 preface (RFC 9113, section 3.4).
async fn speaks_http2(stream: &TcpStream) -> bool {
    const PREFACE_START: &[u8] = b"PRI ";
    let mut first = [0; PREFACE_START.len()];
    while let Ok(count) = stream.peek(&mut first).await {
        if count == 0 || first[..count] != PREFACE_START[..count] {
            return false;
        }
        if count == PREFACE_START.len() {
            return true;
        }
        // Partial match. Data that is already buffered causes no new wakeup, so poll.
        tokio::time::sleep(PEEK_RETRY_DELAY).await;
    }
    false
}

/// Drives a connection until it ends, times out, or has drained after shutdown.
async fn drive_connection<C: Future>(
    mut connection: Pin<&mut C>,
    client: &ClientConnection,
    catalog: &Catalog,
    mut stop: watch::Receiver<()>,
) -> Option<C::Output> {
    let timeouts = &catalog.settings.timeouts;
    while let Some(left) = client.time_left(timeouts) {
        tokio::select! {
            biased;
            done = connection.as_mut() => return Some(done),
            _ = stop.changed(), if !client.is_closing() => client.close(),
            // A head that starts during this sleep cannot time out any sooner.
            () = tokio::time::sleep(left.min(timeouts.head)) => {
                // Whom the connection trusts was decided when it began.
                if client.audience == Audience::Public && client.front != catalog.front() {
                    client.close();
                }
            }
        }
    }
    None
}

/// A handler for the admin listener's paths below `/v1/`, which are Consul's API.
pub type ConsulHandler = Arc<
    dyn Fn(Request<Incoming>) -> Pin<Box<dyn Future<Output = Response<Bytes>> + Send>>
        + Send
        + Sync,
>;

/// The admin listener: `/metrics` for Prometheus and a status page at `/`. Dropping it stops
/// accepting.
pub struct AdminServer {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl AdminServer {
    /// Listens on `HOST:PORT`.
    pub async fn start(address: &str, catalog: Arc<Catalog>) -> io::Result<AdminServer> {
        AdminServer::start_with(address, catalog, None).await
    }

    /// Like [`AdminServer::start`], but also serves Consul's API.
    pub async fn start_with(
        address: &str,
        catalog: Arc<Catalog>,
        consul: Option<ConsulHandler>,
    ) -> io::Result<AdminServer> {
        let (listener, address) = bind(address).await?;
        let permits = Arc::new(Semaphore::new(ADMIN_CONNECTIONS_MAX as usize));
        let task = synod_task::spawn(async move {
            while let Some((stream, from, permit)) = accept(&listener, &permits).await {
                let is_stranger = is_strange_client(from, stream.local_addr().unwrap_or(address));
                let catalog = catalog.clone();
                let consul = consul.clone();
                synod_task::spawn(async move {
                    let catalog = &catalog;
                    let consul = consul.as_ref();
                    let answer = service_fn(move |request: Request<Incoming>| async move {
                        let consul = consul.filter(|_| request.uri().path().starts_with("/v1/"));
                        let hosts = request.headers().get_all(header::HOST).iter().count();
                        Ok::<_, Infallible>(
                            if let Err(error) = check_hosts(hosts, request.version()) {
                                targets::text_response(StatusCode::BAD_REQUEST, error)
                            } else if let Some(reason) =
                                access::refusal(catalog, &request, is_stranger)
                            {
                                targets::text_response(StatusCode::FORBIDDEN, &reason)
                            } else if let Some(consul) = consul {
                                consul(request).await.map(Full::new)
                            } else if targets::handles(request.uri().path()) {
                                targets::handle(catalog, &request)
                            } else {
                                status::handle(catalog, &request)
                            },
                        )
                    });
                    let mut server = http1::Builder::new();
                    server.timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(30));
                    // Ignore early disconnects.
                    let _ = server.serve_connection(TokioIo::new(stream), answer).await;
                    drop(permit);
                });
            }
        });
        Ok(AdminServer { address, task })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
