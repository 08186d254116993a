//! Proxy settings.

use crate::forwarding::Networks;
use http::HeaderName;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_base::Tick;
use synod_proxy_balance::BalancerOptions;
use synod_tls::Tls;

/// Settings of a proxy.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Sends all requests to this service instead of routing by host and path.
    pub service: Option<String>,
    /// Forwards raw TCP connections to `service`.
    pub tcp: bool,
    /// Load-balancing options for every service.
    pub balance: BalancerOptions,
    /// Key source for the `hash` policy.
    pub hash_by: HashBy,
    pub timeouts: Timeouts,
    /// TLS configuration for clients; `None` for plaintext.
    pub tls: Option<Arc<Tls>>,
    /// Requires a PROXY protocol header from the trusted proxies, or from everyone if there are none.
    pub proxy_protocol: bool,
    /// The peers that may name the client.
    pub trusted_proxies: Networks,
    /// Records the request series of services.
    pub record: bool,
    /// DNS domain, as in `web.service.DOMAIN`.
    pub domain: String,
    /// Datacenter names accepted from Consul clients. The first is the one reported.
    pub datacenters: Vec<String>,
}

impl Settings {
    /// Returns whether a connection from `peer` begins with a PROXY protocol header.
    pub(crate) fn expects_proxy_header(&self, peer: IpAddr) -> bool {
        self.proxy_protocol
            && (self.trusted_proxies.is_empty() || self.trusted_proxies.contains(peer))
    }

    /// Returns whether `datacenter` names this cluster.
    pub(crate) fn is_own_datacenter(&self, datacenter: &str) -> bool {
        self.datacenters.iter().any(|known| known.eq_ignore_ascii_case(datacenter))
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            service: None,
            tcp: false,
            balance: BalancerOptions::default(),
            hash_by: HashBy::default(),
            timeouts: Timeouts::default(),
            tls: None,
            proxy_protocol: false,
            trusted_proxies: Networks::default(),
            record: true,
            domain: "synod".into(),
            // `dc1` is Consul's default.
            datacenters: vec!["synod".into(), "dc1".into()],
        }
    }
}

/// The request attribute that the `hash` policy uses for affinity.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum HashBy {
    /// The client's address.
    #[default]
    Address,
    /// The value of a header.
    Header(HeaderName),
    /// The value of a cookie.
    Cookie(String),
}

impl FromStr for HashBy {
    type Err = String;

    fn from_str(text: &str) -> Result<HashBy, String> {
        match text.split_once(':') {
            None if text == "address" => Ok(HashBy::Address),
            Some(("cookie", name)) if !name.is_empty() => Ok(HashBy::Cookie(name.into())),
            Some(("header", name)) => name
                .parse()
                .map(HashBy::Header)
                .map_err(|_| format!("{name:?} is not a valid header name")),
            _ => Err(format!("{text:?}: expected address, header:NAME or cookie:NAME")),
        }
    }
}

/// Timeouts. None covers a whole request, because long downloads and long polls are legitimate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// For an instance to accept a connection.
    pub connect: Duration,
    /// For the rest of a request's head, from its first byte, and for a PROXY protocol header.
    pub head: Duration,
    /// For an instance to start its response, from the last upload progress.
    pub first_byte: Duration,
    /// For the next byte in either direction, and for a client's next request.
    pub idle: Duration,
    /// For the next byte in either direction of a tunnel.
    pub tunnel: Duration,
    /// For an instance to become available when there is none.
    pub wait: Duration,
    /// The same during a planned restart.
    pub hold: Duration,
    /// For in-flight requests during shutdown.
    pub drain: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            connect: Duration::from_secs(2),
            head: Duration::from_secs(10),
            first_byte: Duration::from_secs(60),
            idle: Duration::from_secs(60),
            tunnel: Duration::from_secs(3_600),
            wait: Duration::from_secs(1),
            hold: Duration::from_secs(60),
            drain: Duration::from_secs(30),
        }
    }
}

/// The proxy's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Returns the time in milliseconds. Never 0, so that 0 can mean *not yet*.
    pub fn now(&self) -> Tick {
        Tick(to_millis(self.0.elapsed()) + 1)
    }
}

pub(crate) fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_hash_key_sources() {
        assert_eq!("address".parse(), Ok(HashBy::Address));
        let header = HeaderName::from_static("x-user");
        assert_eq!("header:X-User".parse(), Ok(HashBy::Header(header)));
        assert_eq!("cookie:sid".parse(), Ok(HashBy::Cookie("sid".into())));
        for bad in ["", "header", "header:", "header:a b", "cookie:", "path:x"] {
            assert!(bad.parse::<HashBy>().is_err(), "{bad}");
        }
    }
}
