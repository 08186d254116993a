//! `synod backup`: creates, checks, prunes and restores backups of a whole cluster. `synod volume` is here
//! too, because it recovers volumes from backups.
//!
//! **Must not know**: the server, except in `restore` and `verify`, which build a node's files. The
//! client has neither.

mod archives;
mod cluster;
mod copies;
mod create;
mod dump;
mod interrupt;
mod load;
mod location;
mod operation;
mod postgres_wal;
mod recover;
mod replicas;
#[cfg(feature = "server")]
mod restore;
mod saved;
#[cfg(feature = "server")]
mod survey;
mod transfer;
#[cfg(feature = "server")]
mod trial;
mod trial_report;
#[cfg(feature = "server")]
mod verify;
mod volume_command;
mod volumes;

use clap::{Args, Subcommand};
use location::LocationArgs;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use synod_backup::{
    BackupError, BackupKey, Damage, History, Manifest, PRUNE_DEFERRED_EXIT_CODE,
    PRUNE_REFUSED_EXIT_CODE, Repository, Retention, Selection, VolumeCopy,
};
use synod_cli::client::{ConnectArgs, OutputFormat, table};
use synod_cli_base::{CliResult, note, printable};
use synod_jobs_placement::format_bytes;
use synod_supervisor::terminal;

pub use volume_command::VolumeArgs;

/// The interval between lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The number of unreadable objects that are named in messages.
const UNREADABLE_SHOWN: usize = 10;

/// Arguments of `synod backup`.
#[derive(Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Subcommand)]
enum BackupCommand {
    /// Create the key file that encrypts backups
    Key {
        /// Path of the key file; must not exist
        file: PathBuf,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
        output: OutputFormat,
    },
    /// Write the one file with which `synod init --from-backup` brings back this cluster
    RecoveryFile {
        /// Path of the file; an existing one is never replaced
        file: PathBuf,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
        output: OutputFormat,
    },
    /// Back up a running cluster, sending only data that the target does not have yet
    Create(Box<create::CreateArgs>),
    /// List the backups, moves and restores that commands have given to the cluster, or follow or cancel one
    Operations(Box<synod_cli::job::operations::OperationsArgs>),
    /// Carry out the operation on standard input, for a node
    #[command(hide = true)]
    RunOperation(Box<operation::RunArgs>),
    /// List the complete backups in a target, oldest first
    List(SourceArgs),
    /// Read and authenticate all data of a backup without restoring it, and list damaged files
    Check {
        #[command(flatten)]
        source: SourceArgs,
        #[command(flatten)]
        selection: SelectionArgs,
    },
    /// Restore a backup into a temporary cluster, and compare every key and object; copies of
    /// volumes are checked, and with --load also tried
    #[cfg(feature = "server")]
    Verify(Box<verify::VerifyArgs>),
    /// Start each copy of a volume in a temporary, isolated service of a running cluster, and check it
    #[cfg(feature = "server")]
    Trial(Box<trial::TrialArgs>),
    /// Say what a restore of a backup would lack
    #[cfg(feature = "server")]
    #[command(hide = true)]
    Survey(survey::SurveyArgs),
    /// Write the last dump of one volume to a file, or its files to a directory, without a cluster
    Dump(dump::DumpArgs),
    /// Delete the backups that retention rules do not keep, and the data that only they need
    Prune {
        #[command(flatten)]
        source: SourceArgs,
        /// Retention rules, such as daily=7,weekly=4; from last, hourly, daily, weekly, monthly, yearly.
        /// min-age=24h keeps young backups, and before-shrink=30d those before a much smaller one
        #[arg(long, value_name = "RULES")]
        keep: Retention,
        /// Delete only backups of this cluster [default: apply the rules to each cluster]
        #[arg(long, value_name = "ID")]
        cluster: Option<String>,
        /// Show what would be deleted
        #[arg(long)]
        dry_run: bool,
    },
    /// Write a prefix, cell, bucket, application or volume from a backup into a running cluster
    Recover {
        #[command(flatten)]
        args: Box<recover::RecoverArgs>,
        #[command(flatten)]
        connect: Box<ConnectArgs>,
    },
    /// Check a backup and restore it into the data directory of one member of a new cluster
    #[cfg(feature = "server")]
    Restore(Box<restore::RestoreArgs>),
}

#[derive(Args)]
struct SourceArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

#[derive(Args, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SelectionArgs {
    /// Backup to read; restore all members from the same one [default: the latest, if the target
    /// holds backups of only one cluster]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Read the latest backup of this cluster, as shown by `synod backup list`
    #[arg(long, value_name = "ID", conflicts_with = "backup")]
    cluster: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum CopyKind {
    Files,
    Dump,
}

#[derive(Args, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct KindArg {
    /// Kind of copy to take, for a database that has both
    #[arg(long, value_enum)]
    kind: Option<CopyKind>,
}

impl KindArg {
    fn filter(&self, history: History) -> History {
        match self.kind {
            Some(kind) => history.of_kind(kind == CopyKind::Files),
            None => history,
        }
    }
}

fn warn_of_unreadable(backups: &synod_backup::Unreadable) {
    for (id, reason) in backups {
        note(&printable(&format!("warning: ignoring backup {id}, which cannot be read: {reason}")));
    }
}

impl SelectionArgs {
    fn history(&self, repository: &Repository) -> CliResult<History> {
        let history = repository.history(self.get()).map_err(|e| e.to_string())?;
        warn_of_unreadable(history.unreadable());
        Ok(history)
    }

    fn get(&self) -> Selection<'_> {
        match (&self.backup, &self.cluster) {
            (Some(id), _) => Selection::Backup(id),
            (None, Some(cluster)) => Selection::LatestOf(cluster),
            (None, None) => Selection::Latest,
        }
    }
}

/// Runs `synod backup`.
pub fn run(args: BackupArgs) -> CliResult {
    match args.command {
        BackupCommand::Key { file, output } => generate_key(&file, output),
        BackupCommand::RecoveryFile { file, output } => {
            synod_setup::write_recovery_file(&file).map_err(|e| e.to_string())?;
            print_created(&file, output);
            note(
                "keep it away from the cluster: whoever has it controls the cluster and its backups",
            );
            Ok(())
        }
        BackupCommand::Create(args) => args.run(),
        BackupCommand::Operations(args) => new_runtime()?.block_on(args.run()),
        BackupCommand::RunOperation(args) => args.run(),
        BackupCommand::List(source) => list(&source),
        BackupCommand::Check { source, selection } => check(&source, selection.get()),
        #[cfg(feature = "server")]
        BackupCommand::Verify(args) => verify::run(&args),
        #[cfg(feature = "server")]
        BackupCommand::Trial(args) => trial::run(&args),
        #[cfg(feature = "server")]
        BackupCommand::Survey(args) => survey::run(args),
        BackupCommand::Dump(args) => dump::run(&args),
        BackupCommand::Prune { source, keep, cluster, dry_run } => {
            prune(&source, &keep, cluster.as_deref(), dry_run)
        }
        BackupCommand::Recover { args, connect } => {
            args.submit(&cluster::reachable_first(&connect)?)
        }
        #[cfg(feature = "server")]
        BackupCommand::Restore(args) => restore::run(&args),
    }
}

fn print_created(file: &Path, output: OutputFormat) {
    match output {
        OutputFormat::Json => println!("{}", serde_json::json!({ "file": file.to_string_lossy() })),
        OutputFormat::Text => println!("created {}", file.display()),
    }
}

fn generate_key(file: &Path, output: OutputFormat) -> CliResult {
    BackupKey::generate(file).map_err(|e| e.to_string())?;
    print_created(file, output);
    note(
        "store a copy of this key separately from the cluster and the backups: no backup can be \
         read without it",
    );
    Ok(())
}

/// Returns a progress callback that prints whole lines, so the output also suits a nightly job's
/// log.
fn progress_printer() -> impl Fn(&'static str, u64, Option<u64>) {
    let last = Cell::new(Instant::now());
    move |phase, done, total| {
        if last.get().elapsed() >= PROGRESS_INTERVAL {
            last.set(Instant::now());
            let total =
                total.filter(|_| done > 0).map(|total| format!(" of {}", format_bytes(total)));
            let done = (done > 0).then(|| format!(": {}", format_bytes(done)));
            note(&format!("{phase}{}{}", done.unwrap_or_default(), total.unwrap_or_default()));
        }
    }
}

fn to_json(manifest: &Manifest) -> serde_json::Value {
    let cells = manifest.cells.iter().map(|cell| {
        serde_json::json!({ "name": cell.name, "revision": cell.revision, "keys": cell.keys })
    });
    let cells: Vec<serde_json::Value> = cells.collect();
    let volumes = manifest.volumes.iter().map(|volumes| {
        let bytes = volumes.dump().map(|dump| dump.content_bytes());
        serde_json::json!({
            "service": volumes.service, "instance": volumes.instance, "names": volumes.names,
            "dump_bytes": bytes, "kind": bytes.map(|_| kind_of(volumes)), "left_out": volumes.omission_reason(),
            "database": volumes.database, "remark": volumes.remark, "primary": volumes.is_primary,
        })
    });
    let volumes: Vec<serde_json::Value> = volumes.collect();
    serde_json::json!({
        "id": manifest.id,
        "created": manifest.created,
        "cluster": manifest.cluster,
        "release": manifest.release,
        "sealed": manifest.sealed,
        "cells": cells,
        "keys": manifest.keys(),
        "blobs": manifest.catalog.count,
        "object_bytes": manifest.blob_bytes,
        "added_bytes": manifest.added_bytes,
        "volumes": volumes,
        "unreadable": manifest.unreadable,
    })
}

/// Returns whether volumes that were left out are orphans beside the saved volumes of the same name.
fn has_saved_namesake(manifest: &Manifest, omitted: &synod_backup::InstanceVolumes) -> bool {
    manifest.dumps().any(|(saved, _)| {
        saved.instance == omitted.instance && omitted.names.iter().all(|n| saved.names.contains(n))
    })
}

/// Prints warnings about the volumes and objects that are missing from the backup.
fn report_left_out(manifest: &Manifest) {
    let warn = |subject: &str, reason: &str| {
        note(&printable(&format!("warning: {subject} is not in the backup: {reason}")));
    };
    for volumes in &manifest.volumes {
        if let Some(remark) = &volumes.remark {
            note(&printable(&format!("warning: volume {}: {remark}", volumes.labels().join(", "))));
        }
        if let Some(reason) = volumes.omission_reason() {
            let what =
                if has_saved_namesake(manifest, volumes) { "another directory of " } else { "" };
            match volumes.names.first().filter(|name| name.starts_with('/')) {
                Some(host_path) => warn(host_path, reason),
                None => warn(&format!("{what}volume {}", volumes.labels().join(", ")), reason),
            }
        }
    }
    for blob in manifest.unreadable.iter().take(UNREADABLE_SHOWN) {
        warn(&blob.object, &blob.reason);
    }
    if manifest.unreadable.len() > UNREADABLE_SHOWN {
        note("`synod backup list --output json` lists the other unreadable objects");
    }
}

/// Formats a duration in its two largest units.
fn format_age(ms: u64) -> String {
    let unit = match ms / 1_000 {
        0..3_600 => 1,
        3_600..86_400 => 60,
        _ => 3_600,
    };
    synod_promql::format_duration((ms / 1_000 / unit * unit).max(1) as i64 * 1_000)
}

fn describe_copy(history: &History, copy: &VolumeCopy<'_>) -> String {
    let (size, age) =
        (format_bytes(copy.dump.content_bytes()), format_age(history.age_ms(copy.backup)));
    format!("the {} in backup {} ({size}, {age} old)", kind_of(copy.volumes), copy.backup.id)
}

fn kind_of(volumes: &synod_backup::InstanceVolumes) -> &'static str {
    if volumes.is_files { "files" } else { "dump" }
}

fn new_runtime() -> CliResult<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))
}

fn prune(source: &SourceArgs, keep: &Retention, cluster: Option<&str>, dry_run: bool) -> CliResult {
    let repository = source.location.open()?;
    interrupt::release_locks_on_signal(&repository)?;
    let report = synod_backup::prune(&repository, keep, cluster, dry_run);
    let report = report.map_err(|e| e.to_string())?;
    if source.output == OutputFormat::Json {
        println!("{}", serde_json::json!(report));
    } else if !report.deferred {
        for (id, reason) in &report.protected {
            println!("keeping backup {id}, because {reason}");
        }
        let verb = if dry_run { "would delete" } else { "deleted" };
        for id in &report.removed {
            println!("{verb} backup {id}");
        }
        let freed = format_bytes(report.freed_bytes);
        println!("{verb} {freed} of data; backups kept: {}", report.retained.len());
    }
    if report.deferred {
        note(
            "nothing was deleted, because a backup is running: prune again after it finishes, or 15 minutes after it was killed",
        );
        terminal::exit(PRUNE_DEFERRED_EXIT_CODE);
    }
    if report.refused {
        note(
            "the target has refused deletions: prune with a key that may delete, or after the bucket's lock has expired",
        );
        terminal::exit(PRUNE_REFUSED_EXIT_CODE);
    }
    Ok(())
}

fn list(source: &SourceArgs) -> CliResult {
    let location = source.location.locate()?;
    let (name, repository) = (location.name.clone(), location.open()?);
    let ids = repository.list().map_err(|e| e.to_string())?;
    if ids.is_empty() {
        note(&format!("{name} holds no complete backup"));
    }
    let (mut rows, mut errors) = (Vec::new(), Vec::new());
    let mut trials = trial_report::Listing::default();
    for id in &ids {
        match repository.manifest(id).map(|one| (trials.add(&repository, &one), one)) {
            Ok((json, _)) if source.output == OutputFormat::Json => println!("{json}"),
            Ok((_, manifest)) => rows.push([
                manifest.id.clone(),
                manifest.cluster.clone(),
                manifest.cells.len().to_string(),
                manifest.keys().to_string(),
                format_bytes(manifest.blob_bytes),
                format_bytes(manifest.added_bytes),
                count_saved(&manifest),
            ]),
            Err(e) => errors.push(e.to_string()),
        }
    }
    if !rows.is_empty() {
        table::print(["ID", "CLUSTER", "CELLS", "KEYS", "OBJECTS", "ADDED", "DUMPS"], &rows);
        trials.print();
        let latest = ids.last().and_then(|id| repository.manifest(id).ok());
        latest.iter().for_each(archives::note_unarchived);
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}

/// Says how many instances' volumes a backup holds. One with two kinds of copy counts once.
fn count_saved(manifest: &Manifest) -> String {
    let wanted =
        manifest.volumes.iter().filter(|v| v.dump().is_some() || !has_saved_namesake(manifest, v));
    let all: BTreeSet<_> = wanted.map(|v| (v.labels(), v.dump().is_some())).collect();
    match all.len() {
        0 => "-".to_owned(),
        count => format!("{} of {count}", all.iter().filter(|(_, is_saved)| *is_saved).count()),
    }
}

fn describe(manifest: &Manifest) -> String {
    format!("backup {} of cluster {}, created {}", manifest.id, manifest.cluster, manifest.created)
}

fn check(source: &SourceArgs, selection: Selection<'_>) -> CliResult {
    let repository = source.location.open()?;
    let (with_archives, mut in_archives) = (!matches!(selection, Selection::Backup(_)), Vec::new());
    let (backup, mut damage) = match repository.select(selection) {
        Ok(manifest) => {
            note(&format!("checking {}", describe(&manifest)));
            report_left_out(&manifest);
            if with_archives {
                let found = archives::check(&repository, &manifest);
                in_archives = found.map_err(|e| printable(&e.to_string()))?;
            }
            let found = synod_backup::check(&repository, &manifest, &progress_printer());
            (Some(to_json(&manifest)), found.map_err(|e| e.to_string())?)
        }
        Err(BackupError::Damaged { name, reason }) => (None, vec![Damage { name, reason }]),
        Err(e) => return Err(e.to_string()),
    };
    let is_backup_intact = damage.is_empty();
    damage.extend(in_archives);
    let intact = damage.is_empty();
    match source.output {
        OutputFormat::Json => println!(
            "{}",
            serde_json::json!({ "backup": backup, "intact": intact, "damaged": damage })
        ),
        OutputFormat::Text if intact => println!("the backup is intact"),
        OutputFormat::Text => {
            for Damage { name, reason } in &damage {
                println!("{}: {}", printable(name), printable(reason));
            }
        }
    }
    if intact {
        return Ok(());
    }
    if is_backup_intact {
        return Err(archives::DAMAGED.into());
    }
    Err("the check found damaged files: if the cluster still has its data, delete the listed files from the target, \
         create a new backup, and check it"
        .into())
}
