//! Forwards the addresses that containers have resolved earlier, and to which their names no longer lead.

use crate::container::bundle_dir;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use synod_jobs_containers::{Binding, Bindings, Zone};
use synod_jobs_network::{Leases, Policy, Subnet};

/// Makes each name without an instance keep the address that it has in its network's `earlier` zone. A
/// program that starts meanwhile would otherwise take the virtual address for a further peer.
pub(super) fn keep_vacated(
    zones: &mut BTreeMap<String, Zone>,
    earlier: impl Fn(&str) -> Option<Arc<Zone>>,
) {
    let members = zones.values().flat_map(|zone| &zone.members);
    let holders = BTreeMap::from_iter(members.map(|(address, one)| (*address, one.job.clone())));

    for (network, zone) in zones {
        let Some(earlier) = earlier(network) else { continue };

        for (text, name) in &mut zone.names {
            let is_vacant = name.resolves_directly && name.containers().next().is_none();
            let before = earlier.names.get(text).filter(|one| is_vacant && one.resolves_directly);
            let Some((address, job)) = before.and_then(|one| one.containers().next()) else {
                continue;
            };

            if holders.get(&address).is_none_or(|holder| holder == job) {
                name.vacated = Some(Binding { address, name: name.address, job: job.to_owned() });
            }
        }
    }
}

/// The address and the bindings of each of a node's containers, by the name of its run.
#[derive(Default)]
pub(super) struct Forwards(BTreeMap<String, (Ipv4Addr, Bindings)>);

impl Forwards {
    /// Reads the containers' files. `dir` has the directories of their runs.
    pub fn reload(&mut self, dir: &Path, leases: &Leases, subnet: Subnet) {
        let mut known = std::mem::take(&mut self.0);

        for (index, lease) in leases.held() {
            let loaded = Bindings::load(&bundle_dir(&dir.join(&lease.run)));
            let last = known.remove(&lease.run).map(|(_, bindings)| bindings);
            let bindings = loaded.ok().or(last).unwrap_or_default();
            self.0.insert(lease.run.clone(), (subnet.container(index), bindings));
        }
    }

    /// Sets the forwards of a policy that has its services. The kernel reaches the `direct` subnets.
    pub fn apply(
        &self,
        policy: &mut Policy,
        zones: &BTreeMap<String, Zone>,
        direct: &BTreeSet<Subnet>,
    ) {
        let still_runs = |binding: &Binding| {
            let mut members = zones.values().filter_map(|zone| zone.members.get(&binding.address));
            direct.contains(&Subnet::of(binding.address))
                && members.any(|member| member.job == binding.job)
        };
        let is_current = |binding: &Binding| match policy.services.get(&binding.name) {
            // A container is not registered while its agent is down, and its peers still need it.
            Some(service) if service.backends.is_empty() => still_runs(binding),
            Some(service) => service.backends.contains(&binding.address),
            None => still_runs(binding),
        };

        let mut forwards = BTreeMap::new();
        for (caller, Bindings(bindings)) in self.0.values() {
            // A keeper may give out a vacated address at any time, and nothing wakes the agent then.
            let own_zones = zones.values().filter(|zone| zone.members.contains_key(caller));
            let names = own_zones.flat_map(|zone| zone.names.values());
            let vacated = names.filter_map(|name| name.vacated.as_ref());

            for binding in vacated.chain(bindings).filter(|binding| !is_current(binding)) {
                forwards.insert((*caller, binding.address), binding.name);
            }
        }
        policy.forwards = forwards;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_containers::{Endpoint, Member, ServiceName};
    use synod_jobs_network::{Range, Service, Uplink};

    const CALLER: Ipv4Addr = Ipv4Addr::new(10, 72, 0, 3);
    const OLD: Ipv4Addr = Ipv4Addr::new(10, 72, 2, 3);
    const NEW: Ipv4Addr = Ipv4Addr::new(10, 72, 4, 3);
    const NAME: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 20);

    /// Returns whether the address `OLD` of `shop-web` is forwarded, if the job `holder` has it now.
    fn is_forwarded(backends: &[Ipv4Addr], holder: Option<&str>, is_reached: bool) -> bool {
        let binding = Binding { address: OLD, name: NAME, job: "shop-web".into() };
        let forwards = Forwards([("run".into(), (CALLER, Bindings(vec![binding])))].into());

        let member = |job: &str| Member { job: job.into(), instance: "0@b".into(), hostname: None };
        let members = holder.map(|job| (OLD, member(job))).into_iter().collect();
        let zones = [("/edge".into(), Zone { members, ..Zone::default() })].into();
        let direct = is_reached.then(|| Subnet::of(OLD)).into_iter().collect();

        let mut policy = Policy::empty(Range::avoiding(&[]), Subnet::of(CALLER), Uplink(0));
        policy.services.insert(NAME, Service { backends: backends.into(), ..Service::default() });
        forwards.apply(&mut policy, &zones, &direct);

        policy.forwards.get(&(CALLER, OLD)) == Some(&NAME)
    }

    #[test]
    fn address_is_forwarded_once_its_name_leads_elsewhere() {
        assert!(!is_forwarded(&[OLD, NEW], Some("shop-web"), true));
        assert!(is_forwarded(&[NEW], Some("shop-web"), true), "it drains, or fails its check");
        assert!(is_forwarded(&[NEW], None, true), "it has moved");
    }

    #[test]
    fn name_without_an_instance_keeps_its_last_address_until_another_job_has_it() {
        let zone = |container: Option<Ipv4Addr>, holder: Option<&str>| {
            let endpoint = Endpoint { container, service: "db".into(), ..Endpoint::default() };
            let name = ServiceName::new(NAME, Vec::from_iter(container.map(|_| endpoint)));
            let names = [("db".into(), ServiceName { resolves_directly: true, ..name })].into();

            let member =
                |job: &str| Member { job: job.into(), instance: "0@b".into(), hostname: None };
            let members = holder.map(|job| (OLD, member(job))).into_iter().collect();
            Zone { names, members }
        };
        let mut last = zone(Some(OLD), Some("db"));
        let mut next = |container, holder| {
            let mut zones = BTreeMap::from([("net".to_owned(), zone(container, holder))]);
            keep_vacated(&mut zones, |_| Some(Arc::new(last.clone())));
            last = zones["net"].clone();
            Vec::from_iter(last.names["db"].containers().map(|(address, _)| address))
        };

        assert_eq!(next(None, Some("db")), [OLD]);
        assert_eq!(next(None, None), [OLD]);
        assert!(next(None, Some("cache")).is_empty());
        assert_eq!(next(Some(NEW), None), [NEW]);
    }

    #[test]
    fn address_without_a_successor_reaches_only_its_own_job() {
        assert!(!is_forwarded(&[], Some("shop-web"), true), "its agent is down");
        assert!(is_forwarded(&[], Some("shop-web"), false), "its machine is silent");
        assert!(is_forwarded(&[], Some("blog-web"), true), "another application has it");
        assert!(is_forwarded(&[], None, true), "it has stopped");
    }
}
