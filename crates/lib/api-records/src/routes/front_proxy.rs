//! The cluster's setting for a proxy in front of the balancers, such as a CDN or a cloud's load balancer.

use super::parse_network;
use serde::{Deserialize, Serialize};

/// The key of the [`FrontProxy`]. Only root and the members write under its prefix.
pub const FRONT_PROXY: &str = "synod/dns/front-proxy";
/// The key of the copy that the balancers may read. The leader undoes any other change to it.
pub const FRONT_PROXY_COPY: &str = "synod/acme/front-proxy";
/// The path at which a public listener answers a proxy's health checks, for any host.
pub const HEALTH_PATH: &str = "/.well-known/synod/health";

const NETWORKS_MAX: usize = 500;
/// The shortest prefix of a network. A shorter one would let strangers choose their addresses.
const PREFIX_MIN: u8 = 7;

/// The networks from which Cloudflare connects, as listed at <https://www.cloudflare.com/ips/>.
const CLOUDFLARE: [&str; 22] = [
    "103.21.244.0/22",
    "103.22.200.0/22",
    "103.31.4.0/22",
    "104.16.0.0/13",
    "104.24.0.0/14",
    "108.162.192.0/18",
    "131.0.72.0/22",
    "141.101.64.0/18",
    "162.158.0.0/15",
    "172.64.0.0/13",
    "173.245.48.0/20",
    "188.114.96.0/20",
    "190.93.240.0/20",
    "197.234.240.0/22",
    "198.41.128.0/17",
    "2400:cb00::/32",
    "2405:8100::/32",
    "2405:b500::/32",
    "2606:4700::/32",
    "2803:f800::/32",
    "2a06:98c0::/29",
    "2c0f:f248::/32",
];

/// The networks of the proxies through which visitors reach the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FrontProxy {
    /// Those of proxies that append their client to `X-Forwarded-For`.
    pub networks: Vec<String>,
    /// Those of Cloudflare, which names its client in `CF-Connecting-IP`.
    pub cloudflare: Vec<String>,
}

impl FrontProxy {
    /// Reads addresses, CIDR blocks and the word `cloudflare`.
    pub fn from_words(words: &[String]) -> Result<FrontProxy, String> {
        let mut proxy = FrontProxy::default();
        for word in words {
            if word.eq_ignore_ascii_case("cloudflare") {
                proxy.cloudflare = CLOUDFLARE.map(String::from).into();
            } else {
                proxy.networks.push(word.clone());
            }
        }

        proxy.validate()?;
        Ok(proxy)
    }

    pub fn validate(&self) -> Result<(), String> {
        if self.networks.len() + self.cloudflare.len() > NETWORKS_MAX {
            return Err(format!("expected at most {NETWORKS_MAX} networks"));
        }

        for text in self.networks.iter().chain(&self.cloudflare) {
            let Some((_, prefix)) = parse_network(text) else {
                return Err(format!(
                    "{text:?}: expected cloudflare, an IP address, or a CIDR block such as 10.0.0.0/24"
                ));
            };
            if prefix < PREFIX_MIN {
                return Err(format!(
                    "{text} would let any visitor choose an address: name only the proxy's networks"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preset_and_networks_combine_but_never_cover_everybody() {
        let proxy = FrontProxy::from_words(&["cloudflare".into(), "10.0.0.0/24".into()]).unwrap();
        assert_eq!(proxy.networks, ["10.0.0.0/24"]);
        assert_eq!(proxy.cloudflare, CLOUDFLARE);

        for word in ["0.0.0.0/0", "128.0.0.0/1", "2000::/3", "fastly", "10.0.0.0/33"] {
            assert!(FrontProxy::from_words(&[word.into()]).unwrap_err().contains(word));
        }
    }
}
