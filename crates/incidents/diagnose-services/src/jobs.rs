//! What the diagnosis needs to know about the jobs.

use crate::GRADUAL_MS;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose_comparison::HISTORY_MS;
use synod_diagnose_ranker::{PAST_ROUNDS, ROUND_MS};
use synod_jobs::model::releases::way_back_from_failure;
use synod_jobs::{Job, JobRecord, JobSnapshot, RunEnd};
use synod_resources::{StatedLimits, stated_limits};

/// Maximum variables of a release that a verdict names.
const VARIABLES_MAX: usize = 8;

/// What a verdict needs to know about a job or a service.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct JobFacts {
    pub(crate) application: String,
    pub(crate) is_service: bool,
    pub(crate) is_stopped: bool,
    pub(crate) is_running: bool,
    /// For one run of a schedule, the time between two runs, ms.
    pub(crate) period_ms: Option<u64>,
    /// The number of instances of a service that `synod scale` can give more.
    pub(crate) scalable_count: Option<u32>,
    /// The start of a batch job, or of a service's latest release unless that is its first.
    pub(crate) began_ms: Option<u64>,
    /// Whether that release has gone back to a spec that had run well, as a rollback does.
    pub(crate) is_return: bool,
    /// The words that follow the advice to undo that release.
    pub(crate) migration_warning: String,
    /// The advice to return code and data, if that release has failed and may have migrated.
    pub(crate) way_back: Option<String>,
    /// Whether its latest version was rolled back, and the earlier one has not exited since.
    pub(crate) is_repaired: bool,
    /// The starts of the service's earlier releases, except for its first.
    pub(crate) earlier_ms: Vec<u64>,
    /// What the latest release has changed. It has the names of variables, but no values.
    pub(crate) changes: String,
    /// The time and the node, if the last runs of all instances were lost with their nodes.
    pub(crate) last_loss: Option<(u64, String)>,
    pub(crate) limits: StatedLimits,
}

pub(crate) type Jobs = BTreeMap<String, JobFacts>;

impl JobFacts {
    /// Returns the starts of a service's releases. A return to a spec that had run well is none.
    pub(crate) fn releases_ms(&self) -> impl Iterator<Item = u64> {
        let latest = self.began_ms.filter(|_| self.is_service && !self.is_return);
        latest.into_iter().chain(self.earlier_ms.iter().copied())
    }

    /// Returns whether the calm time before an incident had such runs too, and this one is not overdue.
    pub(crate) fn is_routine(&self, now_ms: u64) -> bool {
        let age_ms = now_ms.saturating_sub(self.began_ms.unwrap_or(now_ms));
        self.period_ms.is_some_and(|period_ms| {
            period_ms < PAST_ROUNDS as u64 * ROUND_MS && (!self.is_running || age_ms <= period_ms)
        })
    }
}

/// Returns the advice to restart a service, or an empty string if Synod does not run it.
pub(crate) fn restart_advice(jobs: &Jobs, service: &str) -> String {
    let Some(job) = jobs.get(service) else { return String::new() };
    let command = synod_advice::restart(synod_advice::service(&job.application, service));
    format!("{command} replaces its instances")
}

/// Returns the facts about all jobs, by name.
pub fn job_facts(view: &JobSnapshot, now_ms: u64) -> BTreeMap<String, JobFacts> {
    let mut started = BTreeMap::<&String, u64>::new();
    for ((_, job, _), grant) in &view.grants {
        let first_ms = started.entry(job).or_insert(u64::MAX);
        *first_ms = grant.record.since_ms.min(*first_ms);
    }
    let limits = stated_limits(view);
    let facts = |name: &String, record: &JobRecord| {
        let job = &record.job;
        let older = record.specs().nth(1);
        let began_ms = match job.is_service {
            true => older.and(record.rollout.origin.as_ref()).map(|origin| origin.at_ms),
            false => {
                started.get(name).copied().or(job.schedule.is_none().then_some(record.submitted_ms))
            }
        };
        // An incident can outlast the period in which its release is a suspect.
        let is_recent = began_ms.is_some_and(|ms| ms + HISTORY_MS + GRADUAL_MS > now_ms);
        let schedule = name.rsplit_once('.').and_then(|(schedule, _)| view.jobs.get(schedule));
        let earlier = record.rollout.previous.as_deref().into_iter().chain(&record.rollout.past);
        let earlier = earlier.filter(|version| version.number > 1);
        let version = record.rollout.version;
        let mut exits = (0..=job.count).filter_map(|n| view.task(name, n)?.backoff.as_ref());
        JobFacts {
            is_repaired: record.rollout.failed.as_ref().is_some_and(|one| one.version > version)
                && exits.all(|exit| exit.version != version),
            application: job.application_name().into(),
            is_service: job.is_service,
            is_stopped: record.stopped,
            last_loss: last_loss(view, job),
            limits: limits.get(name).cloned().unwrap_or_default(),
            is_running: started.contains_key(name),
            period_ms: schedule.and_then(|stored| {
                let schedule = stored.record.job.schedule.as_ref()?;
                let next_ms = schedule.next_after(record.submitted_ms)?;
                Some(schedule.next_after(next_ms)? - next_ms)
            }),
            scalable_count: (job.is_service && job.volumes.is_empty() && job.scaling.is_none())
                .then_some(job.count),
            began_ms,
            migration_warning: if is_recent {
                view.migration_warning_of(record)
            } else {
                String::new()
            },
            way_back: way_back_from_failure(view, job).map(|way| way.to_string()),
            is_return: record.specs().skip(2).any(|spec| spec == job),
            earlier_ms: earlier
                .filter_map(|version| Some(version.origin.as_ref()?.at_ms))
                .collect(),
            changes: older.filter(|_| is_recent).map_or(String::new(), |older| {
                format!("{} changes {}", record.version_label(version), differences(older, job))
            }),
        }
    };
    view.jobs.iter().map(|(name, stored)| (name.clone(), facts(name, &stored.record))).collect()
}

fn last_loss(view: &JobSnapshot, job: &Job) -> Option<(u64, String)> {
    let loss = |number| {
        let run = view.task(&job.name, number)?.attempts.last()?;
        (run.end == RunEnd::NodeLost).then(|| (run.at_ms, run.node.clone()))
    };
    let count = if job.is_service { job.count } else { 0 };
    (0..count).map(loss).collect::<Option<Vec<_>>>()?.into_iter().min()
}

/// Returns the keys of two JSON objects whose values differ.
fn changed_keys(old: &Value, new: &Value) -> BTreeSet<String> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|all| all.keys());
    keys.filter(|key| old[*key] != new[*key]).cloned().collect()
}

fn differences(old: &Job, new: &Job) -> String {
    let has_new_files = old.upload != new.upload;
    let [old, new] = [old, new].map(|job| serde_json::json!(Job { upload: None, ..job.clone() }));
    let changed = |path: &str| {
        let [old, new] = [&old, &new].map(|job| job.pointer(path).unwrap_or(&Value::Null));
        changed_keys(old, new)
    };
    let mut variables = changed("/env");
    variables.extend(changed("/env_from"));
    let mut parts = Vec::from_iter(has_new_files.then(|| "files".to_owned()));
    let fields = ["", "/isolation", "/isolation/container"].into_iter().flat_map(changed);
    let is_group = |field: &str| matches!(field, "env" | "env_from" | "isolation" | "container");
    parts.extend(fields.filter(|field| !is_group(field)).map(|field| field.replace('_', " ")));
    let mut parts =
        Vec::from_iter((!parts.is_empty()).then(|| format!("its {}", parts.join(", "))));
    if !variables.is_empty() {
        let plural = if variables.len() == 1 { "" } else { "s" };
        let more = if variables.len() > VARIABLES_MAX { ", …" } else { "" };
        let names = Vec::from_iter(variables.into_iter().take(VARIABLES_MAX)).join(", ");
        parts.push(format!("the variable{plural} {names}{more}"));
    }
    if parts.is_empty() { "no setting".into() } else { parts.join(", and ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_names_its_variables_but_not_their_values() {
        let job = |password: &str, files: &str, memory| Job {
            env: [("DB_PASSWORD", password), ("LANG", "C")]
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            upload: serde_json::from_value(serde_json::json!({ "size": 1, "fingerprint": files }))
                .unwrap(),
            memory,
            ..Job::default()
        };
        let old = job("hunter2", "a", 1);
        let expected = "its files, memory, and the variable DB_PASSWORD";
        assert_eq!(differences(&old, &job("hunter3", "b", 2)), expected);
        assert_eq!(differences(&old, &old), "no setting");
    }
}
