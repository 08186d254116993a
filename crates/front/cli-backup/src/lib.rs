//! `synod backup`: creates, checks, prunes and restores backups of a whole cluster. `synod volume` is here
//! too, because it recovers volumes from backups. The work itself is in `synod-operations`.
//!
//! **Where to look**
//! - This file and `volume_command.rs`: the subcommands. Their other files have flags and output.
//! - `submit.rs`: gives an operation to the cluster.
//! - `operation.rs`: the child process in which a node runs a stored operation.
//!
//! **Must not know**: the server, except in `restore.rs`, `survey.rs` and `verify.rs`, which the
//! client lacks.

mod copies;
mod create;
mod dump;
mod location;
mod operation;
mod protect;
mod recover;
mod recovery_file;
mod restorable;
#[cfg(feature = "server")]
mod restore;
mod submit;
#[cfg(feature = "server")]
mod survey;
mod transfer;
#[cfg(feature = "server")]
mod trial;
mod trial_report;
#[cfg(feature = "server")]
mod verify;
mod volume_command;

use clap::{Args, Subcommand};
use location::LocationArgs;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use synod_backup::audit::Restorable;
use synod_backup::{
    BackupError, BackupKey, Damage, Manifest, PRUNE_DEFERRED_EXIT_CODE, PRUNE_REFUSED_EXIT_CODE,
    Retention, Selection,
};
use synod_cli::client::{ConnectArgs, OutputFormat, table};
use synod_cli::host;
use synod_cli_base::{CliResult, note, printable};
use synod_formats::format_bytes;
use synod_jobs_records::volumes::operations::{self, BackupSelection};
use synod_operations::summary::{describe, has_saved_namesake, report_left_out, to_json};
use synod_operations::{Backups, archives, decline, new_runtime};
use synod_supervisor::terminal;

pub use volume_command::VolumeArgs;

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
        /// Check an existing file instead, and read the newest backup with it; needs no cluster
        #[arg(long)]
        check: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
        output: OutputFormat,
    },
    /// Keep using this cluster, after you have deleted the one that was rebuilt in its place
    DismissSuccessor {
        #[command(flatten)]
        connect: Box<ConnectArgs>,
    },
    /// Declare that this cluster needs no backups, so that data without one is no failure
    Decline {
        /// Require backups again
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        connect: Box<ConnectArgs>,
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
    /// Copy the new backups and WAL to a second target
    Copy {
        #[command(flatten)]
        source: SourceArgs,
        /// Second target: a directory, or s3://BUCKET/PREFIX (uses the SECOND_AWS_* variables, if any is set)
        #[arg(long, value_name = "TARGET")]
        to: String,
        /// Copy only backups of this cluster
        #[arg(long, value_name = "ID")]
        cluster: Option<String>,
        /// Copy only that cluster's WAL archives, which takes fewer requests
        #[arg(long, requires = "cluster")]
        archives_only: bool,
        /// Succeed although earlier backups are damaged, and were not copied
        #[arg(long)]
        skip_damaged: bool,
    },
    /// Test what the bucket's access key may do, and say whether the backups would survive its theft
    TestKey(SourceArgs),
    /// Renew the Object Lock of all files in use, as a schedule does by itself
    ExtendLocks(SourceArgs),
    /// Put back the files that were deleted or overwritten in a bucket with versioning
    Repair {
        #[command(flatten)]
        source: SourceArgs,
        /// Any time before the damage, such as 2026-03-01T00:00:00Z [default: a week ago]
        #[arg(long, value_name = "TIME", value_parser = synod_formats::parse_time, conflicts_with = "as_of")]
        since: Option<u64>,
    },
    /// Print the time for --as-of as JSON, null if the newest backup needs none, or false if the bucket
    /// shows no versions
    #[command(hide = true)]
    SalvageTime(LocationArgs),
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

#[derive(Args, Default)]
struct SelectionArgs {
    /// Backup to read; restore all members from the same one [default: the latest, if the target
    /// holds backups of only one cluster]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Read the latest backup of this cluster, as shown by `synod backup list`
    #[arg(long, value_name = "ID", conflicts_with = "backup")]
    cluster: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum CopyKind {
    Files,
    Dump,
}

#[derive(Args, Default)]
struct KindArg {
    /// Kind of copy to take, for a database that has both
    #[arg(long, value_enum)]
    kind: Option<CopyKind>,
}

impl KindArg {
    fn get(&self) -> Option<operations::CopyKind> {
        self.kind.map(|kind| match kind {
            CopyKind::Files => operations::CopyKind::Files,
            CopyKind::Dump => operations::CopyKind::Dump,
        })
    }
}

impl SelectionArgs {
    fn into_request(self) -> BackupSelection {
        BackupSelection { backup: self.backup, cluster: self.cluster }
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
        BackupCommand::DismissSuccessor { connect } => {
            synod_operations::rebuild::dismiss_successors(&host::context(&connect))
        }
        BackupCommand::Decline { undo: false, connect } => {
            decline::decline(&host::context(&connect))
        }
        BackupCommand::Decline { undo: true, connect } => decline::undo(&host::context(&connect)),
        BackupCommand::RecoveryFile { file, check: true, output } => {
            recovery_file::check(&file, output)
        }
        BackupCommand::RecoveryFile { file, check: false, output } => {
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
        BackupCommand::List(source) => {
            list(&source).inspect_err(|_| protect::advise_earlier_time(&source.location))
        }
        BackupCommand::Check { source, selection } => check(&source, selection.get())
            .inspect_err(|_| protect::advise_earlier_time(&source.location)),
        #[cfg(feature = "server")]
        BackupCommand::Verify(args) => verify::run(&args),
        #[cfg(feature = "server")]
        BackupCommand::Trial(args) => {
            trial::run(&args, synod_jobs_client::Journal::default(), false)
        }
        #[cfg(feature = "server")]
        BackupCommand::Survey(args) => survey::run(args),
        BackupCommand::Dump(args) => dump::run(&args),
        BackupCommand::Prune { source, keep, cluster, dry_run } => {
            match prune(&source, &keep, cluster.as_deref(), dry_run)? {
                0 => Ok(()),
                code => terminal::exit(code),
            }
        }
        BackupCommand::Copy { source, to, cluster, archives_only, skip_damaged } => {
            protect::copy(&source, &to, cluster.as_deref(), archives_only, skip_damaged)
        }
        BackupCommand::TestKey(source) => protect::test_key(&source),
        BackupCommand::ExtendLocks(source) => protect::extend_locks(&source),
        BackupCommand::Repair { source, since } => protect::repair(&source, since),
        BackupCommand::SalvageTime(location) => {
            protect::salvage_time(&location).map(|time| println!("{time}"))
        }
        BackupCommand::Recover { args, connect } => {
            args.submit(&submit::reachable_first(&connect)?)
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

/// Returns the exit code, which says if the deletions were deferred or refused.
fn prune(
    source: &SourceArgs,
    keep: &Retention,
    cluster: Option<&str>,
    dry_run: bool,
) -> CliResult<i32> {
    let repository = source.location.open()?;
    host::without_cluster(source.output).host.release_on_interrupt(&repository)?;
    let report = synod_backup::prune(&repository, keep, cluster, dry_run);
    let mut report = report.map_err(|e| e.to_string())?;

    // With the cluster's own key, the databases expire their archives themselves.
    if source.location.is_named_by_user() && !dry_run && !report.deferred {
        let pruned =
            synod_backup::wal_archive::prune(&repository, cluster, synod_jobs_client::now_ms());
        report.refused |= !pruned.map_err(|e| format!("cannot prune the WAL archives: {e}"))?;
    }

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
        let kept = report.retained.len();
        if report.lifecycle.is_some() {
            let verb = if dry_run { "would hide" } else { "hid" };
            let hidden = format_bytes(report.hidden_bytes);
            println!(
                "{verb} {hidden} of data, which stays as earlier versions; backups kept: {kept}"
            );
        } else {
            println!("{verb} {} of data; backups kept: {kept}", format_bytes(report.freed_bytes));
        }
    }
    if let Some(lifecycle) = &report.lifecycle {
        note(&lifecycle.describe_versions());
    }
    if report.deferred {
        note(
            "nothing was deleted, because a backup is running: prune again after it finishes, or 15 minutes after it was killed",
        );
        return Ok(PRUNE_DEFERRED_EXIT_CODE);
    }
    if report.refused {
        note(
            "the target has refused deletions: prune with a key that may delete, or after the bucket's lock has expired",
        );
        return Ok(PRUNE_REFUSED_EXIT_CODE);
    }
    Ok(0)
}

fn list(source: &SourceArgs) -> CliResult {
    let location = source.location.locate()?;
    let name = location.name.clone();
    let repository = location.open()?;
    let ids = repository.list().map_err(|e| e.to_string())?;
    if ids.is_empty() {
        note(&format!("{name} holds no complete backup"));
        protect::advise_earlier_time(&source.location);
    }

    let mut readable = ids.iter().rev().filter_map(|id| repository.manifest(id).ok());
    let newest = readable.find(|backup| backup.application().is_none()).and_then(|backup| {
        let warn = |e: BackupError| {
            note(&printable(&format!("warning: cannot tell what can be restored: {e}")))
        };
        let found = Restorable::read(&repository, &backup).map_err(warn).ok()?;
        Some((backup.id, found))
    });

    let mut rows = Vec::new();
    let mut errors = Vec::new();
    let mut trials = trial_report::Listing::default();
    for id in &ids {
        match repository.manifest(id).map(|one| (trials.add(&repository, &one), one)) {
            Ok((mut json, _)) if source.output == OutputFormat::Json => {
                if let Some((_, found)) = newest.as_ref().filter(|(newest, _)| newest == id) {
                    json["restorable"] = restorable::to_json(found);
                }
                println!("{json}");
            }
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
        if let Some((_, found)) = &newest {
            restorable::print(found);
        }
        let latest = ids.last().and_then(|id| repository.manifest(id).ok());
        if let Some(latest) = &latest {
            archives::note_unarchived(&host::without_cluster(source.output), &repository, latest);
        }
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

fn check(source: &SourceArgs, selection: Selection<'_>) -> CliResult {
    let repository = source.location.open()?;
    let context = &host::without_cluster(source.output);
    let with_archives = !matches!(selection, Selection::Backup(_));
    let mut in_archives = Vec::new();
    let (backup, mut damage) = match repository.select_whole(selection) {
        Ok(manifest) => {
            note(&format!("checking {}", describe(&manifest)));
            report_left_out(context, &manifest);
            if with_archives {
                let found = archives::check(context, &repository, &manifest);
                in_archives = found.map_err(|e| printable(&e.to_string()))?;
            }
            let found = synod_backup::check(&repository, &manifest, &context.progress());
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
