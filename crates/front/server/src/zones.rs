//! `GET /synod/zones`: the impact of losing each zone. A node answers from its own state, so the
//! report needs no quorum.

use crate::object_store::{ObjectStoreSlot, location};
use crate::settings::Settings;
use http::StatusCode;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use synod_api_jobs::status::read_production;
use synod_diagnose_services::{ZONES_PATH, ZoneLoss, ZoneReport};
use synod_http::{Caller, Request, Router, node_permission, respond};
use synod_jobs::JobSnapshot;
use synod_jobs_agent::MachineSettings;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, delete, put, single_key};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::Command;
use synod_s3::ObjectsByZone;

/// Key prefix of the members' zones. Job and object records also contain the zone, but a member may
/// run neither.
const MEMBER_ZONES: &str = "synod/zone/";
const MEMBER_ZONES_MAX: usize = 1_000;
const PUBLISH_INTERVAL: Duration = Duration::from_secs(2);

/// The zones of the cluster's voters, workers, instances and objects. An empty name means no zone.
#[derive(Default)]
struct Topology {
    /// The name and zone of each voter.
    voters: Vec<(String, String)>,
    /// The zones of the workers that take jobs.
    workers: BTreeSet<String>,
    /// The number of instances by service and zone.
    instances: BTreeMap<String, BTreeMap<String, u64>>,
    objects: Option<ObjectsByZone>,
}

impl Topology {
    fn add_jobs(&mut self, jobs: &JobSnapshot) {
        let zone_of = |node: &String| {
            let zone = jobs.offers.get(node).and_then(|offer| offer.record.attributes.get("zone"));
            zone.cloned().unwrap_or_default()
        };
        self.workers.extend(jobs.offers.keys().map(zone_of));
        for (node, job, _) in jobs.grants.keys() {
            if jobs.jobs.get(job).is_some_and(|stored| stored.record.job.is_service) {
                *self
                    .instances
                    .entry(job.clone())
                    .or_default()
                    .entry(zone_of(node))
                    .or_default() += 1;
            }
        }
    }

    fn loss(&self, zone: &str) -> ZoneLoss {
        let voters = self.voters.iter().filter(|(_, other_zone)| other_zone == zone).count();
        let confined = self
            .instances
            .iter()
            .filter(|(_, zones)| zones.keys().all(|other_zone| other_zone == zone));
        ZoneLoss {
            zone: zone.to_owned(),
            voters,
            keeps_quorum: self.voters.len() - voters > self.voters.len() / 2,
            objects: self
                .objects
                .as_ref()
                .map(|all| all.zones.get(zone).copied().unwrap_or_default()),
            instances: self.instances.values().filter_map(|zones| zones.get(zone)).sum(),
            services_down: confined.map(|(service, _)| service.clone()).collect(),
        }
    }

    fn report(&self) -> ZoneReport {
        let mut zones: BTreeSet<&String> = self.voters.iter().map(|(_, zone)| zone).collect();
        zones.extend(&self.workers);
        zones.extend(self.objects.iter().flat_map(|objects| objects.zones.keys()));
        zones.retain(|zone| !zone.is_empty());
        let without_zone = self.voters.iter().filter(|(_, zone)| zone.is_empty());
        ZoneReport {
            zones: zones.into_iter().map(|zone| self.loss(zone)).collect(),
            voters: self.voters.len(),
            voters_without_zone: without_zone.map(|(name, _)| name.clone()).collect(),
            objects_examined: self.objects.as_ref().map_or(0, |objects| objects.examined),
            objects_partial: self.objects.as_ref().is_some_and(|objects| objects.is_partial),
        }
    }
}

/// Reads the zones that members have published, by name.
fn member_zones(handle: &MemberHandle) -> Result<BTreeMap<String, String>, String> {
    let range = prefix_range(MEMBER_ZONES.as_bytes());
    let found = handle.published().page(&range, MEMBER_ZONES_MAX, usize::MAX);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let found = found.map_err(|e| e.to_string())?;
    Ok(found.iter().map(|kv| (text(&kv.key[MEMBER_ZONES.len()..]), text(&kv.value))).collect())
}

fn read_topology(handle: &MemberHandle, zones: &BTreeMap<String, String>) -> Option<Topology> {
    let published = handle.published();
    let status = handle.status();
    let learners = &status.consensus.membership.learners;
    let mut topology = Topology::default();
    for member in published.members().values().filter(|member| !learners.contains(&member.id)) {
        let zone = zones.get(&member.name).cloned().unwrap_or_default();
        topology.voters.push((member.name.clone(), zone));
    }
    topology.add_jobs(&*read_production(handle)?);
    Some(topology)
}

async fn build_report(handle: MemberHandle, objects: ObjectStoreSlot) -> Result<String, String> {
    let zones = member_zones(&handle)?;
    let objects = match objects.store() {
        Some(store) => Some(store.objects_by_zone(&zones).await?),
        None => None,
    };
    let read = synod_task::spawn_blocking(move || read_topology(&handle, &zones)).await;
    let topology =
        read.ok().flatten().ok_or("this node cannot read its local copy of the keyspace")?;
    serde_json::to_string(&Topology { objects, ..topology }.report()).map_err(|e| e.to_string())
}

/// Keeps this member's zone up to date in the keyspace. A member without a zone has no key.
async fn publish(keyspace: Keyspace, name: String, zone: String) {
    let key = format!("{MEMBER_ZONES}{name}");
    loop {
        let zones = member_zones(keyspace.handle());
        if zones.is_ok_and(|zones| zones.get(&name).map_or("", String::as_str) != zone) {
            let write = match zone.as_str() {
                "" => delete(single_key(key.clone())),
                _ => put(key.clone(), zone.clone(), 0),
            };
            let command = Command::Txn(change_if(Vec::new(), vec![write]));
            if let Err(e) = keyspace.commit_if_permitted(&command, |_| Ok(())).await {
                tracing::debug!(error = %e, "cannot record this member's zone; will retry");
            }
        }
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
}

/// Publishes this member's zone, and registers the report.
pub(crate) fn start(
    router: &mut Router,
    keyspace: &Keyspace,
    objects: &ObjectStoreSlot,
    settings: &Settings,
) {
    // The settings were validated at startup.
    let machine = MachineSettings::parse("", &settings.job_attributes).unwrap_or_default();
    synod_task::spawn(publish(keyspace.clone(), settings.name.clone(), location(&machine).zone));
    let handle = keyspace.handle().clone();
    let objects = objects.clone();
    let report_lock = Arc::new(tokio::sync::Mutex::new(()));
    router.route(ZONES_PATH, node_permission, move |_: Request, _: Caller| {
        let handle = handle.clone();
        let objects = objects.clone();
        let report_lock = report_lock.clone();
        async move {
            // A report reads all jobs and many objects, so only one is built at a time.
            let _guard = report_lock.lock().await;
            match build_report(handle, objects).await {
                Ok(json) => respond(StatusCode::OK, "application/json", json),
                Err(reason) => {
                    respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", reason + "\n")
                }
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_with_half_of_the_voters_costs_the_quorum_and_its_confined_services() {
        let voters = [("n1", "a"), ("n2", "a"), ("n3", "b"), ("n4", "")];
        let mut topology = Topology {
            voters: voters.map(|(name, zone)| (name.to_owned(), zone.to_owned())).into(),
            workers: ["", "a", "c"].map(String::from).into(),
            ..Topology::default()
        };
        for (service, zone, count) in [("web", "a", 2), ("web", "", 1), ("db", "a", 1)] {
            topology.instances.entry(service.into()).or_default().insert(zone.into(), count);
        }
        let report = topology.report();
        let costs: Vec<_> = report
            .zones
            .iter()
            .map(|one| {
                (one.zone.as_str(), one.keeps_quorum, one.instances, one.services_down.len())
            })
            .collect();
        assert_eq!(costs, [("a", false, 3, 1), ("b", true, 0, 0), ("c", true, 0, 0)]);
        assert_eq!(report.zones[0].services_down, ["db"]);
        assert_eq!(report.voters_without_zone, ["n4"]);
    }
}
