//! Replies to a datagram from the address that it was sent to. On a machine with several addresses,
//! the kernel may choose another one, and the client would discard the reply.

use libc::{IP_PKTINFO, IPPROTO_IP, cmsghdr, in_pktinfo};
use socket2::{MaybeUninitSlice, MsgHdr, MsgHdrMut, SockAddr, SockRef};
use std::io::{self, ErrorKind, IoSlice};
use std::mem::{MaybeUninit, offset_of};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// A client, and the machine's address that it uses, if that is IPv4.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub client: SocketAddr,
    local: Option<Ipv4Addr>,
}

/// The length of an `IP_PKTINFO` control message, and the position of the local address in it.
const CONTROL_BYTES: usize = size_of::<cmsghdr>() + size_of::<in_pktinfo>();
const LOCAL_AT: usize = size_of::<cmsghdr>() + offset_of!(in_pktinfo, ipi_spec_dst);

#[allow(unsafe_code)]
pub(super) fn report_destinations(socket: &UdpSocket) -> io::Result<()> {
    let on = 1 as libc::c_int;
    let size = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the option's value is one `c_int`.
    let status = unsafe {
        libc::setsockopt(socket.as_raw_fd(), IPPROTO_IP, IP_PKTINFO, (&raw const on).cast(), size)
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Receives a datagram, and returns its length.
#[allow(unsafe_code)]
pub(super) async fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Route)> {
    let receive = || {
        // Room for an address of either family.
        let mut client = SockAddr::from(SocketAddr::from(([0; 16], 0)));
        let mut control = [MaybeUninit::new(0_u8); CONTROL_BYTES];
        // SAFETY: the layouts are equal, and the kernel writes only initialized bytes.
        let buffer = unsafe { &mut *(&raw mut *buffer as *mut [MaybeUninit<u8>]) };
        let mut buffers = [MaybeUninitSlice::new(buffer)];
        let message = MsgHdrMut::new().with_addr(&mut client).with_buffers(&mut buffers);
        let length = SockRef::from(socket).recvmsg(&mut message.with_control(&mut control), 0)?;
        // SAFETY: the array was initialized with zeros.
        let octets = [0, 1, 2, 3].map(|index| unsafe { control[LOCAL_AT + index].assume_init() });
        let local = Some(Ipv4Addr::from(octets)).filter(|local| !local.is_unspecified());
        Ok((length, Route { client: client.as_socket().ok_or(ErrorKind::InvalidData)?, local }))
    };
    socket.async_io(Interest::READABLE, receive).await
}

pub(super) async fn reply(socket: &UdpSocket, data: &[u8], route: Route) -> io::Result<usize> {
    let Some(local) = route.local else { return socket.send_to(data, route.client).await };
    let header =
        [&CONTROL_BYTES.to_ne_bytes()[..], &IPPROTO_IP.to_ne_bytes(), &IP_PKTINFO.to_ne_bytes()];
    let mut control = header.concat();
    control.resize(CONTROL_BYTES, 0);
    control[LOCAL_AT..][..4].copy_from_slice(&local.octets());
    let client = SockAddr::from(route.client);
    let buffers = [IoSlice::new(data)];
    let send = || {
        let message =
            MsgHdr::new().with_addr(&client).with_buffers(&buffers).with_control(&control);
        SockRef::from(socket).sendmsg(&message, 0)
    };
    socket.async_io(Interest::WRITABLE, send).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reply_comes_from_the_address_that_was_called() {
        let server = UdpSocket::bind("0.0.0.0:0").await.unwrap();
        SockRef::from(&server).bind_device(Some(b"lo")).unwrap();
        report_destinations(&server).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let called = SocketAddr::from(([127, 0, 0, 7], server.local_addr().unwrap().port()));
        client.send_to(b"ping", called).await.unwrap();
        let mut buffer = [0; 8];
        let (length, route) = receive(&server, &mut buffer).await.unwrap();
        reply(&server, &buffer[..length], route).await.unwrap();
        assert_eq!(client.recv_from(&mut [0; 8]).await.unwrap(), (4, called));
        assert_eq!(&buffer[..length], b"ping");
    }
}
