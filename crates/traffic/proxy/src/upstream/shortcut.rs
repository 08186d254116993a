//! Gets connections to a container that bypass its relay, by orders on a line to that relay.
//!
//! **Invariants**
//! - No other process can bind the port of a pass while that pass is unused.
//! - A shortcut that fails leads to the relay, and never to another address.

use crate::upstream::stream::InstanceStream;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::io::{self, ErrorKind, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Context;
use std::time::Duration;
use synod_jobs_relay::{Order, PASS_PORT, Shortcut, read_reply};
use synod_tls::Stream;
use tokio::io::ReadBuf;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum unused lines per instance.
const SPARE_MAX: usize = 64;
/// The ports that passes may take. A bound port is lost to all programs of the machine, whatever their
/// destination, so the relay carries the connections beyond these.
static PASS_PORTS: Semaphore = Semaphore::const_new(8_192);
/// How long the kernel may keep a port after its connection has ended.
const TIME_WAIT: Duration = Duration::from_secs(60);
/// The room for a control message with one socket.
const SPACE_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// An authenticated connection to a relay that takes orders.
pub(super) struct Line {
    pub stream: Stream,
    pub shortcut: Shortcut,
    /// The public port whose connections it is for, unless it is for requests.
    pub routed: Option<u16>,
}

/// The lines to one relay that no connection uses. They save a handshake for each new connection.
#[derive(Default)]
pub(super) struct SpareLines(Mutex<Spares>);

#[derive(Default)]
struct Spares {
    lines: Vec<Line>,
    /// A drain waits until the relay has no lines.
    is_draining: bool,
}

impl SpareLines {
    fn lock(&self) -> MutexGuard<'_, Spares> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn take(&self, routed: Option<u16>) -> Option<Line> {
        let lines = &mut self.lock().lines;
        lines.iter().rposition(|line| line.routed == routed).map(|index| lines.remove(index))
    }

    fn put_back(&self, line: Line) {
        let mut spares = self.lock();
        if !spares.is_draining && spares.lines.len() < SPARE_MAX {
            spares.lines.push(line);
        }
    }

    pub fn clear(&self) {
        self.lock().lines.clear();
    }

    pub fn set_draining(&self, is_draining: bool) {
        self.lock().is_draining = is_draining;
        if is_draining {
            self.clear();
        }
    }
}

/// Keeps the line of an open connection, by which the container's node knows of that connection.
pub(super) struct LineGuard {
    line: Option<Line>,
    spares: Weak<SpareLines>,
    _port: Option<PassPort>,
}

impl LineGuard {
    /// Returns whether the relay is gone, and with it the container. A fence lets no other sign out.
    pub fn poll_ended(&self, cx: &mut Context<'_>) -> bool {
        let socket = self.line.as_ref().and_then(|line| line.stream.tcp());
        socket.is_none_or(|socket| socket.poll_peek(cx, &mut ReadBuf::new(&mut [0])).is_ready())
    }
}

impl Drop for LineGuard {
    fn drop(&mut self) {
        if let Some((spares, line)) = self.spares.upgrade().zip(self.line.take()) {
            spares.put_back(line);
        }
    }
}

/// A port from which a pass is valid.
struct PassPort {
    /// The socket that is bound to it, until that connects.
    socket: Option<TcpSocket>,
    permit: Option<SemaphorePermit<'static>>,
}

impl Drop for PassPort {
    fn drop(&mut self) {
        let held = (self.socket.take(), self.permit.take());

        // During shutdown, connections may be dropped outside a runtime.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(synod_task::boxed(async move {
                tokio::time::sleep(TIME_WAIT).await;
                drop(held);
            }));
        }
    }
}

/// Returns the socket in the datagram that consists of the token. Others are from strangers.
fn collect(mailbox: &UnixDatagram, token: &[u8; 16]) -> io::Result<TcpStream> {
    loop {
        let mut text = [0; 16];
        let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        recvmsg(mailbox, &mut [IoSliceMut::new(&mut text)], &mut control, flags)?;

        if text == *token
            && let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = control.drain().next()
            && let Some(socket) = sockets.next()
        {
            return TcpStream::from_std(socket.into());
        }
    }
}

impl Line {
    /// Returns whether the relay has carried out an order. Fails if the line does.
    async fn order(&mut self, order: Order) -> io::Result<bool> {
        order.send(&mut self.stream).await?;

        match read_reply(&mut self.stream, None).await {
            Err(e) if e.kind() == ErrorKind::ConnectionRefused => Ok(false),
            replied => replied.map(|()| true),
        }
    }

    async fn take_handover(&mut self) -> io::Result<Option<TcpStream>> {
        let mut random = [[0; 16]; 2];
        let filled = SystemRandom::new().fill(random.as_flattened_mut());
        filled.map_err(|_| io::Error::other("the system random number generator failed"))?;

        let [mailbox, token] = random;
        let Ok(receiver) = UnixDatagram::bind_addr(&UnixAddr::from_abstract_name(mailbox)?) else {
            return Ok(None);
        };

        // The relay sends the socket before its reply.
        let is_sent = self.order(Order::Handover { mailbox, token }).await?;
        Ok(is_sent.then(|| collect(&receiver, &token).ok()).flatten())
    }

    async fn take_pass(&mut self) -> io::Result<Option<(TcpStream, PassPort)>> {
        let (mut own, mut router) = self.stream.socket_addrs().ok_or(ErrorKind::NotConnected)?;
        own.set_port(0);
        router.set_port(PASS_PORT);

        let socket = TcpSocket::new_v4()?;
        let (Ok(permit), Ok(())) = (PASS_PORTS.try_acquire(), socket.bind(own)) else {
            return Ok(None);
        };
        let order = Order::Pass { port: socket.local_addr()?.port() };
        let mut port = PassPort { socket: Some(socket), permit: Some(permit) };

        let is_granted = self.order(order).await?;
        let Some(socket) = port.socket.take().filter(|_| is_granted) else { return Ok(None) };
        Ok(socket.connect(router).await.ok().map(|stream| (stream, port)))
    }

    /// Opens a connection to the container.
    pub async fn connect(mut self, spares: &Arc<SpareLines>) -> io::Result<InstanceStream> {
        let (socket, _port) = match self.shortcut {
            Shortcut::Handover => (self.take_handover().await?, None),
            Shortcut::Pass => self.take_pass().await?.unzip(),
        };

        // Only the relay can tell a container that refuses from a shortcut that does not work.
        let Some(socket) = socket else {
            Order::Carry.send(&mut self.stream).await?;
            return read_reply(&mut self.stream, None).await.map(|()| self.stream.into());
        };

        socket.set_nodelay(true)?;
        let guard = LineGuard { line: Some(self), spares: Arc::downgrade(spares), _port };
        Ok(InstanceStream::with_line(Stream::Plain(socket), Box::new(guard)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
    use std::os::fd::AsFd;

    #[tokio::test]
    async fn socket_without_the_token_is_not_taken_for_the_containers() {
        let (sender, mailbox) = UnixDatagram::pair().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let send = |token: [u8; 16]| {
            let socket = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            socket.set_nonblocking(true).unwrap();

            let sockets = [socket.as_fd()];
            let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&sockets));
            sendmsg(&sender, &[io::IoSlice::new(&token)], &mut control, SendFlags::empty())
                .unwrap();
            socket.local_addr().unwrap()
        };

        send([1; 16]);
        assert!(collect(&mailbox, &[2; 16]).is_err());

        let [_, genuine] = [[1; 16], [2; 16]].map(send);
        assert_eq!(collect(&mailbox, &[2; 16]).unwrap().local_addr().unwrap(), genuine);
    }
}
