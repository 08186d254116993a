//! Reads a TCP connection's segment and retransmission counts from the kernel (`sock_diag(7)`).

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};
use std::net::{IpAddr, SocketAddr};

/// Cumulative statistics of one TCP connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TcpStats {
    /// Segments sent.
    pub sent: u32,
    /// Segments retransmitted.
    pub retransmitted: u32,
    /// The kernel's round-trip time in microseconds, independent of process scheduling.
    pub rtt_us: u32,
}

/// `SOCK_DIAG_BY_FAMILY` and `NLM_F_REQUEST`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const TCP: u8 = 6;
/// `INET_DIAG_INFO`: the attribute with the kernel's `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// Sizes of `struct nlmsghdr` and `struct inet_diag_msg`, which precede the attributes.
const HEADER_BYTES: usize = 16;
const MESSAGE_BYTES: usize = 72;
/// Offsets of `tcpi_rtt`, `tcpi_total_retrans` and `tcpi_segs_out` in `struct tcp_info`.
const RTT_OFFSET: usize = 68;
const RETRANS_OFFSET: usize = 100;
const SEGS_OUT_OFFSET: usize = 136;

/// Returns the statistics of the connection between two addresses, or `None` if it does not exist
/// or the kernel does not report them.
pub fn tcp_stats(local: SocketAddr, peer: SocketAddr) -> Option<TcpStats> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let family = AddressFamily::NETLINK;
    let socket = socket_with(family, SocketType::DGRAM, flags, Some(netlink::SOCK_DIAG)).ok()?;
    send(&socket, &request(local, peer), SendFlags::empty()).ok()?;
    let mut response = [0; 2_048];
    // The response is ready as soon as `send` returns.
    let (length, _) = recv(&socket, &mut response[..], RecvFlags::empty()).ok()?;
    parse_response(response.get(..length)?)
}

fn request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    // Each address takes 16 bytes, regardless of its family.
    let bytes = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => {
            let mut padded = [0; 16];
            padded[..4].copy_from_slice(&ip.octets());
            padded
        }
        IpAddr::V6(ip) => ip.octets(),
    };
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let all_states = u32::MAX.to_ne_bytes();
    let mut body = vec![family.as_raw() as u8, TCP, 1 << (INET_DIAG_INFO - 1), 0];
    body.extend(all_states);
    body.extend(local.port().to_be_bytes());
    body.extend(peer.port().to_be_bytes());
    body.extend(bytes(local.ip()));
    body.extend(bytes(peer.ip()));
    // Match any interface and any cookie.
    body.extend(0_u32.to_ne_bytes());
    body.extend([0xff; 8]);
    let mut message = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes().to_vec();
    message.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    message.extend(NLM_F_REQUEST.to_ne_bytes());
    message.extend([0; 8]);
    message.extend(body);
    message
}

fn parse_response(response: &[u8]) -> Option<TcpStats> {
    let read_u16 =
        |pos: usize| Some(u16::from_ne_bytes(response.get(pos..pos + 2)?.try_into().ok()?));
    // Anything else is an error.
    if read_u16(4)? != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    let mut offset = HEADER_BYTES + MESSAGE_BYTES;
    loop {
        let length = usize::from(read_u16(offset)?);
        let kind = read_u16(offset + 2)?;
        if kind == INET_DIAG_INFO {
            let info = response.get(offset + 4..offset + length)?;
            let read_u32 = |offset: usize| {
                Some(u32::from_ne_bytes(info.get(offset..offset + 4)?.try_into().ok()?))
            };
            return Some(TcpStats {
                sent: read_u32(SEGS_OUT_OFFSET)?,
                retransmitted: read_u32(RETRANS_OFFSET)?,
                rtt_us: read_u32(RTT_OFFSET)?,
            });
        }
        // Attributes are 4-byte aligned and at least as long as their header.
        offset += length.max(4).next_multiple_of(4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn kernel_reports_tcp_connection_statistics() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            // IPv6 may be unavailable.
            let Ok(listener) = TcpListener::bind(address) else { continue };
            let there = listener.local_addr().unwrap();
            let mut client = TcpStream::connect(there).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            let local = client.local_addr().unwrap();
            let count = || tcp_stats(local, there).expect("the kernel knows the connection");
            let before = count();
            for _ in 0..5 {
                client.write_all(b"x").unwrap();
                server.read_exact(&mut [0]).unwrap();
            }
            let after = count();
            assert!(after.sent >= before.sent + 5, "{before:?} {after:?}");
            assert_eq!(after.retransmitted, before.retransmitted, "nothing is lost on loopback");
            assert!((1..1_000_000).contains(&after.rtt_us), "{after:?}");
        }
        let nobody = "127.0.0.1:1".parse().unwrap();
        assert_eq!(tcp_stats(nobody, nobody), None);
    }
}
