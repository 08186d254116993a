//! `synod backup create`.

use super::cluster::{self, ClusterObjects, StateStream};
use super::location::{KeyFileArg, Location};
use super::{new_runtime, progress_printer, report_left_out, to_json, volumes};
use crate::CliResult;
use clap::Args;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::time::SystemTime;
use synod_backup::status::{LAST_BACKUP_KEY, LastBackup};
use synod_backup::{
    BackupError, ClusterSource, Created, InstanceVolumes, Manifest, ObjectSource, ProgressFn,
    ReadError, Repository,
};
use synod_cli::client::{ConnectArgs, OutputFormat};
use synod_cli_base::access::connect as connect_client;
use synod_cli_base::{note, printable};
use synod_jobs::model::volumes::operations::Kind;
use synod_jobs::{VOLUME_COPIES_KEY, VolumeCopies};
use synod_jobs_placement::format_bytes;
use synod_s3_client::backup::BlobRange;
use tokio::runtime::Runtime;

#[derive(Args)]
pub(super) struct CreateArgs {
    /// Backup target that this computer writes to: a directory, or s3://BUCKET/PREFIX (uses the AWS_*
    /// variables) [default: the cluster backs up to the target of its schedule]
    #[arg(long, value_name = "TARGET")]
    to: Option<String>,
    #[command(flatten)]
    key: KeyFileArg,
    /// Back up only this application's volumes, as its team may. Its buckets are only in the cluster's backups
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl CreateArgs {
    pub fn run(&self) -> CliResult {
        let (key_file, application) = (self.key.key_file.as_deref(), self.application.as_deref());
        if application == Some(synod_jobs::DEFAULT_APPLICATION) {
            return Err(
                "the services without an application are only backed up with the cluster".into()
            );
        }
        let connect = &cluster::reachable_first(&self.connect)?;
        let is_default = self.to.is_none() && key_file.is_none();
        if is_default
            && cluster::Jobs::connect(connect)?.submit((Kind::BackupCreate, application), &())?
        {
            return Ok(());
        }
        run(self.key.locate(self.to.as_deref(), "--to")?, key_file, application, connect)
    }
}

struct RunningCluster<'a> {
    runtime: &'a Runtime,
    connect: &'a ConnectArgs,
    objects: ClusterObjects<'a>,
    application: Option<&'a str>,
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
        volumes::dump_all(self.runtime, self.connect, repository, self.application, progress)
    }

    fn open_cells(&mut self) -> CliResult<Box<dyn Read + '_>> {
        Ok(Box::new(StateStream::open(self.runtime, self.connect)?))
    }

    fn application(&self) -> Option<&str> {
        self.application
    }
}

pub(super) fn run(
    location: Location,
    key_file: Option<&Path>,
    application: Option<&str>,
    connect: &ConnectArgs,
) -> CliResult {
    let (fingerprint, mut warnings) =
        (location.target.fingerprint(), Vec::from_iter(location.target.check_location()?));
    let (target, repository) = (location.name.clone(), location.open()?);
    let repository = if application.is_some() { repository.for_volumes() } else { repository };
    if let (Some(Ok(key)), Ok(dir)) =
        (key_file.map(Path::canonicalize), Path::new(&target).canonicalize())
        && key.starts_with(dir)
    {
        return Err(
            "the key file is inside the backup target, so anyone with the backups could decrypt \
             them: move it elsewhere"
                .into(),
        );
    }
    let runtime = new_runtime()?;
    cluster::check_access(&runtime, connect)?;
    application.map_or(Ok(()), |name| check_has_volumes(connect, name))?;
    cluster::refuse_rehearsal(&runtime, connect)?;
    let last = read_last_backup(&runtime, connect).unwrap_or_else(|reason| {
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
    super::interrupt::release_locks_on_signal(&repository)?;
    let (started_at, objects) = (SystemTime::now(), ClusterObjects::new(&runtime, connect));
    let mut source = RunningCluster { runtime: &runtime, connect, objects, application };
    let result = synod_backup::create(&repository, &mut source, started_at, &progress_printer());
    source.objects.release();
    let replaced = repository.replaced_chunks();
    if replaced > 0 {
        note(&format!(
            "damaged chunks replaced in the backup target: {replaced}; run `synod backup check` to look for more"
        ));
    }
    let Created { manifest, warnings: found } = result.map_err(|e| e.to_string())?;
    warnings.extend(found);
    print_created(&manifest, &warnings, connect.output);
    report_left_out(&manifest);
    if let Err(reason) = record_copies(&runtime, connect, &manifest) {
        note(&format!(
            "cannot record the copies of volumes, so `synod explain` will not know them: {reason}"
        ));
    }
    warnings.iter().for_each(|warning| note(&printable(&format!("warning: {warning}"))));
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
    let last = LastBackup {
        id: manifest.id.clone(),
        began_ms: manifest.created_ms(),
        took_ms: started_at.elapsed().unwrap_or_default().as_millis() as u64,
        added_bytes: manifest.added_bytes,
        volumes_left_out: omitted_volumes(&manifest),
        target: fingerprint,
        warnings,
    };
    if let Err(reason) = record_last_backup(&runtime, connect, &last) {
        note(&format!(
            "cannot record the backup in the cluster, so its backup alerts will be out of date: \
             {reason}"
        ));
    }
    Ok(())
}

fn print_created(manifest: &Manifest, warnings: &[String], output: OutputFormat) {
    if output == OutputFormat::Text {
        return println!("{}", summary(manifest));
    }
    let mut shown = manifest.clone();
    // The cells are no team's business.
    shown.cells.retain(|_| manifest.application().is_none());
    let mut json = to_json(&shown);
    json["warnings"] = warnings.into();
    println!("{json}");
}

fn check_has_volumes(connect: &ConnectArgs, application: &str) -> CliResult {
    let view = cluster::Jobs::connect(connect)?.view()?;
    let targets = view.dump_targets();
    let own = targets.iter().filter(|target| target.application == application);
    let mut names = own.flat_map(|target| target.volumes.keys()).peekable();
    if names.peek().is_none() {
        return Err(format!("application {application:?} has no volumes; see `synod volume list`"));
    }
    // Copying a shared volume would pause another application's programs.
    let mut volumes = names.filter(|name| !name.starts_with('/'));
    volumes.try_for_each(|name| super::operation::check_owner(&view, name, Some(application)))
}

fn omitted_volumes(manifest: &Manifest) -> Vec<String> {
    let missing = manifest.volumes.iter().filter(|volumes| volumes.omission_reason().is_some());
    let missing = missing.filter(|volumes| !super::has_saved_namesake(manifest, volumes));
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

fn read_last_backup(runtime: &Runtime, connect: &ConnectArgs) -> CliResult<Option<LastBackup>> {
    let stored = cluster::with_retries(|| {
        let client = cluster::call(runtime, connect, connect_client(&connect.endpoints))?;
        cluster::call(runtime, connect, client.get(LAST_BACKUP_KEY))
    })?;
    stored.map(|json| serde_json::from_slice(&json).map_err(|e| e.to_string())).transpose()
}

/// Records when each volume was last copied. One that this backup lacks keeps its earlier time.
fn record_copies(runtime: &Runtime, connect: &ConnectArgs, manifest: &Manifest) -> CliResult {
    if manifest.dumps().next().is_none() {
        return Ok(());
    }
    let listed: BTreeSet<String> =
        manifest.volumes.iter().flat_map(InstanceVolumes::labels).collect();
    let saved = manifest.dumps().flat_map(|(volumes, _)| volumes.labels());
    cluster::with_retries(|| {
        let client = cluster::call(runtime, connect, connect_client(&connect.endpoints))?;
        let stored = cluster::call(runtime, connect, client.get(VOLUME_COPIES_KEY))?;
        let mut copies: VolumeCopies =
            stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        copies.retain(|label, _| manifest.application().is_some() || listed.contains(label));
        copies.extend(saved.clone().map(|label| (label, manifest.created_ms())));
        let json = serde_json::to_vec(&copies).map_err(|e| e.to_string())?;
        cluster::call(runtime, connect, client.put(VOLUME_COPIES_KEY, json, 0))
    })
}

/// Records a backup in the cluster as its last good one.
fn record_last_backup(runtime: &Runtime, connect: &ConnectArgs, last: &LastBackup) -> CliResult {
    let json = serde_json::to_vec(last).map_err(|e| e.to_string())?;
    cluster::with_retries(|| {
        let client = cluster::call(runtime, connect, connect_client(&connect.endpoints))?;
        cluster::call(runtime, connect, client.put(LAST_BACKUP_KEY, json.clone(), 0))
    })
}
