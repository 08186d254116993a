//! `synod backup recover`: writes part of a backup into a running cluster.
//!
//! It deletes nothing, and overwrites only with `--replace`. Each kind says what it will overwrite,
//! and authenticates its data, before it writes.

mod bucket;
mod database;
mod dumps;
mod files;
mod keys;
mod moment;
mod replay;
mod services;
mod team;
pub(super) mod volume;

use super::{LocationArgs, SelectionArgs, describe, format_age, new_runtime};
use crate::CliResult;
use clap::{ArgGroup, Args};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use synod_backup::{History, Manifest, Repository};
use synod_cli::client::ConnectArgs;
use synod_cli_base::{note, printable};
use synod_jobs::VolumeKey;
use synod_jobs::model::volumes::operations::Kind;
use tokio::runtime::Runtime;

/// Begins the error with which a stored recovery asks its user. The backup's ID follows.
const UNAPPROVED: &str =
    "nothing was changed, because the user must first approve the plan for backup ";

#[derive(Args, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[command(group(
    ArgGroup::new("part")
        .required(true)
        .args(["prefix", "cell", "bucket", "application", "service", "volumes"])
))]
pub(super) struct RecoverArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub location: LocationArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Recover the keys that begin with this prefix, in all cells
    #[arg(long)]
    prefix: Option<String>,
    /// Recover the keys of this cell
    #[arg(long, value_name = "NAME")]
    cell: Option<String>,
    /// Recover the current objects of this bucket
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
    /// Write the objects into this bucket instead
    #[arg(long, value_name = "BUCKET", conflicts_with_all = ["prefix", "cell", "application", "service", "volumes"])]
    into: Option<String>,
    /// Recover the services of this application, with their routes and volumes
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    /// Recover this service, with its routes and volumes
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Restore the data of all lost volumes, as is needed after `synod backup restore`
    #[arg(long)]
    volumes: bool,
    /// Overwrite existing keys and objects, and replace the data of volumes, which is kept as orphans
    #[arg(long)]
    replace: bool,
    /// Show what would be written and overwritten, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before overwriting or abandoning data. Without a terminal, nothing is asked
    #[arg(long, short)]
    yes: bool,
    #[arg(skip)]
    approval: Approval,
}

/// The way to a user's consent, before anything is destroyed.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Approval {
    #[default]
    Given,
    /// The user is at this process's terminal.
    Ask,
    /// The user watches a stored operation, and has approved the plan for this backup, if any.
    Remote(Option<String>),
}

/// The outcome of recovering a set of keys, objects, services, routes or dumps.
#[derive(Default)]
struct Counts {
    recovered: u64,
    /// Items that already exist and were left unchanged.
    existing: u64,
    /// Items that cannot be recovered, such as keys that belong to a lease or to Synod itself.
    skipped: u64,
    /// The reasons why the command fails, after it has recovered the rest.
    failures: Vec<String>,
    /// For dumps: the copy that each instance got.
    details: Vec<serde_json::Value>,
}

impl Counts {
    fn new(recovered: u64, existing: u64) -> Counts {
        Counts { recovered, existing, ..Counts::default() }
    }
}

/// The state shared by all kinds of recovery.
struct Recovery<'a> {
    repository: &'a Repository,
    /// The selected backup, and the history that it ends.
    manifest: &'a Manifest,
    history: &'a History,
    runtime: Runtime,
    connect: &'a ConnectArgs,
    replace: bool,
    dry_run: bool,
    approval: Approval,
    /// If set, only these volumes are recovered, and each gets a new directory.
    only: Option<BTreeSet<VolumeKey>>,
    /// The replica whose copy a database gets, instead of the primary's.
    replica: Option<u32>,
}

impl Recovery<'_> {
    fn includes(&self, key: &VolumeKey) -> bool {
        self.only.as_ref().is_none_or(|keys| keys.contains(key))
    }

    /// Runs one request to the cluster.
    fn call<T, E: ToString>(&self, request: impl Future<Output = Result<T, E>>) -> CliResult<T> {
        super::cluster::call(&self.runtime, self.connect, request)
    }

    /// Prints a plan, and asks for approval if it is destructive. Returns false in a dry run.
    fn review(&self, plan: &[String], is_destructive: bool) -> CliResult<bool> {
        plan.iter().for_each(|line| note(&printable(line)));
        match &self.approval {
            _ if self.dry_run || !is_destructive => Ok(!self.dry_run),
            Approval::Ask => ask_to_continue().map(|()| true),
            Approval::Remote(id) if id.as_ref() != Some(&self.manifest.id) => {
                Err(format!("{UNAPPROVED}{}", self.manifest.id))
            }
            _ => Ok(true),
        }
    }

    /// Reviews the recovery of keys or objects, of which `count` returns how many are missing and
    /// how many exist. Counting takes long, so it is skipped if nobody would read the result.
    /// Returns the counts of a dry run.
    fn review_counts(
        &self,
        kind: &str,
        count: impl FnOnce() -> CliResult<(u64, u64)>,
    ) -> CliResult<Option<Counts>> {
        if !(self.dry_run || self.replace && self.approval != Approval::Given) {
            return Ok(None);
        }
        let (missing, existing) = count()?;
        let replaced = if self.replace { existing } else { 0 };
        let age = format_age(self.history.age_ms(self.manifest));
        let plan = format!(
            "{kind}: create {missing}, and overwrite {replaced} with copies that are {age} old"
        );
        let goes_on = self.review(&[plan], replaced > 0)?;
        Ok((!goes_on).then(|| Counts::new(missing + replaced, existing - replaced)))
    }
}

fn ask_to_continue() -> CliResult {
    let question = "Data that is newer than the backup will be lost. Continue?";
    synod_cli_base::input::require_yes(question, "nothing was changed")
}

impl RecoverArgs {
    /// Lets the cluster recover from its own target, and recovers from any other here.
    pub fn submit(mut self, connect: &ConnectArgs) -> CliResult {
        let asks = !self.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        self.approval = if asks { Approval::Remote(None) } else { Approval::Given };
        while self.location.is_default() {
            let kind = (Kind::BackupRecover, self.application.as_deref());
            match super::cluster::Jobs::connect(connect)?.submit(kind, &self) {
                Ok(true) => return Ok(()),
                Ok(false) => break,
                Err(error) => {
                    let Some(id) = error.strip_prefix(UNAPPROVED) else { return Err(error) };
                    ask_to_continue()?;
                    self.approval = Approval::Remote(Some(id.to_owned()));
                }
            }
        }
        self.approval = if asks { Approval::Ask } else { Approval::Given };
        run(&self, connect, None)
    }
}

/// Recovers on behalf of a user. If that user is confined, `team` has the application and the user's name.
pub(super) fn run(
    args: &RecoverArgs,
    connect: &ConnectArgs,
    team: Option<(&str, &str)>,
) -> CliResult {
    let repository = &args.location.open()?;
    let history = &args.selection.history(repository)?;
    let manifest = history.backups().last().ok_or("the target holds no complete backup")?;
    if let Some(team) = team {
        args.location.check_own(history)?;
        team::check(args, connect, (repository, manifest), team)?;
    }
    note(&format!("recovering from {}", describe(manifest)));
    let RecoverArgs { replace, dry_run, .. } = *args;
    let runtime = new_runtime()?;
    let recovery = Recovery {
        repository,
        manifest,
        history,
        runtime,
        connect,
        replace,
        dry_run,
        approval: args.approval.clone(),
        only: None,
        replica: None,
    };
    let counts = if let Some(bucket) = &args.bucket {
        let into = args.into.as_ref().unwrap_or(bucket);
        vec![("objects", bucket::recover(&recovery, bucket, into)?)]
    } else if args.prefix.is_some() || args.cell.is_some() {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        vec![("keys", keys::recover(&recovery, args.cell.as_deref(), prefix)?)]
    } else if args.volumes {
        vec![("dumps", services::recover_volumes(&recovery)?)]
    } else {
        services::recover(&recovery, args.application.as_deref(), args.service.as_deref())?
    };
    for (kind, Counts { recovered, existing, skipped, details, .. }) in &counts {
        if connect.is_json() {
            let mut line = serde_json::json!({
                "kind": kind, "recovered": recovered, "existing": existing, "skipped": skipped,
                "dry_run": dry_run,
            });
            if *kind == "dumps" {
                line["volumes"] = details.clone().into();
            }
            println!("{line}");
        } else if dry_run {
            println!("{kind}: {recovered} would be recovered, {existing} already exist");
        } else {
            println!(
                "{kind}: {recovered} recovered, {existing} already exist and were not changed"
            );
        }
    }
    let failures: Vec<String> =
        counts.into_iter().flat_map(|(_, counts)| counts.failures).collect();
    if failures.is_empty() {
        return Ok(());
    }
    let verb = if dry_run { "would be" } else { "was" };
    Err(format!("not everything {verb} recovered:\n  {}", failures.join("\n  ")))
}
