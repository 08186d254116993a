//! Scheduled jobs. A scheduled job has no tasks of its own. Each time it is due, the scheduler
//! submits a run: a copy of the job with the scheduled time appended to its name.

use crate::periodic::calendar::{HISTORY_START, ZoneRules, format_time};
use crate::periodic::cron::Cron;
use crate::spec::job::is_zero;
use crate::{Job, JobRecord, JobSnapshot, Stored};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use synod_jobs_placement::NAME_MAX;

/// The pattern of a run's name suffix, with `0` for any digit.
const RUN_SUFFIX: &str = ".00000000T000000Z";
/// The variable that holds the time for which a run was scheduled.
const TIME_VARIABLE: &str = "SYNOD_SCHEDULED_TIME";
/// Maximum unfinished runs of a job whose runs may overlap.
pub const ACTIVE_RUNS_MAX: usize = 100;
/// Maximum length of a cron expression and of a time zone's name, bytes.
const TEXT_MAX: usize = 256;
/// Maximum explicit offset transitions in a time zone.
const TRANSITIONS_MAX: usize = 1_000;
/// Maximum schedules reported.
const REPORTED_MAX: usize = 500;

/// When a job runs.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Schedule {
    /// Five cron fields, a name such as `@daily`, or an interval such as `@every 10m`.
    pub cron: String,
    /// The time zone, such as `Europe/Berlin`. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// The policy for a run that is due while another is unfinished.
    #[serde(default)]
    pub overlap: Overlap,
    /// The policy for runs that were due while no scheduler was active.
    #[serde(default)]
    pub missed: MissedRuns,
    /// The time zone's rules as of submission, so that all schedulers agree on them.
    /// `ZoneLookup::with_zone_rules` fills them in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone_rules: Option<ZoneRules>,
}

/// The policy for a run that is due while another is unfinished.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "kebab-case")]
pub enum Overlap {
    /// The new run is skipped.
    #[default]
    Skip,
    /// Both run.
    Allow,
}

/// The policy for runs that were due while no scheduler was active.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "kebab-case")]
pub enum MissedRuns {
    /// One run starts for all of them.
    #[default]
    RunOnce,
    /// They are skipped.
    Skip,
}

impl FromStr for Overlap {
    type Err = String;

    fn from_str(text: &str) -> Result<Overlap, String> {
        match text {
            "skip" => Ok(Overlap::Skip),
            "allow" => Ok(Overlap::Allow),
            _ => Err(format!("{text:?}: expected skip or allow")),
        }
    }
}

impl FromStr for MissedRuns {
    type Err = String;

    fn from_str(text: &str) -> Result<MissedRuns, String> {
        match text {
            "run-once" => Ok(MissedRuns::RunOnce),
            "skip" => Ok(MissedRuns::Skip),
            _ => Err(format!("{text:?}: expected run-once or skip")),
        }
    }
}

/// The progress of a job's schedule.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ScheduleState {
    /// The time of the next run, Unix time, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
    /// The number of skipped runs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub skipped: u64,
    /// The time of the last skipped run, and the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_skipped: Option<(u64, SkipReason)>,
}

/// The reason a run was not started.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum SkipReason {
    /// An earlier run was unfinished.
    Overlap,
    /// Too many earlier runs were unfinished.
    TooManyRuns,
    /// No scheduler was active at its time.
    Missed,
    /// A job with the run's name already existed.
    Exists,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SkipReason::Overlap => write!(f, "an earlier run had not finished"),
            SkipReason::TooManyRuns => write!(f, "{ACTIVE_RUNS_MAX} earlier runs had not finished"),
            SkipReason::Missed => write!(f, "no scheduler was active at that time"),
            SkipReason::Exists => write!(f, "a run for that time already existed"),
        }
    }
}

/// The status of an active schedule, for metrics.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScheduleStatus {
    /// The scheduled job.
    pub job: String,
    /// Its progress.
    pub state: ScheduleState,
    /// Whether the most recent finished run failed.
    pub last_run_failed: bool,
}

fn seconds(ms: u64) -> i64 {
    (ms / 1_000) as i64
}

impl Schedule {
    /// Creates a schedule in UTC with the default rules.
    pub fn new(cron: &str) -> Schedule {
        Schedule { cron: cron.to_owned(), ..Schedule::default() }
    }

    pub fn validate(&self) -> Result<(), String> {
        let Schedule { cron, time_zone, zone_rules, .. } = self;
        if cron.len() > TEXT_MAX || time_zone.as_ref().is_some_and(|zone| zone.len() > TEXT_MAX) {
            return Err(format!(
                "a schedule and its time zone must not exceed {TEXT_MAX} bytes each"
            ));
        }
        let parsed = Cron::parse(cron).map_err(|error| format!("schedule {cron:?}: {error}"))?;
        if parsed.next_after(HISTORY_START, &ZoneRules::default()).is_none() {
            return Err(format!("schedule {cron:?} matches no date"));
        }
        // The name becomes a relative path.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_+-".contains(c);
        let is_part = |part: &str| !part.is_empty() && part.chars().all(is_plain);
        if let Some(zone) = time_zone.as_ref().filter(|zone| !zone.split('/').all(is_part)) {
            return Err(format!("time zone {zone:?}: use a name such as Europe/Berlin"));
        }
        if zone_rules.as_ref().is_some_and(|rules| rules.transition_count() > TRANSITIONS_MAX) {
            return Err(format!(
                "a time zone can have at most {TRANSITIONS_MAX} UTC offset changes"
            ));
        }
        Ok(())
    }

    /// Returns whether the time zone still has to be looked up.
    pub fn lacks_zone_rules(&self) -> bool {
        self.zone_rules.is_none() && self.time_zone.as_ref().is_some_and(|zone| zone != "UTC")
    }

    /// Returns the time of the first run after `time_ms`.
    pub fn next_after(&self, time_ms: u64) -> Option<u64> {
        let utc = ZoneRules::default();
        let zone = self.zone_rules.as_ref().unwrap_or(&utc);
        let next = Cron::parse(&self.cron).ok()?.next_after(seconds(time_ms), zone)?;
        u64::try_from(next).ok()?.checked_mul(1_000)
    }

    /// Formats a time in the schedule's time zone, with the zone's name.
    pub fn format_local(&self, time_ms: u64) -> String {
        let time = seconds(time_ms);
        let offset = self.zone_rules.as_ref().map_or(0, |rules| rules.offset_at(time));
        let zone = self.time_zone.as_deref().unwrap_or("UTC");
        format!("{} {zone}", format_time(time + offset).replace('T', " "))
    }
}

impl ScheduleState {
    /// Returns the state of a job that is submitted now. Replacing a job without changing its
    /// schedule neither repeats nor drops a run.
    pub(crate) fn initial(job: &Job, previous: Option<&JobRecord>, now_ms: u64) -> ScheduleState {
        let Some(schedule) = &job.schedule else { return ScheduleState::default() };
        match previous.filter(|record| !record.stopped && record.job.schedule == job.schedule) {
            Some(previous) => previous.schedule.clone(),
            None => ScheduleState { next_ms: schedule.next_after(now_ms), ..Default::default() },
        }
    }
}

impl Job {
    pub(crate) fn validate_schedule(&self) -> Result<(), String> {
        let Some(schedule) = &self.schedule else { return Ok(()) };
        if self.is_service {
            return Err("a service cannot have a schedule; use `synod job run --schedule`".into());
        }
        let name_max = NAME_MAX - RUN_SUFFIX.len();
        if self.name.len() > name_max {
            return Err(format!("the name of a scheduled job must not exceed {name_max} bytes"));
        }
        schedule.validate()
    }

    /// Returns the run of this scheduled job for a time.
    pub fn run_at(&self, time_ms: u64) -> Job {
        let time = format_time(seconds(time_ms)) + "Z";
        let name = format!("{}.{}", self.name, time.replace(['-', ':'], ""));
        let mut run = Job { name, schedule: None, ..self.clone() };
        run.env_from.remove(TIME_VARIABLE);
        run.env.insert(TIME_VARIABLE.into(), time);
        run
    }
}

impl JobRecord {
    /// Returns whether submitting `job` may replace this job while it is still active.
    pub(crate) fn is_replaceable_by(&self, job: &Job) -> bool {
        self.job.schedule.is_some() && job.schedule.is_some()
    }
}

impl JobSnapshot {
    /// Returns the runs of a scheduled job, oldest first.
    pub fn runs_of(&self, job: &str) -> Vec<&Stored<JobRecord>> {
        let is_suffix = |suffix: &str| {
            let shape = suffix.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
            shape.eq(RUN_SUFFIX.chars())
        };
        // '/' is the character after '.'.
        let candidates = self.jobs.range(format!("{job}.")..format!("{job}/"));
        let runs = candidates.filter(|(name, _)| is_suffix(&name[job.len()..]));
        let owner = self.jobs.get(job).map(|stored| stored.record.job.application_name());
        let is_own = |run: &Job| !run.is_service && Some(run.application_name()) == owner;
        let runs = runs.map(|(_, stored)| stored).filter(|stored| is_own(&stored.record.job));

        // A name may have its time from a wrong clock.
        let mut runs = Vec::from_iter(runs);
        runs.sort_by_key(|stored| stored.created);
        runs
    }

    /// Returns the status of the active schedules.
    pub fn schedule_statuses(&self) -> Vec<ScheduleStatus> {
        let status = |record: &JobRecord| {
            let runs = self.runs_of(&record.job.name);
            let last = runs.into_iter().rfind(|run| self.has_ended(&run.record));
            ScheduleStatus {
                job: record.job.name.clone(),
                state: record.schedule.clone(),
                last_run_failed: last.is_some_and(|run| self.task_counts(&run.record)[3] > 0),
            }
        };
        let jobs = self.jobs.values().map(|stored| &stored.record);
        let active = jobs.filter(|record| record.job.schedule.is_some() && !record.stopped);
        active.take(REPORTED_MAX).map(status).collect()
    }
}
