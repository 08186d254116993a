//! Names the releases and jobs that may have caused an incident, and the commands that undo them.

use crate::peers::PeerUsage;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_ranker::{PAST_ROUNDS, ROUND_MS};
use synod_formats::format_age;
use synod_jobs::model::releases::way_back_from_failure;
use synod_jobs::model::status::retries::{failed_runs_in_a_row, retried_jobs};
use synod_jobs::{DEFAULT_APPLICATION, Job, JobRecord, JobSnapshot, RunEnd};

/// A change is a prime suspect if harm follows within this time, ms.
pub(crate) const PROMPT_MS: u64 = 60_000;
/// The same for harm that takes time to build up, such as a leak, ms.
pub(crate) const GRADUAL_MS: u64 = 900_000;
/// An incident can outlast its repair by this long, ms.
const REPAIR_MS: u64 = 90_000;
/// Maximum jobs, and maximum variables of a release, that a verdict names.
const JOBS_MAX: usize = 3;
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
}

pub(crate) type Jobs = BTreeMap<String, JobFacts>;

impl JobFacts {
    /// Returns whether the calm time before an incident had such runs too, and this one is not overdue.
    fn is_routine(&self, now_ms: u64) -> bool {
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

/// Describes a release with the names of the settings that it has changed.
pub(crate) fn describe_release(name: &str, job: &JobFacts, when: &str) -> Evidence {
    let fact = Evidence::new(EvidenceKind::Release, name, format!("the release of {name} ("));
    Evidence { since_ms: job.began_ms, ..fact.with_quote(&job.changes, format!(") began {when}")) }
}

/// Returns the facts about all jobs, by name.
pub fn job_facts(view: &JobSnapshot, now_ms: u64) -> BTreeMap<String, JobFacts> {
    let mut started = BTreeMap::<&String, u64>::new();
    for ((_, job, _), grant) in &view.grants {
        let first_ms = started.entry(job).or_insert(u64::MAX);
        *first_ms = grant.record.since_ms.min(*first_ms);
    }
    let retried = retried_jobs(view, now_ms);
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
            last_loss: last_loss(view, job),
            is_running: started.contains_key(name),
            period_ms: schedule.and_then(|stored| {
                let schedule = stored.record.job.schedule.as_ref()?;
                let next_ms = schedule.next_after(record.submitted_ms)?;
                Some(schedule.next_after(next_ms)? - next_ms)
            }),
            scalable_count: (job.is_service && job.volumes.is_empty() && job.scaling.is_none())
                .then_some(job.count),
            began_ms,
            failures: if job.schedule.is_some() && !record.stopped {
                failed_runs_in_a_row(view, name)
            } else {
                0
            },
            is_retried: retried.contains(name),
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

/// Describes a service that had to start anew, because its node was out of contact for too long. No
/// incident tells of that node once it is back.
fn describe_loss(name: &str, job: &JobFacts, onset: Onset) -> Option<Evidence> {
    let (at_ms, node) = job.last_loss.as_ref().filter(|_| job.is_running)?;
    if !onset.window(PROMPT_MS).contains(at_ms) {
        return None;
    }

    let words = format!("{name} was restarted, because {node} had lost contact with the cluster");
    let remedy =
        format!("wait until {name} has started, and check the load and the network of {node}");
    let fact = Evidence::new(EvidenceKind::Outage, name, words).since(*at_ms);
    Some(fact.with_label("a lost node").with_remedy(remedy))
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

    fn describe(self, job: &JobFacts) -> String {
        match self.noticed_ms.saturating_sub(job.began_ms.unwrap_or(0)) {
            ..1_000 => "together with the incident".into(),
            lead_ms => format!("{} before the incident", format_age(lead_ms)),
        }
    }
}

/// Describes the latest change of the origin, with the action that undoes it.
fn origin_change(
    origin: &str,
    job: &JobFacts,
    onset: Onset,
    (window_ms, now_ms): (u64, u64),
) -> Option<Evidence> {
    let target = synod_advice::service(&job.application, origin);
    let advice =
        |remedy: String| Evidence::new(EvidenceKind::Outage, origin, "").with_remedy(remedy);

    if job.is_stopped {
        return Some(advice(format!("{} starts it again", synod_advice::start(target))));
    }
    if !onset.follows(job, window_ms) {
        let age_s = onset.repair_age_ms(job, now_ms)? / 1_000;
        return Some(advice(format!(
            "wait a minute: {origin} was released {age_s} s ago, which may have ended the problem"
        )));
    }

    let release = describe_release(origin, job, &onset.describe(job));
    if let Some(way) = &job.way_back {
        return Some(release.with_label("a release").with_remedy(way.clone()));
    }

    // A return is to what had run well, and undoing it would bring back the version that it has replaced.
    if job.is_return {
        return Some(Evidence { kind: EvidenceKind::Change, ..release });
    }
    let remedy =
        format!("{} undoes the release{}", synod_advice::rollback(target), job.migration_warning);
    Some(release.with_label("a release").with_remedy(remedy))
}

/// Describes a batch job that has `held` connections to the origin.
fn describe_job(name: &str, job: &JobFacts, origin: &str, held: u64, onset: Onset) -> Evidence {
    let (kind, state) = match held {
        _ if !job.is_running => (EvidenceKind::Context, "has ended".into()),
        0 => (EvidenceKind::Change, "is still running".into()),
        1 => (EvidenceKind::Behaviour, format!("holds a connection to {origin}")),
        _ => (EvidenceKind::Behaviour, format!("holds {held} connections to {origin}")),
    };
    let words = format!("the job {name} began {}, and {state}", onset.describe(job));
    let fact =
        Evidence { since_ms: job.began_ms, ..Evidence::new(kind, name, words).pointing_to(origin) };

    match job.is_running {
        true => fact
            .with_label(format!("the job {name}"))
            .with_remedy(format!("{} ends that job", synod_advice::job_stop(name))),
        false => fact,
    }
}

/// Adds the release of the origin or else of a victim, and the batch jobs that may have harmed it.
pub(crate) fn explain(
    verdict: &mut ServiceVerdict,
    jobs: &Jobs,
    connections: &[PeerUsage],
    onset: Onset,
    (release_window_ms, now_ms): (u64, u64),
) {
    let origin = &verdict.origin;
    let owner = [origin].into_iter().chain(&verdict.affected).find_map(|name| jobs.get(name));
    let is_sibling = |job: &JobFacts| Some(&job.application) == owner.map(|job| &job.application);

    let service = jobs.get(origin).filter(|job| job.is_service);
    let own =
        service.and_then(|job| origin_change(origin, job, onset, (release_window_ms, now_ms)));
    let change = own.or_else(|| {
        let mut callers = verdict.affected.iter().filter_map(|name| jobs.get_key_value(name));
        let (name, job) = callers
            .rfind(|(_, job)| job.is_service && is_sibling(job) && onset.follows(job, PROMPT_MS))?;
        Some(describe_release(name, job, &onset.describe(job)))
    });

    let mut suspects = Vec::new();
    for (name, job) in jobs.iter().filter(|(_, job)| !job.is_service && is_sibling(job)) {
        if job.began_ms.is_none_or(|ms| ms > onset.noticed_ms) || job.is_routine(now_ms) {
            continue;
        }

        let held = connections.iter().find(|row| row.caller == *name && row.peer == *origin);
        let held = held.map_or(0, |row| row.open.round() as u64);
        // The jobs without an application have nothing to do with each other.
        let is_prompt = onset.follows(job, PROMPT_MS) && job.application != DEFAULT_APPLICATION;
        if job.is_running && held > 0 || is_prompt {
            suspects.push(describe_job(name, job, origin, held, onset));
        }
    }
    Evidence::rank(&mut suspects, None, verdict.since_ms);

    let loss = service.and_then(|job| describe_loss(origin, job, onset));

    verdict.add(loss.into_iter().chain(change).chain(suspects.into_iter().take(JOBS_MAX)));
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

    #[test]
    fn release_after_the_onset_is_given_time_to_work() {
        let advice = |now_ms| {
            let web = JobFacts { is_service: true, began_ms: Some(200_000), ..JobFacts::default() };
            let mut verdict = ServiceVerdict { origin: "web".into(), ..ServiceVerdict::default() };
            let onset = Onset { noticed_ms: 100_000, began_ms: 100_000 };
            explain(&mut verdict, &[("web".into(), web)].into(), &[], onset, (PROMPT_MS, now_ms));
            verdict.sentences().undo
        };
        assert!(advice(208_000).starts_with("wait a minute: web was released 8 s ago"));
        assert_eq!(advice(300_000), "");
    }

    #[test]
    fn restart_after_a_lost_session_is_the_cause_of_the_harm_that_follows() {
        let evidence = |lost_ms, is_running| {
            let last_loss = Some((lost_ms, "n1".to_owned()));
            let web = JobFacts { is_service: true, is_running, last_loss, ..JobFacts::default() };
            let jobs = [("web".to_owned(), web)].into();

            let mut verdict = ServiceVerdict { origin: "web".into(), ..ServiceVerdict::default() };
            let onset = Onset { noticed_ms: 900_000, began_ms: 900_000 };
            explain(&mut verdict, &jobs, &[], onset, (PROMPT_MS, 930_000));
            verdict.sentences().evidence
        };

        let expected = "web was restarted, because n1 had lost contact with the cluster";
        assert_eq!(evidence(880_000, true), [expected]);
        assert!(evidence(100_000, true).is_empty());
        assert!(evidence(880_000, false).is_empty(), "the node's own incident says that");
    }

    #[test]
    fn job_that_runs_every_minute_is_left_out_unless_it_is_overdue() {
        let is_named = |period_s: u64, is_running, now_ms| {
            let run = JobFacts {
                application: "shop".into(),
                period_ms: Some(period_s * 1_000),
                began_ms: Some(980_000),
                is_running,
                ..JobFacts::default()
            };
            let db =
                JobFacts { application: "shop".into(), is_service: true, ..JobFacts::default() };
            let jobs = [("db".to_owned(), db), ("tick.1".to_owned(), run)].into();

            let mut verdict = ServiceVerdict { origin: "db".into(), ..ServiceVerdict::default() };
            let onset = Onset { noticed_ms: 1_000_000, began_ms: 1_000_000 };
            explain(&mut verdict, &jobs, &[], onset, (PROMPT_MS, now_ms));
            !verdict.facts.is_empty()
        };

        assert!(!is_named(60, false, 1_100_000));
        assert!(!is_named(60, true, 1_010_000));
        assert!(is_named(60, true, 1_100_000), "it has never taken that long");
        assert!(is_named(86_400, false, 1_010_000), "a nightly job is rare");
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
            let mut verdict = ServiceVerdict {
                origin: "db".into(),
                since_ms: 1_000_000,
                ..ServiceVerdict::default()
            };
            let onset = Onset { noticed_ms: 1_000_000, began_ms: 985_000 };
            explain(&mut verdict, &jobs, &held, onset, (window_ms, 1_030_000));
            verdict
        };
        let expected = [
            "the job leak began 15 min before the incident, and holds 97 connections to db",
            "the job export began 20 s before the incident, and is still running",
            "the job done began 20 s before the incident, and has ended",
        ];
        assert_eq!(explained(PROMPT_MS).sentences().evidence, expected);
        assert!(explained(PROMPT_MS).sentences().undo.starts_with("`synod job stop leak`"));
        assert!(explained(GRADUAL_MS).sentences().undo.starts_with("`synod rollback shop/db`"));
    }
}
