//! Says how each volume's data is protected, for the plan of a deployment.

use crate::volumes::load::RESTORE_VARIABLE;
use serde::Serialize;
use std::collections::BTreeMap;
use synod_jobs_records::volumes::dump_scope::DUMP_SCOPE_VARIABLE;
use synod_jobs_records::{DUMP_VARIABLE, Database, Job, VolumeMount};

/// What a backup saves of a volume.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct VolumeProtection {
    pub volume: String,
    /// A phrase such as "backups copy its files".
    pub backup: String,
    /// How data may be lost nevertheless.
    pub warnings: Vec<String>,
}

impl VolumeProtection {
    /// Describes the volumes of an application's jobs, by name.
    pub fn list(jobs: &[&Job]) -> Vec<VolumeProtection> {
        let mut mounts: Vec<(&Job, &VolumeMount)> = jobs
            .iter()
            .flat_map(|job| job.volumes.iter().map(move |mount| (*job, mount)))
            .collect();
        // The last mount of a volume decides.
        mounts.sort_by_key(|(job, mount)| (!mount.shared, job.database_in(mount).is_some()));
        let by_name: BTreeMap<_, _> = mounts.into_iter().map(|one| (&one.1.name, one)).collect();
        let describe = |(job, mount): (&Job, &VolumeMount)| {
            let is_excluded = jobs.iter().any(|job| job.excludes_from_backups(&mount.name));
            let (mut backup, warnings) = protection_of(job, mount, is_excluded);
            if mount.standby_ms.is_some() {
                backup += "; it asks for a standby on another machine";
            }
            VolumeProtection { volume: mount.name.clone(), backup, warnings }
        };
        by_name.into_values().map(describe).collect()
    }
}

fn protection_of(job: &Job, mount: &VolumeMount, is_excluded: bool) -> (String, Vec<String>) {
    let name = &job.name;
    let mut warnings = Vec::new();
    let database = job.database_in(mount).map(|found| (found, job.obstacle_to_dump(found)));
    let scope = job.dump_scope();
    let has_command = scope.replaces_files_of(&mount.name);
    let backup = match database {
            _ if has_command => {
                if job.is_replicated_database() {
                    warnings.push(format!("a restore cannot load that dump into replicas: remove {DUMP_VARIABLE}"));
                } else if job.command_in(RESTORE_VARIABLE).is_none() {
                    warnings.push(format!("a restore cannot load that dump without {RESTORE_VARIABLE}"));
                }
                format!("backups run the dump command of {name}")
            }
            _ if is_excluded => return ("excluded from backups".into(), warnings),
            _ if scope.volumes.contains(mount.name.as_str()) => format!(
                "backups copy its files, and run the dump command of {name}; if the dump has this volume's data, \
                 list the volume in {DUMP_SCOPE_VARIABLE}"
            ),
            _ if job.is_replicated_database() => {
                format!("{} replicas; backups copy their files, and a restore takes the primary's", job.count)
            }
            Some((Database::Mysql, None)) if job.lacks_root_password() => {
                "backups copy its files, and dump only its user's database, because root's password is random or hashed".into()
            }
            Some((found, None)) => format!("backups copy its files, and take a {} dump", found.name()),
            Some((_, Some(obstacle))) => format!("backups copy its files, and take no dump, because {obstacle}"),
            None => "backups copy its files".into(),
        };
    if job.keeps_in_memory(mount) {
        let restores_dump = has_command
            || job.volume_group.is_empty()
                && job.automatic_dump().is_some_and(|found| found.prefers_dump(job));
        let restore = match (restores_dump, database.is_some() && job.gets_flushed()) {
            (true, _) => "",
            (false, true) => ", and so does a restore if snapshots are turned off",
            (false, false) => ", and so does a restore",
        };
        warnings.push(format!(
                "{name} keeps its data in memory: without an append-only file, a crash loses the writes since its last snapshot{restore}"
            ));
    }
    (backup, warnings)
}
