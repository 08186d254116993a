//! The instances that each network's service names resolve to.

use super::applications::NAMED_INSTANCES_MAX;
use crate::Job;
use crate::spec::isolation::instance_host;
use std::collections::BTreeMap;
use synod_jobs_relay::{
    Announcement, Endpoint, RelayKeys, Route, Services, TlsSupport, derive_key,
};
use synod_kv_coordination::InstanceRecord;

/// The services on each application network, by network ID.
pub type Applications = BTreeMap<String, Services>;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::applications::relay_tag;
    use crate::{Isolation, JobRecord, NetworkMembership};

    #[test]
    fn record_reserves_the_names_that_resolve() {
        let edge =
            NetworkMembership { name: "edge".into(), shared: true, aliases: vec!["sql".into()] };
        let isolation =
            Isolation { names: vec!["db".into()], networks: vec![edge], ..Isolation::default() };

        for count in [0, 1, 3, NAMED_INSTANCES_MAX + 5] {
            let job = Job { count, isolation: Some(isolation.clone()), ..Job::service("db") };
            let reserved = JobRecord::from_submission(&job, None, 0).network_names();
            let resolved = applications(&[job], "", |_| Vec::new());

            assert!(!resolved.is_empty());
            for (network, services) in resolved {
                assert!(services.keys().eq(&reserved[&network]), "{count} on {network}");
            }
        }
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
