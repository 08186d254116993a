//! Carries TCP connections into a container: those to its published ports, and those from balancers,
//! monitors, health checks and the relays of other containers. Most balancers get [`shortcuts`] instead.
//!
//! Callers on other machines use TLS, as [`synod_jobs_relay`] describes. A caller on this machine may
//! instead send the relay's key before the port, and gets the same reply.

use super::calls::Meter;
use super::encryption::{BalancerLock, TlsCache};
use super::liveness::{Peer, until_stale};
use super::pump::{Socket, pump};
use super::shortcuts::{self, Passes};
use super::unpublished::refuse_browser;
use super::{NameTable, NetworkSpec, redirect};
use rustix::net::sockopt;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_jobs_relay::{Order, Request, Shortcut, read_visitor, send_reply, takes_shortcuts};
use synod_jobs_router::{Attachment, Namespace};
use synod_process::owner::is_other_user;
use synod_tls::HANDSHAKE_BYTE;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// The time limit for a request to arrive, and for one attempt to reach an instance.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The idle time before a keepalive probe, and between probes.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
const BACKLOG: u32 = 4_096;
/// How long a balancer gets new connections for one handshake, and so after a rotation of the keys.
const LINE_LIFETIME: Duration = Duration::from_secs(60);

/// Reads another relay's request, and returns the container port.
async fn read_request(stream: &mut (impl AsyncRead + Unpin), key: &str) -> io::Result<u16> {
    let mut presented = vec![0; key.len()];
    stream.read_exact(&mut presented).await?;
    // Compare in constant time.
    if presented.iter().zip(key.as_bytes()).fold(0_u8, |difference, (a, b)| difference | (a ^ b))
        != 0
    {
        return Err(ErrorKind::PermissionDenied.into());
    }
    stream.read_u16().await
}

/// Accepts connections on the current runtime, and serves each that gets a permit. A connection is reset
/// if `serve` returns it, so that a failure does not look like the end of the data.
pub(super) fn accept<F: Future<Output = Option<TcpStream>> + Send + 'static>(
    listener: TcpListener,
    connections: Arc<Semaphore>,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) {
    synod_task::spawn(async move {
        loop {
            let Ok((client, _)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let Ok(permit) = connections.clone().try_acquire_owned() else {
                let _ = client.set_zero_linger();
                continue;
            };
            let serving = serve(client);
            synod_task::spawn(async move {
                let _ = serving.await.map(|failed| failed.set_zero_linger());
                drop(permit);
            });
        }
    });
}

/// One container's relay.
pub(super) struct Relay {
    container: Arc<Namespace>,
    attachment: Attachment,
    spec: NetworkSpec,
    tls: TlsCache,
    balancers: BalancerLock,
    passes: Passes,
}

impl Relay {
    /// Opens all listeners, and serves them on the current runtime.
    pub fn start(
        [container, router]: [Arc<Namespace>; 2],
        attachment: Attachment,
        spec: NetworkSpec,
        connections: Arc<Semaphore>,
    ) -> io::Result<()> {
        let mut listeners = Vec::new();
        if let Some(address) = spec.relay {
            listeners.push((listen_on_host(address, true)?, None));
            // Balancers and monitors come here through WireGuard, so no firewall needs to know the port.
            let inside = SocketAddr::from((attachment.gateway(), address.port()));
            listeners.push((router.enter(|| listen(inside))?, None));
        }
        for &(port, target) in &spec.published {
            let with_ipv6 = !spec.ipv4_only.contains(&port);
            listeners.push((listen_on_host(spec.host_address(port), with_ipv6)?, Some(target)));
        }
        let (tls, balancers) = Default::default();
        let passes = Passes::open(&router, &attachment)?;
        let relay = Arc::new(Relay { container, attachment, spec, tls, balancers, passes });
        for (listener, target) in listeners {
            let relay = relay.clone();
            accept(listener, connections.clone(), move |mut client| {
                let relay = relay.clone();
                async move { relay.serve(&mut client, target).await.err().map(|_| client) }
            });
        }
        Ok(())
    }

    /// Serves a client of the published port that maps to `target`, or else of the relay's own port.
    async fn serve(&self, client: &mut TcpStream, target: Option<u16>) -> io::Result<()> {
        let Some(port) = target else { return self.admit(client).await };
        let from = client.peer_addr()?;
        let to = client.local_addr()?;
        // A local user would otherwise get past the route's `allow` and its password.
        let is_unpublished = self.spec.unpublished.contains(&to.port());
        if is_unpublished && is_other_user(from, to) {
            return Err(ErrorKind::PermissionDenied.into());
        }

        let server = self.connect_published(from.ip(), port).await?;
        if is_unpublished {
            refuse_browser(client, &server).await?;
        }
        carry_in(client, server, None).await
    }

    /// Authenticates a caller at the relay's port, and carries its connection.
    async fn admit(&self, client: &mut TcpStream) -> io::Result<()> {
        let from = client.peer_addr()?.ip().to_canonical();
        let peer = Peer::watch(client)?;
        let to = client.local_addr()?.ip().to_canonical();
        let mut first = [0];
        timeout(CONNECT_TIMEOUT, client.peek(&mut first)).await??;
        let admission = NameTable::load(&self.spec.dir)?.admission;
        if first == [HANDSHAKE_BYTE] {
            let keys = admission.as_ref().map(|now| &now.keys).or(self.spec.tls_keys.as_ref());
            let acceptor = self.tls.acceptor(keys.ok_or(ErrorKind::Unsupported)?)?;
            let (request, mut stream) = timeout(CONNECT_TIMEOUT, acceptor.accept(client)).await??;

            if takes_shortcuts(&stream)
                && let Some(shortcut) = shortcuts::choose(from, to, &self.attachment)
                && let Some((port, _lock)) = self.balancer_port(request)
                && !self.take_orders(&mut stream, shortcut, from, port).await?
            {
                return Ok(());
            }

            let visitor = timeout(CONNECT_TIMEOUT, read_visitor(&mut stream)).await??;
            return self.answer(&mut stream, request, visitor.unwrap_or(from), peer).await;
        }
        let is_local = from.is_loopback() || from == to;
        if !is_local {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let key = self.spec.current_key();
        let port = timeout(CONNECT_TIMEOUT, read_request(client, &key)).await??;
        self.answer(client, Request::Port(port), from, peer).await
    }

    /// Returns the container port that a balancer's request leads to, and the lock for which a drain waits.
    fn balancer_port(&self, request: Request) -> Option<(u16, Option<Arc<File>>)> {
        match request {
            Request::Port(_) => None,
            Request::Served => Some((self.spec.served_port?, self.balancers.share(&self.spec.dir))),
            // These connections may last for ever, so they take no lock.
            Request::Routed(public) => {
                let (_, port) = self.spec.routed.iter().find(|(own, _)| *own == public)?;
                Some((*port, None))
            }
        }
    }

    async fn answer(
        &self,
        client: &mut impl Socket,
        request: Request,
        from: IpAddr,
        peer: Peer,
    ) -> io::Result<()> {
        let (server, _lock) = match (request, self.balancer_port(request)) {
            (Request::Port(0), _) => return send_reply(client, true).await,
            (Request::Port(port), _) => {
                (self.connect_for(self.attachment.gateway().into(), port).await, None)
            }
            (_, Some((port, lock))) => (self.connect_published(from, port).await, lock),
            (_, None) => return send_reply(client, false).await,
        };

        send_reply(client, server.is_ok()).await?;
        let Ok(server) = server else { return Ok(()) };
        carry_in(client, server, Some(peer)).await
    }

    /// Gives a balancer connections to a port, one after the other. Returns whether the line is to carry
    /// the next one itself.
    async fn take_orders(
        &self,
        line: &mut impl Socket,
        shortcut: Shortcut,
        from: IpAddr,
        port: u16,
    ) -> io::Result<bool> {
        let opened = Instant::now();
        let to = SocketAddrV4::new(self.attachment.address, port);
        shortcut.offer(line).await?;

        while let Ok(order) = Order::read(line).await
            && opened.elapsed() < LINE_LIFETIME
        {
            let is_done = match (order, shortcut, from) {
                (Order::Carry, ..) => return Ok(true),
                _ if self.is_closed() => false,
                (Order::Handover { mailbox, token }, Shortcut::Handover, _) => {
                    let connecting = shortcuts::connect_confined(&self.container, to);
                    let socket = timeout(CONNECT_TIMEOUT, connecting).await?;
                    socket.and_then(|socket| shortcuts::hand_over(socket, &mailbox, &token)).is_ok()
                }
                (Order::Pass { port }, Shortcut::Pass, IpAddr::V4(from)) => {
                    self.passes.grant(SocketAddrV4::new(from, port), to).is_ok()
                }
                _ => false,
            };
            send_reply(line, is_done).await?;
        }
        Ok(false)
    }

    fn is_closed(&self) -> bool {
        self.spec.closed_while.as_ref().is_some_and(|marker| marker.exists())
    }

    /// Connects a client of a published port, unless those ports are closed.
    async fn connect_published(&self, client: IpAddr, port: u16) -> io::Result<TcpStream> {
        if self.is_closed() {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        self.connect_for(client, port).await
    }

    /// Connects to the container, which sees `client` as the connection's source.
    async fn connect_for(&self, client: IpAddr, port: u16) -> io::Result<TcpStream> {
        let socket = self.container.enter(TcpSocket::new_v4)?;
        let address = redirect::aim(&socket, client, &self.attachment)?;
        timeout(CONNECT_TIMEOUT, socket.connect((address, port).into())).await?
    }
}

/// Carries a connection into the container, which gets a reset if it fails.
async fn carry_in(
    client: &mut impl Socket,
    mut server: TcpStream,
    peer: Option<Peer>,
) -> io::Result<()> {
    server.set_nodelay(true)?;
    let stale = peer.map(|peer| until_stale(Some(peer), || false));
    let copied = copy(client, &mut server, None, stale).await;
    copied.inspect_err(|_| drop(server.set_zero_linger()))
}

/// Copies in both directions until both have ended, or `stale` completes.
pub(super) async fn copy(
    client: &mut impl Socket,
    server: &mut impl Socket,
    meter: Option<Meter<'_>>,
    stale: Option<impl Future<Output = io::Error>>,
) -> io::Result<()> {
    let copied = pump(client, server, meter);
    let Some(stale) = stale else { return copied.await };
    tokio::select! {
        biased;
        copied = copied => copied,
        error = stale => Err(error),
    }
}

/// Enables `TCP_NODELAY` for small writes, and keepalives to detect a dead peer machine. A
/// listener's connections inherit both.
fn set_socket_options(stream: &TcpSocket) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    stream.set_nodelay(true)
}

pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    set_socket_options(&socket)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Listens on a port of the machine. The unspecified address can include IPv6 if the machine has it.
fn listen_on_host(address: SocketAddr, with_ipv6: bool) -> io::Result<TcpListener> {
    let port = address.port();
    let listener = if address.ip().is_unspecified() && with_ipv6 {
        listen((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|_| listen(address))
    } else {
        listen(address)
    };
    listener.map_err(|e| io::Error::other(format!("port {port}: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_relay::Endpoint;

    #[tokio::test]
    async fn request_requires_the_correct_key() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for (key, wanted) in [("right", Some(5_432)), ("wrong", None)] {
            let endpoint =
                Endpoint { address: address.clone(), key: key.into(), ..Endpoint::default() };
            let answer = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let port = read_request(&mut stream, "right").await.ok()?;
                send_reply(&mut stream, true).await.unwrap();
                Some(port)
            };
            let (connected, port) = tokio::join!(endpoint.connect(5_432), answer);
            assert_eq!((port, connected.is_ok()), (wanted, wanted.is_some()));
        }
    }
}
