//! Volumes that several containers mount.
//!
//! A Compose file describes one machine, so one machine is always a valid placement. The services
//! that are linked by volumes form a *group*, which runs on one node. All other services spread.

use crate::volumes::is_anonymous;
use crate::{Findings, Project, Service};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::{DUMP_VARIABLE, Job, VolumeMount};

/// Services that run on one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Group {
    /// The services' names in the file.
    pub services: BTreeSet<String>,
    /// The volumes that tie them together.
    pub volumes: BTreeSet<String>,
}

/// Returns whether each of a service's replicas gets its own volume for a mount. In Docker, only
/// anonymous volumes are like that.
fn is_per_replica(job: &Job, mount: &VolumeMount) -> bool {
    is_anonymous(job, mount) || job.isolation.as_ref().is_some_and(|own| own.volume_per_replica)
}

/// Refuses a volume that each replica should have for itself, but that another service mounts.
fn check_not_shared(services: &[Service], findings: &mut Findings) {
    for Service { job, name, .. } in services {
        let is_named =
            |mount: &&VolumeMount| is_per_replica(job, mount) && !is_anonymous(job, mount);
        for mount in job.volumes.iter().filter(is_named) {
            let mounts_it = |other: &&Service| {
                other.name != *name && other.job.volumes.iter().any(|m| m.name == mount.name)
            };
            for other in services.iter().filter(mounts_it) {
                let message = format!(
                    "volume {} cannot be shared, because each replica of {name} has its own",
                    mount.name
                );
                findings.refuse(&format!("{}.volumes", other.path()), message);
            }
        }
    }
}

/// Returns the service that owns a volume, among its mounts. The owner keeps its ports and its
/// reserved capacity, and its dump command may stand for the volume.
fn owner<'a>(mounts: &[(&'a Job, &VolumeMount)]) -> Option<&'a str> {
    let sole = |is_candidate: &dyn Fn(&Job, &VolumeMount) -> bool| {
        let mut jobs = mounts.iter().filter(|(job, mount)| is_candidate(job, mount)).map(|m| m.0);
        let first = jobs.next()?;
        jobs.all(|job| job.name == first.name).then_some(first)
    };
    let job = sole(&|_, _| true)
        .or_else(|| sole(&|job, m| !job.is_read_only(m) && job.command_in(DUMP_VARIABLE).is_some()))
        .or_else(|| sole(&|job, mount| job.is_service && !job.is_read_only(mount)))?;
    let is_per_replica = mounts.iter().all(|(job, mount)| is_per_replica(job, mount));
    let is_fixed = job.is_service && job.scaling.is_none();
    (is_fixed && job.count == 1 || job.is_service && is_per_replica).then_some(&job.name)
}

/// Marks the mounts that share a volume, and ties their services together.
pub(crate) fn resolve(services: &mut [Service], findings: &mut Findings) {
    crate::volumes::share_tmpfs(services, findings);
    check_not_shared(services, findings);
    let mut mounts: BTreeMap<&str, Vec<(&Job, &VolumeMount)>> = BTreeMap::new();
    for job in services.iter().map(|service| &service.job) {
        for mount in &job.volumes {
            mounts.entry(&mount.name).or_default().push((job, mount));
        }
    }
    let named_owner =
        |(name, mounts): (&&str, &Vec<_>)| Some((name.to_string(), owner(mounts)?.to_owned()));
    let mut owners: BTreeMap<String, String> = mounts.iter().filter_map(named_owner).collect();
    for service in services.iter_mut() {
        let path = format!("{}.volumes", service.path());
        let job = &mut service.job;
        for index in 0..job.volumes.len() {
            let mount = &job.volumes[index];
            // Two anonymous volumes that get one name by accident must not be shared.
            let owns = owners.get(&mount.name) == Some(&job.name)
                && owners.remove(&mount.name).is_some()
                || job.is_service && is_anonymous(job, mount);
            job.volumes[index].shared = !owns;
        }
        let has_fixed_port = job.extras.ports.iter().any(|port| port.number.is_some());
        match (job.count > 1 || job.scaling.is_some(), job.volumes.iter().any(|mount| mount.shared))
        {
            (true, true) if has_fixed_port => findings.refuse(
                &path,
                "replicas that share a volume run on one machine, so they cannot publish a fixed \
                 port: remove the host port, use `x-synod.hosts`, or add `:ro` to the bind mounts",
            ),
            (true, true) if job.primary_check().is_some() => findings.refuse(
                &path,
                "the replicas would share their volumes: set `x-synod.volume_per_replica: true`",
            ),
            (true, false) if !job.volumes.is_empty() && !job.is_replicated() => {
                findings.ignore(&path, "each replica with a volume needs its own machine");
            }
            _ => {}
        }
    }
    check_owners(services, findings);
    set_groups(services);
}

/// Refuses a volume that several services would own.
pub(crate) fn check_owners(services: &[Service], findings: &mut Findings) {
    let mut owners = BTreeMap::new();
    for service in services {
        for VolumeMount { name, .. } in service.job.own_volumes() {
            if let Some(owner) = owners.insert(name, &service.name) {
                let message = format!(
                    "{owner} already mounts volume {name}, which cannot be shared because it is \
                     anonymous; mount a named volume instead"
                );
                findings.refuse(&format!("{}.volumes", service.path()), message);
            }
        }
    }
}

fn groups(services: &[Service]) -> Vec<Group> {
    let shared =
        services.iter().flat_map(|service| &service.job.volumes).filter(|mount| mount.shared);
    let shared: BTreeSet<&String> = shared.map(|mount| &mount.name).collect();
    let mut groups: Vec<Group> = Vec::new();
    for service in services {
        let names = service.job.volumes.iter().map(|mount| &mount.name);
        let volumes = names.filter(|name| shared.contains(name)).cloned().collect();
        let mut group = Group { services: [service.name.clone()].into(), volumes };
        let linked: Vec<Group> =
            groups.extract_if(.., |other| !other.volumes.is_disjoint(&group.volumes)).collect();
        for other in linked {
            group.services.extend(other.services);
            group.volumes.extend(other.volumes);
        }
        groups.extend((!group.volumes.is_empty()).then_some(group));
    }
    groups
}

/// Gives each service of a group the volumes and the placement constraints of the others. Whichever
/// starts first then chooses a node that suits them all.
pub(crate) fn set_groups(services: &mut [Service]) {
    for group in groups(services) {
        let is_member = |service: &Service| group.services.contains(&service.name);
        let jobs = || services.iter().filter(|s| is_member(s)).map(|service| &service.job);
        let volumes: BTreeSet<String> =
            jobs().flat_map(|job| &job.volumes).map(|mount| mount.name.clone()).collect();
        let constraints: Vec<_> = jobs().flat_map(|job| job.constraints.clone()).collect();
        let mounts = jobs().flat_map(|job| &job.volumes);
        let failover = mounts.filter_map(|mount| mount.max_loss_ms.zip(mount.standby_ms)).min();
        for job in services.iter_mut().filter(|s| is_member(s)).map(|service| &mut service.job) {
            let is_other = |name: &&String| job.volumes.iter().all(|mount| mount.name != **name);
            job.volume_group = volumes.iter().filter(is_other).cloned().collect();
            // The whole group fails over, so each of its services needs a fence.
            if let Some((max_loss_ms, interval_ms)) = failover.filter(|_| !job.has_failover()) {
                for mount in &mut job.volumes {
                    mount.max_loss_ms = Some(max_loss_ms);
                    mount.standby_ms = Some(mount.standby_ms.unwrap_or(u64::MAX).min(interval_ms));
                }
            }
            for constraint in &constraints {
                if !job.constraints.contains(constraint) {
                    job.constraints.push(constraint.clone());
                }
            }
        }
    }
}

impl Project {
    /// Returns the groups of services that run on one node.
    pub fn groups(&self) -> Vec<Group> {
        groups(&self.services)
    }
}

/// Fails if giving a deployed service `count` replicas would give each a volume of its own, where Docker
/// shares one. Only the whole file decides who shares and who owns a volume.
pub fn check_replicas(job: &Job, count: u32) -> Result<(), String> {
    let grows = job.isolation.is_some() && job.count == 1 && count > 1;
    match job.own_volumes().find(|mount| grows && !is_per_replica(job, mount)) {
        Some(VolumeMount { name, .. }) => Err(format!(
            "the replicas of {} must share volume {name}: set `scale: {count}` in the Compose file, and deploy it",
            job.name
        )),
        None => Ok(()),
    }
}
