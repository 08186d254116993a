//! Decides which addresses each name resolves to.
//!
//! **Invariant**: a name resolves to its virtual address only because of how its service is declared, or
//! because a container has no address. A late or unreachable instance never causes that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use synod_jobs::Job;
use synod_jobs_containers::{Answer, Candidate, Member, ServiceName, Zone};
use synod_jobs_network::Policy;

/// A service that has a name.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Owner {
    job: String,
    /// The one task that the name stands for.
    task: Option<u32>,
    /// The number of instances that should be behind the name.
    count: u32,
    is_virtual: bool,
}

impl Owner {
    fn has(&self, member: &Member) -> bool {
        let task = member.instance.split('@').next().and_then(|task| task.parse().ok());
        member.job == self.job && self.task.is_none_or(|own| Some(own) == task)
    }
}

/// What the specs of the services say about names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct NameOwners {
    /// By network and name.
    owners: BTreeMap<String, BTreeMap<String, Vec<Owner>>>,
    /// Each service's image without its tag, its entrypoint and its command.
    programs: BTreeMap<String, Vec<String>>,
}

fn program_of(job: &Job) -> Vec<String> {
    let image = job.image.as_ref().map_or("", |image| &image.name);
    let untagged = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let repository = untagged.map_or(image, |(repository, _)| repository).to_owned();

    let entrypoint = job.isolation.iter().flat_map(|own| own.container.entrypoint.iter().flatten());
    [repository].into_iter().chain(entrypoint.chain(&job.command).cloned()).collect()
}

impl NameOwners {
    pub fn of(jobs: &[Job]) -> NameOwners {
        let mut found = NameOwners::default();

        for job in jobs.iter().filter(|job| job.is_service) {
            let Some(isolation) = &job.isolation else { continue };
            found.programs.insert(job.name.clone(), program_of(job));

            let service = Owner {
                job: job.name.clone(),
                task: None,
                count: job.count,
                is_virtual: job.has_virtual_address(),
            };
            for (network, aliases) in isolation.network_ids() {
                let names = found.owners.entry(network).or_default();

                for (name, task) in job.instance_hosts() {
                    let instance =
                        Owner { task: Some(task), count: 1, is_virtual: false, ..service.clone() };
                    names.entry(name).or_insert(vec![instance]);
                }

                // A name that a service has chosen takes precedence over an instance's.
                for name in BTreeSet::from_iter(isolation.names.iter().chain(aliases)) {
                    let owners = names.entry(name.clone()).or_default();
                    owners.retain(|owner| owner.task.is_none());
                    owners.push(service.clone());
                }
            }
        }
        found
    }

    /// Returns whether two services run the same program, so that they may form a cluster.
    pub fn are_peers(&self, job: &str, other: &str) -> bool {
        self.programs.get(job).is_some_and(|program| self.programs.get(other) == Some(program))
    }

    /// Sets the answer of each name. `earlier` returns the zone that a network has had until now.
    pub fn answer(
        &self,
        zones: &mut BTreeMap<String, Zone>,
        policy: &Policy,
        earlier: impl Fn(&str) -> Option<Arc<Zone>>,
    ) {
        let members = zones.values().flat_map(|zone| &zone.members);
        let holders = BTreeMap::from_iter(members.map(|(at, member)| (*at, member.job.clone())));

        for (network, Zone { names, members }) in zones {
            let earlier = earlier(network);

            for (text, name) in names {
                let owners = self.owners.get(network).and_then(|names| names.get(text));
                let backends = policy.services.get(&name.address).map(|service| &*service.backends);
                name.answer = answer_of(
                    name,
                    owners.map_or(&[], Vec::as_slice),
                    members,
                    backends.unwrap_or_default(),
                );

                // nginx does not start if a name is unknown, and a task that restarts gets its address again.
                if let Some(answer) =
                    name.answer.as_mut().filter(|answer| answer.containers.is_empty())
                {
                    let last = earlier.as_ref().and_then(|zone| zone.names.get(text));
                    answer.containers = vacated(last, &holders);
                }
            }
        }
    }
}

/// Returns `None` for a name that resolves to its virtual address.
fn answer_of(
    name: &ServiceName,
    owners: &[Owner],
    members: &BTreeMap<Ipv4Addr, Member>,
    backends: &[Ipv4Addr],
) -> Option<Answer> {
    if owners.iter().any(|owner| owner.is_virtual) {
        return None;
    }

    let candidate = |address: Ipv4Addr, job: &str| Candidate {
        address,
        job: job.to_owned(),
        is_routed: backends.contains(&address),
    };
    let mut containers = Vec::new();
    for instance in name.endpoints.iter().filter(|instance| !instance.address.is_empty()) {
        containers.push(candidate(instance.container?, &instance.service));
    }

    // A caller that resolves once must also learn of the replicas that do not serve yet.
    let is_spare = |(address, member): &(&Ipv4Addr, &Member)| {
        owners.iter().any(|owner| owner.has(member))
            && containers.iter().all(|known| known.address != **address)
    };
    let mut spares = Vec::from_iter(members.iter().filter(is_spare));
    spares.sort_by_key(|(_, member)| member.is_on_silent_node());

    let wanted = owners.iter().map(|owner| owner.count as usize).sum();
    let is_exact = name.endpoints.iter().any(|instance| instance.is_direct);
    let wanted = if is_exact { containers.len() } else { wanted };

    spares.truncate(wanted.saturating_sub(containers.len()));
    containers.extend(spares.into_iter().map(|(address, member)| candidate(*address, &member.job)));
    Some(Answer { containers, wanted })
}

/// Returns the addresses that a name has had, unless they have gone to other jobs.
fn vacated(last: Option<&ServiceName>, holders: &BTreeMap<Ipv4Addr, String>) -> Vec<Candidate> {
    let containers = last.iter().flat_map(|name| &name.answer).flat_map(|one| &one.containers);
    let free = containers.filter(|one| holders.get(&one.address).is_none_or(|job| *job == one.job));
    free.map(|one| Candidate { is_routed: false, ..one.clone() }).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::network::topology::add_zones;
    use synod_jobs::{Isolation, PinnedImage};
    use synod_jobs_containers::Endpoint;
    use synod_jobs_network::{Range, Subnet, Uplink};

    pub const NETWORK: &str = "shop/default";
    pub const NAME: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 20);

    pub fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 72, 0, last)
    }

    pub fn service(name: &str, image: &str, count: u32) -> Job {
        let names = vec![name.to_owned()];
        Job {
            count,
            image: Some(PinnedImage { name: image.into(), digest: None }),
            isolation: Some(Isolation { application: "shop".into(), names, ..Default::default() }),
            ..Job::service(name)
        }
    }

    /// Returns a network with the name `web`, and its policy. The members are tasks 0, 1 and so on.
    pub fn network(serving: &[u8], members: &[(u8, &str)]) -> (BTreeMap<String, Zone>, Policy) {
        let endpoint = |last: &u8| Endpoint {
            address: "n:1".into(),
            container: Some(address(*last)),
            service: "web".into(),
            ..Endpoint::default()
        };
        let endpoints = serving.iter().map(endpoint).collect();
        let name = ServiceName { address: NAME, endpoints, answer: None };

        let member = |(task, &(last, job)): (usize, &(u8, &str))| {
            let instance = format!("{task}@n");
            (
                address(last),
                Member {
                    job: job.into(),
                    instance,
                    hostname: Some(job.into()),
                    is_unloaded: false,
                },
            )
        };
        let members = members.iter().enumerate().map(member).collect();
        let zones =
            [(NETWORK.into(), Zone { names: [("web".into(), name)].into(), members })].into();

        let subnet = Subnet::of(address(3));
        let mut policy = Policy::empty(Range::avoiding(&[]), subnet, Uplink(0));
        add_zones(&mut policy, &zones, &[subnet].into());
        (zones, policy)
    }

    /// Describes the answer for `web`, with a `?` after each address that is not routed.
    fn answer(job: &Job, last: &mut Zone, serving: &[u8], members: &[(u8, &str)]) -> String {
        let (mut zones, policy) = network(serving, members);
        let owners = NameOwners::of(std::slice::from_ref(job));
        owners.answer(&mut zones, &policy, |_| Some(Arc::new(last.clone())));
        *last = zones[NETWORK].clone();

        let Some(answer) = &last.names["web"].answer else { return "virtual".into() };
        let describe = |one: &Candidate| {
            format!("{}{}", one.address.octets()[3], if one.is_routed { "" } else { "?" })
        };
        Vec::from_iter(answer.containers.iter().map(describe)).join(" ")
    }

    #[test]
    fn name_has_all_its_replicas_and_those_that_serve_come_first() {
        let job = service("web", "web", 3);
        let members = [(3, "web"), (4, "web"), (5, "web"), (6, "web"), (7, "db")];
        let answer = |serving| answer(&job, &mut Zone::default(), serving, &members);

        assert_eq!(answer(&[]), "3? 4? 5?");
        assert_eq!(answer(&[5]), "5 3? 4?");
        assert_eq!(answer(&[3, 4, 6]), "3 4 6", "the fourth is being replaced");
    }

    #[test]
    fn name_without_an_instance_keeps_its_last_address_until_another_job_has_it() {
        let job = service("web", "web", 1);
        let mut last = Zone::default();

        assert_eq!(answer(&job, &mut last, &[], &[]), "");
        assert_eq!(answer(&job, &mut last, &[3], &[(3, "web")]), "3");
        assert_eq!(answer(&job, &mut last, &[], &[]), "3?");
        assert_eq!(answer(&job, &mut last, &[], &[(3, "db")]), "");
    }

    #[test]
    fn declared_virtual_address_holds_while_nothing_runs() {
        let changes: [fn(&mut Isolation); 2] =
            [|own| own.virtual_address = true, |own| own.primary_check = Some(Default::default())];

        for change in changes {
            let mut job = service("web", "web", 2);
            change(job.isolation.as_mut().unwrap());
            assert_eq!(answer(&job, &mut Zone::default(), &[], &[(3, "web")]), "virtual");
        }
    }
}
