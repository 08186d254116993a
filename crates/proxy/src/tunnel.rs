//! Bidirectional byte tunnels for TCP proxying and protocol upgrades.

use crate::client_side::{ClientSide, Watched};
use crate::directory::Directory;
use crate::exchange::{find, refused};
use crate::http1::Inbox;
use crate::plain::Plain;
use crate::refusal::Refused;
use crate::routing::Routing;
use crate::service::{Place, Visit};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;

/// Read size, and the maximum bytes buffered per direction.
const PIECE: usize = 64 << 10;

thread_local! {
    /// Read buffer shared by a thread's tunnels, so that idle tunnels need none.
    static ROOM: RefCell<Vec<u8>> = RefCell::new(vec![0; PIECE]);
}

/// Tunnels a client connection to an instance. If none is available, the only possible signal is to
/// close it.
pub(crate) async fn carry(stream: Watched, directory: &Directory) {
    let client = stream.client.clone();
    if let Err(refused) = carried(stream, &client, directory).await {
        let error = refused.words();
        tracing::debug!(target: "synod::proxy", error, "a connection goes nowhere");
    }
}

async fn carried(
    stream: Watched,
    client: &ClientSide,
    directory: &Directory,
) -> Result<(), Refused> {
    let (service, _) = find(directory, None, "").await?;
    let visit = service.enter().map_err(|refusal| refused(&service, refusal))?;
    let key = client.key();
    let mut attempts = Vec::new();
    let (instance, place) = Routing::new(directory, &service, key, &mut attempts).connect().await?;
    let open = Open { place, _visit: visit, news: directory.news() };
    let ways = Default::default();
    tunnel(stream, instance, ways, client, directory.settings.times.tunnel, open).await;
    Ok(())
}

/// An instance's connection after it accepted a protocol upgrade.
pub(crate) struct Switched {
    pub instance: Box<Plain>,
    pub idle: Duration,
    pub open: Open,
}

impl Switched {
    /// Runs the tunnel after the 101 response was sent. `said` holds any data that the client sent
    /// early.
    pub async fn tunnel(self, client: Watched, said: Inbox) {
        let (told, instance) = self.instance.into_bytes();
        let ways =
            [said, told].map(|first| Way { held: first.unread().to_vec(), ..Way::default() });
        let side = client.client.clone();
        tunnel(client, instance, ways, &side, self.idle, self.open).await;
    }
}

/// Guards held for the lifetime of a tunnel.
pub(crate) struct Open {
    pub place: Place,
    pub _visit: Visit,
    /// Notifies of table changes.
    pub news: watch::Receiver<u64>,
}

/// Copies data until both sides finish, one fails, the idle timeout expires, or the instance is no
/// longer the active one. Supports half-close.
async fn tunnel(
    mut client: Watched,
    mut instance: TcpStream,
    [mut there, mut back]: [Way; 2],
    side: &ClientSide,
    idle: Duration,
    open: Open,
) {
    let copied = poll_fn(|cx| {
        let there = there.poll(cx, &mut client, &mut instance)?;
        let back = back.poll(cx, &mut instance, &mut client)?;
        if there.is_ready() && back.is_ready() {
            Poll::Ready(io::Result::Ok(()))
        } else {
            Poll::Pending
        }
    });
    tokio::select! {
        // A broken connection is routine, and closes the other side too.
        _ = copied => {}
        () = side.stands_still(idle) => {
            let instance = &open.place.target().name;
            tracing::info!(target: "synod::proxy", instance, "a tunnel was idle for too long");
        }
        () = open.place.loses_office(open.news) => {
            let instance = &open.place.target().name;
            tracing::info!(target: "synod::proxy", instance, "a tunnel ends: its instance is not the active one any more");
        }
    }
}

/// One direction of a tunnel.
#[derive(Default)]
struct Way {
    /// Data read but not yet written.
    held: Vec<u8>,
    /// Whether EOF was read, and whether it was propagated.
    ended: bool,
    told: bool,
}

impl Way {
    /// Copies the available data; ready once EOF is propagated.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        loop {
            while !self.held.is_empty() {
                let count = ready!(Pin::new(&mut *to).poll_write(cx, &self.held))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.held.drain(..count);
            }
            if self.ended {
                if !self.told {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                    self.told = true;
                }
                return Poll::Ready(Ok(()));
            }
            let moved = ROOM.with_borrow_mut(|room| {
                let mut piece = ReadBuf::new(room);
                ready!(Pin::new(&mut *from).poll_read(cx, &mut piece))?;
                let piece = piece.filled();
                self.ended = piece.is_empty();
                if !self.ended {
                    let written = match Pin::new(&mut *to).poll_write(cx, piece) {
                        Poll::Ready(count) => count?,
                        Poll::Pending => 0,
                    };
                    self.held.extend_from_slice(&piece[written..]);
                }
                Poll::Ready(io::Result::Ok(()))
            });
            if moved?.is_pending() {
                // TLS may still buffer written data.
                ready!(Pin::new(&mut *to).poll_flush(cx))?;
                return Poll::Pending;
            }
        }
    }
}
