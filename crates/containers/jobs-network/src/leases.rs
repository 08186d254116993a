//! Leases the addresses of a node's subnet to its containers.

use crate::{CONTAINERS_MAX, ContainerAddress, Subnet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a freed address stays with its application. This is the longest TTL of a DNS answer.
const QUARANTINE_MS: u64 = 600_000;
/// The most addresses that one application keeps in quarantine, so that short jobs cannot use them up.
const QUARANTINED_MAX: usize = 32;

/// The holder of an address, or its last holder. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Lease {
    /// The name of the task's run.
    pub run: String,
    pub application: String,
    pub job: String,
    pub task: u32,
    pub hostname: String,
    /// The IDs of its networks.
    pub networks: Vec<String>,
    /// Whether it may connect only to services.
    pub is_internal: bool,
    /// Whether it refuses connections until its volumes are loaded.
    pub is_gated: bool,
    /// Whether names lead to it, so that its callers may keep its address.
    pub is_service: bool,
    pub released_ms: Option<u64>,
}

/// A node's leases, by the index of their addresses.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Leases(BTreeMap<u16, Lease>);

impl Leases {
    /// Returns the index for a new container, or `None` if the subnet is full. A task gets its last
    /// address again, because programs such as Redis Sentinel remember addresses.
    pub fn acquire(&mut self, lease: Lease, now_ms: u64) -> Option<u16> {
        let mut freed = Vec::from_iter(self.0.iter().filter(|(_, old)| old.released_ms.is_some()));
        freed.sort_by_key(|(_, old)| (old.is_service, old.released_ms));
        let is_quarantined =
            |old: &Lease| old.released_ms.is_some_and(|ms| now_ms.abs_diff(ms) < QUARANTINE_MS);
        let own = Vec::from_iter(freed.iter().filter(|(_, o)| o.application == lease.application));
        let last = own.iter().rfind(|(_, old)| old.job == lease.job && old.task == lease.task);
        let has_many = own.iter().filter(|(_, old)| is_quarantined(old)).count() >= QUARANTINED_MAX;
        let index = (last.or(own.first().filter(|_| has_many)).map(|(index, _)| **index))
            .or_else(|| (0..CONTAINERS_MAX).find(|index| !self.0.contains_key(index)))
            .or_else(|| freed.iter().find(|(_, old)| !is_quarantined(old)).map(|(i, _)| **i))
            .or_else(|| own.first().map(|(index, _)| **index))?;
        self.0.insert(index, lease);
        Some(index)
    }

    pub fn release(&mut self, index: u16, now_ms: u64) {
        if let Some(lease) = self.0.get_mut(&index) {
            lease.released_ms.get_or_insert(now_ms);
        }
    }

    /// Returns the leases that are held.
    pub fn held(&self) -> impl Iterator<Item = (u16, &Lease)> {
        self.0.iter().filter(|(_, lease)| lease.released_ms.is_none()).map(|(i, lease)| (*i, lease))
    }

    /// Lists the containers for the other nodes.
    pub fn addresses(
        &self,
        subnet: Subnet,
        is_unloaded: impl Fn(&Lease) -> bool,
    ) -> Vec<ContainerAddress> {
        let address = |(index, lease): (u16, &Lease)| ContainerAddress {
            address: subnet.container(index),
            job: lease.job.clone(),
            task: lease.task,
            hostname: lease.hostname.clone(),
            networks: lease.networks.clone(),
            is_unloaded: is_unloaded(lease),
        };
        self.held().map(address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(application: &str, task: u32) -> Lease {
        Lease { application: application.into(), task, ..Lease::default() }
    }

    #[test]
    fn freed_address_reaches_another_application_only_after_its_quarantine() {
        let mut leases = Leases::default();
        for task in 0..CONTAINERS_MAX {
            assert_eq!(leases.acquire(lease("shop", task.into()), 0), Some(task));
        }
        [7, 9, 11].into_iter().for_each(|index| leases.release(index, u64::from(index)));
        assert_eq!(leases.acquire(lease("blog", 9), 20), None);
        assert_eq!(leases.acquire(lease("shop", 9), 20), Some(9));
        assert_eq!(leases.acquire(lease("shop", 999), 20), Some(7));
        assert_eq!(leases.acquire(lease("blog", 0), QUARANTINE_MS + 11), Some(11));
    }

    #[test]
    fn address_of_a_service_is_the_last_to_be_reused() {
        let mut leases = Leases::default();
        let service = leases.acquire(Lease { is_service: true, ..lease("ci", 9_999) }, 0).unwrap();
        leases.release(service, 0);

        for task in 0..2_000 {
            let now_ms = u64::from(task) * 60_000;
            let index = leases.acquire(lease("ci", task), now_ms).unwrap();
            leases.release(index, now_ms);
            assert_ne!(index, service);
        }
    }

    #[test]
    fn short_jobs_leave_addresses_for_other_applications() {
        let mut leases = Leases::default();
        for task in 0..2_000 {
            let index = leases.acquire(lease("ci", task), task.into()).unwrap();
            leases.release(index, task.into());
        }
        assert_eq!(leases.acquire(lease("shop", 0), 2_000), Some(QUARANTINED_MAX as u16));
    }
}
