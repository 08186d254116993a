//! Names the releases and jobs that may have caused an incident, and the commands that undo them.

use crate::peers::PeerUsage;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use synod_diagnose::{RELEASE_SIGNAL, ServiceVerdict};
use synod_jobs::{DEFAULT_APPLICATION, Job, JobRecord, JobSnapshot};

/// A change is a prime suspect if harm follows within this time, ms.
pub(crate) const PROMPT_MS: u64 = 60_000;
/// The same for harm that takes time to build up, such as a leak, ms.
pub(crate) const GRADUAL_MS: u64 = 900_000;
/// An incident can outlast its repair by this long, ms.
const REPAIR_MS: u64 = 90_000;
/// Maximum jobs, and maximum variables of a release, that a verdict names.
const JOBS_MAX: usize = 3;
const VARIABLES_MAX: usize = 8;
/// The variable in which a service's uploaded files are recorded.
const UPLOAD_VARIABLE: &str = "SYNOD_UPLOAD";

/// What a verdict needs to know about a job or a service.
#[derive(Clone, Debug, Default)]
pub struct JobFacts {
    pub(crate) application: String,
    pub(crate) is_service: bool,
    pub(crate) is_stopped: bool,
    pub(crate) is_running: bool,
    /// Whether it is one run of a schedule.
    pub(crate) is_scheduled: bool,
    /// For a schedule, how many of its latest runs have failed in a row.
    pub(crate) failures: usize,
    /// Whether it is a batch job with a task that is retried again and again.
    pub(crate) is_retried: bool,
    /// The start of a batch job, or of a service's latest release unless that is its first.
    pub(crate) began_ms: Option<u64>,
    /// Whether that release has gone back to a spec that had run well, as a rollback does.
    pub(crate) is_return: bool,
    /// The words that follow the advice to undo that release.
    pub(crate) migration_warning: String,
    /// Whether its latest version was rolled back, and the earlier one has not exited since.
    pub(crate) is_repaired: bool,
    /// The starts of the service's earlier releases, except for its first.
    pub(crate) earlier_ms: Vec<u64>,
    /// What the latest release has changed. It has the names of variables, but no values.
    pub(crate) changes: String,
}

pub(crate) type Jobs = BTreeMap<String, JobFacts>;

/// Returns the facts about all jobs, by name.
pub fn job_facts(view: &JobSnapshot, now_ms: u64) -> BTreeMap<String, JobFacts> {
    let mut started = BTreeMap::<&String, u64>::new();
    for ((_, job, _), grant) in &view.grants {
        let first_ms = started.entry(job).or_insert(u64::MAX);
        *first_ms = grant.record.since_ms.min(*first_ms);
    }
    let retried = view.retried_jobs(now_ms);
    let facts = |name: &String, record: &JobRecord| {
        let (job, older) = (&record.job, record.specs().nth(1));
        let began_ms = match job.is_service {
            true => older.and(record.rollout.origin.as_ref()).map(|origin| origin.at_ms),
            false => {
                started.get(name).copied().or(job.schedule.is_none().then_some(record.submitted_ms))
            }
        };
        // An incident can outlast the period in which its release is a suspect.
        let is_recent = began_ms.is_some_and(|ms| ms + 8 * GRADUAL_MS > now_ms);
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
            is_running: started.contains_key(name),
            is_scheduled: schedule.is_some_and(|stored| stored.record.job.schedule.is_some()),
            began_ms,
            failures: if job.schedule.is_some() && !record.stopped {
                view.failed_runs_in_a_row(name)
            } else {
                0
            },
            is_retried: retried.contains(name),
            migration_warning: if is_recent {
                view.migration_warning_of(record)
            } else {
                String::new()
            },
            is_return: record.specs().skip(2).any(|spec| spec == job),
            earlier_ms: earlier
                .filter_map(|version| Some(version.origin.as_ref()?.at_ms))
                .collect(),
            changes: older.filter(|_| is_recent).map_or(String::new(), |older| {
                format!("version {} changes {}", record.rollout.version, differences(older, job))
            }),
        }
    };
    view.jobs.iter().map(|(name, stored)| (name.clone(), facts(name, &stored.record))).collect()
}

/// Returns the keys of two JSON objects whose values differ.
fn changed_keys(old: &Value, new: &Value) -> BTreeSet<String> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|all| all.keys());
    keys.filter(|key| old[*key] != new[*key]).cloned().collect()
}

fn differences(old: &Job, new: &Job) -> String {
    let [old, new] = [old, new].map(|job| serde_json::to_value(job).unwrap_or_default());
    let changed = |path: &str| {
        let [old, new] = [&old, &new].map(|job| job.pointer(path).unwrap_or(&Value::Null));
        changed_keys(old, new)
    };
    let mut variables = changed("/env");
    variables.extend(changed("/env_from"));
    let mut parts = Vec::from_iter(variables.remove(UPLOAD_VARIABLE).then(|| "files".to_owned()));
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

/// The time at which harm was noticed, and the earlier time at which it has probably begun.
#[derive(Clone, Copy)]
pub(crate) struct Onset {
    pub noticed_ms: u64,
    pub began_ms: u64,
}

impl Onset {
    fn window(self, window_ms: u64) -> RangeInclusive<u64> {
        // The start of a silence is only known to within a round.
        self.began_ms.saturating_sub(window_ms)..=self.noticed_ms.max(self.began_ms + 10_000)
    }

    /// Returns whether a job began, or a service was released, at most `window_ms` before the harm.
    pub fn follows(self, job: &JobFacts, window_ms: u64) -> bool {
        job.began_ms.is_some_and(|ms| self.window(window_ms).contains(&ms))
    }

    /// Like [`Onset::follows`], but a release also counts if another has replaced it, and a return
    /// to a spec that had run well does not.
    pub fn follows_any(self, job: &JobFacts, window_ms: u64) -> bool {
        let latest = job.began_ms.iter().filter(|_| !job.is_return);
        latest.chain(&job.earlier_ms).any(|ms| self.window(window_ms).contains(ms))
    }

    /// Returns the age of a release that has followed the harm, and may be its repair.
    fn repair_age_ms(self, job: &JobFacts, now_ms: u64) -> Option<u64> {
        let began_ms = job.began_ms.filter(|ms| ms > self.window(0).end())?;
        Some(now_ms.saturating_sub(began_ms)).filter(|age_ms| *age_ms < REPAIR_MS)
    }

    fn describe_release(self, name: &str, job: &JobFacts) -> String {
        format!("{RELEASE_SIGNAL} of {name} ({}) began {}", job.changes, self.describe(job))
    }

    fn describe(self, job: &JobFacts) -> String {
        match self.noticed_ms.saturating_sub(job.began_ms.unwrap_or(0)) / 1_000 {
            0 => "together with the incident".into(),
            seconds @ ..120 => format!("{seconds} s before the incident"),
            seconds => format!("{} min before the incident", seconds / 60),
        }
    }
}

/// Puts the release of the origin or else of a victim, and the batch jobs that may have harmed it, before a verdict's evidence.
pub(crate) fn explain(
    verdict: &mut ServiceVerdict,
    jobs: &Jobs,
    connections: &[PeerUsage],
    onset: Onset,
    (release_window_ms, now_ms): (u64, u64),
) {
    let origin = &verdict.origin;
    let (mut lines, mut undo) = (Vec::new(), Vec::new());
    let target = |job: &JobFacts| synod_advice::service(&job.application, origin);
    match jobs.get(origin).filter(|job| job.is_service) {
        Some(job) if job.is_stopped => {
            undo.push(format!("{} starts it again", synod_advice::start(target(job))))
        }
        Some(job) if onset.follows(job, release_window_ms) => {
            lines.push(onset.describe_release(origin, job));
            // Undoing a rollback would bring back the version that it has replaced.
            let rollback = || {
                format!(
                    "{} undoes the release{}",
                    synod_advice::rollback(target(job)),
                    job.migration_warning
                )
            };
            undo.extend((!job.is_return).then(rollback));
        }
        Some(job) => undo.extend(onset.repair_age_ms(job, now_ms).map(|age_ms| {
            format!(
                "wait a minute: {origin} was released {} s ago, which may have ended the problem",
                age_ms / 1_000
            )
        })),
        None => {}
    }
    let owner = [origin].into_iter().chain(&verdict.affected).find_map(|name| jobs.get(name));
    let application = owner.map(|job| &job.application);
    if undo.is_empty() && lines.is_empty() {
        let callers = verdict.affected.iter().filter_map(|name| jobs.get_key_value(name));
        let mut own = callers.filter(|(_, job)| Some(&job.application) == application);
        if let Some((name, job)) =
            own.rfind(|(_, job)| job.is_service && onset.follows(job, PROMPT_MS))
        {
            lines.push(onset.describe_release(name, job));
        }
    }
    let batch =
        jobs.iter().filter(|(_, job)| !job.is_service && Some(&job.application) == application);
    let mut suspects = Vec::new();
    for (name, job) in
        batch.filter(|(_, job)| job.began_ms.is_some_and(|ms| ms <= onset.noticed_ms))
    {
        let held = connections.iter().find(|row| row.caller == *name && row.peer == *origin);
        let held = held.map_or(0.0, |row| row.open.round());
        // The jobs without an application have nothing to do with each other.
        let is_prompt = onset.follows(job, PROMPT_MS) && job.application != DEFAULT_APPLICATION;
        if job.is_running && held > 0.0 || is_prompt {
            suspects.push((name, job, held));
        }
    }
    suspects.sort_by_key(|(_, job, held)| (!job.is_running, -*held as i64, job.began_ms));
    for (name, job, held) in suspects.into_iter().take(JOBS_MAX) {
        let state = match held as u64 {
            _ if !job.is_running => "has ended".into(),
            0 => "is still running".into(),
            1 => format!("holds a connection to {origin}"),
            _ => format!("holds {held} connections to {origin}"),
        };
        lines.push(format!("the job {name} began {}, and {state}", onset.describe(job)));
        undo.extend(
            job.is_running.then(|| format!("{} ends that job", synod_advice::job_stop(name))),
        );
    }
    verdict.evidence.splice(..0, lines);
    undo.extend(Some(verdict.undo.clone()).filter(|advice| !advice.is_empty()));
    verdict.undo = undo.join(", or ");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_names_its_variables_but_not_their_values() {
        let job = |password: &str, files: &str, memory| Job {
            env: [("DB_PASSWORD", password), ("LANG", "C"), (UPLOAD_VARIABLE, files)]
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            memory,
            ..Job::default()
        };
        let old = job("hunter2", "a", 1);
        let expected = "its files, memory, and the variable DB_PASSWORD";
        assert_eq!(differences(&old, &job("hunter3", "b", 2)), expected);
        assert_eq!(differences(&old, &old), "no setting");
    }

    #[test]
    fn release_after_the_onset_is_given_time_to_work() {
        let advice = |now_ms| {
            let web = JobFacts { is_service: true, began_ms: Some(200_000), ..JobFacts::default() };
            let mut verdict = ServiceVerdict { origin: "web".into(), ..ServiceVerdict::default() };
            let onset = Onset { noticed_ms: 100_000, began_ms: 100_000 };
            explain(&mut verdict, &[("web".into(), web)].into(), &[], onset, (PROMPT_MS, now_ms));
            verdict.undo
        };
        assert!(advice(208_000).starts_with("wait a minute: web was released 8 s ago"));
        assert_eq!(advice(300_000), "");
    }

    #[test]
    fn only_prompt_changes_and_jobs_with_connections_are_named() {
        let job = |application: &str, began_s: u64, is_running| JobFacts {
            application: application.into(),
            began_ms: Some(began_s * 1_000),
            is_running,
            ..JobFacts::default()
        };
        let jobs = [
            ("db", JobFacts { is_service: true, ..job("shop", 800, true) }),
            ("export", job("shop", 980, true)),
            ("leak", job("shop", 100, true)),
            ("old", job("shop", 100, true)),
            ("done", job("shop", 980, false)),
            ("repair", job("shop", 1_020, true)),
            ("foreign", job("blog", 980, true)),
        ];
        let jobs = jobs.map(|(name, job)| (name.to_owned(), job)).into();
        let held =
            [PeerUsage { caller: "leak".into(), peer: "db".into(), open: 97.0, waiting: 0.0 }];
        let explained = |window_ms| {
            let mut verdict = ServiceVerdict { origin: "db".into(), ..ServiceVerdict::default() };
            let onset = Onset { noticed_ms: 1_000_000, began_ms: 985_000 };
            explain(&mut verdict, &jobs, &held, onset, (window_ms, 1_030_000));
            verdict
        };
        let expected = [
            "the job leak began 15 min before the incident, and holds 97 connections to db",
            "the job export began 20 s before the incident, and is still running",
            "the job done began 20 s before the incident, and has ended",
        ];
        assert_eq!(explained(PROMPT_MS).evidence, expected);
        assert!(explained(PROMPT_MS).undo.starts_with("`synod job stop leak`"));
        assert!(explained(GRADUAL_MS).undo.starts_with("`synod rollback shop/db`"));
    }
}
