//! The client's endpoints, and failover between them.

use crate::{Access, Connection, Error};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::transport::Endpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// TCP keepalive drops an unresponsive host after four seconds. The kernel answers the probes, so
/// idle connections cost the server nothing.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 2;
/// HTTP/2 pings detect a stalled process when no renewal or hedged call does so sooner.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// One channel per endpoint. The current one is used until it fails.
pub(crate) struct Endpoints {
    channels: Vec<Connection>,
    /// The endpoints as configured.
    names: Vec<String>,
    current: AtomicUsize,
    /// Whether each endpoint has ever responded.
    responded: Vec<AtomicBool>,
    pub access: Access,
}

impl Endpoints {
    /// Creates lazy channels. `access` decides whether a bare `host:port` uses TLS.
    pub fn new<S: AsRef<str>>(
        endpoints: impl IntoIterator<Item = S>,
        access: &Access,
    ) -> Result<Endpoints, Error> {
        let names: Vec<String> =
            endpoints.into_iter().map(|text| text.as_ref().trim().to_owned()).collect();
        let settings = |endpoint: Endpoint| {
            endpoint
                .connect_timeout(CONNECT_TIMEOUT)
                .tcp_keepalive(Some(KEEPALIVE_IDLE))
                .tcp_keepalive_interval(Some(KEEPALIVE_INTERVAL))
                .tcp_keepalive_retries(Some(KEEPALIVE_PROBES))
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_TIMEOUT)
                .tcp_nodelay(true)
        };
        let channel = |text: &String| access.lazily(text, settings);
        let channels = names.iter().map(channel).collect::<Result<Vec<_>, Error>>()?;
        if channels.is_empty() {
            return Err(Error::BadEndpoint("no endpoint was given".into()));
        }
        let responded = names.iter().map(|_| AtomicBool::new(false)).collect();
        let current = AtomicUsize::new(0);
        let access = access.clone();
        Ok(Endpoints { channels, names, current, responded, access })
    }

    /// Returns the endpoint as configured.
    pub fn name(&self, index: usize) -> &str {
        &self.names[index]
    }

    /// Records a response, which proves that the endpoint is a Synod server.
    pub fn mark_responded(&self, index: usize) {
        self.responded[index].store(true, Ordering::Relaxed);
    }

    /// Returns whether the endpoint has ever responded.
    pub fn has_responded(&self, index: usize) -> bool {
        self.responded[index].load(Ordering::Relaxed)
    }

    /// Returns the number of endpoints.
    pub fn count(&self) -> usize {
        self.channels.len()
    }

    /// Returns the current endpoint and its index for [`Endpoints::mark_failed`].
    pub fn current(&self) -> (usize, Connection) {
        let index = self.current.load(Ordering::Relaxed);
        (index, self.channels[index].clone())
    }

    /// Returns the failover target for endpoint `index`.
    pub fn next_after(&self, index: usize) -> (usize, Connection) {
        let next = (index + 1) % self.channels.len();
        (next, self.channels[next].clone())
    }

    /// Fails over from endpoint `index`, unless another call already has.
    pub fn mark_failed(&self, index: usize) {
        let next = (index + 1) % self.channels.len();
        let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}
