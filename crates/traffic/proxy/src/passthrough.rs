//! Routes that pass whole connections on: TLS by the name that the client asks for, and TCP by its port.

use crate::catalog::Catalog;
use crate::downstream::ClientStream;
use crate::listen::Proxy;
use crate::tunnel::tunnel_to;
use rustls::server::Acceptor;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The port by which a job knows its TLS connections, wherever the HTTPS listener is.
pub(crate) const TLS_PORT: u16 = 443;
/// Maximum size of a ClientHello that is passed on: one full record with its header.
const HELLO_BYTES_MAX: usize = (16 << 10) + 5;
/// The first delay before looking again at a partial ClientHello. Each further one is twice as long.
const HELLO_RETRY_DELAY: Duration = Duration::from_millis(1);
/// Maximum TCP routes that a balancer listens for.
const PORTS_MAX: usize = 1_000;
/// Delay before trying again to open a port that another program has.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The property of a connection that selects its route.
pub(crate) enum Passthrough {
    /// The name in its ClientHello, which is empty if the client has dialled an address.
    Tls(String),
    Tcp(u16),
}

/// Reads the name in a ClientHello, and leaves all bytes in the socket. Returns `None` for anything else.
async fn peek_server_name(stream: &TcpStream) -> Option<String> {
    let mut acceptor = Acceptor::default();
    let mut seen = 0;
    let mut delay = HELLO_RETRY_DELAY;
    stream.readable().await.ok()?;
    let mut bytes = vec![0; HELLO_BYTES_MAX];
    while seen < HELLO_BYTES_MAX {
        let count = stream.peek(&mut bytes).await.ok().filter(|count| *count > 0)?;
        while seen < count {
            seen += acceptor.read_tls(&mut &bytes[seen..count]).ok().filter(|read| *read > 0)?;
            if let Some(accepted) = acceptor.accept().ok()? {
                return Some(
                    accepted
                        .client_hello()
                        .server_name()
                        .unwrap_or_default()
                        .trim_end_matches('.')
                        .to_ascii_lowercase(),
                );
            }
        }
        // Data that is already buffered causes no new wakeup, so poll.
        sleep(delay).await;
        delay *= 2;
    }
    None
}

impl Passthrough {
    /// Returns the route of a connection to the HTTPS listener, unless the balancer is to end its TLS.
    pub async fn of_tls(stream: &TcpStream, catalog: &Catalog) -> Option<Passthrough> {
        if !catalog.rules().has_tls_routes {
            return None;
        }
        // Boxed, so that other connections do not pay for the parser's state.
        let name = Box::pin(peek_server_name(stream)).await?;
        catalog.rules().find_tls(&name).is_some().then_some(Passthrough::Tls(name))
    }

    /// Carries the connection to an instance, or closes it if there is none.
    pub async fn carry(self, stream: ClientStream, from: SocketAddr, catalog: &Catalog) {
        let rules = catalog.rules();
        let (rule, port) = match self {
            Passthrough::Tls(name) => (rules.find_tls(&name), TLS_PORT),
            Passthrough::Tcp(port) => (rules.find_tcp(port), port),
        };
        if let Some(gate) = rule.and_then(|rule| rule.gate.as_ref()) {
            let address = stream.client.address;
            if !gate.allows(address) || gate.check_maintenance(|| Some(address)).is_err() {
                return;
            }
            stream.client.allow_pauses(gate.timeout);
        }
        let service = rule.and_then(|rule| catalog.services().get(&rule.target.service).cloned());
        drop(rules);
        if let Some(service) = service
            && let Err(refused) = tunnel_to(stream, &service, Some((port, from)), catalog).await
        {
            tracing::debug!(target: "synod::proxy", error = refused.message(), "cannot forward a connection");
        }
    }
}

/// Listens at the ports of the TCP routes for as long as the future is polled.
pub async fn serve_ports(catalog: &Arc<Catalog>, address: IpAddr) {
    let mut listeners = BTreeMap::new();
    let mut changes = catalog.routes_changed.subscribe();
    loop {
        let mut ports = catalog.routed_ports();
        let mut failures = BTreeMap::new();
        listeners.retain(|port, _| ports.remove(port));
        for port in ports {
            let opened = match listeners.len() < PORTS_MAX {
                true => Proxy::start_port(SocketAddr::new(address, port), catalog.clone()).await,
                false => Err(std::io::Error::other(format!(
                    "a balancer serves at most {PORTS_MAX} TCP routes"
                ))),
            };
            match opened {
                Ok(listener) => drop(listeners.insert(port, listener)),
                Err(e) => drop(failures.insert(port, e.to_string())),
            }
        }
        catalog.open_ports.send_replace(listeners.keys().copied().collect());
        let known = catalog.port_failures.send_replace(failures.clone());
        for (_, error) in failures.iter().filter(|(port, _)| !known.contains_key(port)) {
            tracing::warn!(target: "synod::proxy", error, "cannot serve a TCP route; retrying");
        }
        let pause = if failures.is_empty() { Duration::MAX } else { BIND_RETRY_DELAY };
        let _ = timeout(pause, changes.changed()).await;
    }
}
