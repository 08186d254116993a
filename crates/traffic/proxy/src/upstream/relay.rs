//! Reaches isolated containers by TLS to their relays, which offer a shortcut or carry the connection.
//!
//! **Invariant**: a failed handshake never leads to clear text. Only a balancer that the cluster has
//! not given the secret uses an instance's registered address, and only if the instance allows that.

use crate::upstream::shortcut::{Line, SpareLines};
use crate::upstream::stream::InstanceStream;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_client::Client;
use synod_jobs_relay::{Announcement, BALANCER_SECRET_PATH, BalancerDialer, TlsSupport};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The time between two fetches of the secret, unless a relay rejects it, and the least such time.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const FETCH_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Delay before retrying a fetch that no node has answered.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the previous secret is tried after a rotation, which relays learn of one by one.
const ROTATION_GRACE: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
struct Secrets {
    /// The secret, or why there is none. `None` until the first fetch has ended.
    current: Option<Result<String, String>>,
    /// The secret before that, and when it was replaced.
    previous: Option<(String, Instant)>,
}

/// The balancers' secret. It is fetched only once an instance needs it.
#[derive(Default)]
pub(crate) struct RelayAccess {
    secrets: watch::Sender<Secrets>,
    wanted: Notify,
}

impl RelayAccess {
    /// Keeps the secret current for as long as the future is polled.
    pub async fn follow(&self, client: &Client) {
        if self.secrets.borrow().current.is_none() {
            self.wanted.notified().await;
        }
        let mut was_refused = false;
        loop {
            let fetched = client.fetch(BALANCER_SECRET_PATH).await;
            let is_refused =
                fetched.as_ref().is_err_and(|e| e.kind() == ErrorKind::PermissionDenied);
            let is_answered = fetched.is_ok() || is_refused;
            // The secret outlasts one refusal, because a revoked balancer serves until it notices.
            let is_settled = fetched.is_ok() || is_refused && was_refused;
            was_refused = is_refused;
            let fetched = fetched.map_err(|e| e.to_string());
            if is_settled || !matches!(self.secrets.borrow().current, Some(Ok(_))) {
                self.set(fetched.map(|body| String::from_utf8_lossy(&body).into_owned()));
            } else {
                // Connections that wait for this fetch can try other instances now.
                self.secrets.send_modify(|_| {});
            }
            sleep(FETCH_INTERVAL_MIN).await;
            let pause = if is_answered { POLL_INTERVAL } else { RETRY_DELAY };
            let _ = timeout(pause, self.wanted.notified()).await;
        }
    }

    pub fn set(&self, fetched: Result<String, String>) {
        self.secrets.send_modify(|secrets| {
            match (secrets.current.replace(fetched.clone()), fetched) {
                (Some(Ok(old)), Ok(new)) if old != new => {
                    secrets.previous = Some((old, Instant::now()))
                }
                (None | Some(Ok(_)), Err(error)) => tracing::warn!(
                    target: "synod::proxy",
                    error,
                    "cannot get the secret that encrypts requests to containers, which needs write \
                     permission on synod/job/load/; using clear text where workers allow it"
                ),
                _ => {}
            }
        });
    }
}

/// The way to one instance through its relay.
pub(crate) struct RelayRoute {
    pub relay: Announcement,
    /// Whether the instance is on this machine, and has an open port.
    is_local: bool,
    pub(super) spares: Arc<SpareLines>,
    access: Arc<RelayAccess>,
    /// The dialer for a secret. It holds the sessions that can be resumed.
    dialer: Mutex<Option<(String, BalancerDialer)>>,
}

impl RelayRoute {
    pub fn new(relay: Announcement, access: &Arc<RelayAccess>) -> RelayRoute {
        let is_local = relay.tls != TlsSupport::Required && is_local(&relay.address);
        if access.secrets.borrow().current.is_none() {
            access.wanted.notify_one();
        }

        let (spares, dialer) = Default::default();
        RelayRoute { relay, is_local, spares, access: access.clone(), dialer }
    }

    /// Connects to the instance, or returns `None` if its registered address is to be used. Only the
    /// relay knows where a `routed` port leads, and can show the instance a `visitor`.
    pub async fn connect(
        &self,
        routed: Option<u16>,
        visitor: Option<IpAddr>,
    ) -> io::Result<Option<InstanceStream>> {
        if visitor.is_none()
            && let Some(line) = self.spares.take(routed)
        {
            match line.connect(&self.spares).await {
                // The relay closes a line once that is old.
                Err(e) if e.kind() != ErrorKind::ConnectionRefused => {}
                connected => return connected.map(Some),
            }
        }

        let mut updates = self.access.secrets.subscribe();
        let known = updates.wait_for(|secrets| secrets.current.is_some()).await.map(|s| s.clone());
        match self.try_secrets(known.map_err(io::Error::other)?, routed, visitor).await {
            Err(e) if e.kind() == ErrorKind::PermissionDenied => {
                // The relay may have learned of a rotation first.
                self.access.wanted.notify_one();
                updates.changed().await.map_err(io::Error::other)?;
                let known = updates.borrow().clone();
                self.try_secrets(known, routed, visitor).await
            }
            connected => connected,
        }
    }

    async fn try_secrets(
        &self,
        secrets: Secrets,
        routed: Option<u16>,
        visitor: Option<IpAddr>,
    ) -> io::Result<Option<InstanceStream>> {
        let Announcement { id, tls, .. } = &self.relay;
        let address = &match self.is_local && routed.is_none() {
            true => self.relay.address.clone(),
            false => self.relay.nearest_address(),
        };

        let current = match secrets.current.unwrap_or(Err(String::new())) {
            Ok(secret) => secret,
            Err(_) if *tls != TlsSupport::Required && routed.is_none() && visitor.is_none() => {
                return Ok(None);
            }
            Err(reason) => {
                let message =
                    format!("its worker requires TLS, and the secret is missing: {reason}");
                return Err(io::Error::new(ErrorKind::PermissionDenied, message));
            }
        };
        let previous = secrets.previous.filter(|(_, since)| since.elapsed() < ROTATION_GRACE);
        let dialled = self.dialer(current)?.connect_for(address, routed, visitor).await;
        let (stream, offered) = match (dialled, previous) {
            (Err(e), Some((secret, _))) if e.kind() == ErrorKind::PermissionDenied => {
                BalancerDialer::new(&secret, id)?.connect_for(address, routed, visitor).await?
            }
            (dialled, _) => dialled?,
        };

        let Some(shortcut) = offered else {
            return Ok(Some(InstanceStream::for_visitor(stream, visitor)));
        };
        Line { stream, shortcut, routed }.connect(&self.spares).await.map(Some)
    }

    fn dialer(&self, secret: String) -> io::Result<BalancerDialer> {
        let mut cached = self.dialer.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, dialer)) = cached.as_ref().filter(|(known, _)| *known == secret) {
            return Ok(dialer.clone());
        }
        let dialer = BalancerDialer::new(&secret, &self.relay.id)?;
        *cached = Some((secret, dialer.clone()));
        Ok(dialer)
    }
}

/// Returns whether `address` belongs to this machine. Binding to it would prove nothing where
/// `ip_nonlocal_bind` is set. Connecting a UDP socket looks up the route, and sends nothing.
fn is_local(address: &str) -> bool {
    let Ok(address) = address.parse::<SocketAddr>() else { return false };
    let source = || {
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(address)?;
        socket.local_addr()
    };
    address.ip().is_loopback() || source().is_ok_and(|source| source.ip() == address.ip())
}
