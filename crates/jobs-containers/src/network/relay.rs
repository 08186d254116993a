//! Carries TCP connections into a container, and from it to the services of its application.
//!
//! Callers on other machines use TLS, as [`synod_jobs_relay`] describes. A caller without TLS sends
//! the relay's key before the port, and gets the same reply. Relays of release 0.2 do that, so it must
//! not change.

use super::calls::{CallLog, Callee, Meter, Saved};
use super::encryption::{BalancerLock, TlsCache};
use super::gateway::Gateway;
use super::handoff::{self, Borrowed, NAMESPACE_PORT};
use super::liveness::{Peer, until_stale};
use super::names::NameCache;
use super::namespace::Namespace;
use super::pump::{Socket, pump};
use super::{NetworkSpec, OWN_ADDRESS, REDIRECT_PORT};
use rustix::net::sockopt;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_jobs_relay::{Endpoint, Request, Route, send_reply};
use synod_tls::{HANDSHAKE_BYTE, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// The time limit for a request to arrive, and for one attempt to reach an instance.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection waits for an instance that accepts it. The caller's `connect` has already
/// succeeded, so a script that waits for the port has moved on.
const INSTANCE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The idle time before a keepalive probe, and between probes.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;
const BACKLOG: u32 = 4_096;
/// How often the counts of calls are passed to the agent.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a relay checks whether its key was rotated.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The status under which a connection that reached no instance is counted.
const UNAVAILABLE: u16 = 503;

struct ServiceConnection {
    stream: Stream,
    is_local: bool,
    /// The channel that passed the socket. The instance's relay counts the connection until this closes.
    _handoff: Option<UnixStream>,
}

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

/// Where a listener's connections come from.
#[derive(Clone, Copy)]
enum Source {
    /// The container, connecting to a virtual address.
    Container,
    /// Another container's relay, a balancer or a monitor, or the agent's health check.
    Relay,
    /// A client of the published port that maps to this container port.
    Published(u16),
}

/// One container's relay.
pub(super) struct Relay {
    namespace: Arc<Namespace>,
    spec: NetworkSpec,
    connections: Arc<Semaphore>,
    /// The round-robin counter that spreads calls over a service's instances.
    round_robin: AtomicUsize,
    calls: CallLog,
    names: NameCache,
    gateway: Gateway,
    tls: TlsCache,
    balancers: BalancerLock,
    borrowed: Borrowed,
    /// The job that each virtual address last resolved to, used to attribute calls while it has no
    /// instance.
    last_called: Mutex<BTreeMap<Ipv4Addr, String>>,
}

impl Relay {
    /// Opens all listeners, and serves them on the current runtime.
    pub fn start(
        namespace: Arc<Namespace>,
        spec: NetworkSpec,
        connections: Arc<Semaphore>,
    ) -> io::Result<()> {
        let redirected = namespace.enter(|| listen((Ipv4Addr::LOCALHOST, REDIRECT_PORT).into()))?;
        let mut listeners = vec![(redirected, Source::Container)];
        if let Some(address) = spec.relay {
            listeners.push((listen_on_host(address)?, Source::Relay));
        }
        for &(port, target) in &spec.published {
            listeners.push((listen_on_host(spec.host_address(port))?, Source::Published(target)));
        }
        let (round_robin, calls, names, gateway, tls, balancers, last_called) = Default::default();
        let relay = Arc::new(Relay {
            namespace,
            spec,
            connections,
            round_robin,
            calls,
            names,
            gateway,
            tls,
            balancers,
            borrowed: Borrowed::default(),
            last_called,
        });
        tokio::spawn(relay.clone().save_calls());
        if relay.spec.relay.is_some() {
            tokio::spawn(relay.clone().offer_handoffs());
        }
        for (listener, source) in listeners {
            tokio::spawn(relay.clone().accept(listener, source));
        }
        Ok(())
    }

    async fn save_calls(self: Arc<Relay>) {
        let mut saved = Saved::default();
        loop {
            self.calls.wait_for_use().await;
            sleep(SAVE_INTERVAL).await;
            self.calls.save(&self.spec.dir, &mut saved);
        }
    }

    /// Listens for local relays under the current key. They fall back to TCP while no listener is
    /// open.
    async fn offer_handoffs(self: Arc<Relay>) {
        loop {
            let key = self.spec.current_key();
            let Ok(listener) = handoff::listen(&key) else {
                sleep(KEY_POLL_INTERVAL).await;
                continue;
            };
            let rotated = async {
                while self.spec.current_key() == key {
                    sleep(KEY_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = rotated => {}
                () = self.accept_handoffs(listener) => {}
            }
        }
    }

    async fn accept_handoffs(self: &Arc<Relay>, listener: UnixListener) {
        // Dropped with the listener, when the key is rotated.
        let offer = watch::Sender::new(());
        loop {
            let Ok((channel, _)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let Ok(permit) = self.connections.clone().try_acquire_owned() else { continue };
            let (relay, offer) = (self.clone(), offer.subscribe());
            tokio::spawn(async move {
                // The caller treats a closed channel as a refusal.
                let _ = relay.hand_off(channel, permit, offer).await;
            });
        }
    }

    /// Passes the container's namespace to the caller, or a connection to the container. Returns when
    /// the caller is done with it, or may no longer use the namespace.
    async fn hand_off(
        &self,
        mut channel: UnixStream,
        permit: OwnedSemaphorePermit,
        mut offer: watch::Receiver<()>,
    ) -> io::Result<()> {
        let key = self.spec.current_key();
        let port = timeout(CONNECT_TIMEOUT, read_request(&mut channel, &key)).await??;
        if port != NAMESPACE_PORT {
            handoff::send(&channel, self.connect_to_container(port).await?).await?;
            return channel.read_u8().await.map(drop);
        }
        drop(permit);
        handoff::send(&channel, &self.namespace.container).await?;
        tokio::select! {
            closed = channel.read_u8() => closed.map(drop),
            _ = offer.changed() => Ok(()),
        }
    }

    async fn accept(self: Arc<Relay>, listener: TcpListener, source: Source) {
        loop {
            let Ok((mut client, _)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let Ok(permit) = self.connections.clone().try_acquire_owned() else {
                let _ = client.set_zero_linger();
                continue;
            };
            let relay = self.clone();
            tokio::spawn(async move {
                if relay.serve(&mut client, source).await.is_err() {
                    // A reset, so that a failure does not look like the end of the data.
                    let _ = client.set_zero_linger();
                }
                drop(permit);
            });
        }
    }

    async fn serve(&self, client: &mut TcpStream, source: Source) -> io::Result<()> {
        match source {
            Source::Container => self.call(client).await,
            Source::Relay => self.admit(client).await,
            Source::Published(port) => {
                let server = self.connect_published(client.peer_addr()?.ip(), port).await?;
                carry_in(client, server, None).await
            }
        }
    }

    /// Authenticates a caller at the relay's port, and carries its connection.
    async fn admit(&self, client: &mut TcpStream) -> io::Result<()> {
        let (from, peer) = (client.peer_addr()?.ip().to_canonical(), Peer::watch(client)?);
        let mut first = [0];
        timeout(CONNECT_TIMEOUT, client.peek(&mut first)).await??;
        let admission = self.names.load(&self.spec.dir)?.admission.clone();
        if first == [HANDSHAKE_BYTE] {
            let keys = admission.as_ref().map(|now| &now.keys).or(self.spec.tls_keys.as_ref());
            let acceptor = self.tls.acceptor(keys.ok_or(ErrorKind::Unsupported)?)?;
            let (request, mut stream) = timeout(CONNECT_TIMEOUT, acceptor.accept(client)).await??;
            return self.answer(&mut stream, request, from, peer).await;
        }
        let is_local = from.is_loopback() || from == client.local_addr()?.ip().to_canonical();
        if !is_local && admission.is_some_and(|admission| !admission.accepts_clear_text) {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let key = self.spec.current_key();
        let port = timeout(CONNECT_TIMEOUT, read_request(client, &key)).await??;
        self.answer(client, Request::Port(port), from, peer).await
    }

    async fn answer(
        &self,
        client: &mut impl Socket,
        request: Request,
        from: IpAddr,
        peer: Peer,
    ) -> io::Result<()> {
        let (server, _lock) = match (request, self.spec.served_port) {
            (Request::Port(0), _) => return send_reply(client, true).await,
            (Request::Port(port), _) => (self.connect_to_container(port).await, None),
            (Request::Served, None) => return send_reply(client, false).await,
            (Request::Served, Some(port)) => {
                let lock = self.balancers.share(&self.spec.dir);
                (self.connect_published(from, port).await, lock)
            }
        };
        send_reply(client, server.is_ok()).await?;
        let Ok(server) = server else { return Ok(()) };
        carry_in(client, server, Some(peer)).await
    }

    /// Carries a connection that the container has opened to a virtual address.
    async fn call(&self, client: &mut TcpStream) -> io::Result<()> {
        let destination = sockopt::ip_original_dst(&*client)?;
        let table = self.names.load(&self.spec.dir)?;
        if let Some((name, [])) = table.service(*destination.ip())
            && let Some(position) = Gateway::position(name)
        {
            return self.gateway.serve(&self.spec.dir, position, client).await;
        }
        drop(table);
        let (ServiceConnection { stream: mut server, is_local, _handoff }, instance) =
            self.connect_to_service(destination).await?;
        server.tcp().map(|server| server.set_nodelay(true)).transpose()?;
        let peer = server.tcp().filter(|_| !is_local).map(Peer::watch).transpose()?;
        let is_primary = instance.route == Route::Primary;
        let is_replaced = || is_primary && self.has_other_primary(*destination.ip(), &instance);
        let stale = (peer.is_some() || is_primary).then(|| until_stale(peer, is_replaced));
        let callee: Callee = (instance.service.clone(), instance.instance.clone());
        let meter = Meter::new(&self.calls, callee);
        let copied = copy(client, &mut server, Some(meter), stale).await;
        copied.inspect_err(|_| drop(server.tcp().map(TcpStream::set_zero_linger)))
    }

    /// Returns whether a name has moved on from its primary. A name that leads nowhere has not,
    /// because one slow check must not end every connection.
    fn has_other_primary(&self, address: Ipv4Addr, primary: &Endpoint) -> bool {
        let Ok(table) = self.names.load(&self.spec.dir) else { return false };
        let now = table.service(address).map_or(&[][..], |(_, instances)| instances);
        !now.is_empty() && now.iter().all(|instance| instance.address != primary.address)
    }

    /// Connects to the container's own address. Its loopback address stays private, since servers
    /// such as PostgreSQL trust the clients there.
    async fn connect_to_container(&self, port: u16) -> io::Result<TcpStream> {
        self.connect_for(OWN_ADDRESS.into(), port).await
    }

    /// Connects a client of a published port, unless those ports are closed.
    async fn connect_published(&self, client: IpAddr, port: u16) -> io::Result<TcpStream> {
        if self.spec.closed_while.as_ref().is_some_and(|marker| marker.exists()) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        self.connect_for(client, port).await
    }

    /// Connects to the container, which sees `client` as the connection's source.
    async fn connect_for(&self, client: IpAddr, port: u16) -> io::Result<TcpStream> {
        let socket = self.namespace.enter(TcpSocket::new_v4)?;
        let address = Namespace::aim(&socket, client)?;
        timeout(CONNECT_TIMEOUT, socket.connect((address, port).into())).await?
    }

    /// Connects by a [`handoff`] if the instance runs on this machine, and otherwise by TLS if its
    /// relay has that. A failed handshake never leads to clear text.
    async fn connect_to_instance(&self, to: &Endpoint, port: u16) -> io::Result<ServiceConnection> {
        let local = |stream, _handoff| ServiceConnection {
            stream: Stream::Plain(stream),
            is_local: true,
            _handoff,
        };
        if let Some(namespace) = self.borrowed.get(&to.key) {
            return Ok(local(self.connect_in(&namespace, port).await?, None));
        }
        let Ok(mut channel) = handoff::connect(&to.key).await else {
            let stream = match &to.tls_key {
                Some(key) => self.tls.dialer(key)?.connect(&to.address, port).await?,
                None => Stream::Plain(to.connect(port).await?),
            };
            return Ok(ServiceConnection { stream, is_local: false, _handoff: None });
        };
        channel.write_all(&to.request(NAMESPACE_PORT)).await?;
        if let Ok(namespace) = handoff::receive(&channel).await.map(Arc::new) {
            self.borrowed.keep(&to.key, &namespace, channel);
            return Ok(local(self.connect_in(&namespace, port).await?, None));
        }
        let mut channel = handoff::connect(&to.key).await?;
        channel.write_all(&to.request(port)).await?;
        Ok(local(handoff::receive_socket(&channel).await?, Some(channel)))
    }

    /// Connects to the container in another relay's namespace.
    async fn connect_in(&self, namespace: &OwnedFd, port: u16) -> io::Result<TcpStream> {
        let socket = self.namespace.enter_other(namespace, TcpSocket::new_v4)?;
        socket.connect((OWN_ADDRESS, port).into()).await
    }

    /// Connects to a healthy instance of the service that the container called.
    async fn connect_to_service(
        &self,
        destination: SocketAddrV4,
    ) -> io::Result<(ServiceConnection, Endpoint)> {
        let last_called = || self.last_called.lock().unwrap_or_else(PoisonError::into_inner);
        let turn = self.round_robin.fetch_add(1, Ordering::Relaxed);
        let deadline = Instant::now() + INSTANCE_TIMEOUT;
        while Instant::now() < deadline {
            let table = self.names.load(&self.spec.dir)?;
            let (_, instances) =
                table.service(*destination.ip()).ok_or(ErrorKind::HostUnreachable)?;
            let (last, first) = instances.split_at(turn % instances.len().max(1));
            for instance in first.iter().chain(last) {
                last_called().insert(*destination.ip(), instance.service.clone());
                let connecting = self.connect_to_instance(instance, destination.port());
                if let Ok(Ok(connection)) = timeout(CONNECT_TIMEOUT, connecting).await {
                    return Ok((connection, instance.clone()));
                }
            }
            if instances.iter().any(|instance| instance.route == Route::Replica) {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            sleep(RETRY_DELAY).await;
        }
        let service = last_called().get(destination.ip()).cloned().unwrap_or_default();
        let waited_us = INSTANCE_TIMEOUT.as_micros() as u64;
        self.calls.record_unreached(service, UNAVAILABLE, waited_us);
        Err(ErrorKind::TimedOut.into())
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
async fn copy(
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

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    set_socket_options(&socket)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Listens on a port of the machine. The unspecified address includes IPv6 if the machine has it.
fn listen_on_host(address: SocketAddr) -> io::Result<TcpListener> {
    let port = address.port();
    let listener = if address.ip().is_unspecified() {
        listen((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|_| listen(address))
    } else {
        listen(address)
    };
    listener.map_err(|e| io::Error::other(format!("port {port}: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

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
