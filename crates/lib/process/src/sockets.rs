//! Lists TCP sockets with `sock_diag(7)`, and finds the processes that hold them.

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// Maximum sockets of one address family that are listed.
const SOCKETS_MAX: usize = 65_536;
/// A request that has had no response for this long counts as waiting, ms.
const WAIT_MS_MIN: u32 = 10;
/// The latest that a delayed ACK follows its data, ms.
const DELAYED_ACK_MS_MAX: u32 = 250;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
/// The attribute with the kernel's `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The sizes of `struct nlmsghdr`, `struct inet_diag_req_v2` and `struct inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const MESSAGE_BYTES: usize = 72;
/// The largest datagram of a dump.
const BUFFER_BYTES: usize = 32 << 10;
const ESTABLISHED: u8 = 1;
const SYN_SENT: u8 = 2;
const CLOSE_WAIT: u8 = 8;
const LISTEN: u8 = 10;

/// What a socket is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// It accepts connections.
    Listening,
    /// Its peer has yet to accept the connection, or to respond to the data that it last sent.
    Waiting,
    /// It is connected, and expects nothing.
    Idle,
}

/// A TCP socket. IPv4 addresses are never mapped to IPv6.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpSocket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// The number that [`inodes_of`] returns for the process that holds it.
    pub inode: u32,
    /// The user who created it. Meaningless without an inode: the kernel then reports 0.
    pub uid: u32,
    pub activity: Activity,
    /// The connections that a listener has yet to accept.
    pub backlog: u32,
    /// The time since data has last passed in either direction, ms.
    pub quiet_ms: u32,
    /// Whether that data came from its peer.
    pub is_asked: bool,
}

/// The fields of `struct tcp_info` that tell whose turn it is. Times are ages, ms.
#[derive(Clone, Copy, Debug)]
struct Exchange {
    data_sent: u32,
    data_received: u32,
    ack_received: u32,
    /// Includes one for the SYN.
    bytes_acked: u64,
    bytes_received: u64,
}

impl Exchange {
    fn parse(info: &[u8]) -> Option<Exchange> {
        Some(Exchange {
            data_sent: u32::from_ne_bytes(field(info, 44)?),
            data_received: u32::from_ne_bytes(field(info, 52)?),
            ack_received: u32::from_ne_bytes(field(info, 56)?),
            bytes_acked: u64::from_ne_bytes(field(info, 120)?),
            bytes_received: u64::from_ne_bytes(field(info, 128)?),
        })
    }

    fn is_asked(&self) -> bool {
        // Before any data is sent, its age is that of the connection.
        let has_sent = self.bytes_acked > 1;
        self.bytes_received > 0 && (self.data_received < self.data_sent || !has_sent)
    }

    fn is_waiting(&self) -> bool {
        // The kernel's clock ticks every few milliseconds, so a response and the next request often
        // have the same time. If the request came last, its ACK has arrived later and without data.
        let ack_delay = self.data_sent.saturating_sub(self.ack_received);
        let was_last = self.data_sent < self.data_received
            || self.data_sent == self.data_received
                && (self.bytes_received == 0
                    || (WAIT_MS_MIN..=DELAYED_ACK_MS_MAX).contains(&ack_delay));
        self.bytes_acked > 1 && was_last && self.data_sent >= WAIT_MS_MIN
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Returns the `struct tcp_info` among a message's attributes.
fn find_info(mut attributes: &[u8]) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
            return attributes.get(4..length);
        }
        attributes = attributes.get(length.max(4).next_multiple_of(4)..)?;
    }
}

/// Parses a `struct inet_diag_msg` and its attributes.
fn parse_socket(message: &[u8]) -> Option<TcpSocket> {
    let [family, state] = field(message, 0)?;
    let address = |port: usize, ip: usize| {
        let ip = match i32::from(family) {
            libc::AF_INET => IpAddr::from(field::<4>(message, ip)?),
            _ => IpAddr::from(field::<16>(message, ip)?).to_canonical(),
        };
        Some(SocketAddr::new(ip, u16::from_be_bytes(field(message, port)?)))
    };
    let exchange = find_info(message.get(MESSAGE_BYTES..)?).and_then(Exchange::parse);
    let activity = match state {
        LISTEN => Activity::Listening,
        SYN_SENT => Activity::Waiting,
        ESTABLISHED if exchange.is_some_and(|exchange| exchange.is_waiting()) => Activity::Waiting,
        _ => Activity::Idle,
    };
    let inode = u32::from_ne_bytes(field(message, 68)?);
    let uid = u32::from_ne_bytes(field(message, 64)?);
    let backlog = if state == LISTEN { u32::from_ne_bytes(field(message, 56)?) } else { 0 };
    let quiet_ms = exchange.map_or(u32::MAX, |one| one.data_sent.min(one.data_received));
    let is_asked = exchange.is_some_and(|exchange| exchange.is_asked());

    let local = address(4, 8)?;
    let remote = address(6, 24)?;
    Some(TcpSocket { local, remote, inode, uid, activity, backlog, quiet_ms, is_asked })
}

fn open() -> io::Result<OwnedFd> {
    let domain = AddressFamily::NETLINK;
    let protocol = Some(netlink::SOCK_DIAG);
    Ok(rustix::net::socket_with(domain, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?)
}

/// Asks for the socket between two addresses, or else for all sockets of a family.
fn send_request(socket: &OwnedFd, family: i32, ends: Option<[SocketAddr; 2]>) -> io::Result<()> {
    let states = [ESTABLISHED, SYN_SENT, CLOSE_WAIT, LISTEN].iter().map(|state| 1_u32 << state);
    let (flags, states) = if ends.is_some() { (0, u32::MAX) } else { (NLM_F_DUMP, states.sum()) };
    let ends = ends.unwrap_or([(Ipv4Addr::UNSPECIFIED, 0).into(); 2]);
    let mut request = Vec::<u8>::new();
    request.extend(((HEADER_BYTES + REQUEST_BYTES) as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    // The sequence number and the sender.
    request.extend([0_u8; 8]);
    request.extend([family as u8, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0]);
    request.extend(states.to_ne_bytes());
    request.extend(ends.iter().flat_map(|end| end.port().to_be_bytes()));
    for end in ends {
        match end.ip() {
            IpAddr::V4(address) => request.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    // Any interface, and no cookie.
    request.extend([0_u8; 4]);
    request.extend([0xff_u8; 8]);
    rustix::net::send(socket, &request, SendFlags::empty())?;
    Ok(())
}

/// Reads the response to a request. The kernel produces each datagram as the previous one is read.
fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> Vec<TcpSocket> {
    let mut sockets = Vec::new();
    while sockets.len() < SOCKETS_MAX
        && let Ok((length, _)) = rustix::net::recv(socket, &mut *buffer, RecvFlags::DONTWAIT)
    {
        let mut rest = &buffer[..length];
        while let Some(length) = field(rest, 0).map(|length| u32::from_ne_bytes(length) as usize) {
            // Any other type is the end of a dump, or an error.
            let is_socket = field(rest, 4) == Some(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
            let Some(message) = rest.get(HEADER_BYTES..length).filter(|_| is_socket) else {
                return sockets;
            };
            sockets.extend(parse_socket(message));
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
    sockets
}

/// Returns the socket at the end `local` of a connection.
pub(crate) fn find(local: SocketAddr, remote: SocketAddr) -> Option<TcpSocket> {
    SocketTable::open().ok()?.find(local, remote)
}

/// The TCP sockets of one network namespace, which it keeps alive.
#[derive(Debug)]
pub struct SocketTable(OwnedFd);

impl SocketTable {
    /// Opens the table of this process's network namespace.
    pub fn open() -> io::Result<SocketTable> {
        open().map(SocketTable)
    }

    pub fn open_in(namespace: &Path) -> io::Result<SocketTable> {
        let namespace = File::open(namespace)?;
        // The thread ends in that namespace, so that nothing else can run there by mistake.
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
                SocketTable::open()
            });
            thread?.join().map_err(|_| io::Error::other("entering a namespace has panicked"))?
        })
    }

    /// Lists the listening and the connected sockets. For that, the kernel walks through those of the
    /// whole machine.
    pub fn list(&self) -> io::Result<Vec<TcpSocket>> {
        let mut sockets = Vec::new();
        let mut buffer = vec![0; BUFFER_BYTES];
        for family in [libc::AF_INET, libc::AF_INET6] {
            send_request(&self.0, family, None)?;
            sockets.extend(receive(&self.0, &mut buffer));

            // The rest of a long dump must not pass for the next response.
            while rustix::net::recv(&self.0, &mut *buffer, RecvFlags::DONTWAIT).is_ok() {}
        }
        Ok(sockets)
    }

    /// Returns the socket at the end `local` of a connection, in constant time.
    pub fn find(&self, local: SocketAddr, remote: SocketAddr) -> Option<TcpSocket> {
        let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        send_request(&self.0, family, Some([local, remote])).ok()?;
        receive(&self.0, &mut [0; 2_048]).pop()
    }
}

/// Lists the listening and the connected sockets of this process's network namespace.
pub fn list() -> io::Result<Vec<TcpSocket>> {
    SocketTable::open()?.list()
}

/// Like [`list`], in another network namespace.
pub fn list_in(namespace: &Path) -> io::Result<Vec<TcpSocket>> {
    SocketTable::open_in(namespace)?.list()
}

/// Returns the inodes of the sockets among a process's first `files_max` descriptors.
pub fn inodes_of(pid: i32, files_max: usize) -> impl Iterator<Item = u32> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.take(files_max).filter_map(|file| {
        let link = fs::read_link(file.path()).ok()?;
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    #[test]
    fn client_waits_from_its_request_until_the_response() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).unwrap();
        let (mut server, from) = listener.accept().unwrap();
        let at = |local| list().unwrap().into_iter().filter(move |one| one.local == local);
        assert!(at(address).any(|socket| socket.activity == Activity::Listening));
        let inode = at(from).next().unwrap().inode;
        assert!(inodes_of(std::process::id() as i32, usize::MAX).any(|own| own == inode));
        let settles_as = |activity| {
            (0..100).any(|_| {
                std::thread::sleep(Duration::from_millis(60));
                at(from).all(|socket| socket.activity == activity)
            })
        };
        let mut pass = |is_request: bool| {
            let a = &mut client;
            let b = &mut server;
            let (sender, receiver) = if is_request { (a, b) } else { (b, a) };
            sender.write_all(b"x").and_then(|()| receiver.read_exact(&mut [0])).unwrap();
        };
        assert!(settles_as(Activity::Idle));
        pass(true);
        assert!(settles_as(Activity::Waiting));
        // As a database's client does, it sends its next request right after a response.
        [false, true, false, true, false, true].into_iter().for_each(&mut pass);
        assert!(settles_as(Activity::Waiting));
        [false, true, false].into_iter().for_each(&mut pass);
        assert!(settles_as(Activity::Idle));
    }
}
