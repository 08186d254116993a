//! WireGuard in user space, for kernels that lack it.

use crate::batches::{DatagramReader, DatagramWriter, PACKET_MAX, PacketReader, PacketWriter};
use crate::{Namespace, Peer};
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::sync::Arc;
use std::time::Duration;
use synod_jobs_network::{MESH_LINK, Subnet};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tun_rs::{DeviceBuilder, SyncDevice};

/// The runs of packets that one direction carries before the other has its turn.
const TURN_RUNS: usize = 16;
const SOCKET_BYTES: usize = 4 << 20;
const TIMER_INTERVAL: Duration = Duration::from_secs(1);
/// The handshakes in a second from which on a sender must prove its address with a cookie.
const HANDSHAKES_MAX: u64 = 200;
/// The low bits of a session's index, which boringtun assigns.
const SESSION_BITS: u32 = 8;

/// Opens the router's TUN interface, which is created if it is missing. It outlasts the file, and so do
/// its routes.
pub(crate) fn open_device(router: &Namespace) -> io::Result<SyncDevice> {
    let builder = DeviceBuilder::new().name(MESH_LINK).offload(true).inherit_enable_state();
    let device = router.enter(|| builder.build_sync()).map_err(|e| {
        io::Error::other(format!("the kernel has no WireGuard, and /dev/net/tun fails: {e}"))
    })?;

    device.persist()?;
    device.set_nonblocking(true)?;
    Ok(device)
}

#[allow(unsafe_code)]
fn watch_reads<T: AsRawFd + IntoRawFd>(owner: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: `owner` keeps its descriptor open for as long as it exists.
    Ok(unsafe { AsyncFd::register_with_interest(owner, Interest::READABLE) }?)
}

struct Session {
    peer: Peer,
    /// The source of its last authenticated packet, or else its configured endpoint.
    endpoint: Option<SocketAddr>,
    noise: Tunn,
}

struct Tunnel {
    key: StaticSecret,
    public_key: PublicKey,
    limiter: Arc<RateLimiter>,
    /// By the index that the peer's packets carry.
    sessions: BTreeMap<u32, Session>,
    indices: BTreeMap<Subnet, u32>,
    next_index: u32,
    output: [u8; 2 * PACKET_MAX],
    outbound: DatagramWriter,
    inbound: PacketWriter,
}

impl Tunnel {
    fn set_peers(&mut self, peers: &[Peer]) {
        self.sessions.retain(|_, session| peers.contains(&session.peer));
        for peer in peers {
            if self.sessions.values().all(|session| session.peer != *peer) {
                self.next_index = (self.next_index + 1) % (u32::MAX >> SESSION_BITS);
                let key = self.key.clone();
                let index = self.next_index;
                let limiter = Some(self.limiter.clone());
                let noise = Tunn::new(key, peer.public_key.into(), None, None, index, limiter);
                self.sessions
                    .insert(index, Session { peer: *peer, endpoint: peer.endpoint, noise });
            }
        }
        self.indices = self.sessions.iter().map(|(i, session)| (session.peer.subnet, *i)).collect();
    }

    fn encrypt(&mut self, packet: &[u8], socket: &UdpSocket) -> Option<()> {
        let IpAddr::V4(destination) = Tunn::dst_address(packet)? else { return None };
        let session = self.sessions.get_mut(self.indices.get(&Subnet::of(destination))?)?;
        if let TunnResult::WriteToNetwork(datagram) =
            session.noise.encapsulate(packet, &mut self.output)
        {
            self.outbound.push(socket, datagram, session.endpoint?);
        }
        Some(())
    }

    /// Returns the session that a datagram claims to belong to.
    fn index_of(&mut self, datagram: &[u8], from: SocketAddr, socket: &UdpSocket) -> Option<u32> {
        let verified = self.limiter.verify_packet(Some(from.ip()), datagram, &mut self.output);
        if let Err(TunnResult::WriteToNetwork(cookie)) = &verified {
            let _ = socket.send_to(cookie, from);
        }
        match verified.ok()? {
            Packet::HandshakeInit(packet) => {
                let sender = parse_handshake_anon(&self.key, &self.public_key, &packet).ok()?;
                let mut all = self.sessions.iter();
                Some(*all.find(|(_, one)| one.peer.public_key == sender.peer_static_public)?.0)
            }
            Packet::HandshakeResponse(packet) => Some(packet.receiver_idx >> SESSION_BITS),
            Packet::PacketCookieReply(packet) => Some(packet.receiver_idx >> SESSION_BITS),
            Packet::PacketData(packet) => Some(packet.receiver_idx >> SESSION_BITS),
        }
    }

    fn decrypt(&mut self, datagram: &[u8], from: SocketAddr, socket: &UdpSocket) -> Option<()> {
        // boringtun panics if a datagram does not fit its output.
        if datagram.len() > PACKET_MAX {
            return None;
        }

        let index = self.index_of(datagram, from, socket)?;
        let session = self.sessions.get_mut(&index)?;
        let mut result = session.noise.decapsulate(Some(from.ip()), datagram, &mut self.output);
        if let TunnResult::WriteToTunnelV4(packet, source) = &result {
            session.endpoint = Some(from);
            // A node may send only from its own subnet.
            let is_own = Subnet::of(*source) == session.peer.subnet;
            return is_own.then(|| self.inbound.push(packet));
        }
        // A handshake gets an answer, and then releases the packets that have waited for it.
        while let TunnResult::WriteToNetwork(answer) = &result {
            let _ = socket.send_to(answer, from);
            result = session.noise.decapsulate(None, &[], &mut self.output);
        }
        Some(())
    }

    fn run_timers(&mut self, socket: &UdpSocket) {
        self.limiter.reset_count();
        for session in self.sessions.values_mut() {
            let result = session.noise.update_timers(&mut self.output);
            if let (TunnResult::WriteToNetwork(datagram), Some(to)) = (result, session.endpoint) {
                let _ = socket.send_to(datagram, to);
            }
        }
    }
}

/// Carries packets between the router's interface and the socket. Returns only if one of them fails.
pub(crate) async fn run(
    router: &Namespace,
    socket: UdpSocket,
    key: StaticSecret,
    mut peers: watch::Receiver<Vec<Peer>>,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BYTES);
    let _ = rustix::net::sockopt::set_socket_send_buffer_size_force(&socket, SOCKET_BYTES);
    let socket = watch_reads(socket)?;
    let device = watch_reads(open_device(router)?)?;
    let public_key = PublicKey::from(&key);
    let limiter = Arc::new(RateLimiter::new(&public_key, HANDSHAKES_MAX));
    let mut tunnel = Tunnel {
        key,
        public_key,
        limiter,
        sessions: BTreeMap::new(),
        indices: BTreeMap::new(),
        next_index: 0,
        output: [0; 2 * PACKET_MAX],
        outbound: DatagramWriter::default(),
        inbound: PacketWriter::new(),
    };

    let mut packets = PacketReader::new();
    let mut datagrams = DatagramReader::new(socket.get_ref());
    let mut timer = tokio::time::interval(TIMER_INTERVAL);
    peers.mark_changed();
    loop {
        tokio::select! {
            ready = device.readable() => {
                let mut ready = ready?;
                for _ in 0..TURN_RUNS {
                    let Ok(run) = ready.try_io(|_| packets.read(device.get_ref())) else { break };
                    for packet in run? {
                        tunnel.encrypt(packet, socket.get_ref());
                    }
                    tunnel.outbound.flush(socket.get_ref());
                }
            }
            ready = socket.readable() => {
                let mut ready = ready?;
                for _ in 0..TURN_RUNS {
                    let read = ready.try_io(|_| datagrams.read(socket.get_ref()));
                    let Ok(Ok((from, run))) = read else { break };
                    for datagram in run {
                        tunnel.decrypt(datagram, from, socket.get_ref());
                    }
                    tunnel.inbound.flush(device.get_ref());
                }
            }
            Ok(()) = peers.changed() => tunnel.set_peers(&peers.borrow_and_update()),
            _ = timer.tick() => tunnel.run_timers(socket.get_ref()),
        }
    }
}
