//! `synod backup recover`: writes part of a backup into a running cluster.
//!
//! It deletes nothing, and overwrites only with `--replace`. Each kind says what it will overwrite,
//! and authenticates its data, before it writes.
//!
//! After an interruption, the next attempt reads the same backup, and writes nothing a second time.

mod batches;
mod bucket;
mod database;
mod dumps;
mod files;
mod keys;
mod moment;
pub(crate) mod replay;
mod services;
mod team;
pub mod volume;

use crate::location::selected;
use crate::ownership::check_own_history;
use crate::summary::describe;
use crate::{Backups, Context, OpResult, Question, new_runtime, read_history};
use std::collections::BTreeSet;
use synod_backup::{History, Manifest, Repository, Selection};
use synod_base::printable;
use synod_formats::format_age;
use synod_jobs_records::VolumeKey;
use synod_jobs_records::volumes::operations::{Approval, BackupRecover, Step};
use tokio::runtime::Runtime;

/// Begins the error with which a stored recovery asks its user. The backup's ID follows.
const UNAPPROVED: &str =
    "nothing was changed, because the user must first approve the plan for backup ";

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
    /// Like `failures`, but they keep no other service from starting.
    omissions: Vec<String>,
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
    context: &'a Context,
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
    fn call<T, E: ToString>(&self, request: impl Future<Output = Result<T, E>>) -> OpResult<T> {
        super::cluster::call(&self.runtime, self.context, request)
    }

    /// Reports a plan, and asks for approval if it is destructive. Returns false in a dry run.
    fn review(&self, plan: &[String], is_destructive: bool) -> OpResult<bool> {
        plan.iter().for_each(|line| self.context.note(&printable(line)));
        match &self.approval {
            _ if self.dry_run || !is_destructive => Ok(!self.dry_run),
            Approval::Ask => self.context.host.ask(Question::LoseNewerData).map(|()| true),
            Approval::Remote(id) if id.as_ref() != Some(&self.manifest.id) => {
                if self.context.journal.is_repeated() {
                    return Err(
                        "it may be partly done, and the rest needs your approval: run it again"
                            .into(),
                    );
                }

                self.context.journal.store(Step::Unapproved(self.manifest.id.clone()))?;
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
        count: impl FnOnce() -> OpResult<(u64, u64)>,
    ) -> OpResult<Option<Counts>> {
        // An attempt that has begun to write has passed the review.
        let has_begun = self.context.journal.steps().batch.is_some();
        if has_begun || !(self.dry_run || self.replace && self.approval != Approval::Given) {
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

/// Recovers on behalf of a user. If that user is confined, `team` has the application and the user's name.
pub fn run(
    context: &Context,
    backups: &dyn Backups,
    request: &BackupRecover,
    team: Option<(&str, &str)>,
) -> OpResult {
    let repository = &backups.open()?;
    let earlier = context.journal.steps();
    let selection =
        earlier.backup.as_deref().map_or(selected(&request.selection), Selection::Backup);
    let history = &read_history(context, repository, selection)?;
    let manifest = history.backups().last().ok_or("the target holds no complete backup")?;
    if let Some(team) = team {
        check_own_history(repository, history)?;
        team::check(request, context, (repository, manifest), team)?;
    }
    context.note(&format!("recovering from {}", describe(manifest)));
    if manifest.is_extra() && request.selection.backup.is_none() {
        context.warn("this backup was made after a release, and has its changes: --backup chooses an earlier one");
    }
    let BackupRecover { replace, dry_run, .. } = *request;
    if !earlier.is_resumable {
        if request.selection.backup.is_none() {
            context.journal.store(Step::Backup(manifest.id.clone()))?;
        }
        context.journal.store(Step::Resumable)?;
    }

    let runtime = new_runtime()?;
    let recovery = Recovery {
        repository,
        manifest,
        history,
        runtime,
        context,
        replace,
        dry_run,
        approval: request.approval.clone(),
        only: None,
        replica: None,
    };
    let counts = if let Some(bucket) = &request.bucket {
        let into = request.into.as_ref().unwrap_or(bucket);
        vec![("objects", bucket::recover(&recovery, bucket, into)?)]
    } else if request.prefix.is_some() || request.cell.is_some() {
        let prefix = request.prefix.as_deref().unwrap_or_default();
        vec![("keys", keys::recover(&recovery, request.cell.as_deref(), prefix)?)]
    } else if request.volumes {
        vec![("dumps", services::recover_volumes(&recovery)?)]
    } else {
        services::recover(&recovery, request.application.as_deref(), request.service.as_deref())?
    };
    for (kind, Counts { recovered, existing, skipped, details, .. }) in &counts {
        let mut json = serde_json::json!({
            "kind": kind, "recovered": recovered, "existing": existing, "skipped": skipped,
            "dry_run": dry_run,
        });
        if *kind == "dumps" {
            json["volumes"] = details.clone().into();
        }
        let line = if dry_run {
            format!("{kind}: {recovered} would be recovered, {existing} already exist")
        } else {
            format!("{kind}: {recovered} recovered, {existing} already exist and were not changed")
        };
        context.report(json, vec![line]);
    }
    let failures = counts.into_iter().flat_map(|(_, counts)| [counts.failures, counts.omissions]);
    let failures = Vec::from_iter(failures.flatten());
    if failures.is_empty() {
        return Ok(());
    }
    let verb = if dry_run { "would be" } else { "was" };
    Err(format!("not everything {verb} recovered:\n  {}", failures.join("\n  ")))
}
