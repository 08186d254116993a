//! Asks the kernel how many bytes a TCP peer has acknowledged.

use std::mem::size_of_val;
use std::os::fd::AsRawFd;
use tokio::net::TcpStream;

/// Offset of `tcpi_bytes_acked` in `struct tcp_info`. The SYN counts as one byte.
const BYTES_ACKED_OFFSET: usize = 120;

/// Returns the number of acknowledged bytes, even on a closed connection, or `None` if the kernel
/// does not report it.
#[allow(unsafe_code)]
pub(crate) fn bytes_acked(stream: &TcpStream) -> Option<u64> {
    let mut info = [0_u8; BYTES_ACKED_OFFSET + 8];
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `info`, and stores the number written in
    // `length`.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    let is_complete = result == 0 && length as usize == info.len();
    let count = info.last_chunk().map(|count| u64::from_ne_bytes(*count));
    count.filter(|_| is_complete).map(|count| count.saturating_sub(1))
}
