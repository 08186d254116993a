//! Warns about backups that are missing, too old or failing.

use crate::diagnosis::{Warning, reporting};
use crate::signals::Node;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A problem with the cluster's backups, as one node sees it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupProblem {
    /// The cluster is older than `backup-max-age-s`, and has never been backed up.
    Missing,
    /// The last good backup is older than `backup-max-age-s`.
    TooOld {
        /// The backup's ID, which begins with its time.
        id: String,
    },
    /// The last scheduled run of a subcommand of `synod backup` failed.
    Failed {
        /// The subcommand.
        step: String,
        /// The node that ran it.
        node: String,
    },
    /// The cluster was restored with `--rehearse`.
    Rehearsal,
}

/// The result of an audit of the backups' target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupTarget {
    /// The audit's time, in Unix ms.
    pub checked_ms: u64,
    /// Sentences that say what can be restored.
    pub restorable: Vec<String>,
    /// The losses, or the failure to read the target.
    pub problems: Vec<String>,
    /// The ID of a cluster that was rebuilt in this one's place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
}

fn last_audit(nodes: &[Node]) -> Option<&BackupTarget> {
    let audits = reporting(nodes).filter_map(|(_, signals)| signals.backup_target.as_ref());
    audits.max_by_key(|audit| audit.checked_ms)
}

pub(crate) fn restorable(nodes: &[Node]) -> Vec<String> {
    last_audit(nodes).map(|audit| audit.restorable.clone()).unwrap_or_default()
}

pub(crate) fn supersession(nodes: &[Node]) -> Option<Warning> {
    let successor = reporting(nodes)
        .find_map(|(_, signals)| signals.backup_target.as_ref()?.successor.as_ref())?;
    Some(Warning {
        summary: format!(
            "This cluster is superseded: cluster {successor} was rebuilt in its place"
        ),
        remedy:
            "save what you need from these machines, and turn them off; if that cluster is gone, \
                 run `synod backup dismiss-successor`"
                .into(),
        services: Vec::new(),
    })
}

/// Returns one warning for each problem, however many nodes see it.
pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let problems: BTreeSet<&BackupProblem> =
        reporting(nodes).flat_map(|(_, signals)| &signals.backups).collect();
    let describe =
        |problem: &BackupProblem| {
            match problem {
        BackupProblem::Missing => Warning {
            summary: "The cluster has no backup".into(),
            remedy: "run `synod backup create`, or schedule backups with the backup-to setting; \
                     if the cluster needs none, run `synod backup decline`"
                .into(), services: Vec::new() },
        BackupProblem::Rehearsal => Warning {
            summary:
                "This cluster is a rehearsal of a restore: it sends no alerts, makes no backups, \
                      and calls nothing outside"
                    .into(),
            remedy: "delete its machines when you are done; it cannot take the original's place"
                .into(), services: Vec::new() },
        BackupProblem::TooOld { id } => Warning {
            summary: format!("The last good backup, {id}, is older than backup-max-age-s"),
            remedy: "run `synod backup create`, and check why the scheduled backup did not run"
                .into(), services: Vec::new() },
        BackupProblem::Failed { step, node } => Warning {
            summary: format!("The scheduled `synod backup {step}` failed at {node}"),
            remedy: format!("see the log of {node} for the reason"), services: Vec::new() },
    }
        };
    let doubts: BTreeSet<&String> =
        reporting(nodes).flat_map(|(_, signals)| &signals.backup_warnings).collect();
    let doubts = doubts.into_iter().map(|doubt| Warning {
        summary: format!("The last backup has a warning: {doubt}"),
        remedy: "check that this is intended; `synod backup list` shows the earlier backups and their trials".into(), services: Vec::new() });
    let audited = last_audit(nodes).into_iter().flat_map(|audit| &audit.problems);
    let audited = audited.map(|problem| Warning {
        summary: format!("The backups are at risk: {problem}"),
        remedy: "run `synod backup list`. If someone else has used the bucket's access key, replace it; \
                 `synod backup repair` then puts back what a bucket with versioning has kept".into(), services: Vec::new() });
    problems.into_iter().map(describe).chain(audited).chain(doubts).collect()
}
