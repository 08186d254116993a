//! Zero-downtime rolling updates, computed from a snapshot.
//!
//! A service with N instances has tasks 0 to N-1. During a rollout, an extra task N runs the new
//! version as a canary. Once the canary is healthy, the others are replaced one by one, each when N
//! others are healthy.

use crate::answers::Compared;
use crate::decide::{Step, leaves};
use crate::drain::DRAINED;
use crate::job::is_zero;
use crate::records::encode;
use crate::view::Place;
use crate::{Event, Grant, Job, JobRecord, Known, Leave, TaskRecord, TaskState, View, keys};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_base::planted;
use synod_client::{Change, Condition};

/// Separates service name and version in the preemptor name of a replaced instance.
pub(crate) const VERSION: &str = ", version ";
/// Consecutive exits of one instance that fail a version.
const ENDS_MAX: u32 = 3;
/// Limits on the history of healthy versions: count and total bytes.
const PAST_MAX: usize = 10;
const PAST_BYTES_MAX: usize = 256 << 10;
/// Maximum crashing services reported.
const CRASHING_MAX: usize = 5;
/// An instance that is not healthy this long after starting fails its version.
const WELL_WITHIN_MS: u64 = 300_000;
/// An instance whose checks fail this long after starting is reported.
const SICK_MS: u64 = 30_000;
/// Time the canary must be healthy before other instances are replaced.
const STEADY_MS: u64 = 5_000;
/// Replaces `STEADY_MS` while the canary's error rate is suspicious.
const DOUBTED_MS: u64 = 30_000;

/// A service's desired version and rollout progress.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub struct Rollout {
    /// The version number; 0 for a batch job.
    pub version: u64,
    /// Whether the rollout is in progress: not all instances have been healthy on this version yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub open: bool,
    /// The version to roll back to if this one fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Box<Version>>,
    /// The last version that was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Failed>,
    /// Earlier healthy versions, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<Version>,
}

/// A version of a service.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Version {
    /// Its number.
    pub number: u64,
    /// The job spec of that version.
    pub job: Job,
}

/// The reason a version failed.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Failed {
    /// The version number.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub version: u64,
    /// The task that failed.
    pub task: u32,
    /// The node it last ran on; empty if no single task was at fault.
    pub node: String,
    /// A description of the failure.
    pub why: String,
    /// The tail of the task's stderr.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stderr: String,
}

impl Failed {
    /// Describes the failure and where it occurred.
    pub fn words(&self, job: &str) -> String {
        let Failed { task, node, why, .. } = self;
        if node.is_empty() { why.clone() } else { format!("{job}/{task} at {node}: {why}") }
    }
}

impl Rollout {
    pub(crate) fn is_none(&self) -> bool {
        self.version == 0
    }

    /// Completes the rollout of `job` and moves the previous version to the history.
    fn close(&mut self, job: &Job) {
        self.open = false;
        let differs = |before: &Version| before.job.as_large_as(job) != *job;
        // A mere restart is not a useful rollback target.
        if let Some(before) = self.before.take().filter(|before| differs(before)) {
            self.past.insert(0, *before);
        }
        let mut bytes = 0;
        let fits = self.past.iter().take(PAST_MAX).take_while(|version| {
            bytes += encode(*version).len();
            bytes <= PAST_BYTES_MAX
        });
        self.past.truncate(fits.count());
    }

    /// Returns the next version number. Numbers are never reused.
    fn next(&self) -> u64 {
        self.version.max(self.failed.as_ref().map_or(0, |failed| failed.version)) + 1
    }
}

impl JobRecord {
    /// Creates the record of a new job, replacing the finished job `was`.
    pub(crate) fn begins(job: &Job, was: Option<&JobRecord>, now_ms: u64) -> JobRecord {
        let version = if job.stays { was.map_or(1, |was| was.rollout.next()) } else { 0 };
        let rollout = Rollout { version, open: job.stays, ..Rollout::default() };
        JobRecord { job: job.to_keep(), submitted_ms: now_ms, stopped: false, rollout }
    }

    /// Returns the record after updating a running service to `job`. A change of size alone keeps
    /// the version, unless `anew` forces a restart.
    pub(crate) fn becomes(&self, job: &Job, anew: bool, now_ms: u64) -> JobRecord {
        let job = job.to_keep();
        if !anew && job.as_large_as(&self.job) == self.job {
            return JobRecord { job, ..self.clone() };
        }
        let rollout = &self.rollout;
        let now = || Box::new(Version { number: rollout.version, job: self.job.clone() });
        let before = if rollout.open { rollout.before.clone() } else { Some(now()) };
        let (failed, past) = (rollout.failed.clone(), rollout.past.clone());
        let rollout = Rollout { version: rollout.next(), open: true, before, failed, past };
        JobRecord { job, submitted_ms: now_ms, stopped: false, rollout }
    }

    /// Returns the record after rolling back the failed version.
    fn returns(&self, failed: Failed) -> Option<JobRecord> {
        let before = self.rollout.before.as_ref()?;
        let job = before.job.as_large_as(&self.job);
        let (version, past) = (before.number, self.rollout.past.clone());
        let rollout = Rollout { version, open: true, before: None, failed: Some(failed), past };
        Some(JobRecord { job, rollout, ..self.clone() })
    }
}

impl JobRecord {
    /// Returns the record after a manual rollback, abandoning any rollout in progress.
    pub(crate) fn reverts(&self, to: Option<u64>, now_ms: u64) -> Result<JobRecord, String> {
        let Rollout { version, open, before, past, .. } = &self.rollout;
        let name = &self.job.name;
        let before = before.as_ref().filter(|_| *open);
        if before.is_some_and(|before| to.is_none_or(|to| to == before.number)) {
            let why = "it was taken back".into();
            let failed = Failed { version: *version, why, ..Failed::default() };
            return self.returns(failed).ok_or_else(|| format!("{name} has no earlier version"));
        }
        let known = || before.into_iter().map(|before| &**before).chain(past);
        let found = known().find(|known| to.is_none_or(|to| to == known.number));
        let Some(found) = found else {
            let known: Vec<String> = known().map(|version| version.number.to_string()).collect();
            return Err(match known.is_empty() {
                true => format!("{name} has run nothing else that was well"),
                false => format!("{name} can go back to versions {} only", known.join(", ")),
            });
        };
        Ok(self.becomes(&found.job.as_large_as(&self.job), false, now_ms))
    }
}

/// A placed task of a service.
struct Instance<'a> {
    number: u32,
    place: &'a Place,
    grant: &'a Known<Grant>,
    record: Option<&'a TaskRecord>,
    /// Whether its node is draining.
    drained: bool,
}

impl Instance<'_> {
    fn leaves(&self) -> bool {
        self.grant.record.leave.is_some()
    }

    /// Returns the time it became healthy, unless it is unhealthy or stopping.
    fn well_ms(&self) -> Option<u64> {
        let record = self.record.filter(|_| !self.leaves())?;
        match record.state {
            // Ignore the record of an earlier run.
            TaskState::Running { token, .. } if token == self.grant.created => record.healthy_ms,
            _ => None,
        }
    }
}

/// Returns the time left until `since_ms + long_ms`. Clock skew cannot extend it beyond `long_ms`.
fn left_ms(since_ms: u64, long_ms: u64, now_ms: u64) -> u64 {
    let left = since_ms.saturating_add(long_ms).saturating_sub(now_ms);
    if left > long_ms { 0 } else { left }
}

impl View {
    /// Returns the services that have not been stopped.
    fn services(&self) -> impl Iterator<Item = (&String, &Known<JobRecord>)> {
        self.jobs.iter().filter(|(_, known)| known.record.job.stays && !known.record.stopped)
    }

    /// Returns the instances of each service.
    fn instances(&self) -> BTreeMap<&str, Vec<Instance<'_>>> {
        let mut all: BTreeMap<&str, Vec<Instance<'_>>> =
            self.services().map(|(name, _)| (&**name, Vec::new())).collect();
        for (place, grant) in &self.grants {
            let (_, job, number) = place;
            if let Some(instances) = all.get_mut(&**job) {
                let record = self.task(job, *number);
                let drained = self.drains.contains_key(&place.0);
                instances.push(Instance { number: *number, place, grant, record, drained });
            }
        }
        all
    }

    /// Returns each service's current task count, including a rollout's extra task.
    pub(crate) fn tasks_of_services(&self) -> BTreeMap<&str, u32> {
        let mut all = BTreeMap::new();
        for (name, instances) in self.instances() {
            let known = self.jobs.get(name);
            all.extend(known.map(|known| (name, tasks(&known.record, &instances))));
        }
        all
    }

    /// Counts each service's healthy instances of any version, excluding those that are stopping.
    pub(crate) fn serving(&self) -> BTreeMap<String, usize> {
        let serve = |instances: Vec<Instance<'_>>| {
            instances.iter().filter(|instance| instance.well_ms().is_some()).count()
        };
        let all = self.instances().into_iter();
        all.map(|(name, instances)| (name.to_owned(), serve(instances))).collect()
    }

    /// Returns the number of tasks to display, including a rollout's extra task.
    pub fn shown(&self, job: &JobRecord) -> u32 {
        let beside = job.job.stays && self.task(&job.job.name, job.job.count).is_some();
        job.job.count + u32::from(beside)
    }

    /// Returns the version that an instance runs, if it is placed.
    pub fn version_of(&self, job: &str, number: u32) -> Option<u64> {
        let mut grants = self.grants.iter();
        let grant = grants.find(|((_, name, task), _)| name == job && *task == number);
        grant.map(|(_, grant)| grant.record.version)
    }

    /// Counts a service's healthy instances of the desired version.
    pub fn well(&self, job: &JobRecord) -> usize {
        let all = self.instances();
        let of_job = all.get(&*job.job.name).into_iter().flatten();
        let well = |instance: &&Instance<'_>| {
            instance.number < job.job.count && runs(job, instance) && instance.well_ms().is_some()
        };
        of_job.filter(well).count()
    }

    /// Returns the evidence that a service's current version has failed, if any.
    pub fn failure(&self, job: &JobRecord, now_ms: u64) -> Option<Failed> {
        let version = job.rollout.version;
        let of_task = |number: u32| {
            let record = self.task(&job.job.name, number)?;
            let again = record.again.as_ref().filter(|again| again.version == version);
            if let Some(again) = again.filter(|again| again.ends >= ENDS_MAX) {
                let last = record.before.last();
                let node = last.map_or_else(String::new, |last| last.node.clone());
                let end = last.map_or_else(String::new, |last| last.end.to_string());
                let why = format!("it ended {} times in a row: {end}", again.ends);
                return Some(Failed {
                    version,
                    task: number,
                    node,
                    why,
                    stderr: again.stderr.clone(),
                });
            }
            let TaskState::Running { node, since_ms, .. } = &record.state else { return None };
            let late = left_ms(*since_ms, WELL_WITHIN_MS, now_ms) == 0;
            let runs = self.grants.iter().any(|((_, name, n), grant)| {
                *name == job.job.name && *n == number && grant.record.version == version
            });
            (record.healthy_ms.is_none() && late && runs).then(|| Failed {
                version,
                task: number,
                node: node.clone(),
                why: format!(
                    "its checks did not pass within {} min: {}",
                    WELL_WITHIN_MS / 60_000,
                    record.unwell
                ),
                stderr: String::new(),
            })
        };
        (0..=job.job.count).find_map(of_task).or_else(|| {
            let why = self.compared(job).filter(Compared::is_bad)?.to_string();
            Some(Failed { version, why, ..Failed::default() })
        })
    }

    /// Returns the first few services with a crash-looping or unhealthy instance, each with a
    /// description.
    pub(crate) fn crashing(&self, now_ms: u64) -> Vec<(String, String)> {
        let of_job = |(name, known): (&String, &Known<JobRecord>)| {
            let version = known.record.rollout.version;
            let task = |number: u32| {
                let record = self.task(name, number).filter(|task| task.healthy_ms.is_none())?;
                if let TaskState::Running { node, since_ms, .. } = &record.state
                    && !record.unwell.is_empty()
                    && left_ms(*since_ms, SICK_MS, now_ms) == 0
                {
                    let why = &record.unwell;
                    return Some((name.clone(), format!("{name}/{number} at {node}: {why}")));
                }
                let again = record.again.as_ref().filter(|again| again.version == version)?;
                let last = record.before.last().filter(|_| again.ends >= ENDS_MAX)?;
                let how = format!(
                    "{name}/{number} at {}: {} ({} times)",
                    last.node, last.end, again.ends
                );
                Some((name.clone(), how))
            };
            (0..=known.record.job.count).find_map(task)
        };
        self.services().filter_map(of_job).take(CRASHING_MAX).collect()
    }

    /// Returns the time a job's tasks became pending, which for a service can be long after
    /// submission.
    pub(crate) fn waits_since(&self, job: &JobRecord) -> u64 {
        let waits = (0..job.job.count).filter(|number| job.job.stays && self.waits(job, *number));
        let ended = |number: u32| {
            let record = self.task(&job.job.name, number)?;
            let due = record.again.as_ref().map_or(0, |again| again.from_ms);
            record.before.last().map(|last| last.at_ms.max(due))
        };
        let since = waits.map(|number| ended(number).unwrap_or(job.submitted_ms)).min();
        since.unwrap_or(job.submitted_ms)
    }

    /// Returns the time until the next rollout timer fires, ms.
    pub(crate) fn rollout_next_ms(&self, now_ms: u64) -> Option<u64> {
        let changes = |known: &Known<JobRecord>, all: &[Instance<'_>]| {
            known.record.rollout.open || all.iter().any(|i| i.drained)
        };
        let all = self.instances();
        let of_job = self.services().filter_map(|(name, known)| {
            all.get(&**name).filter(|instances| changes(known, instances))
        });
        let of_job = of_job.flatten();
        let due =
            of_job.filter_map(|instance| match (&instance.record?.state, instance.well_ms()) {
                (_, Some(since)) => [STEADY_MS, DOUBTED_MS]
                    .into_iter()
                    .map(|long_ms| left_ms(since, long_ms, now_ms))
                    .find(|left| *left > 0),
                (TaskState::Running { since_ms, .. }, None) => {
                    Some(left_ms(*since_ms, WELL_WITHIN_MS, now_ms))
                }
                _ => None,
            });
        due.filter(|left| *left > 0).min()
    }
}

fn runs(job: &JobRecord, instance: &Instance<'_>) -> bool {
    instance.grant.record.version == job.rollout.version
}

/// Returns whether an instance runs the desired version on a node that is not draining.
fn stays(job: &JobRecord, instance: &Instance<'_>) -> bool {
    runs(job, instance) && !instance.drained
}

/// Returns a service's current task count: one extra from the start of replacements until all
/// instances are healthy.
fn tasks(job: &JobRecord, instances: &[Instance<'_>]) -> u32 {
    let count = job.job.count;
    if job.job.once && !planted("service: an update makes one too many") {
        return count;
    }
    let old = instances.iter().any(|i| i.number < count && !stays(job, i));
    let beside = |i: &Instance<'_>| i.number == count && stays(job, i) && !i.leaves();
    let well = |i: &&Instance<'_>| i.number < count && stays(job, i) && i.well_ms().is_some();
    let all_well = instances.iter().filter(well).count() == count as usize;
    count + u32::from(old || !all_well && instances.iter().any(beside))
}

/// Returns the rollout transactions of all services.
pub(crate) fn steps(view: &View, now_ms: u64) -> Vec<Step> {
    let all = view.instances();
    let mut moving = view.is_moving_one();
    let of_job = |(name, known): (&String, &Known<JobRecord>)| {
        let instances = all.get(&**name).map_or(&[][..], |all| all);
        let steps = goes_on(view, known, instances, now_ms);
        if steps.is_empty() {
            next(view, known, instances, now_ms, &mut moving).into_iter().collect()
        } else {
            steps
        }
    };
    view.services().flat_map(of_job).collect()
}

fn written(known: &Known<JobRecord>, record: &JobRecord, event: Event) -> Step {
    let key = keys::job(&known.record.job.name);
    Step {
        events: vec![event],
        conditions: vec![Condition::Modified(key.clone(), known.modified)],
        changes: vec![Change::Put(key, encode(record), 0)],
    }
}

/// Completes or rolls back a rollout, and removes surplus tasks and their records.
fn goes_on(
    view: &View,
    known: &Known<JobRecord>,
    instances: &[Instance<'_>],
    now_ms: u64,
) -> Vec<Step> {
    let record = &known.record;
    let (name, count, version) = (&record.job.name, record.job.count, record.rollout.version);
    if record.rollout.open {
        if record.rollout.before.is_some()
            && !planted("service: a bad version stays")
            && let Some(failed) = view.failure(record, now_ms)
            && let Some(returns) = record.returns(failed.clone())
        {
            let event = Event::Returns { job: name.clone(), to: returns.rollout.version, failed };
            return vec![written(known, &returns, event)];
        }
        let well = |i: &&Instance<'_>| i.number < count && runs(record, i) && i.well_ms().is_some();
        if instances.iter().filter(well).count() == count as usize {
            let mut done = record.clone();
            done.rollout.close(&record.job);
            return vec![written(known, &done, Event::Updated { job: name.clone(), version })];
        }
    }
    let wanted = tasks(record, instances);
    let surplus = instances.iter().filter(|i| i.number >= wanted && !i.leaves());
    let mut steps: Vec<Step> = surplus
        .map(|instance| {
            let (node, job, task) = instance.place.clone();
            let events = vec![Event::Surplus { job, task, node }];
            Step { events, ..leaves(instance.place, instance.grant, Leave::Stopped) }
        })
        .collect();
    let beyond = view.tasks.range((name.clone(), wanted)..=(name.clone(), u32::MAX));
    for ((_, number), task) in beyond {
        if instances.iter().all(|instance| instance.number != *number) {
            let key = keys::task(name, *number);
            steps.push(Step {
                events: Vec::new(),
                conditions: vec![
                    Condition::Modified(key.clone(), task.modified),
                    Condition::Modified(keys::job(name), known.modified),
                ],
                changes: vec![Change::Delete(key)],
            });
        }
    }
    steps
}

/// Stops the next instance that is due for replacement, if any. `moving` is set while an instance
/// of a `once` service is leaving a draining node.
fn next(
    view: &View,
    known: &Known<JobRecord>,
    instances: &[Instance<'_>],
    now_ms: u64,
    moving: &mut bool,
) -> Option<Step> {
    let record = &known.record;
    let doubted = view.compared(record).is_some_and(|compared| compared.is_in_doubt());
    let steady_ms = if doubted { DOUBTED_MS } else { STEADY_MS };
    let proven = |i: &Instance<'_>| {
        stays(record, i) && i.well_ms().is_some_and(|since| left_ms(since, steady_ms, now_ms) == 0)
    };
    let count = record.job.count;
    let old = || instances.iter().filter(|i| !stays(record, i) && !i.leaves());
    let enough = instances.iter().filter(|i| i.well_ms().is_some()).count() > count as usize
        || planted("service: an old instance does not wait for the next");
    // Replace unhealthy instances first, since they serve no traffic.
    let next = match instances.iter().any(proven) {
        // No extra task: each instance stops before its replacement starts, while the others serve.
        _ if record.job.once => {
            let waits = |i: &Instance<'_>| i.leaves() || stays(record, i) && !proven(i);
            let all_there = instances.len() == count as usize && !instances.iter().any(waits);
            let mut due =
                old().filter(|i| i.well_ms().is_none()).chain(old().filter(|_| all_there));
            let found =
                due.find(|i| !i.drained || !*moving && view.has_room_elsewhere(i.place, now_ms));
            *moving |= found.is_some_and(|i| i.drained);
            found
        }
        true => old().find(|i| i.well_ms().is_none()).or_else(|| old().next().filter(|_| enough)),
        // A canary of an earlier version blocks this version's canary. An unhealthy instance on a
        // draining node can also move at once.
        false => old().find(|i| {
            let is_beside = i.number >= count && !runs(record, i);
            is_beside && enough || i.well_ms().is_none() && (is_beside || runs(record, i))
        }),
    }?;
    let (job, version) = (record.job.name.clone(), record.rollout.version);
    // Like any preempted task, the instance is requeued once it has stopped.
    let moved = runs(record, next);
    let by = if moved { DRAINED.into() } else { format!("{job}{VERSION}{version}") };
    let mut step = leaves(next.place, next.grant, Leave::Preempted { by });
    step.conditions.push(Condition::Modified(keys::job(&job), known.modified));
    let (node, task) = (next.place.0.clone(), next.number);
    step.events = vec![match moved {
        true => Event::Moved { job, task, node },
        false => Event::Replaced { job, task, node, version },
    }];
    Some(step)
}
