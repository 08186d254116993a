//! Works out which instances the service names of each network lead to.

use crate::{Isolation, Job};
use std::collections::BTreeMap;
use synod_jobs_containers::{Endpoint, NetworkSpec, Services};
use synod_kv_coordination::InstanceRecord;

/// The prefix of the instance tag that holds a relay's `PORT/ID`. Tags are widely readable, so the
/// relay's key is derived from the ID and a secret.
const RELAY_TAG: &str = "synod-relay=";

/// The services of each network of the applications, by the network's ID.
pub(crate) type Applications = BTreeMap<String, Services>;

/// Returns the tag by which an instance announces its relay.
pub(crate) fn relay_tag(port: u16, id: &str) -> String {
    format!("{RELAY_TAG}{port}/{id}")
}

/// Returns an instance's relay, if it has one and takes new connections.
fn endpoint(
    job: &str,
    (name, instance): (String, InstanceRecord),
    secret: &str,
) -> Option<Endpoint> {
    if !instance.active || instance.weight == Some(0) {
        return None;
    }
    let (host, _) = instance.address.rsplit_once(':')?;
    let tag = instance.tags.iter().find_map(|tag| tag.strip_prefix(RELAY_TAG))?;
    let (port, id) = tag.split_once('/')?;
    Some(Endpoint {
        address: format!("{host}:{port}"),
        key: NetworkSpec::derive_key(secret, id),
        service: job.to_owned(),
        instance: name,
    })
}

/// Lists the names of the isolated services among `jobs`. `instances` returns a job's instances,
/// each with its name.
pub(crate) fn applications(
    jobs: &[Job],
    secret: &str,
    instances: impl Fn(&str) -> Vec<(String, InstanceRecord)>,
) -> Applications {
    let mut all = Applications::new();
    for job in jobs.iter().filter(|job| job.is_service) {
        let Some(isolation) = &job.isolation else { continue };
        let healthy: Vec<Endpoint> = instances(&job.name)
            .into_iter()
            .filter_map(|one| endpoint(&job.name, one, secret))
            .collect();
        for (network, aliases) in isolation.network_ids() {
            let services = all.entry(network).or_default();
            for name in isolation.names.iter().chain(aliases) {
                services.entry(name.clone()).or_default().extend_from_slice(&healthy);
            }
        }
    }
    all
}

/// Returns the services that a container reaches: those on any of its networks.
pub(crate) fn reachable(all: &Applications, isolation: &Isolation) -> Services {
    let mut merged = Services::new();
    let networks = isolation.network_ids();
    for (name, endpoints) in networks.iter().filter_map(|(id, _)| all.get(id)).flatten() {
        let known = merged.entry(name.clone()).or_default();
        for endpoint in endpoints {
            if !known.contains(endpoint) {
                known.push(endpoint.clone());
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkMembership;

    #[test]
    fn a_container_reaches_only_the_services_on_its_networks() {
        let on = |application: &str, name: &str, networks: &[&str]| {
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
        let (db, web) = (on("shop", "db", &["back"]), on("shop", "web", &["back", "edge"]));
        let other = on("blog", "cache", &["back", "edge"]);
        let job = |one: &Isolation| Job {
            is_service: true,
            isolation: Some(one.clone()),
            ..Job::default()
        };
        let all = applications(&[&db, &web, &other].map(job), "secret", |_| Vec::new());
        let names = |of: &Isolation| reachable(&all, of).into_keys().collect::<Vec<_>>().join(" ");
        assert_eq!(names(&db), "db db.back web web.back");
        assert_eq!(names(&other), "cache cache.back cache.edge web web.edge");
    }

    #[test]
    fn names_lead_to_healthy_instances_of_the_same_application() {
        let job = |application: &str, name: &str| Job {
            name: format!("{application}-{name}"),
            is_service: true,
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
        let all = applications(&jobs, "secret", |job| match job {
            "shop-db" => {
                let all =
                    [instance(1, false, None), instance(2, true, Some(0)), instance(3, true, None)];
                all.map(|record| ("0@n1".to_owned(), record)).into()
            }
            _ => Vec::new(),
        });
        let key = NetworkSpec::derive_key("secret", "id");
        assert_ne!(key, NetworkSpec::derive_key("other", "id"));
        let healthy = Endpoint {
            address: "[::1]:3".into(),
            key,
            service: "shop-db".into(),
            instance: "0@n1".into(),
        };
        assert_eq!(all["shop/default"], Services::from([("db".into(), vec![healthy])]));
        assert_eq!(
            all["blog/default"],
            Services::from([("db".into(), vec![]), ("web".into(), vec![])])
        );
        assert_eq!(all.len(), 2);
    }
}
