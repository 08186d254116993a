//! A socket that gets a copy of the packets on a container's interface.

use rustix::net::netdevice::name_to_index;
use socket2::{Domain, SockFilter, Socket, Type};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::SystemTime;
use synod_jobs_router::{CONTAINER_LINK, Namespace};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Returns the time on the clock of the packets' timestamps, in microseconds.
pub(super) fn packet_time_us() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64)
}

fn check(status: libc::c_int) -> io::Result<()> {
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The kernel drops the copies for which the buffer has no room, and never delays the packets.
pub(super) struct Tap(Socket);

#[allow(unsafe_code)]
impl Tap {
    pub fn open(container: &Namespace, filter: &[SockFilter], bytes: usize) -> io::Result<Tap> {
        let socket = container.enter(|| Socket::new(Domain::PACKET, Type::DGRAM, None))?;
        socket.set_nonblocking(true)?;
        socket.attach_filter(filter)?;
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, bytes)
            .or_else(|_| socket.set_recv_buffer_size(bytes))?;
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: name_to_index(&socket, CONTAINER_LINK)?.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let fd = socket.as_raw_fd();
        let on = 1 as libc::c_int;
        let size = size_of_val(&address) as u32;
        // SAFETY: the descriptor is open, and each pointer comes with the size of its value.
        unsafe {
            let on = (&raw const on).cast();
            check(libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_TIMESTAMP, on, 4))?;
            check(libc::bind(fd, (&raw const address).cast(), size))?;
        }
        Ok(Tap(socket))
    }

    pub fn set_filter(&self, filter: &[SockFilter]) -> io::Result<()> {
        self.0.attach_filter(filter)
    }

    /// Waits for a packet or an error. The socket is registered only meanwhile, because the runtime would
    /// otherwise wake for each packet.
    pub async fn wait(&self) -> io::Result<()> {
        let interest = Interest::READABLE | Interest::ERROR;
        // SAFETY: the socket is borrowed for as long as it is registered.
        let socket = unsafe { AsyncFd::register_with_interest(self.0.as_fd(), interest) }?;
        socket.ready(interest).await.map(drop)
    }

    /// Replaces the contents of `packet` by as much of the next one as fits. Returns its time.
    pub fn receive(&self, packet: &mut Vec<u8>) -> io::Result<u64> {
        let mut part =
            libc::iovec { iov_base: packet.as_mut_ptr().cast(), iov_len: packet.capacity() };
        let mut control = [0_u64; 8];
        // SAFETY: a zeroed `msghdr` is valid. The kernel writes within the two buffers, and reports how
        // much. The only control message that the socket has asked for holds a `timeval`.
        unsafe {
            let mut message: libc::msghdr = std::mem::zeroed();
            (message.msg_iov, message.msg_iovlen) = (&raw mut part, 1);
            message.msg_control = control.as_mut_ptr().cast();
            message.msg_controllen = size_of_val(&control) as _;
            let count = libc::recvmsg(self.0.as_raw_fd(), &raw mut message, 0);
            packet.set_len(usize::try_from(count).map_err(|_| io::Error::last_os_error())?);
            let Some(header) = libc::CMSG_FIRSTHDR(&raw const message).as_ref() else {
                return Ok(packet_time_us());
            };
            let time = libc::CMSG_DATA(header).cast::<libc::timeval>().read_unaligned();
            Ok(time.tv_sec as u64 * 1_000_000 + time.tv_usec as u64)
        }
    }

    /// Returns how many packets the filter has selected since the last call, including the dropped ones.
    pub fn take_count(&self) -> io::Result<u64> {
        let mut counts = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let fd = self.0.as_raw_fd();
        let mut size = size_of_val(&counts) as libc::socklen_t;
        // SAFETY: the kernel writes at most `size` bytes to `counts`.
        check(unsafe {
            let counts = (&raw mut counts).cast();
            libc::getsockopt(fd, libc::SOL_PACKET, libc::PACKET_STATISTICS, counts, &raw mut size)
        })?;
        Ok(counts.tp_packets.into())
    }

    /// Returns whether the interface still exists.
    pub fn has_interface(&self) -> bool {
        name_to_index(&self.0, CONTAINER_LINK) != Err(rustix::io::Errno::NODEV)
    }
}
