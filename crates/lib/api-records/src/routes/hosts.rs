//! Wildcard hosts, and the grants that limit them.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key of [`HostGrants`]. The balancers' role covers its prefix.
pub const HOST_GRANTS: &str = "synod/acme/grants";

/// Returns the host of an HTTP or TLS route.
pub fn host_of(route: &str) -> &str {
    route.strip_prefix("tls:").unwrap_or(route).split('/').next().unwrap_or_default()
}

/// Returns the wildcard that matches a host, such as `*.example.com` for `a.example.com`.
pub fn wildcard_of(host: &str) -> Option<String> {
    let (label, domain) = host.split_once('.')?;
    let is_label_char = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    (!label.is_empty() && label.chars().all(is_label_char)).then(|| format!("*.{domain}"))
}

/// Returns the grants that would cover a host, the narrowest first.
pub fn covering_grants(host: &str) -> impl Iterator<Item = String> {
    let domains = host.match_indices('.').map(move |(dot, _)| format!("*{}", &host[dot..]));
    std::iter::once(host.to_owned()).chain(domains)
}

/// The hosts that teams were granted. The leader publishes them, because balancers may not read roles.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostGrants {
    /// Each granted host or `*.DOMAIN`, with those of its holders' services that have a wildcard route.
    pub hosts: BTreeMap<String, BTreeSet<String>>,
}

impl HostGrants {
    /// Returns whether a service's route for `wildcard` may get a host. Only a narrower grant prevents that.
    pub fn admits(&self, wildcard: &str, service: &str, host: &str) -> bool {
        self.hosts.is_empty()
            || covering_grants(host)
                .take_while(|grant| grant != wildcard)
                .find_map(|grant| self.hosts.get(&grant))
                .is_none_or(|services| services.contains(service))
    }

    /// Returns whether a service belongs to a team that was granted the host `*`.
    pub fn is_default_of_team(&self, service: &str) -> bool {
        self.hosts.get(super::ANY_HOST).is_some_and(|services| services.contains(service))
    }
}
