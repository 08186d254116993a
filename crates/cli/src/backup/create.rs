//! `synod backup create`.

use super::cluster::{self, ClusterObjects, StateStream};
use super::{new_runtime, open, progress_printer, report_left_out, to_json, volumes};
use crate::CliResult;
use crate::client::{ConnectArgs, OutputFormat};
use std::io::Read;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_backup::status::{LAST_BACKUP_KEY, LastBackup};
use synod_backup::{
    BackupError, ClusterSource, InstanceVolumes, Manifest, ObjectSource, ProgressFn, Repository,
};
use synod_jobs_placement::format_bytes;
use synod_s3::backup::BlobRange;
use synod_supervisor::access::connect as connect_client;
use synod_supervisor::note;
use tokio::runtime::Runtime;

struct RunningCluster<'a> {
    runtime: &'a Runtime,
    connect: &'a ConnectArgs,
    objects: ClusterObjects<'a>,
}

impl ObjectSource for RunningCluster<'_> {
    fn read(&mut self, ranges: &[BlobRange]) -> CliResult<Vec<u8>> {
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
        volumes::dump_all(self.runtime, self.connect, repository, progress)
    }

    fn open_cells(&mut self) -> CliResult<Box<dyn Read + '_>> {
        Ok(Box::new(StateStream::open(self.runtime, self.connect)?))
    }
}

pub(super) fn run(target: &str, key_file: &Path, connect: &ConnectArgs) -> CliResult {
    let repository = open(target, key_file)?;
    if let (Ok(key), Ok(dir)) = (key_file.canonicalize(), Path::new(target).canonicalize())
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
    let (started_at, objects) = (SystemTime::now(), ClusterObjects::new(&runtime, connect));
    let mut source = RunningCluster { runtime: &runtime, connect, objects };
    let result = synod_backup::create(&repository, &mut source, started_at, &progress_printer());
    source.objects.release();
    let replaced = repository.replaced_chunks();
    if replaced > 0 {
        note(&format!(
            "damaged chunks replaced in the backup target: {replaced}; run `synod backup check` to look for more"
        ));
    }
    let manifest = result.map_err(|e| e.to_string())?;
    match connect.output {
        OutputFormat::Json => println!("{}", to_json(&manifest)),
        OutputFormat::Text => println!("{}", summary(&manifest)),
    }
    report_left_out(&manifest);
    if manifest.has_failed_dump() {
        return Err("a volume dump failed; the rest of the backup is complete".into());
    }
    if let Err(reason) = record_last_backup(&runtime, connect, &manifest, started_at) {
        note(&format!(
            "cannot record the backup in the cluster, so its backup alerts will be out of date: \
             {reason}"
        ));
    }
    Ok(())
}

fn omitted_volumes(manifest: &Manifest) -> Vec<String> {
    let missing = manifest.volumes.iter().filter(|volumes| volumes.omission_reason().is_some());
    missing.flat_map(InstanceVolumes::labels).collect()
}

fn summary(manifest: &Manifest) -> String {
    let dumped = manifest.dumps().flat_map(|(volumes, _)| volumes.labels()).collect::<Vec<_>>();
    let mut text = format!(
        "created backup {}: {} keys and {} of objects; {} added to the target",
        manifest.id,
        manifest.keys(),
        format_bytes(manifest.blob_bytes),
        format_bytes(manifest.added_bytes)
    );
    for (heading, labels) in [("dumped", dumped), ("left out", omitted_volumes(manifest))] {
        if !labels.is_empty() {
            text += &format!("; volumes {heading}: {}", labels.join(", "));
        }
    }
    synod_supervisor::printable(&text)
}

/// Records this backup in the cluster as its last good backup.
fn record_last_backup(
    runtime: &Runtime,
    connect: &ConnectArgs,
    manifest: &Manifest,
    started_at: SystemTime,
) -> CliResult {
    let last = LastBackup {
        id: manifest.id.clone(),
        began_ms: started_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        took_ms: started_at.elapsed().unwrap_or_default().as_millis() as u64,
        added_bytes: manifest.added_bytes,
        volumes_left_out: omitted_volumes(manifest),
    };
    let json = serde_json::to_vec(&last).map_err(|e| e.to_string())?;
    cluster::with_retries(|| {
        cluster::block_on(runtime, Duration::from_secs(connect.timeout), async {
            let client = connect_client(&connect.endpoints).await?;
            client.put(LAST_BACKUP_KEY, json.clone(), 0).await.map_err(|e| e.to_string())
        })
    })
}
