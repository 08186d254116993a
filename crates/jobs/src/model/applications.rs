//! Works out which instances the service names of each application lead to.

use crate::Job;
use std::collections::BTreeMap;
use synod_jobs_containers::{Endpoint, NetworkSpec, Services};
use synod_kv_coordination::InstanceRecord;

/// The prefix of the instance tag that holds a relay's `PORT/ID`. Tags are widely readable, so the
/// relay's key is derived from the ID and a secret.
const RELAY_TAG: &str = "synod-relay=";

/// The services of each application.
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
        let services = all.entry(isolation.application.clone()).or_default();
        for name in &isolation.names {
            services.entry(name.clone()).or_default().extend_from_slice(&healthy);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Isolation;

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
        assert_eq!(all["shop"], Services::from([("db".into(), vec![healthy])]));
        assert_eq!(all["blog"], Services::from([("db".into(), vec![]), ("web".into(), vec![])]));
        assert_eq!(all.len(), 2);
    }
}
