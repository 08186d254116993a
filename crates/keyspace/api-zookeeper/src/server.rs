//! The server's listeners and shared state.

use crate::budget::{EXPANDED_BYTES, LARGE_RESPONSES, Limit, RESPONSE_BYTES};
use crate::connection;
use crate::dispatcher::Dispatcher;
use crate::metrics::Metrics;
use crate::problems::{ClientProblem, ProblemLog};
use crate::sasl::SaslUsers;
use crate::traffic::Traffic;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use synod_http::{ListenConfig, ServerStats};
use synod_kv_services::Keyspace;
use synod_kv_services::access::{CallerContext, ClientCertificate, Principal, run_as_caller};
use synod_metrics::MetricsPage;
use synod_tls::Tls;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// TCP keepalive time, to detect clients that vanish silently.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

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
    pub io_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            message_bytes: 1 << 20,
            timeout_ms: (4_000, 40_000),
            watches: 200_000,
            io_timeout: Duration::from_secs(30),
        }
    }
}

impl Limits {
    /// Returns `limit`, raised so that the largest message fits with room to spare.
    fn raise_to_fit_message(&self, limit: Limit) -> Limit {
        Limit { max: limit.max.max(self.message_bytes + (1 << 20)), ..limit }
    }

    pub(crate) fn response_bytes(&self) -> Limit {
        self.raise_to_fit_message(RESPONSE_BYTES)
    }

    pub(crate) fn expanded_bytes(&self) -> Limit {
        self.raise_to_fit_message(EXPANDED_BYTES)
    }
}

/// The SASL users, and whether every client must log in.
#[derive(Clone, Default)]
pub struct SaslConfig {
    /// Without users, SASL is refused.
    pub users: SaslUsers,
    /// Whether a client is disconnected if it sends a request before it has logged in.
    pub is_required: bool,
}

/// The ports of the first plaintext listener and the first TLS listener.
#[derive(Default)]
pub struct Ports {
    pub plain: Option<u16>,
    pub secure: Option<u16>,
}

/// State shared by all connections.
pub struct ServerState {
    pub cell: Keyspace,
    pub dispatcher: Dispatcher,
    pub metrics: Metrics,
    pub problems: ProblemLog,
    pub limits: Limits,
    pub sasl: SaslConfig,
    pub ports: Ports,
    pub traffic: Arc<Traffic>,
    pub counts: Arc<ServerStats>,
    /// Limits the number of large responses that are being built or waiting to be sent.
    pub large_responses: Arc<Semaphore>,
}

impl ServerState {
    /// Records that the current client requested an unimplemented feature.
    pub fn record_unsupported(&self, feature: &'static str) {
        self.metrics.refused.inc();
        self.problems.record_for_caller(ClientProblem::Unsupported(feature));
    }
}

/// A node's ZooKeeper server. Dropping it stops the listeners.
pub struct Server {
    inner: Arc<ServerState>,
    _tasks: JoinSet<()>,
}

impl Server {
    /// Starts listening. Connections are tracked in `counts` with those of other APIs, and are
    /// drained with them.
    pub async fn open(
        cell: Keyspace,
        listen_configs: &[ListenConfig],
        counts: Arc<ServerStats>,
        limits: Limits,
        sasl: SaslConfig,
    ) -> io::Result<Server> {
        let mut listeners = Vec::new();
        let mut ports = Ports::default();
        for listen in listen_configs {
            let listener = TcpListener::bind(listen.address).await.map_err(|e| {
                let setting = listen.setting;
                let address = listen.address;
                io::Error::new(e.kind(), format!("{setting}: cannot listen on {address}: {e}"))
            })?;
            let port = if listen.tls.is_some() { &mut ports.secure } else { &mut ports.plain };
            port.get_or_insert(listener.local_addr()?.port());
            listeners.push((listener, listen.tls.clone()));
        }
        let dispatcher = Dispatcher::new(cell.handle().feed().newest(), limits.watches);
        let (metrics, problems, traffic) = Default::default();
        let large_responses = Arc::new(Semaphore::new(LARGE_RESPONSES.max));
        let inner = Arc::new(ServerState {
            cell,
            dispatcher,
            metrics,
            problems,
            limits,
            sasl,
            ports,
            traffic,
            counts,
            large_responses,
        });
        let mut tasks = JoinSet::new();
        for (listener, tls) in listeners {
            tasks.spawn(synod_task::boxed(accept(inner.clone(), listener, tls)));
        }
        let state = inner.clone();
        tasks.spawn(synod_task::boxed(async move {
            let count = |events| state.metrics.events.add(events);
            state.dispatcher.run(state.cell.handle(), count).await;
        }));
        Ok(Server { inner, _tasks: tasks })
    }

    /// Returns the numbers of connected sessions and their watches.
    pub fn counts(&self) -> (usize, usize) {
        self.inner.dispatcher.counts()
    }

    /// Returns recent client problems.
    pub fn problems(&self) -> &ProblemLog {
        &self.inner.problems
    }

    pub fn write_metrics(&self, page: &mut MetricsPage) {
        self.inner.metrics.write_to(self.counts(), page);
    }
}

async fn accept(server: Arc<ServerState>, listener: TcpListener, tls: Option<Arc<Tls>>) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = server.counts.on_drain() => return,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "cannot accept a client connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // `counts` records a connection over the limit, which is then closed.
        let Some(slot) = server.counts.admit(address.ip()) else { continue };
        let server = server.clone();
        let tls = tls.clone();
        synod_task::spawn(async move {
            if let Err(e) = serve(&server, stream, address, tls).await {
                tracing::debug!(%address, error = %e, "a ZooKeeper client's connection ended");
            }
            drop(slot);
        });
    }
}

async fn serve(
    server: &Arc<ServerState>,
    stream: TcpStream,
    address: SocketAddr,
    tls: Option<Arc<Tls>>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new().with_time(TCP_KEEPALIVE);
    socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    let (stream, peer_cert) = match &tls {
        None => (synod_tls::Stream::Plain(stream), synod_tls::PeerCertificate::default()),
        Some(tls) => tls.accept(stream).await?,
    };
    let principal = peer_cert.serial().map_or(Principal::Anonymous, |serial| {
        ClientCertificate::new(peer_cert.name.clone(), &serial, peer_cert.issued_ms)
            .principal(&server.cell.users())
    });
    let caller = CallerContext::new(principal, Some(address.ip()));
    let subject = peer_cert.subject.as_deref();
    let revoked = async {
        match &tls {
            Some(tls) => tls.wait_revoked(&peer_cert).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        served = run_as_caller(caller, connection::serve(server, stream, address, subject)) => served,
        () = revoked => {
            tracing::info!(%address, "closing a connection: the client's certificate was revoked");
            Ok(())
        }
    }
}
