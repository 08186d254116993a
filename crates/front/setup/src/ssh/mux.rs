//! Asks a running `ssh` for a forwarded connection, as `ssh -W` does (OpenSSH's `PROTOCOL.mux`).
//! Unlike that command, this needs no process, and tells whether the other end has accepted.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const HELLO: u32 = 1;
const VERSION: u32 = 4;
const NEW_STDIO_FORWARD: u32 = 0x1000_0008;
const SESSION_OPENED: u32 = 0x8000_0006;
const PACKET_BYTES_MAX: u32 = 64 << 10;
/// How long the machine may take to open a connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);

/// A connection to the control socket of an `ssh`, which does not exit while it has one.
pub struct Control(UnixStream);

fn numbers(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

/// The request has an ID and an empty, reserved string before its target.
fn forward_request(target: SocketAddr) -> Vec<u8> {
    let host = target.ip().to_string().into_bytes();
    let head = numbers(&[NEW_STDIO_FORWARD, 0, 0, host.len() as u32]);
    [head, host, numbers(&[target.port().into()])].concat()
}

/// Returns both ends of a TCP connection. Nothing listens afterwards.
fn tcp_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    loop {
        // Another user may have connected first.
        let (far, peer) = listener.accept()?;
        if peer == near.local_addr()? {
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            return Ok((near, far));
        }
    }
}

impl Control {
    pub fn connect(socket: &Path) -> io::Result<Control> {
        let mut control = Control(UnixStream::connect(socket)?);
        control.0.set_read_timeout(Some(OPEN_TIMEOUT))?;
        let hello = numbers(&[HELLO, VERSION]);
        control.send(&hello)?;
        match control.receive()?.starts_with(&hello) {
            true => Ok(control),
            false => Err(io::Error::other("ssh shares its connection in an unknown way")),
        }
    }

    fn send(&mut self, packet: &[u8]) -> io::Result<()> {
        self.0.write_all(&[&numbers(&[packet.len() as u32]), packet].concat())
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).map_err(|e| match e.kind() {
            ErrorKind::WouldBlock => ErrorKind::TimedOut.into(),
            ErrorKind::UnexpectedEof => io::Error::other("ssh has lost its connection"),
            _ => e,
        })?;
        let mut packet = vec![0; u32::from_be_bytes(length).min(PACKET_BYTES_MAX) as usize];
        self.0.read_exact(&mut packet).map(|()| packet)
    }

    /// Returns a connection to `target`, which lasts no longer than `self`.
    pub fn forward(&mut self, target: SocketAddr) -> io::Result<TcpStream> {
        let (near, far) = tcp_pair()?;
        self.send(&forward_request(target))?;
        let descriptors = [far.as_fd()];
        for _ in ["input", "output"] {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut rights = SendAncillaryBuffer::new(&mut space);
            rights.push(SendAncillaryMessage::ScmRights(&descriptors));
            rustix::net::sendmsg(&self.0, &[IoSlice::new(&[0])], &mut rights, SendFlags::empty())?;
        }
        // The reply does not tell a closed port from a forbidden forwarding.
        match self.receive()?.starts_with(&numbers(&[SESSION_OPENED])) {
            true => Ok(near),
            false => Err(io::Error::new(ErrorKind::ConnectionRefused, "refused through ssh")),
        }
    }

    /// Returns when the forwarded connection has ended, or without one, when `ssh` has.
    pub fn wait(mut self) {
        let _ = self.0.set_read_timeout(None);
        let _ = io::copy(&mut self.0, &mut io::sink());
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn request_names_an_ipv6_host_without_brackets() {
        let request = super::forward_request("[fd00::1]:2379".parse().unwrap());
        assert_eq!(request, b"\x10\0\0\x08\0\0\0\0\0\0\0\0\0\0\0\x07fd00::1\0\0\x09\x4b");
    }
}
