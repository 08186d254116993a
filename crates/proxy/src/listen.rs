//! Listeners for client traffic and for the admin pages.

use crate::client_side::{ClientSide, Watched};
use crate::directory::Directory;
use crate::discovery;
use crate::headers::check_hosts;
use crate::page;
use crate::preface;
use crate::registration::{self, Registrar};
use crate::settings::Times;
use crate::tunnel::carry;
use http::{Request, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use synod_net::Stream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

/// Maximum concurrent client connections. Others wait in the listen backlog.
const CONNECTIONS_MAX: u32 = 32_768;
/// Maximum concurrent admin connections. Each blocking query holds one.
const PAGES_MAX: u32 = 1_024;
/// Delay before peeking again at a partial HTTP/2 preface.
const PEEK_AGAIN: Duration = Duration::from_millis(5);
/// Delay after a failed accept, such as when out of file descriptors.
const ACCEPT_AGAIN: Duration = Duration::from_millis(50);
/// Interval between sweeps of idle upstream connections.
const SWEEP_EVERY: Duration = Duration::from_secs(5);

/// The kind of clients that a listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Audience {
    /// Trusted clients, which may ask for any service by name and see the details of errors.
    Internal,
    /// Untrusted clients: only routes are served, and errors are redacted.
    Public,
}

/// A listener for client traffic. Dropping it stops accepting.
pub struct Proxy {
    address: SocketAddr,
    directory: Arc<Directory>,
    stopping: watch::Sender<bool>,
    free: Arc<Semaphore>,
    tasks: [JoinHandle<()>; 2],
}

pub(crate) async fn bind(address: &str) -> io::Result<(TcpListener, SocketAddr)> {
    let explain = |e: io::Error| {
        let port = address.rsplit_once(':').map_or(address, |(_, port)| port);
        let hint = match e.kind() {
            io::ErrorKind::AddrInUse => {
                format!("; `ss -ltnp 'sport = :{port}'` names who has it")
            }
            _ => String::new(),
        };
        io::Error::new(e.kind(), format!("cannot listen on {address}: {e}{hint}"))
    };
    let listener = TcpListener::bind(address).await.map_err(explain)?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Waits for a free slot, then accepts a connection. Dropping the permit frees the slot.
pub(crate) async fn accept(
    listener: &TcpListener,
    free: &Arc<Semaphore>,
) -> Option<(TcpStream, SocketAddr, tokio::sync::OwnedSemaphorePermit)> {
    let room = free.clone().acquire_owned().await.ok()?;
    loop {
        match listener.accept().await {
            Ok((stream, from)) => return Some((stream, from, room)),
            Err(e) => {
                tracing::warn!(target: "synod::proxy", error = %e, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

impl Proxy {
    /// Listens on `HOST:PORT`.
    pub async fn start(address: &str, directory: Arc<Directory>) -> io::Result<Proxy> {
        Proxy::listen(address, directory, Audience::Internal).await
    }

    /// Listens on `HOST:PORT` for untrusted clients: it serves routes only, and its errors name no
    /// service or instance.
    pub async fn start_public(address: &str, directory: Arc<Directory>) -> io::Result<Proxy> {
        if directory.settings.tcp || directory.settings.service.is_some() {
            let why =
                "a public listener serves routes, which a proxy for one service does not follow";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Proxy::listen(address, directory, Audience::Public).await
    }

    async fn listen(
        address: &str,
        directory: Arc<Directory>,
        audience: Audience,
    ) -> io::Result<Proxy> {
        let (listener, address) = bind(address).await?;
        let free = Arc::new(Semaphore::new(CONNECTIONS_MAX as usize));
        let stopping = watch::Sender::new(false);
        let mut stop = stopping.subscribe();
        let (room, services) = (free.clone(), directory.clone());
        let listening = tokio::spawn(async move {
            loop {
                let accepted = tokio::select! {
                    accepted = accept(&listener, &room) => accepted,
                    _ = stop.changed() => None,
                };
                let Some((stream, from, permit)) = accepted else { return };
                let serving = serve(stream, from, audience, services.clone(), stop.clone());
                tokio::spawn(async move {
                    serving.await;
                    drop(permit);
                });
            }
        });
        let services = directory.clone();
        let sweeping = tokio::spawn(async move {
            loop {
                tokio::time::sleep(SWEEP_EVERY).await;
                services.services().values().for_each(|service| service.sweep());
            }
        });
        Ok(Proxy { address, directory, stopping, free, tasks: [listening, sweeping] })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting requests and waits for those in flight, up to the drain timeout. Returns
    /// whether all finished.
    pub async fn stop(self) -> bool {
        self.stopping.send_replace(true);
        let all = self.free.acquire_many(CONNECTIONS_MAX);
        tokio::time::timeout(self.directory.settings.times.drain, all).await.is_ok()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Serves a client connection until it closes.
async fn serve(
    stream: TcpStream,
    from: SocketAddr,
    audience: Audience,
    directory: Arc<Directory>,
    mut stop: watch::Receiver<bool>,
) {
    let _ = stream.set_nodelay(true);
    let (front, times) = (directory.front.clone(), directory.settings.times);
    front.connections.inc();
    let held = front.clone();
    let _open = held.open.hold();
    let mut from = from;
    let begun = async {
        let mut stream = stream;
        if directory.settings.behind_another {
            from = preface::read(&mut stream, from).await.ok()?;
        }
        match &directory.settings.tls {
            Some(tls) => {
                let stream = tls.accept(stream).await.ok()?.0;
                let http2 = stream.protocol() == Some(b"h2");
                Some((stream, http2))
            }
            None if directory.settings.tcp => Some((Stream::Plain(stream), false)),
            None => {
                let http2 = speaks_http2(&stream).await;
                Some((Stream::Plain(stream), http2))
            }
        }
    };
    let begun = tokio::select! {
        begun = begun => begun,
        _ = stop.wait_for(|stopping| *stopping) => return,
        () = tokio::time::sleep(times.idle) => return,
    };
    let Some((stream, http2)) = begun else { return front.malformed.inc() };
    let secure = directory.settings.tls.is_some();
    let client = ClientSide::new(from.ip(), http2, secure, audience, directory.clock);
    if directory.settings.tcp {
        return carry(Watched { stream, client, front }, &directory).await;
    }
    let watched = Watched { stream, client: client.clone(), front };
    if http2 {
        // Boxed so that HTTP/1.1 connections do not pay for this large future.
        let mut connection = Box::pin(crate::http2::serve(watched, &directory));
        look_after(connection.as_mut(), &client, &times, stop).await;
        return;
    }
    let connection = pin!(crate::http1::server::serve(watched, &directory));
    if let Some(Some(tunnel)) = look_after(connection, &client, &times, stop).await {
        // Tunnels have their own timeout, and shutdown does not wait for them.
        tokio::spawn(tunnel);
    }
}

/// Returns whether the client starts with the HTTP/2 preface (RFC 9113, section 3.4).
async fn speaks_http2(stream: &TcpStream) -> bool {
    const BEGINS: &[u8] = b"PRI ";
    let mut first = [0; BEGINS.len()];
    while let Ok(count) = stream.peek(&mut first).await {
        if count == 0 || first[..count] != BEGINS[..count] {
            return false;
        }
        if count == BEGINS.len() {
            return true;
        }
        // Partial match. Data that is already buffered causes no new wakeup, so poll.
        tokio::time::sleep(PEEK_AGAIN).await;
    }
    false
}

/// Drives a connection until it ends, times out, or has drained after shutdown.
async fn look_after<C: Future>(
    mut connection: Pin<&mut C>,
    client: &ClientSide,
    times: &Times,
    mut stop: watch::Receiver<bool>,
) -> Option<C::Output> {
    while let Some(left) = client.left(times) {
        tokio::select! {
            biased;
            done = connection.as_mut() => return Some(done),
            _ = stop.wait_for(|stopping| *stopping), if !client.is_closing() => client.close(),
            // A head that starts during this sleep cannot time out any sooner.
            () = tokio::time::sleep(left.min(times.head)) => {}
        }
    }
    None
}

/// The admin listener: `/metrics` for Prometheus and a status page at `/`. Dropping it stops
/// accepting.
pub struct Pages {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Pages {
    /// Listens on `HOST:PORT`.
    pub async fn start(address: &str, directory: Arc<Directory>) -> io::Result<Pages> {
        Pages::start_with(address, directory, None).await
    }

    /// Like [`Pages::start`], but also accepts service registrations through `registrar`.
    pub async fn start_with(
        address: &str,
        directory: Arc<Directory>,
        registrar: Option<Arc<dyn Registrar>>,
    ) -> io::Result<Pages> {
        let (listener, address) = bind(address).await?;
        let free = Arc::new(Semaphore::new(PAGES_MAX as usize));
        let task = tokio::spawn(async move {
            while let Some((stream, _, permit)) = accept(&listener, &free).await {
                let (directory, registrar) = (directory.clone(), registrar.clone());
                tokio::spawn(async move {
                    let (directory, registrar) = (&directory, registrar.as_ref());
                    let answer = service_fn(move |request: Request<Incoming>| async move {
                        let reads = discovery::is_mine(request.uri().path());
                        let hosts = request.headers().get_all(header::HOST).iter().count();
                        Ok::<_, Infallible>(
                            if let Err(why) = check_hosts(hosts, request.version()) {
                                discovery::words(StatusCode::BAD_REQUEST, why)
                            } else if registration::is_mine(&request) {
                                registration::answer(registrar, request).await
                            } else if reads {
                                discovery::answer(directory, &request).await
                            } else {
                                page::answer(directory, &request)
                            },
                        )
                    });
                    let mut server = http1::Builder::new();
                    server.timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(30));
                    // Ignore early disconnects.
                    let _ = server.serve_connection(TokioIo::new(stream), answer).await;
                    drop(permit);
                });
            }
        });
        Ok(Pages { address, task })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.task.abort();
    }
}
