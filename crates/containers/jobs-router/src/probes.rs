//! The packets that a router sends itself: pings to other routers, and segments that provoke a reset.

use crate::Namespace;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, ipproto, recv, sendto,
    socket_with,
};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use synod_jobs_network::{RESET_MARK, Subnet};

/// An ICMP echo request with its checksum, which zeros at its end do not change.
const ECHO_REQUEST: [u8; 8] = [8, 0, 0xf7, 0xff, 0, 0, 0, 0];
const ECHO_REPLY: u8 = 0;
const IP_HEADER_BYTES: usize = 20;
const TCP: u8 = 6;
/// The most packets that are read at once.
const REPLIES_MAX: usize = 8_192;
const REPLIES_BYTES: usize = 4 << 20;
/// `ICMP_FILTER` of `linux/icmp.h`, at the level `SOL_RAW`.
const ICMP_FILTER: (libc::c_int, libc::c_int) = (255, 1);

/// The routers that have answered probes.
#[derive(Default)]
pub struct Echoes {
    /// Those that have answered any.
    pub any: Vec<Subnet>,
    /// Those that have answered a probe of the full size.
    pub full: Vec<Subnet>,
}

pub(crate) struct Probes {
    icmp: OwnedFd,
    raw: OwnedFd,
}

#[allow(unsafe_code)]
fn set_option(
    socket: &OwnedFd,
    (level, name): (libc::c_int, libc::c_int),
    value: u32,
) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    // SAFETY: the descriptor is open, and the option's value is four bytes long.
    let status =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), 4) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn checksum(bytes: &[u8]) -> [u8; 2] {
    let words = bytes.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
    let fold = |sum: u32| (sum & 0xffff) + (sum >> 16);
    (!(fold(fold(words.sum())) as u16)).to_be_bytes()
}

/// Returns an IP packet with an acknowledgement whose sequence number is out of any window.
fn stray_segment(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let mut tcp = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    tcp.extend([0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x10, 0, 0, 0, 0, 0, 0]);
    let sum = checksum(&[&addresses[..], &[0, TCP, 0, tcp.len() as u8], &tcp].concat());
    tcp[16..18].copy_from_slice(&sum);
    // The kernel fills in the length, the ID and the checksum of the IP header.
    [&[0x45, 0, 0, 0, 0, 0, 0, 0, 64, TCP, 0, 0], &addresses[..], &tcp].concat()
}

impl Probes {
    pub fn open(router: &Namespace, subnet: Subnet) -> io::Result<Probes> {
        router.enter(|| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let open =
                |protocol| socket_with(AddressFamily::INET, SocketType::RAW, flags, protocol);
            let icmp = open(Some(ipproto::ICMP))?;
            let raw = open(Some(ipproto::RAW))?;
            bind(&icmp, &SocketAddrV4::new(subnet.gateway(), 0))?;
            // A container's pings must not displace the replies.
            set_option(&icmp, ICMP_FILTER, !(1 << ECHO_REPLY))?;
            let _ = rustix::net::sockopt::set_socket_recv_buffer_size_force(&icmp, REPLIES_BYTES);
            set_option(&raw, (libc::SOL_SOCKET, libc::SO_MARK), RESET_MARK)?;
            Ok(Probes { icmp, raw })
        })
    }

    /// Pings another node's router with a small packet, and with one of `mtu` bytes. Its kernel answers,
    /// also while its agent is down.
    pub fn ping(&self, subnet: Subnet, mtu: u32) {
        let mut full = ECHO_REQUEST.to_vec();
        full.resize((mtu as usize).saturating_sub(IP_HEADER_BYTES), 0);

        // A probe that cannot be sent counts as unanswered.
        let to = SocketAddrV4::new(subnet.gateway(), 0);
        for probe in [&ECHO_REQUEST[..], &full] {
            let _ = sendto(&self.icmp, probe, SendFlags::empty(), &to);
        }
    }

    /// Returns the routers that have answered since the last call.
    pub fn answers(&self) -> Echoes {
        let mut echoes = Echoes::default();
        let mut header = [0; IP_HEADER_BYTES];

        for _ in 0..REPLIES_MAX {
            let Ok(_) = recv(&self.icmp, &mut header, RecvFlags::empty()) else { break };
            let source = Ipv4Addr::new(header[12], header[13], header[14], header[15]);
            let subnet = Subnet::of(source);
            if subnet.gateway() != source {
                continue;
            }

            echoes.any.push(subnet);
            let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
            if length > IP_HEADER_BYTES + ECHO_REQUEST.len() {
                echoes.full.push(subnet);
            }
        }
        echoes
    }

    /// Makes the end of a connection at `to` send an acknowledgement. Only that tells the router the
    /// sequence number at which the end accepts a reset.
    pub fn provoke(&self, from: SocketAddrV4, to: SocketAddrV4) {
        // Without the segment, the connection is reset at its next packet.
        let _ = sendto(&self.raw, &stray_segment(from, to), SendFlags::empty(), &to);
    }
}
