//! Carries the datagrams of a published UDP port into a container, and its replies back.

use super::datagram::{self, Route};
use super::redirect;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_jobs_router::{Attachment, Namespace};
use tokio::net::UdpSocket;
use tokio::time::Instant;

/// The maximum number of clients per port. Beyond that, the longest idle client is evicted.
const CLIENTS_MAX: usize = 1_024;
/// How long a client is remembered after the last datagram in either direction, as by the kernel's NAT.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const DATAGRAM_MAX: usize = 65_535;

/// The time of a flow's last datagram.
struct LastUse(Mutex<Instant>);

impl LastUse {
    fn get(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn renew(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }
}

/// A per-client socket in the container, which identifies the replies for that client.
struct Flow {
    socket: Arc<UdpSocket>,
    /// The address at which the socket reaches the container.
    container: Ipv4Addr,
    last_used: Arc<LastUse>,
    /// Forwards the replies until it is dropped.
    _replies: tokio::task::JoinSet<()>,
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Binds a host port and serves it on the current runtime.
pub(super) fn publish(
    namespace: Arc<Namespace>,
    attachment: Attachment,
    address: SocketAddr,
    target: u16,
) -> io::Result<()> {
    let host_socket = bind(address);
    let host_socket =
        host_socket.map_err(|e| io::Error::other(format!("UDP port {}: {e}", address.port())))?;
    datagram::report_destinations(&host_socket)?;
    synod_task::spawn(serve(namespace, attachment, Arc::new(host_socket), target));
    Ok(())
}

async fn serve(
    namespace: Arc<Namespace>,
    to: Attachment,
    host_socket: Arc<UdpSocket>,
    target: u16,
) {
    let mut flows = BTreeMap::<Route, Flow>::new();
    let mut buffer = vec![0; DATAGRAM_MAX];
    let mut sweeps = tokio::time::interval(IDLE_TIMEOUT);
    loop {
        let received = tokio::select! {
            received = datagram::receive(&host_socket, &mut buffer) => received,
            _ = sweeps.tick() => {
                flows.retain(|_, flow| flow.last_used.get().elapsed() < IDLE_TIMEOUT);
                continue;
            }
        };
        let Ok((length, route)) = received else { continue };
        let Some(flow) =
            flows.remove(&route).or_else(|| open_flow(&namespace, &to, &host_socket, route).ok())
        else {
            continue;
        };
        // Like the network, this drops what cannot be delivered.
        let _ = flow.socket.send_to(&buffer[..length], (flow.container, target)).await;
        if flows.len() >= CLIENTS_MAX {
            let oldest = flows.values().map(|flow| flow.last_used.get()).min();
            flows.retain(|_, flow| Some(flow.last_used.get()) != oldest);
        }
        flow.last_used.renew();
        flows.insert(route, flow);
    }
}

fn open_flow(
    namespace: &Namespace,
    to: &Attachment,
    host_socket: &Arc<UdpSocket>,
    route: Route,
) -> io::Result<Flow> {
    let socket = Arc::new(namespace.enter(|| bind((Ipv4Addr::UNSPECIFIED, 0).into()))?);
    let container = redirect::aim(&*socket, route.client.ip(), to)?;
    let inside = socket.clone();
    let host_socket = host_socket.clone();
    let last_used = Arc::new(LastUse(Mutex::new(Instant::now())));
    let last_reply = last_used.clone();
    let mut replies = tokio::task::JoinSet::new();
    replies.spawn(synod_task::boxed(async move {
        let mut buffer = Vec::with_capacity(DATAGRAM_MAX);
        while inside.recv_buf_from(&mut buffer).await.is_ok() {
            let _ = datagram::reply(&host_socket, &buffer, route).await;
            last_reply.renew();
            buffer.clear();
        }
    }));
    Ok(Flow { socket, container, last_used, _replies: replies })
}
