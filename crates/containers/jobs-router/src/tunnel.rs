//! WireGuard in user space, for kernels that lack it.

use crate::{Namespace, Peer};
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;
use synod_jobs_network::{MESH_LINK, Subnet};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

const PACKET_MAX: usize = 2_048;
/// The packets that one direction carries before the other has its turn.
const BATCH_PACKETS: usize = 64;
const SOCKET_BYTES: usize = 4 << 20;
const TIMER_INTERVAL: Duration = Duration::from_secs(1);
/// The handshakes in a second from which on a sender must prove its address with a cookie.
const HANDSHAKES_MAX: u64 = 200;
/// The low bits of a session's index, which boringtun assigns.
const SESSION_BITS: u32 = 8;

/// Opens the router's TUN interface, which is created if it is missing. It outlasts the file, and so do
/// its routes.
#[allow(unsafe_code)]
pub(crate) fn open_device(router: &Namespace) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let device = router.enter(|| options.open("/dev/net/tun")).map_err(|e| {
        io::Error::other(format!("the kernel has no WireGuard, and /dev/net/tun fails: {e}"))
    })?;
    // A `struct ifreq`: the name, and the flags at the start of its union.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    request[..MESH_LINK.len()].copy_from_slice(MESH_LINK.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the descriptor is open, and `request` has the size that the first call accesses.
    let has_failed = unsafe {
        libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) < 0
            || libc::ioctl(device.as_raw_fd(), libc::TUNSETPERSIST, 1 as libc::c_ulong) < 0
    };
    if has_failed { Err(io::Error::last_os_error()) } else { Ok(device) }
}

#[allow(unsafe_code)]
fn watch_reads<T: AsRawFd + Into<OwnedFd>>(owner: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: `owner` keeps its descriptor open for as long as it exists.
    Ok(unsafe { AsyncFd::register_with_interest(owner, Interest::READABLE) }?)
}

struct Session {
    peer: Peer,
    /// The source of its last authenticated packet, or else its configured endpoint.
    endpoint: Option<SocketAddr>,
    noise: Tunn,
}

impl Session {
    /// Like the network, this drops what cannot be delivered.
    fn send(&self, socket: &UdpSocket, result: &TunnResult<'_>) {
        if let (TunnResult::WriteToNetwork(datagram), Some(endpoint)) = (result, self.endpoint) {
            let _ = socket.send_to(datagram, endpoint);
        }
    }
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
        let result = session.noise.encapsulate(packet, &mut self.output);
        session.send(socket, &result);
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

    fn decrypt(
        &mut self,
        datagram: &[u8],
        from: SocketAddr,
        ends: (&UdpSocket, &File),
    ) -> Option<()> {
        let (socket, mut device) = ends;
        let index = self.index_of(datagram, from, socket)?;
        let session = self.sessions.get_mut(&index)?;
        let mut result = session.noise.decapsulate(Some(from.ip()), datagram, &mut self.output);
        if let TunnResult::WriteToTunnelV4(packet, source) = &result {
            session.endpoint = Some(from);
            // A node may send only from its own subnet.
            let is_own = Subnet::of(*source) == session.peer.subnet;
            return is_own.then(|| drop(device.write(packet)));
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
            session.send(socket, &result);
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
    let sessions = BTreeMap::new();
    let indices = BTreeMap::new();
    let output = [0; 2 * PACKET_MAX];
    let mut tunnel = Tunnel { key, public_key, limiter, sessions, indices, next_index: 0, output };
    let mut input = [0; PACKET_MAX];
    let mut timer = tokio::time::interval(TIMER_INTERVAL);
    peers.mark_changed();
    loop {
        tokio::select! {
            ready = device.readable() => {
                let mut ready = ready?;
                for _ in 0..BATCH_PACKETS {
                    let Ok(read) = ready.try_io(|file| file.get_ref().read(&mut input)) else { break };
                    tunnel.encrypt(&input[..read?], socket.get_ref());
                }
            }
            ready = socket.readable() => {
                let mut ready = ready?;
                for _ in 0..BATCH_PACKETS {
                    let received = ready.try_io(|socket| socket.get_ref().recv_from(&mut input));
                    let Ok(Ok((count, from))) = received else { break };
                    tunnel.decrypt(&input[..count], from, (socket.get_ref(), device.get_ref()));
                }
            }
            Ok(()) = peers.changed() => tunnel.set_peers(&peers.borrow_and_update()),
            _ = timer.tick() => tunnel.run_timers(socket.get_ref()),
        }
    }
}
