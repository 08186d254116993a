//! Finds the services that the loss of one machine would stop, for the plan of a deployment.

use crate::{Project, Siblings};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::{Job, JobSnapshot};

const FAILOVER: &str = "x-synod: { standby: { failover: { max_loss: 5m } } }";

/// Services that depend on one machine in the same way.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct SinglePoint {
    pub services: Vec<String>,
    /// What ends their outage.
    pub until: &'static str,
    /// What to change in the file.
    pub fix: String,
}

/// Returns what ends a job's outage, and the fix. `jobs` are all of the application.
fn judge(application: &str, job: &Job, jobs: &[&Job]) -> Option<(&'static str, String)> {
    if !job.is_service || job.count == 0 {
        return None;
    }
    if let Some(node) = job.named_node() {
        let tie = if job.uses_host() { "use of" } else { "constraint to" };
        return Some(("it returns", format!("remove the {tie} the machine {node}")));
    }
    let has_peers = job.count > 1 || job.every_node;
    let tied = BTreeSet::from_iter(job.colocated_keys(0).map(|key| key.0));
    let Some(volume) = tied.first() else {
        let fix = "add `deploy: { replicas: 2 }`, if two can run at once";
        return (!has_peers && job.scaling.is_none()).then(|| ("a restart elsewhere", fix.into()));
    };
    let is_shared = job.shares_volumes();
    let mounts = jobs.iter().flat_map(|job| &job.volumes).filter(|m| tied.contains(&m.name));
    if has_peers && !is_shared || mounts.clone().any(|mount| mount.max_loss_ms.is_some()) {
        return None;
    }
    let copied = mounts.filter(|mount| mount.standby_ms.is_some()).map(|mount| &mount.name).min();
    let volume = copied.unwrap_or(volume).as_str();
    let key = volume.strip_prefix(&format!("{application}_")).unwrap_or(volume);
    Some((
        "a manual recovery",
        format!("give volume {key} `{FAILOVER}` under the top-level `volumes`"),
    ))
}

/// Returns what ends the outage of a cluster's member, and the fix. A failover would bring it back
/// without writes that it has acknowledged, so its peers are its protection.
fn judge_member(job: &Job, members: &[&Job], view: &JobSnapshot) -> Option<(&'static str, String)> {
    let home = |job: &Job| Some(&view.volumes.get(&job.colocated_keys(0).next()?)?.record.node);
    let node = home(job)?;

    let neighbours = members.iter().filter(|member| home(member) == Some(node)).count();
    let fix = format!("move the volumes of one of them off the machine {node}");
    (neighbours > 1 && neighbours * 2 >= members.len()).then_some(("it returns", fix))
}

impl Project {
    /// Returns the jobs of each cluster that can spread over the machines.
    fn clusters(&self) -> Vec<Vec<&Job>> {
        let jobs_of = |siblings: Siblings| {
            let members =
                self.services.iter().filter(|service| siblings.services.contains(&service.name));
            Vec::from_iter(members.map(|member| &member.job))
        };
        let is_free = |job: &&Job| !job.shares_volumes();

        // Constraints may keep the members apart, or together.
        let can_spread = |jobs: &Vec<&Job>| {
            let named = Vec::from_iter(jobs.iter().filter_map(|job| job.named_node()));
            jobs.iter().all(is_free) && BTreeSet::from_iter(&named).len() == named.len()
        };
        let clusters = self.siblings().into_iter().filter(|siblings| siblings.is_cluster);
        clusters.map(jobs_of).filter(can_spread).collect()
    }

    /// Lists those among the selected services. On a single machine, nothing in the file would help.
    pub fn single_points(&self, view: &JobSnapshot) -> Vec<SinglePoint> {
        let machines = BTreeSet::from_iter(view.offers.values().map(|one| &one.record.machine));
        let jobs = Vec::from_iter(self.services.iter().map(|service| &service.job));
        let clusters = self.clusters();

        let mut found: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for service in self.selected().filter(|_| machines.len() > 1) {
            let verdict = match clusters.iter().find(|members| members.contains(&&service.job)) {
                Some(members) => judge_member(&service.job, members, view),
                None => judge(&self.name, &service.job, &jobs),
            };
            if let Some(verdict) = verdict {
                found.entry(verdict).or_default().push(service.name.clone());
            }
        }
        let point = |((until, fix), services)| SinglePoint { services, until, fix };
        found.into_iter().map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::VolumeMount;

    #[test]
    fn only_replicas_on_several_machines_or_a_failover_outlast_a_machine() {
        let own = VolumeMount::new("shop_data", "/data");
        let shared = VolumeMount { shared: true, ..own.clone() };
        let copied = VolumeMount { standby_ms: Some(60_000), ..own.clone() };
        let automatic = VolumeMount { max_loss_ms: Some(300_000), ..copied.clone() };
        for (count, mount, expected) in [
            (1, None, "replicas: 2"),
            (2, None, "safe"),
            (1, Some(own.clone()), "volume data "),
            (2, Some(own), "safe"),
            (2, Some(shared), "volume data "),
            (1, Some(copied), "failover"),
            (1, Some(automatic), "safe"),
        ] {
            let volumes = Vec::from_iter(mount);
            let mut job = Job { is_service: true, count, volumes, ..Job::default() };
            let fix = |job: &Job| judge("shop", job, &[job]).map_or("safe".to_owned(), |it| it.1);
            assert!(fix(&job).contains(expected), "{expected}: {}", fix(&job));
            job.pin_to("b");
            assert_eq!(fix(&job), "remove the constraint to the machine b");
        }
    }
}
