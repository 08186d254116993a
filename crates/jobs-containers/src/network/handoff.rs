//! A shortcut between containers on the same machine: the callee's relay connects to its container
//! and passes the socket to the caller's relay, so the bytes cross one relay instead of two.
//!
//! The handshake is the same as in [`super::relay`], but uses an abstract Unix socket, and the
//! reply carries the connected socket. The abstract socket's name is derived from the relay's key,
//! so that no other process can claim it first.

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use synod_jobs_relay::derive_key;
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixListener, UnixStream};

/// Returns the socket's address. The leading NUL makes it abstract.
fn address(key: &str) -> String {
    format!("\0synod-relay-{}", derive_key(key, "handoff"))
}

pub(super) fn listen(key: &str) -> io::Result<UnixListener> {
    UnixListener::bind(address(key))
}

/// Connects to the relay with this key. Fails at once if it does not run on this machine.
pub(super) async fn connect(key: &str) -> io::Result<UnixStream> {
    UnixStream::connect(address(key)).await
}

pub(super) async fn send_socket(channel: &UnixStream, socket: TcpStream) -> io::Result<()> {
    let send = || {
        let (mut space, fds) =
            ([MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))], [socket.as_fd()]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&fds));
        // A descriptor can only be sent along with data.
        Ok(sendmsg(channel, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
    };
    channel.async_io(Interest::WRITABLE, send).await.map(drop)
}

/// Receives the socket. Fails if the other relay closes the channel without sending one.
pub(super) async fn receive_socket(channel: &UnixStream) -> io::Result<TcpStream> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(channel, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let socket = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        socket.ok_or(ErrorKind::ConnectionRefused.into())
    };
    TcpStream::from_std(channel.async_io(Interest::READABLE, receive).await?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkSpec;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn socket_is_passed_to_a_caller_that_knows_the_key() {
        let key = NetworkSpec::random_key().unwrap();
        let listener = listen(&key).unwrap();
        assert!(connect("another key").await.is_err());

        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(server.local_addr().unwrap()).await.unwrap();
        let caller = connect(&key).await.unwrap();
        let (callee, _) = listener.accept().await.unwrap();
        send_socket(&callee, socket).await.unwrap();
        receive_socket(&caller).await.unwrap().write_u8(7).await.unwrap();
        assert_eq!(server.accept().await.unwrap().0.read_u8().await.unwrap(), 7);

        drop(callee);
        let refused = receive_socket(&caller).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }
}
