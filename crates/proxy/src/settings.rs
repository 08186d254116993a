//! What can be set.

use http::HeaderName;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_balance::Options;
use synod_base::Tick;
use synod_net::Tls;

/// Settings of a proxy.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The one service that all requests are for; otherwise host and path name it.
    pub service: Option<String>,
    /// Connections are carried to that service as they are, whatever is spoken on them.
    pub tcp: bool,
    /// How each service is balanced.
    pub balance: Options,
    /// What the policy `hash` goes by.
    pub hash_by: HashBy,
    /// How long is waited for what.
    pub times: Times,
    /// With what certificate clients are served; `None`: in the plain.
    pub tls: Option<Arc<Tls>>,
    /// Each connection begins with the PROXY protocol, by which another load balancer says who its
    /// client is.
    pub behind_another: bool,
    /// What the names of services end with, for DNS: `web.service.DOMAIN`.
    pub domain: String,
    /// What Consul's clients may call this cluster. It calls itself by the first.
    pub datacenters: Vec<String>,
}

impl Settings {
    /// Whether that is a name of this cluster.
    pub(crate) fn is_here(&self, datacenter: &str) -> bool {
        self.datacenters.iter().any(|own| own.eq_ignore_ascii_case(datacenter))
    }

    pub(crate) fn datacenter(&self) -> &str {
        self.datacenters.first().map_or("", String::as_str)
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            service: None,
            tcp: false,
            balance: Options::default(),
            hash_by: HashBy::default(),
            times: Times::default(),
            tls: None,
            behind_another: false,
            domain: "synod".into(),
            // The second is in the settings of all who never gave Consul another.
            datacenters: vec!["synod".into(), "dc1".into()],
        }
    }
}

/// What requests have in common that go to the same instance by the policy `hash`.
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
                .map_err(|_| format!("{name:?} cannot be the name of a header")),
            _ => Err(format!("{text:?}: say address, header:NAME or cookie:NAME")),
        }
    }
}

/// How long is waited for what. There is no limit for a whole request: a long download or a
/// long poll is no error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Times {
    /// For an instance to accept a connection.
    pub connect: Duration,
    /// For the rest of a request's head, from its first byte.
    pub head: Duration,
    /// For an instance to begin its answer, while nothing of the request comes any more.
    pub first_byte: Duration,
    /// For the next byte in either direction, and for a client's next request.
    pub idle: Duration,
    /// For the next byte in either direction of a connection that is no HTTP any more.
    pub tunnel: Duration,
    /// For an instance that gets requests, when there is none.
    pub wait: Duration,
    /// For open requests, when the proxy shall end.
    pub drain: Duration,
}

impl Default for Times {
    fn default() -> Times {
        Times {
            connect: Duration::from_secs(2),
            head: Duration::from_secs(10),
            first_byte: Duration::from_secs(60),
            idle: Duration::from_secs(60),
            tunnel: Duration::from_secs(3_600),
            wait: Duration::from_secs(1),
            drain: Duration::from_secs(30),
        }
    }
}

/// The proxy's own time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Never 0, so that 0 can mean *not yet*.
    pub fn now(&self) -> Tick {
        Tick(whole_ms(self.0.elapsed()) + 1)
    }
}

pub(crate) fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_hash_goes_by() {
        assert_eq!("address".parse(), Ok(HashBy::Address));
        let header = HeaderName::from_static("x-user");
        assert_eq!("header:X-User".parse(), Ok(HashBy::Header(header)));
        assert_eq!("cookie:sid".parse(), Ok(HashBy::Cookie("sid".into())));
        for bad in ["", "header", "header:", "header:a b", "cookie:", "path:x"] {
            assert!(bad.parse::<HashBy>().is_err(), "{bad}");
        }
    }
}
