//! The host and port of a URL.

use std::fmt;
use url::Url;

/// Where a URL is served. It is displayed as `HOST:PORT`, with brackets around an IPv6 address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Address {
    host: String,
    /// The URL's port, or that of its scheme.
    pub port: u16,
}

impl Address {
    /// Parses a URL, or `HOST:PORT`, which stands for an `http://` URL.
    pub fn parse(text: &str) -> Option<Address> {
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{text}")).ok()?;
        Some(Address { host: url.host_str()?.to_owned(), port: url.port_or_known_default()? })
    }

    /// Returns the name or the IP address, without brackets.
    pub fn host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_the_host_and_port_of_a_url() {
        for (text, host, whole) in [
            ("http://10.0.0.1:2380/", "10.0.0.1", "10.0.0.1:2380"),
            ("https://user:secret@Node_1.example/path", "node_1.example", "node_1.example:443"),
            ("http://a:80", "a", "a:80"),
            ("https://[::1]:2379", "::1", "[::1]:2379"),
            ("localhost:2181", "localhost", "localhost:2181"),
        ] {
            let address = Address::parse(text).expect(text);
            assert_eq!((address.host(), address.to_string().as_str()), (host, whole));
        }
        for bad in ["", "http://:1", "http://a:port", "http://a:65536", "unix:///run/synod.sock"] {
            assert_eq!(Address::parse(bad), None, "{bad}");
        }
    }
}
