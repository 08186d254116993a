//! Opens the connections of checks, and keeps them from addresses that only the machine should reach.
//!
//! The rule applies to the resolved address of each connection, so neither a DNS name nor a
//! redirect can bypass it.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use synod_http_client::{Dialer, Stream, host_and_port};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};

/// The IPv6 address of EC2's metadata service, which is not link-local.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Returns whether an address is link-local. Clouds serve a machine's credentials there.
fn is_forbidden(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address == EC2_METADATA,
    }
}

/// Returns the addresses that may be tried, or an error if there are none.
fn filter_allowed(resolved: impl Iterator<Item = SocketAddr>) -> io::Result<Vec<SocketAddr>> {
    let (forbidden, allowed): (Vec<_>, Vec<_>) =
        resolved.partition(|address| is_forbidden(address.ip()));
    if allowed.is_empty() && !forbidden.is_empty() {
        return Err(io::Error::other(
            "health checks are not allowed to connect to link-local or metadata addresses",
        ));
    }
    Ok(allowed)
}

/// The addresses that a check may connect to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    Anywhere,
    /// No link-local or metadata address.
    Restricted,
}

impl Reach {
    /// Connects to the first allowed address of `target` that accepts the connection.
    pub async fn connect(self, target: impl ToSocketAddrs) -> io::Result<TcpStream> {
        if self == Reach::Anywhere {
            return TcpStream::connect(target).await;
        }
        TcpStream::connect(filter_allowed(lookup_host(target).await?)?.as_slice()).await
    }

    /// Returns a dialer that uses no proxy, because a proxy would resolve the name itself.
    pub(crate) fn dialer(self) -> Dialer {
        Dialer::new(move |to| {
            Box::pin(async move { Ok(Stream::new(self.connect(host_and_port(&to)).await?)) })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_addresses_are_never_tried() {
        let socket_addr = |ip: &str| SocketAddr::new(ip.parse().unwrap(), 80);
        for ip in ["169.254.0.1", "::ffff:169.254.0.1", "fe80::1", "fd00:ec2::254"] {
            assert!(filter_allowed([socket_addr(ip)].into_iter()).is_err(), "{ip}");
            let filtered = filter_allowed([socket_addr(ip), socket_addr("10.0.0.1")].into_iter());
            assert_eq!(filtered.ok(), Some(vec![socket_addr("10.0.0.1")]), "{ip}");
        }
        for ip in ["127.0.0.1", "169.255.0.1", "::1", "fd00::1"] {
            assert_eq!(
                filter_allowed([socket_addr(ip)].into_iter()).ok(),
                Some(vec![socket_addr(ip)]),
                "{ip}"
            );
        }
    }
}
