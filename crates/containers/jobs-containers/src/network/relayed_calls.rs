//! Carries the calls of a container that the router cannot: those to the cluster's own APIs, and to
//! nodes that WireGuard does not reach.

use super::bindings::BindingLog;
use super::calls::{CallLog, Meter};
use super::encryption::TlsCache;
use super::gateway::Gateway;
use super::liveness::{Peer, until_stale};
use super::relay::{CONNECT_TIMEOUT, accept, copy, listen};
use super::{Endpoint, Membership};
use rustix::net::sockopt;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use synod_jobs_network::Subnet;
use synod_jobs_relay::Route;
use synod_jobs_router::Namespace;
use synod_tls::Stream;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

/// How long a connection waits for an instance that accepts it. The caller's `connect` has already
/// succeeded, so a script that waits for the port has moved on.
const INSTANCE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The status under which a connection that reached no instance is counted.
const UNAVAILABLE: u16 = 503;

pub(super) struct RelayedCalls {
    bundle: PathBuf,
    membership: Membership,
    bindings: Arc<BindingLog>,
    /// The round-robin counter that spreads calls over a service's instances.
    round_robin: AtomicUsize,
    calls: Arc<CallLog>,
    gateway: Gateway,
    tls: TlsCache,
}

impl RelayedCalls {
    /// Listens where the router sends such calls, and serves them on the current runtime.
    pub fn start(
        router: &Namespace,
        bundle: &Path,
        membership: Membership,
        bindings: Arc<BindingLog>,
        calls: Arc<CallLog>,
        connections: Arc<Semaphore>,
    ) -> io::Result<()> {
        let address = Subnet::relay_of(membership.attachment.address);
        let listener = router.enter(|| listen(address.into()))?;
        let (bundle, (round_robin, gateway, tls)) = (bundle.to_owned(), Default::default());
        let relay = Arc::new(RelayedCalls {
            bundle,
            membership,
            bindings,
            round_robin,
            calls,
            gateway,
            tls,
        });
        accept(listener, connections, move |mut client| {
            let relay = relay.clone();
            async move { relay.call(&mut client).await.err().map(|_| client) }
        });
        Ok(())
    }

    async fn call(&self, client: &mut TcpStream) -> io::Result<()> {
        if client.peer_addr()?.ip() != self.membership.attachment.address {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let destination = sockopt::ip_original_dst(&*client)?;
        let api = self.membership.api_addresses().find(|(.., address)| address == destination.ip());
        if let Some((_, position, _)) = api {
            return self.gateway.serve(&self.bundle, position, client).await;
        }
        let name = self.bindings.current().name_of(*destination.ip());
        let (mut server, instance) = self.connect_to_service(name, destination).await?;
        server.tcp().map(|server| server.set_nodelay(true)).transpose()?;
        let peer = server.tcp().map(Peer::watch).transpose()?;
        let is_primary = instance.route == Route::Primary;
        let is_replaced = || is_primary && self.has_other_primary(name, &instance);
        let callee = Arc::new((instance.service.clone(), instance.instance.clone()));
        let meter = Meter::new(&self.calls, callee);
        let stale = until_stale(peer, is_replaced);
        let copied = copy(client, &mut server, Some(meter), Some(stale)).await;
        copied.inspect_err(|_| drop(server.tcp().map(TcpStream::set_zero_linger)))
    }

    /// Returns whether a name has moved on from its primary. A name that leads nowhere has not,
    /// because one slow check must not end every connection.
    fn has_other_primary(&self, address: Ipv4Addr, primary: &Endpoint) -> bool {
        let Ok(zones) = self.membership.zones() else { return false };
        let now = zones.endpoints(address).unwrap_or_default();
        !now.is_empty() && now.iter().all(|instance| instance.address != primary.address)
    }

    /// Connects by TLS if the instance's relay has that. A failed handshake never leads to clear text.
    async fn connect_to_instance(&self, to: &Endpoint, port: u16) -> io::Result<Stream> {
        match &to.tls_key {
            Some(key) => self.tls.dialer(key)?.connect(&to.address, port).await,
            None => to.connect(port).await.map(Stream::Plain),
        }
    }

    /// Connects to an instance behind a name's virtual address. The one that has the address which the
    /// container has called comes first.
    async fn connect_to_service(
        &self,
        name: Ipv4Addr,
        destination: SocketAddrV4,
    ) -> io::Result<(Stream, Endpoint)> {
        let turn = self.round_robin.fetch_add(1, Ordering::Relaxed);
        let deadline = Instant::now() + INSTANCE_TIMEOUT;
        let mut service = String::new();
        while Instant::now() < deadline {
            let zones = self.membership.zones()?;
            let instances = zones.endpoints(name).ok_or(ErrorKind::HostUnreachable)?;
            let called = instances.iter().position(|to| to.container == Some(*destination.ip()));
            let (last, first) = instances.split_at(called.unwrap_or(turn % instances.len().max(1)));
            for instance in first.iter().chain(last) {
                service.clone_from(&instance.service);
                let connecting = self.connect_to_instance(instance, destination.port());
                if let Ok(Ok(connection)) = timeout(CONNECT_TIMEOUT, connecting).await {
                    return Ok((connection, instance.clone()));
                }
            }
            if instances.iter().any(|instance| instance.route == Route::Replica) {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            sleep(RETRY_DELAY).await;
        }
        self.calls.record_unreached(service, UNAVAILABLE, INSTANCE_TIMEOUT.as_micros() as u64);
        Err(ErrorKind::TimedOut.into())
    }
}
