//! `synod backup create`.

use crate::cluster::{self, ClusterObjects, StateStream};
use crate::location::Location;
use crate::rebuild::{ReleaseWatch, announce_succession};
use crate::summary::{has_saved_namesake, report_left_out, to_json};
use crate::{Backups, Context, OpResult, new_runtime, volumes};
use std::collections::BTreeSet;
use std::io::Read;
use std::time::SystemTime;
use synod_backup::status::{LAST_BACKUP_KEY, LastBackup};
use synod_backup::{
    BackupError, ClusterSource, Created, InstanceVolumes, Manifest, ObjectSource, ProgressFn,
    ReadError, Repository,
};
use synod_base::printable;
use synod_facts::Record;
use synod_formats::format_bytes;
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::backup::dump_targets;
use synod_jobs_records::{VOLUME_COPIES_KEY, VolumeCopies};
use synod_s3_client::backup::BlobRange;
use tokio::runtime::Runtime;

/// The backups that a team may make in a day. Retention keeps all that are younger.
const DAILY_BACKUPS_MAX: usize = 24;

const DAY_MS: u64 = 86_400_000;

struct RunningCluster<'a> {
    runtime: &'a Runtime,
    context: &'a Context,
    objects: ClusterObjects<'a>,
    application: Option<&'a str>,
    releases: &'a ReleaseWatch,
}

impl ObjectSource for RunningCluster<'_> {
    fn read(&mut self, ranges: &[BlobRange]) -> Result<Vec<u8>, ReadError> {
        self.objects.read(ranges)
    }

    fn keep_alive(&mut self) {
        self.objects.keep_alive();
    }
}

impl ClusterSource for RunningCluster<'_> {
    fn dump_volumes(
        &mut self,
        repository: &Repository,
        progress: ProgressFn<'_>,
    ) -> Result<Vec<InstanceVolumes>, BackupError> {
        let mut saved = volumes::dump_all(
            self.runtime,
            self.context,
            repository,
            self.application,
            self.releases,
            progress,
        )?;
        self.releases.check(self.context, &mut saved).map_err(BackupError::Cluster)?;
        Ok(saved)
    }

    fn open_cells(&mut self) -> OpResult<Box<dyn Read + '_>> {
        let cells = StateStream::open(self.runtime, self.context)?;
        self.releases.check_majors(self.context)?;
        Ok(Box::new(cells))
    }

    fn application(&self) -> Option<&str> {
        self.application
    }

    fn is_extra(&self) -> bool {
        self.releases.is_extra
    }
}

/// Backs up the cluster, or only the volumes of `application`.
pub fn run(context: &Context, location: Location, application: Option<&str>) -> OpResult {
    back_up(context, location, application, false)
}

/// Makes the extra backup that follows a release.
pub fn run_extra(context: &Context, location: Location) -> OpResult {
    back_up(context, location, None, true)
}

fn back_up(
    context: &Context,
    location: Location,
    application: Option<&str>,
    is_extra: bool,
) -> OpResult {
    let fingerprint = location.target.fingerprint();
    let mut warnings = Vec::from_iter(location.target.check_location()?);
    let repository = location.open()?;
    let repository = if application.is_some() { repository.for_volumes() } else { repository };

    let runtime = new_runtime()?;
    cluster::check_access(&runtime, context)?;
    application.map_or(Ok(()), |name| check_has_volumes(context, name))?;
    cluster::refuse_rehearsal(&runtime, context)?;
    let last = read_last_backup(&runtime, context).unwrap_or_else(|reason| {
        warnings.push(format!("cannot check that the target still has the last backup: {reason}"));
        None
    });
    if let Some(last) = last.filter(|last| last.target == fingerprint)
        && repository.list().is_ok_and(|backups| backups.is_empty())
    {
        warnings.push(format!(
            "the target was empty, although it held backup {}: is it mounted?",
            last.id
        ));
    }
    context.host.release_on_interrupt(&repository)?;
    let releases = &ReleaseWatch::begin(context, fingerprint, is_extra)?;
    let started_at = SystemTime::now();
    let objects = ClusterObjects::new(&runtime, context);
    let mut source = RunningCluster { runtime: &runtime, context, objects, application, releases };
    let result = synod_backup::create(&repository, &mut source, started_at, &context.progress());
    source.objects.release();
    let replaced = repository.replaced_chunks();
    if replaced > 0 {
        context.note(&format!(
            "damaged chunks replaced in the backup target: {replaced}; run `synod backup check` to look for more"
        ));
    }
    let Created { manifest, warnings: found } = result.map_err(|e| e.to_string())?;
    warnings.extend(found);
    if let Err(reason) = announce_succession(context, &repository, manifest.cluster_id()) {
        warnings.push(format!("cannot record whether this cluster has replaced another: {reason}"));
    }
    report_created(context, &manifest, &warnings);
    report_left_out(context, &manifest);
    if let Err(reason) = record_copies(&runtime, context, &manifest) {
        context.note(&format!(
            "cannot record the copies of volumes, so `synod explain` will not know them: {reason}"
        ));
    }
    warnings.iter().for_each(|warning| context.warn(&printable(warning)));
    // Even after a failed dump, which would otherwise be repeated with each release of any team.
    if application.is_none()
        && let Err(reason) = releases.record(context, fingerprint)
    {
        context.note(&format!("cannot record which releases the backup has: {reason}"));
    }
    if !manifest.is_good() {
        let failure = if manifest.has_failed_dump() {
            "a volume dump failed"
        } else {
            "objects are unreadable"
        };
        return Err(format!("{failure}; the rest of the backup is complete"));
    }
    // The alerts are about the backups of the whole cluster.
    if application.is_some() {
        return manifest.dumps().next().map(drop).ok_or_else(|| "all volumes were left out".into());
    }
    if is_extra {
        return Ok(());
    }
    let last = LastBackup {
        id: manifest.id.clone(),
        began_ms: manifest.created_ms(),
        took_ms: started_at.elapsed().unwrap_or_default().as_millis() as u64,
        added_bytes: manifest.added_bytes,
        volumes_left_out: omitted_volumes(&manifest),
        target: fingerprint,
        warnings,
    };
    if let Err(reason) = record_last_backup(&runtime, context, &last) {
        context.note(&format!(
            "cannot record the backup in the cluster, so its backup alerts will be out of date: \
             {reason}"
        ));
    }
    Ok(())
}

fn report_created(context: &Context, manifest: &Manifest, warnings: &[String]) {
    let mut shown = manifest.clone();
    // The cells are no team's business.
    shown.cells.retain(|_| manifest.application().is_none());
    let mut json = to_json(&shown);
    json["warnings"] = warnings.into();
    context.report(json, vec![summary(manifest)]);
}

fn check_has_volumes(context: &Context, application: &str) -> OpResult {
    let view = cluster::Jobs::connect(context)?.view()?;
    let targets = dump_targets(&view);
    let own = targets.iter().filter(|target| target.application == application);
    let mut names = own.flat_map(|target| target.volumes.keys()).peekable();
    if names.peek().is_none() {
        return Err(format!("application {application:?} has no volumes; see `synod volume list`"));
    }
    // Copying a shared volume would pause another application's programs.
    let mut volumes = names.filter(|name| !name.starts_with('/'));
    volumes.try_for_each(|name| crate::ownership::check_owner(&view, name, Some(application)))
}

fn omitted_volumes(manifest: &Manifest) -> Vec<String> {
    let missing = manifest.volumes.iter().filter(|volumes| volumes.omission_reason().is_some());
    let missing = missing.filter(|volumes| !has_saved_namesake(manifest, volumes));
    missing.flat_map(InstanceVolumes::labels).collect()
}

fn summary(manifest: &Manifest) -> String {
    let saved = |is_files: bool| -> Vec<String> {
        let dumps = manifest.dumps().filter(|(volumes, _)| volumes.is_files == is_files);
        dumps.flat_map(|(volumes, _)| volumes.labels()).collect()
    };
    let content = match manifest.application() {
        Some(name) => format!("the volumes of application {name}, but not its S3 objects"),
        None => {
            format!("{} keys and {} of objects", manifest.keys(), format_bytes(manifest.blob_bytes))
        }
    };
    let added = format_bytes(manifest.added_bytes);
    let mut text =
        format!("created backup {}: {content}; {added} added to the target", manifest.id);
    for (heading, labels) in [
        ("dumped", saved(false)),
        ("copied as files", saved(true)),
        ("left out", omitted_volumes(manifest)),
    ] {
        if !labels.is_empty() {
            text += &format!("; volumes {heading}: {}", labels.join(", "));
        }
    }
    printable(&text)
}

fn read_last_backup(runtime: &Runtime, context: &Context) -> OpResult<Option<LastBackup>> {
    let stored = cluster::with_retries(|| {
        let client = cluster::call(runtime, context, context.client())?;
        cluster::call(runtime, context, client.get(LAST_BACKUP_KEY))
    })?;
    Ok(Record::<LastBackup>::read(LAST_BACKUP_KEY, stored.as_deref()).known()?)
}

/// Records when each volume was last copied. One that this backup lacks keeps its earlier time.
fn record_copies(runtime: &Runtime, context: &Context, manifest: &Manifest) -> OpResult {
    if manifest.dumps().next().is_none() {
        return Ok(());
    }
    let listed: BTreeSet<String> =
        manifest.volumes.iter().flat_map(InstanceVolumes::labels).collect();
    let saved = manifest.dumps().flat_map(|(volumes, _)| volumes.labels());
    cluster::with_retries(|| {
        let client = cluster::call(runtime, context, context.client())?;
        let stored = cluster::call(runtime, context, client.get(VOLUME_COPIES_KEY))?;
        let mut copies = match Record::<VolumeCopies>::read(VOLUME_COPIES_KEY, stored.as_deref()) {
            Record::Present(copies) => copies,
            Record::Unreadable(record) if record.is_newer => return Err(String::from(record)),
            // The other applications' volumes would seem to have no backup.
            Record::Unreadable(_) if manifest.application().is_some() => return Ok(()),
            Record::Unreadable(_) | Record::Absent => VolumeCopies::new(),
        };

        copies.retain(|label, _| manifest.application().is_some() || listed.contains(label));
        copies.extend(saved.clone().map(|label| (label, manifest.created_ms())));
        let json = serde_json::to_vec(&copies).map_err(|e| e.to_string())?;
        cluster::call(runtime, context, client.put(VOLUME_COPIES_KEY, json, 0))
    })
}

/// Records a backup in the cluster as its last good one.
fn record_last_backup(runtime: &Runtime, context: &Context, last: &LastBackup) -> OpResult {
    let json = serde_json::to_vec(last).map_err(|e| e.to_string())?;
    cluster::with_retries(|| {
        let client = cluster::call(runtime, context, context.client())?;
        cluster::call(runtime, context, client.put(LAST_BACKUP_KEY, json.clone(), 0))
    })
}

/// Fails if a team has used up its backups for the day.
pub fn check_rate(target: &dyn Backups, cluster: &str, application: &str) -> OpResult {
    let (backups, _) = target.open()?.for_volumes().manifests().map_err(|e| e.to_string())?;
    let own = backups
        .iter()
        .filter(|it| it.cluster_id() == cluster && it.application() == Some(application));
    match own.filter(|it| now_ms().abs_diff(it.created_ms()) < DAY_MS).count() < DAILY_BACKUPS_MAX {
        true => Ok(()),
        false => Err(format!(
            "application {application} has had {DAILY_BACKUPS_MAX} backups within a day: wait, or ask an administrator"
        )),
    }
}
