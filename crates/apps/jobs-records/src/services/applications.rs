//! Isolation between applications: the resources that one may not take from another, and the
//! instances that each network's service names resolve to.

use crate::spec::isolation::instance_host;
use crate::{Job, JobRecord, JobSnapshot};
use std::collections::BTreeMap;
use synod_jobs_relay::{Announcement, RelayKeys, TlsSupport, derive_key};
use synod_jobs_relay::{Endpoint, Route, Services};
use synod_kv_coordination::{InstanceRecord, RELAY_TAG};

/// The number of a service's instances that have a name of their own.
const NAMED_INSTANCES_MAX: u32 = 128;

/// The services on each application network, by network ID.
pub type Applications = BTreeMap<String, Services>;

/// Returns the tag by which an instance announces its relay.
pub fn relay_tag(port: u16, id: &str) -> String {
    format!("{RELAY_TAG}{port}/{id}")
}

/// Returns an instance's relay, if it has one.
fn endpoint(job: &str, name: &str, instance: &InstanceRecord, secret: &str) -> Option<Endpoint> {
    let Announcement { address, id, tls, container, .. } = Announcement::of(instance)?;
    Some(Endpoint {
        address,
        key: derive_key(secret, &id),
        tls_key: (tls != TlsSupport::None).then(|| RelayKeys::for_containers(secret, &id)),
        service: job.to_owned(),
        instance: name.to_owned(),
        route: Route::Any,
        container,
        is_starting: instance.is_starting_replica(),
        is_direct: false,
    })
}

/// Returns a name for each of a job's tasks. It leads to the task whether or not that is healthy.
fn instance_names(job: &Job, endpoints: Vec<Endpoint>) -> Services {
    let mut tasks: BTreeMap<u32, Vec<Endpoint>> =
        (0..job.count.min(NAMED_INSTANCES_MAX)).map(|task| (task, Vec::new())).collect();
    for endpoint in endpoints {
        let task = endpoint.instance.split('@').next().and_then(|task| task.parse().ok());
        if let Some(task) = task.filter(|task| *task < NAMED_INSTANCES_MAX) {
            tasks.entry(task).or_default().push(endpoint);
        }
    }
    for endpoints in tasks.values_mut().filter(|_| job.is_replicated()) {
        if endpoints.is_empty() {
            // It has no address, and only tells the relay not to wait for one.
            endpoints.push(Endpoint { service: job.name.clone(), ..Endpoint::default() });
        }
        endpoints.iter_mut().for_each(|endpoint| endpoint.route = Route::Replica);
    }
    // Docker Compose counts from 1. With this, each of its names leads to another task.
    let first = tasks.get(&0).cloned().unwrap_or_default();
    tasks.entry(job.count).or_insert(first);
    let named =
        |(task, endpoints): (u32, _)| (instance_host(&job.name, &task.to_string()), endpoints);
    tasks.into_iter().map(named).collect()
}

/// Lists the names of the isolated services among `jobs`. `instances` returns a job's instances,
/// each with its name.
pub fn applications(
    jobs: &[Job],
    secret: &str,
    instances: impl Fn(&str) -> Vec<(String, InstanceRecord)>,
) -> Applications {
    let mut by_network = Applications::new();
    let mut all_names = Applications::new();
    let mut last_resorts = Vec::new();
    for job in jobs.iter().filter(|job| job.is_service) {
        let Some(isolation) = &job.isolation else { continue };
        let mut healthy = Vec::new();
        let mut all = Vec::new();
        for (name, instance) in instances(&job.name) {
            let found = endpoint(&job.name, &name, &instance, secret)
                .map(|found| Endpoint { is_direct: isolation.dns_round_robin, ..found });
            healthy.extend(found.clone().filter(|_| instance.active && instance.weight != Some(0)));
            all.extend(found);
        }
        let mut running = all.clone();
        if job.primary_check().is_some() {
            // Of two instances that claim to be the primary, either may be the stale one.
            healthy.truncate(usize::from(healthy.len() == 1));
            healthy.iter_mut().for_each(|primary| primary.route = Route::Primary);
            running.clear();
        }
        let by_instance = instance_names(job, all);
        for (network, aliases) in isolation.network_ids() {
            all_names.entry(network.clone()).or_default().extend(by_instance.clone());
            let services = by_network.entry(network.clone()).or_default();
            for name in isolation.names.iter().chain(aliases) {
                services.entry(name.clone()).or_default().extend_from_slice(&healthy);
                if healthy.is_empty() {
                    last_resorts.push((network.clone(), name, running.clone()));
                }
            }
        }
    }
    // An instance that starts, drains or fails its check may still serve. One whose volumes are unloaded
    // is not registered at all.
    last_resorts.retain(|(network, name, _)| by_network[network][*name].is_empty());
    for (network, name, running) in last_resorts {
        by_network.entry(network).or_default().entry(name.clone()).or_default().extend(running);
    }
    // A name that a service has chosen takes precedence over an instance's.
    for (network, services) in by_network {
        all_names.entry(network).or_default().extend(services);
    }
    all_names
}

fn fixed_ports(job: &Job) -> impl Iterator<Item = u16> {
    job.extras.ports.iter().filter_map(|port| port.claimed_number())
}

impl Job {
    /// Returns the names of the service's instances, each with its task.
    pub fn instance_hosts(&self) -> impl Iterator<Item = (String, u32)> {
        let own = (0..self.count.min(NAMED_INSTANCES_MAX)).map(|task| (task, task));
        let numbers = own.chain([(self.count, 0)]);
        numbers.map(|(number, task)| (instance_host(&self.name, &number.to_string()), task))
    }

    /// Returns whether [`JobSnapshot::check_claims`] needs to see other jobs.
    pub fn has_claims(&self) -> bool {
        fixed_ports(self).next().is_some() || self.name.contains('.')
    }
}

impl JobRecord {
    /// Returns the job's spec and those of its earlier versions.
    pub fn specs(&self) -> impl Iterator<Item = &Job> {
        let earlier = self.rollout.previous.as_deref().into_iter().chain(&self.rollout.past);
        std::iter::once(&self.job).chain(earlier.map(|version| &version.job))
    }

    /// Returns whether an instance may need a port, now or after an automatic rollback.
    fn needs_port(&self, port: u16) -> bool {
        let previous = self.rollout.previous.iter().map(|version| &version.job);
        previous.chain([&self.job]).flat_map(fixed_ports).any(|fixed_port| fixed_port == port)
    }
}

impl JobSnapshot {
    /// Checks that a spec claims no port, name or volume of another application. An active job
    /// keeps its existing claims, since an administrator may have assigned them. Errors do not
    /// reveal other jobs.
    pub fn check_claims(&self, job: &Job) -> Result<(), String> {
        let is_foreign = |other: &JobRecord| other.job.application_name() != job.application_name();
        let current = self.jobs.get(&job.name).map(|stored| &stored.record);
        let active = current.filter(|record| !record.stopped && !self.has_ended(record));
        // An instance frees its port while it restarts, and its clients would then reach this job.
        for port in fixed_ports(job).filter(|port| active.is_none_or(|a| !a.needs_port(*port))) {
            let mut jobs = self.jobs.values().map(|stored| &stored.record);
            if jobs
                .any(|other| other.needs_port(port) && is_foreign(other) && !self.has_ended(other))
            {
                return Err(format!("port {port} belongs to another application"));
            }
        }
        // A job's release step and scheduled runs are named with the job's name and a dot as a
        // prefix, and do not start if that name is taken.
        let mut parents =
            job.name.match_indices('.').filter_map(|(pos, _)| self.jobs.get(&job.name[..pos]));
        if current.is_none() && parents.any(|parent| is_foreign(&parent.record)) {
            return Err(format!("job {:?}: the name belongs to another application", job.name));
        }
        if active.is_some() { Ok(()) } else { self.check_volume_owners(job) }
    }

    /// Checks that a spec's existing volumes belong to its application.
    pub fn check_volume_owners(&self, job: &Job) -> Result<(), String> {
        let foreign_volume = self.volumes.iter().find(|((name, _), stored)| {
            stored.record.application_name() != job.application_name()
                && job.volumes.iter().any(|mount| mount.name == *name)
        });
        foreign_volume.map_or(Ok(()), |((name, _), _)| {
            Err(format!("volume {name:?} belongs to another application"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Isolation;
    use crate::{NetworkMembership, Port, Stored, VolumeMount, VolumeRecord};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    fn service(application: &str, name: &str, port: Option<u16>) -> Job {
        let application = application.to_owned();
        let name = name.to_owned();
        let mut job = Job { application, name, is_service: true, ..Job::default() };
        job.extras.ports.push(Port { name: "web".into(), number: port });
        job
    }

    fn add(view: &mut JobSnapshot, job: &Job, stopped: bool) {
        let record = JobRecord { stopped, ..JobRecord::from_submission(job, None, 0) };
        view.jobs.insert(job.name.clone(), stored(record));
    }

    #[test]
    fn fixed_port_stays_with_its_application_while_no_instance_runs() {
        let mut view = JobSnapshot::default();
        let blog = service("blog", "blog-web", Some(80));
        let shop = service("shop", "shop-web", Some(80));
        add(&mut view, &blog, false);
        let refusal = Err("port 80 belongs to another application".to_owned());
        assert_eq!(view.check_claims(&shop), refusal);
        assert_eq!(view.check_claims(&service("blog", "blog-next", Some(80))), Ok(()));
        assert_eq!(view.check_claims(&service("shop", "shop-web", Some(81))), Ok(()));
        // A job that had the port earlier does not get it back, but an active one keeps it.
        add(&mut view, &shop, true);
        assert_eq!(view.check_claims(&shop), refusal);
        add(&mut view, &shop, false);
        assert_eq!(view.check_claims(&shop), Ok(()));
        add(&mut view, &blog, true);
        assert_eq!(view.check_claims(&service("shop", "shop-api", Some(80))), Ok(()));
    }

    #[test]
    fn names_of_steps_and_volumes_stay_with_their_application() {
        let mut view = JobSnapshot::default();
        add(&mut view, &service("shop-eu", "shop-eu-web", None), false);
        let step = |application| service(application, "shop-eu-web.release", None);
        assert!(step("shop").has_claims() && view.check_claims(&step("shop")).is_err());
        assert_eq!(view.check_claims(&step("shop-eu")), Ok(()));

        let volumes = vec![VolumeMount::new("data", "")];
        let database = Job { volumes, ..service("shop", "shop-db", None) };
        add(&mut view, &database, true);
        assert_eq!(view.check_claims(&database), Ok(()));
        let volume = VolumeRecord { application: "blog".into(), ..VolumeRecord::default() };
        view.volumes.insert(("data".into(), 0), stored(volume));
        assert!(view.check_claims(&database).is_err());
    }

    #[test]
    fn a_container_reaches_only_the_services_on_its_networks() {
        let job_on_networks = |application: &str, name: &str, networks: &[&str]| {
            let join = |network: &&str| NetworkMembership {
                name: (*network).into(),
                shared: *network == "edge",
                aliases: vec![format!("{name}.{network}")],
            };
            Isolation {
                application: application.into(),
                names: vec![name.into()],
                networks: networks.iter().map(join).collect(),
                ..Isolation::default()
            }
        };
        let db = job_on_networks("shop", "db", &["back"]);
        let web = job_on_networks("shop", "web", &["back", "edge"]);
        let other = job_on_networks("blog", "cache", &["back", "edge"]);
        let job = |isolation: &Isolation| Job {
            is_service: true,
            isolation: Some(isolation.clone()),
            ..Job::default()
        };
        let by_name = applications(&[&db, &web, &other].map(job), "secret", |_| Vec::new());
        let names = |settings: &Isolation| {
            let networks = settings.network_ids().into_iter().map(|(id, _)| &by_name[&id]);
            let mut names = Vec::from_iter(networks.flat_map(|services| services.keys().cloned()));
            names.retain(|name| !name.contains('-'));
            names.sort();
            names.dedup();
            names.join(" ")
        };
        assert_eq!(names(&db), "db db.back web web.back");
        assert_eq!(names(&other), "cache cache.back cache.edge web web.edge");
    }

    #[test]
    fn name_leads_to_the_instances_that_run_only_while_none_is_healthy() {
        let reached = |states: &[Option<bool>]| {
            let isolation = Isolation { names: vec!["db".into()], ..Isolation::default() };
            let job = Job { count: 3, isolation: Some(isolation), ..Job::service("db") };
            let instance = |(task, healthy): (usize, &Option<bool>)| {
                let address = "a:1".to_owned();
                let tags = vec![relay_tag(2, "id")];
                let (healthy, active) = (*healthy, *healthy == Some(true));
                (
                    task.to_string(),
                    InstanceRecord { address, tags, healthy, active, ..Default::default() },
                )
            };
            let names =
                applications(&[job], "", |_| states.iter().enumerate().map(instance).collect());
            String::from_iter(names["/default"]["db"].iter().map(|one| &*one.instance))
        };
        assert_eq!(reached(&[None, Some(false)]), "01");
        assert_eq!(reached(&[None, Some(false), Some(true)]), "2");
    }

    #[test]
    fn relay_that_announces_tls_is_called_with_a_key_that_is_never_sent_in_clear_text() {
        let tags = vec![relay_tag(2, "id"), TlsSupport::Calls.tag().unwrap()];
        let instance = InstanceRecord { address: "a:1".into(), tags, ..Default::default() };
        let found = endpoint("db", "0@n1", &instance, "secret").unwrap();
        assert_eq!(found.tls_key, Some(RelayKeys::derive("secret", "id").containers));
        assert_ne!(found.tls_key, Some(found.key));
    }

    #[test]
    fn name_leads_to_the_primary_only_if_there_is_exactly_one() {
        let names = vec!["db".into()];
        let primary_check = Some(Default::default());
        let isolation = Some(Isolation { names, primary_check, ..Isolation::default() });
        let job = Job { count: 3, isolation, ..Job::service("db") };
        let resolve = |claims: [bool; 2], name: &str| {
            let instance = |(task, active): (usize, bool)| {
                let address = "a:1".to_owned();
                let tags = vec![relay_tag(2, "id")];
                (
                    format!("{task}@n"),
                    InstanceRecord { address, tags, active, ..Default::default() },
                )
            };
            let instances = |_: &str| claims.into_iter().enumerate().map(instance).collect();
            let found = &applications(std::slice::from_ref(&job), "", instances)["/default"][name];
            found.iter().map(|one| (one.instance.clone(), one.route)).collect::<Vec<_>>()
        };
        assert_eq!(resolve([false, true], "db"), [("1@n".into(), Route::Primary)]);
        assert_eq!(resolve([true, true], "db"), []);
        assert_eq!(resolve([false, false], "db"), []);
        assert_eq!(resolve([false, false], "db-0"), [("0@n".into(), Route::Replica)]);
        assert_eq!(resolve([false, false], "db-2"), [(String::new(), Route::Replica)]);
    }

    #[test]
    fn names_resolve_to_healthy_instances_of_the_same_application() {
        let job = |application: &str, name: &str| Job {
            name: format!("{application}-{name}"),
            is_service: true,
            count: 3,
            isolation: Some(Isolation {
                application: application.into(),
                names: vec![name.into()],
                ..Isolation::default()
            }),
            ..Job::default()
        };
        let instance = |port: u16, active: bool, weight: Option<u32>| InstanceRecord {
            address: "[::1]:80".into(),
            tags: vec!["other".into(), relay_tag(port, "id")],
            active,
            weight,
            ..InstanceRecord::default()
        };
        let jobs = [job("shop", "db"), job("blog", "db"), job("blog", "web"), Job::default()];
        let summaries = applications(&jobs, "secret", |job| match job {
            "shop-db" => {
                let records =
                    [instance(1, false, None), instance(2, true, Some(0)), instance(3, true, None)];
                ["1@n1", "2@n1", "0@n1"].map(str::to_owned).into_iter().zip(records).collect()
            }
            _ => Vec::new(),
        });
        let key = derive_key("secret", "id");
        assert_ne!(key, derive_key("other", "id"));
        let healthy = Endpoint {
            address: "[::1]:3".into(),
            key,
            service: "shop-db".into(),
            instance: "0@n1".into(),
            // Its record has no result of a check.
            is_starting: true,
            ..Endpoint::default()
        };
        let shop = &summaries["shop/default"];
        let blog = &summaries["blog/default"];
        assert_eq!(shop["db"], [healthy]);
        let by_instance = shop.iter().skip(1).map(|(name, at)| format!("{name} {}", at[0].address));
        assert_eq!(
            by_instance.collect::<Vec<_>>(),
            ["shop-db-0 [::1]:3", "shop-db-1 [::1]:1", "shop-db-2 [::1]:2", "shop-db-3 [::1]:3"]
        );
        assert!(blog.contains_key("web") && blog.contains_key("blog-db-2"));
        assert!(blog.values().all(Vec::is_empty) && !blog.contains_key("shop-db-0"));
        assert_eq!(summaries.len(), 2);
    }
}
