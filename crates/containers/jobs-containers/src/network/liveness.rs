//! Notices that the machine at the other end of a connection is gone.
//!
//! Keepalives cover an idle connection. One with unacknowledged data is retransmitted for 15 minutes
//! instead. `TCP_USER_TIMEOUT` would end that, but also a connection whose healthy peer only reads
//! slowly, such as a dump piped into a pager. So the kernel's own statistics are polled.

use rustix::net::sockopt;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;
use tokio::net::TcpStream;

/// The silence after which a peer counts as lost.
const SILENCE_MAX_MS: u32 = 10_000;
/// The keepalives of an idle connection, which also add up to that time.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Offsets in `struct tcp_info` of `tcpi_retransmits`, `tcpi_probes` and `tcpi_last_ack_recv`.
const RETRANSMITS: usize = 2;
const PROBES: usize = 3;
const LAST_ACK_MS: usize = 56;
/// A peer that reads slowly is probed rarely, so its last answer may be old when one probe is out.
const UNANSWERED_MIN: u8 = 2;

/// The other end of a connection between two machines of the cluster. It is meaningful only while
/// that connection is open.
pub(super) struct Peer(RawFd);

impl Peer {
    pub fn watch(stream: &TcpStream) -> io::Result<Peer> {
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
        Ok(Peer(stream.as_raw_fd()))
    }

    #[allow(unsafe_code)]
    fn is_lost(&self) -> bool {
        let mut info = [0_u8; LAST_ACK_MS + 4];
        let mut length = info.len() as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `info`. On an error, it stays zeroed.
        unsafe {
            let buffer = info.as_mut_ptr().cast();
            libc::getsockopt(self.0, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length);
        }
        let silence_ms = info.last_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes));
        info[RETRANSMITS].max(info[PROBES]) >= UNANSWERED_MIN && silence_ms >= SILENCE_MAX_MS
    }
}

/// Waits until the peer is lost, or `is_replaced` says that the connection leads to the wrong one.
pub(super) async fn until_stale(peer: Option<Peer>, is_replaced: impl Fn() -> bool) -> io::Error {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if peer.as_ref().is_some_and(Peer::is_lost) || is_replaced() {
            return ErrorKind::ConnectionAborted.into();
        }
    }
}
