//! The server's listeners and shared state.

use crate::budget::LARGE_RESPONSES;
use crate::connection;
use crate::follow::Follow;
use crate::metrics::Metrics;
use crate::rights;
use crate::troubles::{Trouble, Troubles};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use synod_http::{Counts, Listen};
use synod_metrics::Page;
use synod_net::Tls;
use synod_services::Keyspace;
use synod_services::access::{Asker, Certificate, Who, asked_by, at_once};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Delay after a failed accept.
const PAUSE: Duration = Duration::from_millis(50);
/// TCP keepalive time, to detect clients that vanish silently.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(30);

/// Per-client limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum message size in bytes, like ZooKeeper's `jute.maxbuffer`.
    pub message_bytes: usize,
    /// Minimum and maximum session timeout in ms.
    pub timeout_ms: (u32, u32),
    /// Maximum watches per connection.
    pub watches: usize,
    /// Timeout for the connect request and for socket writes.
    pub patience: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            message_bytes: 1 << 20,
            timeout_ms: (4_000, 40_000),
            watches: 200_000,
            patience: Duration::from_secs(30),
        }
    }
}

/// State shared by all connections.
pub struct Inner {
    pub cell: Keyspace,
    pub follow: Follow,
    pub metrics: Metrics,
    pub troubles: Troubles,
    pub limits: Limits,
    pub counts: Arc<Counts>,
    /// One permit for each large response that may be built or wait for its client.
    pub large_responses: Arc<Semaphore>,
}

impl Inner {
    /// Records that the current client requested an unimplemented feature.
    pub fn refuse(&self, what: &'static str) {
        self.metrics.refused.inc();
        self.troubles.meet(Trouble::NotBuilt(what));
    }
}

/// A node's ZooKeeper server. Dropping it stops the listeners.
pub struct Server {
    inner: Arc<Inner>,
    _tasks: JoinSet<()>,
}

impl Server {
    /// Starts listening. Connections are tracked in `counts` with those of other APIs, and are
    /// drained with them.
    pub async fn open(
        cell: Keyspace,
        listening: &[Listen],
        counts: Arc<Counts>,
        limits: Limits,
    ) -> io::Result<Server> {
        let follow = Follow::new(cell.handle().feed().newest(), limits.watches);
        let (metrics, troubles) = Default::default();
        let large_responses = Arc::new(Semaphore::new(LARGE_RESPONSES.max));
        let inner =
            Arc::new(Inner { cell, follow, metrics, troubles, limits, counts, large_responses });
        let mut tasks = JoinSet::new();
        for listen in listening {
            let listener = TcpListener::bind(listen.address).await.map_err(|e| {
                let (setting, address) = (listen.setting, listen.address);
                io::Error::new(e.kind(), format!("{setting}: cannot listen on {address}: {e}"))
            })?;
            tasks.spawn(accept(inner.clone(), listener, listen.tls.clone()));
        }
        let follower = inner.clone();
        tasks.spawn(async move {
            let count = |told| follower.metrics.events.add(told);
            follower.follow.run(follower.cell.handle(), count).await;
        });
        Ok(Server { inner, _tasks: tasks })
    }

    /// Returns the numbers of connected sessions and their watches.
    pub fn counts(&self) -> (usize, usize) {
        self.inner.follow.counts()
    }

    /// Returns recent client problems.
    pub fn troubles(&self) -> &Troubles {
        &self.inner.troubles
    }

    /// Writes the server's metrics.
    pub fn show(&self, page: &mut Page) {
        self.inner.metrics.show(self.counts(), page);
    }
}

async fn accept(server: Arc<Inner>, listener: TcpListener, tls: Option<Arc<Tls>>) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = server.counts.left() => return,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "accepting a client failed");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        // `counts` records a connection over the limit, which is then closed.
        let Some(place) = server.counts.enter(address.ip()) else { continue };
        let (server, tls) = (server.clone(), tls.clone());
        tokio::spawn(async move {
            if let Err(e) = serve(&server, stream, address, tls).await {
                tracing::debug!(%address, error = %e, "a ZooKeeper client's connection ended");
            }
            drop(place);
        });
    }
}

async fn serve(
    server: &Arc<Inner>,
    stream: TcpStream,
    address: SocketAddr,
    tls: Option<Arc<Tls>>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE_EVERY);
    socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    let (stream, shown) = match &tls {
        None => (synod_net::Stream::Plain(stream), synod_net::PeerCertificate::default()),
        Some(tls) => tls.accept(stream).await?,
    };
    let who = shown.serial().map_or(Who::Nobody, |serial| {
        Certificate::new(shown.name.clone(), &serial, shown.issued_ms).holder(&server.cell.users())
    });
    let asker = Asker::new(who, Some(address.ip()));
    if !at_once(&asker, || rights::admit(&server.cell.users())) {
        server.troubles.note(address.ip(), Trouble::Unknown);
        return Ok(());
    }
    let revoked = async {
        match &tls {
            Some(tls) => tls.revoked(&shown).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        served = asked_by(asker, connection::serve(server, stream)) => served,
        () = revoked => {
            tracing::info!(%address, "a client's certificate was revoked: its connection ends");
            Ok(())
        }
    }
}
