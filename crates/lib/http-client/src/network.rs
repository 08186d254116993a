//! Reaches servers through the environment's proxies, and gives up on connections that stall.

mod dialer;
mod proxies;

pub use dialer::{Detour, refusal};
pub use proxies::{LoginUrl, is_loopback};

use crate::Failure;
use http::Uri;
use proxies::Proxies;
use std::sync::Arc;
use std::time::Duration;

/// The variable that overrides the time for which a connection may carry no data.
const STALL_TIMEOUT_VARIABLE: &str = "SYNOD_STALL_TIMEOUT";

/// How servers are reached.
#[derive(Clone)]
pub struct Network {
    proxies: Arc<Proxies>,
    /// A connection fails once it has carried no data in either direction for this long.
    stall_timeout: Duration,
}

impl Network {
    /// Uses no proxy, as befits the cluster's own nodes.
    pub fn direct(stall_timeout: Duration) -> Network {
        Network { proxies: Arc::default(), stall_timeout }
    }

    /// Reads the proxy variables, and the one that overrides `stall_timeout`.
    pub fn from_env(
        variable: &dyn Fn(&str) -> Option<String>,
        stall_timeout: Duration,
    ) -> Result<Network, String> {
        let stall_timeout = match variable(STALL_TIMEOUT_VARIABLE) {
            None => stall_timeout,
            Some(text) => synod_formats::parse_duration_ns(&text)
                .filter(|nanos| *nanos > 0)
                .map(Duration::from_nanos)
                .ok_or_else(|| {
                    format!("{STALL_TIMEOUT_VARIABLE} is {text:?}: expected a duration such as 90s")
                })?,
        };
        Ok(Network::with_proxies(variable, stall_timeout))
    }

    /// Reads only the proxy variables.
    pub fn with_proxies(
        variable: &dyn Fn(&str) -> Option<String>,
        stall_timeout: Duration,
    ) -> Network {
        Network { proxies: Arc::new(Proxies::from_env(variable)), stall_timeout }
    }

    /// Returns the proxy for a request, if it needs one.
    pub fn proxy_for(&self, uri: &Uri) -> Result<Option<&LoginUrl>, Failure> {
        self.proxies.select(uri)
    }
}
