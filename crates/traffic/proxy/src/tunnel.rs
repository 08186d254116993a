//! Bidirectional byte tunnels for TCP proxying and protocol upgrades.

use crate::catalog::Catalog;
use crate::downstream::{ClientConnection, ClientStream};
use crate::error::ProxyError;
use crate::exchange::{find_service, pick_error};
use crate::http1::MessageReader;
use crate::proxy_protocol;
use crate::upstream::connection::Http1Connection;
use crate::upstream::dispatch::Dispatcher;
use crate::upstream::service::{InFlight, PickedInstance, Service};
use crate::upstream::stream::InstanceStream;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// Read size, and the maximum bytes buffered per direction.
const BUFFER_BYTES: usize = 64 << 10;

thread_local! {
    /// Read buffer shared by a thread's tunnels, so that idle tunnels need none.
    static ROOM: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

/// Tunnels a client connection to an instance. If none is available, the only possible signal is to
/// close it.
pub(crate) async fn proxy_tcp(stream: ClientStream, catalog: &Catalog) {
    let carried = match find_service(catalog, None, "").await {
        Ok(found) => tunnel_to(stream, &found.service, None, catalog).await,
        Err(refused) => Err(refused),
    };
    if let Err(refused) = carried {
        let error = refused.message();
        tracing::debug!(target: "synod::proxy", error, "cannot forward a connection");
    }
}

/// Tunnels a client connection to a service. `routed` is the public port of a TLS or TCP route, and
/// the client's address.
pub(crate) async fn tunnel_to(
    stream: ClientStream,
    service: &Arc<Service>,
    routed: Option<(u16, SocketAddr)>,
    catalog: &Catalog,
) -> Result<(), ProxyError> {
    let client = &stream.client.clone();
    let in_flight = service.admit().map_err(|refusal| pick_error(service, refusal))?;
    let key = client.hash_key();
    let port = routed.map(|(port, _)| port);
    let mut attempts = Vec::new();
    let mut dispatcher = Dispatcher::new(catalog, service, key, &mut attempts);
    dispatcher.visitor = Some(client.address);
    let (instance, pick) = dispatcher.connect(port).await?;

    let mut upstream = Direction::default();
    if let Some((port, from)) = routed
        && pick.target().expects_proxy_header(port)
    {
        let own = stream.stream.tcp().and_then(|socket| socket.local_addr().ok());
        let own = own.unwrap_or((Ipv4Addr::UNSPECIFIED, port).into());
        upstream.pending = proxy_protocol::line(from, own).into_bytes();
    }

    let guards = TunnelGuards {
        pick,
        _in_flight: in_flight,
        changes: catalog.subscribe(),
        is_upgrade: false,
    };
    let directions = [upstream, Direction::default()];
    tunnel(stream, instance, directions, client, catalog.settings.timeouts.tunnel, guards).await;
    Ok(())
}

/// An instance's connection after it accepted a protocol upgrade.
pub(crate) struct UpgradedConnection {
    pub instance: Box<Http1Connection>,
    pub idle: Duration,
    pub guards: TunnelGuards,
}

impl UpgradedConnection {
    /// Runs the tunnel after the 101 response was sent. `from_client` holds any data that the client sent
    /// early.
    pub async fn tunnel(self, client: ClientStream, from_client: MessageReader) {
        let (from_instance, instance) = self.instance.into_parts();
        let directions = [from_client, from_instance]
            .map(|first| Direction { pending: first.buffered().to_vec(), ..Direction::default() });
        let connection = client.client.clone();
        tunnel(client, instance, directions, &connection, self.idle, self.guards).await;
    }
}

/// Guards held for the lifetime of a tunnel.
pub(crate) struct TunnelGuards {
    pub pick: PickedInstance,
    pub _in_flight: InFlight,
    /// Notifies of table changes.
    pub changes: watch::Receiver<u64>,
    /// Whether it began as an HTTP request.
    pub is_upgrade: bool,
}

/// Copies data until both sides finish, one fails, the idle timeout expires, or the instance is no
/// longer the active one. Supports half-close.
async fn tunnel(
    mut client: ClientStream,
    mut instance: InstanceStream,
    [mut upstream, mut downstream]: [Direction; 2],
    connection: &ClientConnection,
    idle: Duration,
    guards: TunnelGuards,
) {
    let copied = poll_fn(|cx| {
        let upstream = upstream.poll(cx, &mut client, &mut instance)?;
        let downstream = downstream.poll(cx, &mut instance, &mut client)?;
        if upstream.is_ready() && downstream.is_ready() {
            Poll::Ready(io::Result::Ok(()))
        } else {
            Poll::Pending
        }
    });
    tokio::select! {
        // A broken connection is routine, and closes the other side too.
        _ = copied => {}
        () = connection.wait_until_idle(idle) => {
            let instance = &guards.pick.target().name;
            tracing::info!(target: "synod::proxy", instance, "closing an idle tunnel");
        }
        // A WebSocket would make the drain last its full time, for which all new requests wait.
        () = guards.pick.until_replaced(guards.changes.clone()), if guards.is_upgrade => {}
        () = guards.pick.until_deposed(guards.changes) => {
            let instance = &guards.pick.target().name;
            tracing::info!(target: "synod::proxy", instance, "closing a tunnel: its instance is no longer active");
        }
    }
}

/// One direction of a tunnel.
#[derive(Default)]
struct Direction {
    /// Data read but not yet written.
    pending: Vec<u8>,
    /// Whether EOF was read, and whether it was propagated.
    saw_eof: bool,
    sent_eof: bool,
}

impl Direction {
    /// Copies the available data; ready once EOF is propagated.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        loop {
            while !self.pending.is_empty() {
                let count = ready!(Pin::new(&mut *to).poll_write(cx, &self.pending))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.pending.drain(..count);
            }
            if self.saw_eof {
                if !self.sent_eof {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                    self.sent_eof = true;
                }
                return Poll::Ready(Ok(()));
            }
            let moved = ROOM.with_borrow_mut(|room| {
                let mut chunk = ReadBuf::new(room);
                ready!(Pin::new(&mut *from).poll_read(cx, &mut chunk))?;
                let chunk = chunk.filled();
                self.saw_eof = chunk.is_empty();
                if !self.saw_eof {
                    let written = match Pin::new(&mut *to).poll_write(cx, chunk) {
                        Poll::Ready(count) => count?,
                        Poll::Pending => 0,
                    };
                    self.pending.extend_from_slice(&chunk[written..]);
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
