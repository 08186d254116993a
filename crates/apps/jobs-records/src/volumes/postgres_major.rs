//! PostgreSQL's major versions, each of which reads only its own files.
//!
//! **Invariants**
//! - The data has the version of the last spec that was healthy on it. An upgrade changes both at once.
//! - A version that is not known refuses nothing.

use crate::state::snapshot::VolumeTable;
use crate::volumes::orphans::orphaned_volumes;
use crate::volumes::sequence_state::Directory;
use crate::{ImageReference, Job, JobSnapshot, PinnedImage, VolumeId, VolumeMount};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::path::Path;

/// The variable that states the version of an image whose tag does not. With `off`, nothing is checked.
pub const MAJOR_VARIABLE: &str = "SYNOD_POSTGRES_MAJOR";
/// Other numbers in a tag count an application's own builds.
const MAJORS: RangeInclusive<u32> = 10..=30;
/// From this version on, the official image keeps each version's data in a directory of its own.
pub const FIRST_WITH_OWN_DIRECTORY: u32 = 18;
pub const HOME: &str = "/var/lib/postgresql";
pub const MANUAL: &str = "docs/reference/volumes.md#what-is-refused";

/// The request of the operation. It has only the settings that must change together with the data,
/// because a whole spec may hold secrets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatabaseUpgrade {
    pub service: String,
    pub image: PinnedImage,
    pub volume: String,
    /// The volume's mount point.
    pub path: String,
    pub pgdata: Option<String>,
    pub stated_major: Option<String>,
    /// Whether to return to the data from before the last upgrade.
    pub undo: bool,
    /// The ID of the release's step that it is, which is also that of its operation. It is empty if a
    /// client has submitted the operation itself.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub step: String,
}

/// The data that a volume has left at its last change of the major version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FormerMajor {
    pub major: u32,
    pub directory: Directory,
    pub left_ms: u64,
    /// The image that can read the data. The registry keeps it for as long as a record names it.
    pub image: Option<PinnedImage>,
}

fn reference_of(job: &Job) -> Option<ImageReference> {
    job.image.as_ref()?.name.parse().ok()
}

fn major_in(image: &ImageReference) -> Option<u32> {
    let mut words = image.tag.split(['.', '-']);
    let number = match image.name.rsplit('/').next()? {
        "postgres" | "postgis" | "postgres-patroni" => words.next(),
        "pgvector" | "timescaledb" => words.find_map(|word| word.strip_prefix("pg")),
        _ => None,
    };
    number?.parse().ok().filter(|major| MAJORS.contains(major))
}

impl Job {
    /// Returns the major version of the PostgreSQL server that this service runs, if its spec tells.
    pub fn postgres_major(&self) -> Option<u32> {
        // Clients use the server's image too.
        let may_serve = self.owns_volumes() || self.starts_database();
        match self.command_in(MAJOR_VARIABLE) {
            _ if !self.is_service || self.is_temporary() => None,
            Some(stated) => stated.parse().ok(),
            None => major_in(&reference_of(self)?).filter(|_| may_serve),
        }
    }

    fn has_floating_postgres_tag(&self) -> bool {
        let floats = |image: ImageReference| {
            image.name.rsplit('/').next() == Some("postgres")
                && ["latest", "alpine"].contains(&image.tag.as_str())
                && image.digest.is_none()
        };
        self.command_in(MAJOR_VARIABLE).is_none() && reference_of(self).is_some_and(floats)
    }

    /// Returns the volume that holds a path of the container.
    pub fn mount_with(&self, path: &str) -> Option<&VolumeMount> {
        let parents = self.volumes.iter().filter(|mount| Path::new(path).starts_with(&mount.path));
        parents.max_by_key(|mount| mount.path.len())
    }

    /// Returns the volume with PostgreSQL's data directory, if the version is known.
    pub fn postgres_mount(&self) -> Option<&VolumeMount> {
        let usual = match self.postgres_major()? {
            ..FIRST_WITH_OWN_DIRECTORY => format!("{HOME}/data"),
            major => format!("{HOME}/{major}/docker"),
        };
        self.mount_with(self.command_in("PGDATA").unwrap_or(&usual))
    }
}

pub fn misfit(view: &JobSnapshot, job: &Job, runs: u32, copied: u32) -> String {
    let service = &job.name;
    let application = job.application_name();
    let former = job.postgres_mount().and_then(|mount| former_major(&view.volumes, &mount.name));
    let can_undo = former.is_some_and(|FormerMajor { major, directory, .. }| {
        *major == copied
            && orphaned_volumes(view)
                .any(|(node, id)| node == directory.node && *id == directory.id)
    });

    let way = match copied < runs {
        true if !can_undo => format!(
            "put {copied} back in the file, set {MAJOR_VARIABLE}=off in the service's environment, run {}, and \
             repeat this command. That loses what was written since the upgrade",
            synod_advice::deploy_application(application).flag("--detach")
        ),
        true => format!(
            "put {copied} back in the file, run {}, restore, and upgrade again",
            synod_advice::deploy_undo_upgrade(application)
        ),
        false => {
            format!("first upgrade to {copied} with {}", synod_advice::deploy_upgrade(application))
        }
    };
    format!(
        "this data is of PostgreSQL {copied}, and {service} runs {runs}, which cannot read it. To use it, \
         {way}. {MANUAL} has other ways"
    )
}

/// Returns the major version of a service's data, and its volume.
pub fn postgres_data<'a>(view: &'a JobSnapshot, service: &str) -> Option<(u32, &'a VolumeMount)> {
    let record = view.record(service).filter(|live| live.job.postgres_major().is_some())?;
    let is_upgraded = |mount: &VolumeMount| former_major(&view.volumes, &mount.name).is_some();
    let proven = match &record.rollout.previous {
        _ if !record.rollout.in_progress || record.rollout.is_rollback() => &record.job,
        Some(previous) => &previous.job,
        None if record.job.volumes.iter().any(is_upgraded) => &record.job,
        // A first deployment that fails may try another version.
        None => return None,
    };

    let mount = proven.postgres_mount()?;
    let exists = view.volumes.iter().any(|(key, stored)| {
        key.0 == mount.name && stored.record.initialized && !stored.record.removing
    });
    exists.then_some((proven.postgres_major()?, mount))
}

/// Like [`postgres_data`], if a new spec still mounts that volume.
pub fn postgres_data_for<'a>(view: &'a JobSnapshot, job: &Job) -> Option<(u32, &'a VolumeMount)> {
    postgres_data(view, &job.name).filter(|(_, mount)| job.mounts(&mount.name))
}

pub fn former_major<'a>(volumes: &'a VolumeTable, volume: &str) -> Option<&'a FormerMajor> {
    let replicas = volumes.iter().filter(|(key, _)| key.0 == volume);
    let all = replicas.filter_map(|(_, stored)| stored.record.former_major.as_deref());
    all.max_by_key(|former| former.left_ms)
}

/// Fails if a spec would start PostgreSQL on the data of another major version.
pub fn check_postgres_major(view: &JobSnapshot, job: &Job) -> Result<(), String> {
    let Some((held, mount)) = postgres_data_for(view, job) else { return Ok(()) };
    let fact = format!("volume {} has the data of PostgreSQL {held}", mount.name);

    match job.postgres_major() {
        Some(wanted) if wanted > held => Err(format!(
            "{fact}, which {wanted} cannot read. {} converts it, and keeps the old data",
            synod_advice::deploy_upgrade(job.application_name())
        )),
        Some(wanted) if wanted < held => {
            let is_kept = former_major(&view.volumes, &mount.name)
                .is_some_and(|former| former.major == wanted);
            let way = match is_kept {
                true => format!(
                    "With {wanted} in the file, {} returns to the old data, without what was \
                     written since the upgrade",
                    synod_advice::deploy_undo_upgrade(job.application_name())
                ),
                false => format!("To go down a version, see {MANUAL}"),
            };
            Err(format!(
                "{fact}, which {wanted} cannot read. To change only the other services, deploy a file \
                 with {held}. {way}"
            ))
        }
        None if job.has_floating_postgres_tag() => Err(format!(
            "{fact}, and the image's tag may be any major version: use a tag that begins with {held}"
        )),
        _ => Ok(()),
    }
}

/// Fails if an orphan is the data that a service has left for another major version.
pub fn check_postgres_orphan(view: &JobSnapshot, orphan: &VolumeId) -> Result<(), String> {
    let former =
        former_major(&view.volumes, &orphan.name).filter(|former| former.directory.id == *orphan);
    let Some(former) = former else { return Ok(()) };

    for (service, stored) in &view.jobs {
        if let Some((runs, mount)) = postgres_data(view, service)
            && mount.name == orphan.name
            && runs != former.major
        {
            return Err(misfit(view, &stored.record.job, runs, former.major));
        }
    }
    Ok(())
}
