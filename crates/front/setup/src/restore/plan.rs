//! Chooses the backup of a restore, and judges how far the restored cluster has come. It is pure.

use crate::apply::Attempt;
use serde::{Deserialize, Serialize};
use synod_jobs_records::{Job, JobSnapshot, VolumeKey};
use synod_jobs_rules::volumes::coverage::job_excluding;
use synod_jobs_rules::volumes::load::volume_condition;

/// A line of `synod backup list`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Backup {
    pub id: String,
    pub created: String,
    pub cluster: String,
    volumes: Vec<SavedVolumes>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct SavedVolumes {
    names: Vec<String>,
    instance: u32,
    /// `files` or `dump`, unless they were left out.
    kind: Option<String>,
}

impl Backup {
    fn has_copy(&self, name: &String) -> bool {
        self.volumes.iter().any(|one| one.kind.is_some() && one.names.contains(name))
    }

    pub fn has_files(&self, (name, instance): &VolumeKey) -> bool {
        let mut files = self.volumes.iter().filter(|one| one.kind.as_deref() == Some("files"));
        files.any(|one| one.instance == *instance && one.names.contains(name))
    }
}

/// Returns the newest of `backups`, which come oldest first. Restored clusters follow each other in one
/// target. If two have made backups side by side, only the user knows which of them is the copy.
pub fn choose<'a>(backups: &'a [Backup], wanted: Option<&str>) -> Result<&'a Backup, String> {
    // The series `CLUSTER/APPLICATION` has only that application's volumes.
    let backups = backups.iter().filter(|one| !one.cluster.contains('/'));
    if let Some(id) = wanted {
        let found = backups.clone().find(|one| one.id == id);
        let newest = Vec::from_iter(backups.clone().rev().take(10).map(|one| &*one.id)).join(", ");
        return found.ok_or(format!("the bucket has no backup {id:?}. The newest are: {newest}"));
    }
    let newest = backups.clone().next_back().ok_or("the bucket holds no complete backup")?;
    let is_other = |one: &&Backup| one.cluster != newest.cluster;
    let Some(other) = backups.clone().rfind(is_other) else { return Ok(newest) };
    let is_lacking = |name: &&String| {
        other.has_copy(name) && backups.clone().all(|one| is_other(&one) || !one.has_copy(name))
    };
    let reason = match newest.volumes.iter().flat_map(|one| &one.names).find(is_lacking) {
        Some(name) => format!("only the earlier of two clusters has saved volume {name}"),
        None if backups.clone().skip_while(is_other).any(|one| is_other(&one)) => {
            "two clusters have made backups side by side".into()
        }
        None => return Ok(newest),
    };
    Err(format!(
        "{reason}: pass `--backup {}` for cluster {}, or `--backup {}` for cluster {}",
        newest.id, newest.cluster, other.id, other.cluster
    ))
}

/// Fails until each machine is up and has looked for its volumes. Before that, one with the name of an
/// old machine seems to have that machine's data, and one that is down seems to have lost its own.
pub fn check_machines(jobs: &JobSnapshot) -> Attempt<()> {
    let has_looked = |name: &String| {
        jobs.offers.get(name).is_some_and(|offer| offer.record.missing_volumes.is_some())
    };
    match jobs.nodes.keys().find(|name| !has_looked(name)) {
        Some(name) => Err(format!(
            "the worker of {name} is not ready. If the machine is lost, run {} first",
            synod_advice::machine_remove(name)
        )),
        None => jobs.check_all_volumes_readable(),
    }
}

/// Returns the volumes whose data no machine has.
pub fn lost_volumes(jobs: &JobSnapshot) -> Vec<&VolumeKey> {
    jobs.volumes.keys().filter(|key| volume_condition(jobs, "", key).needs_load()).collect()
}

/// Returns whether a volume is meant to be in no backup.
pub fn starts_empty(jobs: &JobSnapshot, key: &VolumeKey) -> bool {
    let is_new = jobs.volumes.get(key).is_some_and(|stored| !stored.record.initialized);
    (is_new || job_excluding(jobs, key).is_some()) && !jobs.pending_loads.contains_key(key)
}

/// Returns the active jobs that a rehearsal does not run: all but the services that can be confined.
pub fn unrehearsed(jobs: &JobSnapshot) -> Vec<&Job> {
    let records = jobs.jobs.values().map(|stored| &stored.record);
    let active = records.filter(|one| !one.stopped && !jobs.has_ended(one)).map(|one| &one.job);
    active.filter(|job| !job.is_service || job.confined().is_none()).collect()
}

/// Returns whether each volume without data belongs to a service that a rehearsal cannot run.
pub fn are_all_lost_volumes_unconfined(jobs: &JobSnapshot) -> bool {
    let specs = jobs.jobs.values().map(|stored| &stored.record.job);
    let mounts =
        Vec::from_iter(specs.filter(|job| job.confined().is_none()).flat_map(|job| &job.volumes));
    lost_volumes(jobs).iter().all(|key| mounts.iter().any(|mount| mount.name == key.0))
}

/// Fails until each service that should run is healthy.
pub fn check_services(jobs: &JobSnapshot) -> Attempt<()> {
    let records = jobs.jobs.values().map(|stored| &stored.record);
    let running =
        records.filter(|one| one.job.is_service && !one.stopped && !jobs.is_finished(&one.job));
    let problems = running.filter_map(|record| {
        let name = &record.job.name;
        let healthy = jobs.healthy_count(record);
        let desired = jobs.desired_count(&record.job);
        // Replicas need a machine each, and the new cluster may have fewer.
        let possible = if record.job.owns_volumes() { jobs.offers.len() } else { desired };
        match healthy < desired.min(possible) {
            true => Some(format!("{name} has {healthy} of {desired} healthy instances")),
            false => jobs.primary_problem(&record.job).map(|problem| format!("{name}: {problem}")),
        }
    });
    let problems = Vec::from_iter(problems);
    problems.is_empty().then_some(()).ok_or_else(|| problems.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_first_backup_of_a_restored_cluster_hides_no_copy() {
        let is_clear = |kinds: [Option<&str>; 2]| {
            let backup = |(kind, cluster): (Option<&str>, &str)| Backup {
                cluster: cluster.into(),
                volumes: vec![SavedVolumes {
                    names: vec!["db".into()],
                    instance: 0,
                    kind: kind.map(Into::into),
                }],
                ..Backup::default()
            };
            choose(&Vec::from_iter(kinds.into_iter().zip(["a", "b"]).map(backup)), None).is_ok()
        };
        let dump = Some("dump");
        assert_eq!([[dump, dump], [None, None], [dump, None]].map(is_clear), [true, true, false]);
    }

    #[test]
    fn newest_backup_is_chosen_unless_two_clusters_ran_side_by_side() {
        let chosen = |clusters: &str, wanted| {
            let backup = |(number, cluster): (usize, char)| Backup {
                id: number.to_string(),
                cluster: cluster.into(),
                ..Backup::default()
            };
            choose(&Vec::from_iter(clusters.char_indices().map(backup)), wanted)
                .map(|one| one.id.clone())
        };
        assert_eq!(chosen("aabb", None).unwrap(), "3");
        assert_eq!(chosen("a/a/", None).unwrap(), "2");
        assert_eq!(chosen("abac", None).unwrap(), "3");
        assert!(chosen("abab", None).unwrap_err().contains("`--backup 2` for cluster a"));
        assert_eq!(chosen("abab", Some("2")).unwrap(), "2");
        assert!(chosen("", None).is_err() && chosen("a", Some("7")).is_err());
    }
}
