//! The proxy in front of the public listeners, as the cluster's setting describes it.
//!
//! **Invariant**: a CDN passes on whatever its visitors send. So only the part of a header that the proxy
//! has written counts, and an instance gets the same headers as if the visitor had connected directly.

use crate::catalog::Catalog;
use crate::fields::{Fields, Name};
use crate::forwarding::{Networks, parse_hop};
use http::HeaderName;
use std::net::IpAddr;
use std::time::Duration;
use synod_api_records::routes::{FRONT_PROXY_COPY, FrontProxy};
use synod_client::{Client, Error};
use tokio::sync::watch;

/// How long a proxy's connection stays open between requests. The proxy must be the one to close it, or a
/// request is lost on its way. Cloudflare does so after 900 s.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(920);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The same after a refusal, each of which is a line in the audit log.
const REFUSAL_DELAY: Duration = Duration::from_secs(60);

static CONNECTING_IP: HeaderName = HeaderName::from_static("cf-connecting-ip");

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Front {
    networks: Networks,
    cloudflare: Networks,
}

impl Front {
    pub fn new(setting: &FrontProxy) -> Front {
        Front {
            networks: Networks::from_list(&setting.networks),
            cloudflare: Networks::from_list(&setting.cloudflare),
        }
    }

    pub fn contains(&self, peer: IpAddr) -> bool {
        self.networks.contains(peer) || self.cloudflare.contains(peer)
    }

    /// Returns the visitor who has sent a request through `peer`.
    pub fn visitor(&self, peer: IpAddr, fields: &Fields) -> IpAddr {
        let mut hops = Vec::from_iter(fields.tokens(Name::ForwardedFor));
        let mut sender = peer;

        // Anybody can send requests from Cloudflare's addresses, by a Worker. So its list proves nothing.
        while !self.cloudflare.contains(sender) {
            let earlier = hops.pop().and_then(parse_hop);
            match earlier.filter(|_| self.networks.contains(sender)) {
                Some(hop) => sender = hop,
                None => return sender.to_canonical(),
            }
        }
        fields.get_by_name(&CONNECTING_IP).and_then(parse_hop).unwrap_or(sender).to_canonical()
    }

    /// Makes Cloudflare's header as true as the others, since programs behind Cloudflare rely on it.
    pub fn correct_headers(&self, fields: &mut Fields, visitor: &str) {
        if !self.cloudflare.is_empty() {
            fields.remove_by_name(CONNECTING_IP.as_str());
            fields.push(CONNECTING_IP.as_ref(), visitor.as_bytes());
        }
    }
}

fn decode(value: &[u8]) -> Result<FrontProxy, String> {
    let setting: FrontProxy = synod_facts::decode(FRONT_PROXY_COPY.as_bytes(), value)?;
    setting.validate()?;
    Ok(setting)
}

/// Keeps the catalog's setting current for as long as the future is polled. It signals `answered` once the
/// cluster has answered, and keeps the last setting through failures.
pub(crate) async fn follow(catalog: &Catalog, client: &Client, answered: &watch::Sender<()>) {
    let mut mirror = client.mirror(FRONT_PROXY_COPY);
    let mut has_warned = false;

    loop {
        let (read, delay) = match mirror.changed().await {
            Ok(()) => {
                let entry = mirror.entries().get(FRONT_PROXY_COPY.as_bytes());
                (entry.map(|entry| decode(&entry.value)).transpose(), Duration::ZERO)
            }
            Err(error @ Error::Refused(_)) => (Err(error.to_string()), REFUSAL_DELAY),
            Err(_) => {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };

        match read {
            Ok(setting) => catalog.set_front_proxy(setting.as_ref()),
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(target: "synod::proxy", key = FRONT_PROXY_COPY, error, "cannot read which proxy is in front of the cluster");
            }
            Err(_) => {}
        }
        answered.send_replace(());
        tokio::time::sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visitor_is_the_one_whom_a_proxy_has_seen() {
        let setting = FrontProxy::from_words(&["cloudflare".into(), "10.0.0.0/24".into()]).unwrap();
        let front = Front::new(&setting);
        let worker = "2a06:98c0:3600::103";

        for (peer, list, connecting, visitor) in [
            ("192.0.2.1", "198.51.100.6", "198.51.100.6", "192.0.2.1"),
            ("173.245.48.1", "198.51.100.6,192.0.2.1", "192.0.2.1", "192.0.2.1"),
            ("173.245.48.1", "198.51.100.6,2a06:98c0:3600::103", worker, worker),
            ("173.245.48.1", "198.51.100.6", "", "173.245.48.1"),
            ("10.0.0.1", "198.51.100.6, 192.0.2.1", "198.51.100.6", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.1:4711, 10.0.0.2", "", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.1, 173.245.48.1", "192.0.2.1", "192.0.2.1"),
            ("10.0.0.1", "198.51.100.6, unknown", "", "10.0.0.1"),
        ] {
            let fields =
                Fields::from_pairs(&[("x-forwarded-for", list), ("cf-connecting-ip", connecting)]);
            assert_eq!(
                front.visitor(peer.parse().unwrap(), &fields).to_string(),
                visitor,
                "{list}"
            );
        }
    }
}
