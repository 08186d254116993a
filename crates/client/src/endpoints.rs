//! The client's endpoints, and failover between them.

use crate::{Access, Connection, Error};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::transport::Endpoint;

const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// TCP keepalive drops an unresponsive host after four seconds. The kernel answers the probes, so
/// idle connections cost the server nothing.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBE_EVERY: Duration = Duration::from_secs(1);
const PROBES: u32 = 2;
/// HTTP/2 pings detect a stalled process when no renewal or hedged call does so sooner.
const PING_EVERY: Duration = Duration::from_secs(20);
const PONG_WITHIN: Duration = Duration::from_secs(2);

/// One channel per endpoint. The current one is used until it fails.
pub(crate) struct Endpoints {
    channels: Vec<Connection>,
    /// The endpoints as configured.
    names: Vec<String>,
    current: AtomicUsize,
    /// Whether each endpoint has ever responded.
    answered: Vec<AtomicBool>,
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
                .connect_timeout(CONNECT_WITHIN)
                .tcp_keepalive(Some(PROBE_AFTER))
                .tcp_keepalive_interval(Some(PROBE_EVERY))
                .tcp_keepalive_retries(Some(PROBES))
                .http2_keep_alive_interval(PING_EVERY)
                .keep_alive_timeout(PONG_WITHIN)
                .tcp_nodelay(true)
        };
        let channel = |text: &String| access.lazily(text, settings);
        let channels = names.iter().map(channel).collect::<Result<Vec<_>, Error>>()?;
        if channels.is_empty() {
            return Err(Error::BadEndpoint("no endpoint is given".into()));
        }
        let answered = names.iter().map(|_| AtomicBool::new(false)).collect();
        Ok(Endpoints { channels, names, current: AtomicUsize::new(0), answered })
    }

    /// Returns the endpoint as configured.
    pub fn name(&self, number: usize) -> &str {
        &self.names[number]
    }

    /// Records a response, which proves that the endpoint is a Synod server.
    pub fn answered(&self, number: usize) {
        self.answered[number].store(true, Ordering::Relaxed);
    }

    /// Returns whether the endpoint has ever responded.
    pub fn has_answered(&self, number: usize) -> bool {
        self.answered[number].load(Ordering::Relaxed)
    }

    /// Returns the number of endpoints.
    pub fn count(&self) -> usize {
        self.channels.len()
    }

    /// Returns the current endpoint and its index for [`Endpoints::failed`].
    pub fn current(&self) -> (usize, Connection) {
        let number = self.current.load(Ordering::Relaxed);
        (number, self.channels[number].clone())
    }

    /// Returns the failover target for endpoint `number`.
    pub fn after(&self, number: usize) -> (usize, Connection) {
        let next = (number + 1) % self.channels.len();
        (next, self.channels[next].clone())
    }

    /// Fails over from endpoint `number`, unless another call already has.
    pub fn failed(&self, number: usize) {
        let next = (number + 1) % self.channels.len();
        let _ = self.current.compare_exchange(number, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}
