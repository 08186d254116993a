//! Instance listings for client-side discovery: DNS, scrapers and Consul's API.

use crate::catalog::{Catalog, RegistryState};
use crate::upstream::pool::host_port;
use synod_kv_coordination::{Instance, ServiceMode};

/// An instance with an address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ListedInstance {
    pub instance: Instance,
    pub host: String,
    pub port: u16,
    /// Whether clients should be sent there.
    pub routable: bool,
}

impl ListedInstance {
    /// Returns the instance's role in an active/passive service.
    pub fn role(&self) -> Option<&'static str> {
        match self.instance.record.mode {
            ServiceMode::ActiveActive => None,
            ServiceMode::ActivePassive if self.routable => Some("active"),
            ServiceMode::ActivePassive => Some("passive"),
        }
    }

    /// Returns the role followed by the instance's own tags.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.role().into_iter().chain(self.instance.record.tags.iter().map(String::as_str))
    }

    /// Returns whether the instance has `tag`, ignoring case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags().any(|candidate| candidate.eq_ignore_ascii_case(tag))
    }
}

impl Catalog {
    /// Returns whether a table has been loaded.
    pub(crate) fn is_loaded(&self) -> bool {
        !matches!(self.state(), RegistryState::Unknown(_))
    }

    /// Returns the instances of all services, or `None` until a table has been loaded.
    pub fn all_instances(&self) -> Option<Vec<Instance>> {
        let is_loaded = self.is_loaded();
        let services = self.services();
        let instances = services.values().flat_map(|service| service.instances());
        is_loaded.then(|| instances.map(|(instance, _)| instance).collect())
    }

    /// Returns the datacenter's names. The first is the one reported.
    pub fn datacenters(&self) -> &[String] {
        &self.settings.datacenters
    }

    /// Returns a service's instances, or `None` for an unknown service. The name is
    /// case-insensitive.
    pub(crate) fn list_instances(&self, service: &str) -> Option<Vec<ListedInstance>> {
        let services = self.services();
        let find_ignoring_case =
            || services.values().find(|s| s.name.eq_ignore_ascii_case(service));
        let found = services.get(service).or_else(find_ignoring_case)?;
        let listed = |(instance, routable): (Instance, bool)| {
            let (host, port) = host_port(&instance.record.address).ok()?.rsplit_once(':')?;
            let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
            let port = port.parse().ok()?;
            Some(ListedInstance { host, port, routable, instance })
        };
        Some(found.instances().into_iter().filter_map(listed).collect())
    }
}
