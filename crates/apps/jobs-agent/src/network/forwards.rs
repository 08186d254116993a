//! Forwards the addresses that containers have got for names, while the names lead elsewhere.

use super::names::NameOwners;
use crate::container::bundle_dir;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use synod_jobs_containers::{Binding, Bindings, Zone};
use synod_jobs_network::{Leases, Policy, Subnet};

/// One of the node's containers.
struct Caller {
    address: Ipv4Addr,
    job: String,
    bindings: Bindings,
}

/// The node's containers, by the names of their runs.
#[derive(Default)]
pub(super) struct Forwards(BTreeMap<String, Caller>);

impl Forwards {
    /// Reads the containers' bindings. `dir` has the directories of their runs.
    pub fn reload(&mut self, dir: &Path, leases: &Leases, subnet: Subnet) {
        let mut known = std::mem::take(&mut self.0);

        for (index, lease) in leases.held() {
            let loaded = Bindings::load(&bundle_dir(&dir.join(&lease.run)));
            let last = known.remove(&lease.run).map(|caller| caller.bindings);

            let caller = Caller {
                address: subnet.container(index),
                job: lease.job.clone(),
                bindings: loaded.ok().or(last).unwrap_or_default(),
            };
            self.0.insert(lease.run.clone(), caller);
        }
    }

    /// Sets the forwards of a policy that has its services. The kernel reaches the `direct` subnets.
    pub fn apply(
        &self,
        policy: &mut Policy,
        zones: &BTreeMap<String, Zone>,
        direct: &BTreeSet<Subnet>,
        owners: &NameOwners,
    ) {
        let running = |binding: &Binding| {
            let members = zones.values().filter_map(|zone| zone.members.get(&binding.address));
            let mut reached = members.filter(|_| direct.contains(&Subnet::of(binding.address)));
            reached.find(|member| member.job == binding.job)
        };

        let names = zones.values().flat_map(|zone| zone.names.values());
        let round_robin =
            names.filter(|name| name.endpoints.iter().any(|endpoint| endpoint.is_direct));
        let round_robin = BTreeSet::from_iter(round_robin.map(|name| name.address));

        let is_forwarded = |caller: &Caller, binding: &Binding| {
            let service = policy.services.get(&binding.name);
            let backends = service.map_or(&[][..], |service| &service.backends);
            if backends.contains(&binding.address) {
                return false;
            }

            let Some(member) = running(binding) else { return true };

            // A member of a cluster becomes healthy only if its peers reach it.
            if owners.are_peers(&caller.job, &binding.job) {
                return false;
            }

            // A container is not registered while its agent is down, and may be the only one.
            member.is_unloaded || !(backends.is_empty() || round_robin.contains(&binding.name))
        };

        let mut forwards = BTreeMap::new();
        for caller in self.0.values() {
            for binding in caller.bindings.0.iter().filter(|binding| is_forwarded(caller, binding))
            {
                forwards.insert((caller.address, binding.address), binding.name);
            }
        }
        policy.forwards = forwards;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::names::tests::{NAME, NETWORK, address, network, service};

    /// Returns whether `caller`'s calls to the address 4 of `web` are forwarded, if `holder` has it now.
    fn is_forwarded(caller: &str, serving: &[u8], holder: &str, is_reached: bool) -> bool {
        let binding = Binding { address: address(4), name: NAME, job: "web".into() };
        let caller =
            Caller { address: address(3), job: caller.into(), bindings: Bindings(vec![binding]) };
        let forwards = Forwards([("run".into(), caller)].into());

        let jobs = [("web", "app:2"), ("seed", "app:1"), ("proxy", "nginx")];
        let owners = NameOwners::of(&jobs.map(|(name, image)| service(name, image, 2)));
        let (mut zones, mut policy) =
            network(serving, &[(4, holder.trim_start_matches("unloaded "))]);
        let member = zones.get_mut(NETWORK).unwrap().members.get_mut(&address(4)).unwrap();
        member.is_unloaded = holder.starts_with("unloaded ");

        let direct = is_reached.then(|| Subnet::of(address(4))).into_iter().collect();
        forwards.apply(&mut policy, &zones, &direct, &owners);

        policy.forwards.get(&(address(3), address(4))) == Some(&NAME)
    }

    #[test]
    fn address_is_forwarded_while_its_name_leads_elsewhere() {
        assert!(!is_forwarded("proxy", &[4, 5], "web", true));
        assert!(is_forwarded("proxy", &[5], "web", true), "it starts, drains or fails its check");
        assert!(is_forwarded("proxy", &[5], "blog", true), "it has moved");
    }

    #[test]
    fn peer_reaches_an_instance_that_is_not_healthy() {
        assert!(!is_forwarded("seed", &[5], "web", true));
        assert!(is_forwarded("seed", &[5], "blog", true), "it has moved");
    }

    #[test]
    fn address_without_a_successor_reaches_only_its_own_job() {
        assert!(!is_forwarded("proxy", &[], "web", true), "its agent is down");
        assert!(is_forwarded("proxy", &[], "web", false), "its machine is silent");
        assert!(is_forwarded("proxy", &[], "blog", true), "another application has it");
        assert!(is_forwarded("proxy", &[], "unloaded web", true), "it has no data yet");
    }
}
