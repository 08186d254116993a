//! The copy of a database at a past moment, and the fallback if its replay fails.

use synod_jobs_placement::validate_name;
use synod_jobs_records::state::snapshot::{JobTable, VolumeTable};
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::placement::own_volumes_of;
use synod_jobs_records::volumes::replicas::sole_primary;
use synod_jobs_records::volumes::wal_archive::is_moment_copy_volume;
use synod_jobs_records::{
    CommandCheck, ExtraResources, Isolation, Job, JobSnapshot, VolumeRecord, VolumeSwitch,
};
use synod_kv_coordination::MOMENT_COPY_COMMAND;

/// Returns the service that runs this database's data of a moment. It has none of the original's
/// names, ports, volumes and keys, so it gets no clients, and cannot reach the archive.
pub fn copy_at(job: &Job, time_ms: u64) -> Result<Job, String> {
    let (Some(original), [volume]) = (&job.isolation, &job.volumes[..]) else {
        return Err(format!("a copy needs {} to have exactly one volume", job.name));
    };
    let s = time_ms / 1_000;
    let suffix = format!("-at-{:02}{:02}{:02}", s / 3_600 % 24, s / 60 % 60, s % 60);
    let name = format!("{}{suffix}", job.name);
    let mut volume = volume.clone();
    volume.name += &suffix;
    validate_name("service", &name).and(validate_name("volume", &volume.name))?;
    let host = name.strip_prefix(&format!("{}-", original.application)).unwrap_or(&name);
    let test = ["CMD", "pg_isready", "--host=127.0.0.1"].map(String::from).into();
    let mut isolation = Isolation {
        names: vec![host.to_owned()],
        container: original.container.clone(),
        health_check: CommandCheck { test, ..original.health_check.clone() },
        etcd: false,
        ..original.for_one_off()
    };
    // On a shared network, its name could be that of another application's service.
    isolation.networks.retain(|network| !network.shared);
    Ok(Job {
        name,
        command: MOMENT_COPY_COMMAND.map(String::from).into(),
        count: 1,
        every_node: false,
        extras: ExtraResources { ports: Vec::new(), ..job.extras.clone() },
        tcp: false,
        check_path: None,
        check: Default::default(),
        // The image's signal makes PostgreSQL end its sessions.
        stop: Default::default(),
        volumes: vec![volume],
        volume_group: Vec::new(),
        release_command: Vec::new(),
        isolation: Some(isolation),
        ..job.clone()
    })
}

/// Returns the state without the specs and the volumes of temporary jobs.
pub fn without_temporary_jobs(mut view: JobSnapshot) -> JobSnapshot {
    let copied = view.volumes.keys().filter(|key| is_moment_copy_volume(&view, &key.0));
    let copied = Vec::from_iter(copied.cloned());

    view.volumes.retain(|key, _| !copied.contains(key));
    view.jobs.retain(|_, stored| !stored.record.job.is_moment_copy());
    view.without_trials()
}

/// Makes the directory of a database's primary the [`VolumeRecord::fallback`] of a switch.
pub fn set_fallback(view: &JobSnapshot, job: &Job, switch: &mut VolumeSwitch) {
    let fallback = sole_primary(view, job).and_then(|(primary, _)| {
        Some((primary, own_volumes_of(&view.volumes, job, primary).next()?.created_ms))
    });
    switch.records.values_mut().for_each(|record| record.fallback = fallback);
}

/// Returns a seed's [`VolumeRecord::fallback`], if the database is down because its replay has failed.
pub fn due_fallback(view: &JobSnapshot, job: &Job, seed: u32) -> Option<(u32, u64)> {
    let is_healthy = |number| {
        let running = running_instance(view, &job.name, number);
        running.is_some_and(|(task, _)| task.healthy_ms.is_some())
    };
    if view.jobs.get(&job.name)?.record.stopped || (0..job.count).any(is_healthy) {
        return None;
    }
    let run = view.task(&job.name, seed)?.attempts.last()?;
    own_volumes_of(&view.volumes, job, seed).next()?.fallback_after(&run.end, run.at_ms)
}

/// Returns whether an earlier run has created the volume of a [copy](copy_at), with the owner
/// and the source of `record`. Fails if anything else has one of the copy's names.
pub fn has_begun_copy(
    jobs: &JobTable,
    volumes: &VolumeTable,
    copy: &Job,
    record: &VolumeRecord,
) -> Result<bool, String> {
    let volumes = Vec::from_iter(volumes.iter().filter(|(key, _)| copy.owns(&key.0)));
    let has_other_volume = volumes.iter().map(|(_, stored)| &stored.record).any(|own| {
        own.removing
            || (&own.application, &own.loaded_from) != (&record.application, &record.loaded_from)
    });
    let hosts = |job: &Job| job.isolation.as_ref().map(|own| own.names.clone()).unwrap_or_default();
    let has_other_job = jobs.values().map(|stored| &stored.record.job).any(|job| {
        let is_related = job.application_name() == copy.application_name();
        if job.name == copy.name {
            return !is_related || job.volumes != copy.volumes || job.command != copy.command;
        }
        job.volumes.iter().any(|mount| copy.owns(&mount.name))
            || is_related && hosts(job).iter().any(|host| hosts(copy).contains(host))
    });
    if has_other_volume || has_other_job {
        return Err(format!(
            "the name of {} or of its volume is taken: remove what has it, or choose another second",
            copy.name
        ));
    }
    Ok(!volumes.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::{Stored, VolumeMount};

    #[test]
    fn copy_stays_in_its_application_and_takes_over_no_volume() {
        let isolation = Isolation {
            application: "shop".into(),
            names: vec!["db".into()],
            etcd: true,
            ..Isolation::default()
        };
        let volumes = vec![VolumeMount::new("shop_db", "/data")];
        let original = Job { isolation: Some(isolation), volumes, ..Job::service("shop-db") };
        let copy = copy_at(&original, 3_723_000).unwrap();
        assert_eq!((copy.application_name(), copy.uses_etcd()), ("shop", false));
        assert_eq!(copy.isolation.as_ref().unwrap().names, ["db-at-010203"]);
        let record = |owner: &str, source: &str| VolumeRecord {
            application: owner.into(),
            loaded_from: source.into(),
            ..VolumeRecord::default()
        };
        let own = record("shop", "today");
        let mut view = JobSnapshot::default();
        assert_eq!(has_begun_copy(&view.jobs, &view.volumes, &copy, &own), Ok(false));
        let found = [own.clone(), record("bank", "today"), record("shop", "")].map(|record| {
            let stored = Stored { record, created: 1, modified: 1, session: 0 };
            view.volumes.insert(("shop_db-at-010203".into(), 0), stored);
            has_begun_copy(&view.jobs, &view.volumes, &copy, &own).ok()
        });
        assert_eq!(found, [Some(true), None, None]);
    }
}
