//! Submits backups, prunes, verifications and trials on the schedule in this node's settings.
//!
//! The target and the key file are settings, not keys, so nobody can redirect backups through the
//! API, and a restored copy of the cluster does not write to the original's target. Each step is an
//! operation, whose claim includes the key of its lane. Trials may take hours, so they have a lane
//! of their own, and delay no backup.

use super::status::{is_rehearsal, read_key, read_record};
use crate::Config;
use crate::operations::Runner;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use synod_backup::CLOCK_SKEW_MAX_MS;
use synod_backup::audit::{AUDIT_KEY, Audit};
use synod_backup::status::LAST_BACKUP_KEY;
use synod_backup::trials::{TRIALS_KEY, Trials};
use synod_client::claim::Claim;
use synod_client::{Access, Change, Condition};
use synod_http::InProcess;
use synod_jobs_client::now_ms;
use synod_jobs_records::Schedule;
use synod_jobs_records::volumes::operations::{
    BackupPrune, BackupTrial, Command, Line, Operation, State,
};
use synod_kv_services::Keyspace;
use synod_metrics::progress::Progress;

pub(super) const RUNS_KEY: &str = "synod/backup/runs";
pub(super) const BACKUPS: Lane = Lane { runs_key: RUNS_KEY, running_key: "synod/backup/running" };
pub(super) const TRIALS: Lane =
    Lane { runs_key: "synod/backup/trial-runs", running_key: "synod/backup/trial-running" };
/// The delays in ms before trials are repeated, if they have broken off, and if they have found a problem.
const TRIAL_RETRY_MS: u64 = 3_600_000;
const TRIAL_REPEAT_MS: u64 = 24 * 3_600_000;
/// The directory of the temporary cluster, in the data directory.
pub(super) const VERIFY_DIR: &str = "backup-verify";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time without progress after which the loop counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// The pause after the cluster could not be read or written.
const ERROR_PAUSE: Duration = Duration::from_secs(10);
/// The delay in ms before a failed backup is retried, unless the next one is due earlier.
const RETRY_DELAY_MS: u64 = 15 * 60_000;
/// The extra delay in ms on the node where a step last failed, so that other nodes try first.
const HEAD_START_MS: u64 = 5_000;
/// For this long after a good backup, a new schedule repeats a failed one after a pause, without an alert.
const SETUP_MS: u64 = 120_000;
const SETUP_PAUSE: Duration = Duration::from_secs(20);
/// How much of a step's output is logged.
const OUTPUT_BYTES_MAX: usize = 2 << 10;

/// The keys of the steps that run one after the other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Lane {
    pub runs_key: &'static str,
    /// Exists while a node runs a step, and holds that node's name.
    pub running_key: &'static str,
}

/// A subcommand of `synod backup` that runs on a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Create,
    Prune,
    Verify,
    Trial,
}

impl Step {
    pub fn name(self) -> &'static str {
        match self {
            Step::Create => "create",
            Step::Prune => "prune",
            Step::Verify => "verify",
            Step::Trial => "trial",
        }
    }

    fn lane(self) -> Lane {
        if self == Step::Trial { TRIALS } else { BACKUPS }
    }

    /// Returns the steps that a node runs, in priority order.
    pub fn configured_steps(config: &Config) -> Vec<Step> {
        let steps = [
            (Step::Prune, config.keep.is_some()),
            (Step::Verify, config.verify_schedule.is_some()),
            (Step::Create, true),
            (Step::Trial, config.trial_schedule.is_some()),
        ];
        let enabled = steps.into_iter().filter(|(_, is_set)| *is_set && !config.target.is_empty());
        enabled.map(|(step, _)| step).collect()
    }
}

/// The last finished run of a step.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Run {
    pub node: String,
    /// When it began, in Unix ms.
    pub began_ms: u64,
    /// When it ended, in Unix ms.
    pub ended_ms: u64,
    pub failed: bool,
    /// Whether trials have run to their end, and have found a problem, which has its own alert.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_findings: bool,
    /// Whether only the trials with a problem have run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_repeat: bool,
}

/// The last run of each step, by step name.
pub(super) type Runs = BTreeMap<String, Run>;

/// Dates the runs that a clock far ahead has recorded back to `seen_ms`. They would otherwise
/// suspend the schedule until that date.
fn correct_future_times(runs: &mut Runs, seen_ms: u64) {
    for run in runs.values_mut().filter(|run| run.ended_ms > seen_ms + CLOCK_SKEW_MAX_MS) {
        (run.began_ms, run.ended_ms) = (seen_ms, seen_ms);
    }
}

/// Returns when all copies are to be tried. A repetition of some does not stand in for that.
fn all_trials_due_ms(last: &Run, config: &Config) -> Option<u64> {
    let since_ms = if last.is_repeat { last.began_ms } else { last.ended_ms };
    let retry = (last.failed && !last.is_repeat).then(|| since_ms.saturating_add(TRIAL_RETRY_MS));
    config.trial_schedule.as_ref()?.next_after(since_ms).into_iter().chain(retry).min()
}

/// Returns when a step is due on this node, if ever. A step that has never run is due immediately,
/// so that misconfiguration shows up right away. Scheduled times that pass during a run are
/// skipped.
fn due_ms(step: Step, runs: &Runs, config: &Config) -> Option<u64> {
    let backup = runs.get(Step::Create.name());
    let Some(last) = runs.get(step.name()) else {
        let is_ready = match step {
            Step::Create => true,
            Step::Prune => backup.is_some(),
            Step::Verify => backup.is_some_and(|backup| !backup.failed),
            Step::Trial => false,
        };
        return is_ready.then_some(0);
    };
    let next = |cron: &Schedule| cron.next_after(last.ended_ms);
    let due = match step {
        Step::Create => {
            let scheduled = config.schedule.as_ref().and_then(next);
            let retry = last.failed.then(|| last.ended_ms.saturating_add(RETRY_DELAY_MS));
            scheduled.into_iter().chain(retry).min()
        }
        Step::Prune => backup.map(|backup| backup.ended_ms).filter(|ended| *ended > last.ended_ms),
        Step::Verify => config.verify_schedule.as_ref().and_then(next),
        Step::Trial => {
            let retry = last.failed.then_some(TRIAL_RETRY_MS);
            let delay = retry.or(last.has_findings.then_some(TRIAL_REPEAT_MS));
            let early = delay.map(|delay| last.ended_ms.saturating_add(delay));
            all_trials_due_ms(last, config).into_iter().chain(early).min()
        }
    };
    let has_failed_here = last.failed && last.node == config.name;
    due.map(|due| due.saturating_add(if has_failed_here { HEAD_START_MS } else { 0 }))
}

/// Returns the end of what an operation has printed, and its error.
fn last_output(operation: &Operation) -> String {
    let status = &operation.status;
    let lines =
        status.output.lines.iter().map(|(Line::Stdout(text) | Line::Stderr(text))| text.as_str());
    let cancellation = (status.state == State::Cancelled).then_some("it was cancelled");
    let text = Vec::from_iter(lines.chain(status.error.as_deref()).chain(cancellation)).join("\n");

    let bytes = text.as_bytes();
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(OUTPUT_BYTES_MAX)..]).into_owned()
}

/// Returns whether a run began soon after both the node's start and another backup. Either alone can
/// recur forever: a node may keep crashing, and a run may record a backup before it fails.
fn follows_setup(began_ms: u64, started_ms: u64, backed_up_ms: Option<u64>) -> bool {
    let is_recent = |at_ms: u64| began_ms.checked_sub(at_ms).is_some_and(|age| age < SETUP_MS);
    is_recent(started_ms) && backed_up_ms.is_some_and(is_recent)
}

#[derive(Clone)]
struct Scheduler {
    lane: Lane,
    started_ms: u64,
    config: Config,
    keyspace: Keyspace,
    /// The revision of the [`Runs`], and when this node first saw it, in Unix ms.
    runs_seen: (i64, u64),
    runner: Arc<Runner>,
}

/// Starts to supervise trials, and to run the schedule if this node has one. `endpoint` is its client URL.
pub fn start(
    config: &Config,
    keyspace: &Keyspace,
    endpoint: Option<String>,
    in_process: InProcess,
) -> Result<(), String> {
    let access = Access::default().with_inside(move || in_process.connect());
    if let Some(endpoint) = endpoint.clone() {
        synod_task::spawn(super::trials::supervise(
            keyspace.handle().clone(),
            endpoint,
            access.clone(),
        ));
    }
    if config.target.is_empty() {
        return Ok(());
    }
    let endpoint = endpoint.ok_or("backup-to needs a TCP address in listen-client-urls")?;
    let launcher = crate::child::Launcher::new(config, endpoint.clone())?;
    let caretaker =
        crate::upkeep::Caretaker { config: config.clone(), keyspace: keyspace.clone(), launcher };
    synod_task::spawn(caretaker.run_forever());

    let scheduler = Scheduler {
        lane: BACKUPS,
        started_ms: now_ms(),
        config: config.clone(),
        keyspace: keyspace.clone(),
        runs_seen: (0, 0),
        runner: Runner::new(config.clone(), keyspace, endpoint, access)?,
    };
    if config.trial_schedule.is_some() {
        let trials = Scheduler { lane: TRIALS, ..scheduler.clone() };
        synod_task::spawn(trials.run_forever("the schedule of trials"));
    }
    synod_task::spawn(super::audit::run_forever(config.clone(), keyspace.clone()));
    synod_task::spawn(super::succession::run_forever(config.clone(), keyspace.clone()));
    super::releases::start(config, keyspace, scheduler.runner.clone());
    synod_task::spawn(scheduler.run_forever("the backup schedule"));
    Ok(())
}

impl Scheduler {
    async fn run_forever(mut self, name: &'static str) {
        // A node that was killed during a verification has left its copy of the data.
        self.remove_verify_dir().await;
        let progress = Progress::new(name);
        loop {
            progress.expect_within(STALLED_AFTER);
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = self.run_due_step().await {
                tracing::warn!(error, "cannot coordinate the scheduled backups");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }

    fn must_replace_backup(&self, runs: &Runs) -> bool {
        let audit = read_record::<Audit>(self.keyspace.handle(), AUDIT_KEY);
        audit
            .zip(runs.get(Step::Create.name()))
            .is_some_and(|(audit, last)| audit.needs_backup(last.began_ms, last.ended_ms, now_ms()))
    }

    async fn run_due_step(&mut self) -> Result<(), String> {
        let handle = self.keyspace.handle();
        let Lane { runs_key, running_key } = self.lane;
        let stored = read_key(handle, runs_key)?.unwrap_or_default();
        // A damaged record only makes every step due, and the first one replaces it.
        let mut runs: Runs = synod_facts::if_readable(&stored.value).unwrap_or_default();
        if self.runs_seen.0 != stored.mod_revision {
            self.runs_seen = (stored.mod_revision, now_ms());
        }
        correct_future_times(&mut runs, self.runs_seen.1);
        if self.lane == TRIALS {
            // A new cluster has nothing to try, and an upgrade is no time for it.
            let start = Run { ended_ms: self.started_ms, ..Run::default() };
            runs.entry(Step::Trial.name().into()).or_insert(start);
        }
        let is_due = |step: &Step| {
            step.lane() == self.lane
                && (*step != Step::Prune || super::succession::may_prune(handle))
                && (due_ms(*step, &runs, &self.config).is_some_and(|due| due <= now_ms())
                    || *step == Step::Create && self.must_replace_backup(&runs))
        };
        let Some(step) = Step::configured_steps(&self.config).into_iter().find(is_due) else {
            return Ok(());
        };
        if handle.leader().is_none()
            || read_key(handle, running_key)?.is_some()
            || is_rehearsal(handle)?
        {
            return Ok(());
        }
        if step == Step::Trial && read_key(handle, LAST_BACKUP_KEY)?.is_none() {
            return Ok(());
        }

        let cluster = super::identity::cluster_id(&self.keyspace).await?;
        let operation = self.operation(step, runs.get(step.name()));
        let unchanged = Condition::Modified(runs_key.into(), stored.mod_revision);
        let claimed = self.runner.claim(&operation, Some(running_key), unchanged.clone()).await?;
        let Some(claim) = claimed else { return Ok(()) };

        let mut written = Ok(false);
        if let Some(run) = self.run(step, &claim, operation, &cluster).await {
            runs.insert(step.name().into(), run);
            let json = serde_json::to_vec(&runs).map_err(|e| e.to_string())?;
            let record = Change::Put(runs_key.into(), json.into(), 0);
            written = claim.write_if(vec![unchanged], vec![record]).await;
        }

        let released = claim.release().await;
        written.and(released).map_err(|e| e.to_string())
    }

    /// Returns a step's operation.
    fn operation(&self, step: Step, last: Option<&Run>) -> Operation {
        let began_ms = now_ms();
        let is_early =
            |last: &Run| all_trials_due_ms(last, &self.config).is_none_or(|due| due > began_ms);
        let command = match step {
            Step::Create => Command::BackupCreate,
            Step::Prune => Command::BackupPrune(BackupPrune {
                keep: self.config.keep.clone().unwrap_or_default(),
            }),
            Step::Verify => Command::BackupVerify,
            Step::Trial => {
                Command::BackupTrial(BackupTrial { problems: last.is_some_and(is_early) })
            }
        };

        let id = format!("{:012x}", RandomState::new().hash_one(began_ms) >> 16);
        Operation::scheduled(id, command, &self.config.name, began_ms)
    }

    /// Runs a step's operation. Returns nothing if the step stays due, as when the claim was lost.
    async fn run(
        &self,
        step: Step,
        claim: &Claim,
        mut operation: Operation,
        cluster: &str,
    ) -> Option<Run> {
        let name = step.name();
        tracing::info!(
            step = name,
            operation = operation.request.id,
            "running a scheduled backup step"
        );
        if !operation.has_ended() {
            self.runner.run(claim, &mut operation, cluster).await;
        }
        self.remove_verify_dir().await;
        if !operation.has_ended() {
            return None;
        }

        let began_ms = operation.submitted_ms;
        let ended_ms = now_ms();
        let took_ms = ended_ms.saturating_sub(began_ms);
        let output = last_output(&operation);
        if step == Step::Create
            && operation.status.state == State::Failed
            && self.is_being_set_up(began_ms)
        {
            tracing::warn!(error = output, "the first scheduled backup failed, and is repeated");
            tokio::time::sleep(SETUP_PAUSE).await;
            return None;
        }

        let has_succeeded = operation.status.state == State::Succeeded;
        if has_succeeded {
            tracing::info!(step = name, took_ms, output, "a scheduled backup step succeeded");
        } else {
            tracing::error!(step = name, took_ms, error = output, "a scheduled backup step failed");
        }

        let trials = || read_record::<Trials>(self.keyspace.handle(), TRIALS_KEY);
        let is_finding = |all: Trials| all.finished_ms >= began_ms && all.problems().count() > 0;
        let has_findings = step == Step::Trial && trials().is_some_and(is_finding);
        Some(Run {
            node: self.config.name.clone(),
            began_ms,
            ended_ms,
            failed: !has_succeeded && !has_findings,
            has_findings,
            is_repeat: operation.request.command
                == Command::BackupTrial(BackupTrial { problems: true }),
        })
    }

    /// `synod init` makes a backup, and then restarts one member after the other with the schedule. Those
    /// restarts can break the first scheduled backup, which begins at once.
    fn is_being_set_up(&self, at_ms: u64) -> bool {
        let handle = self.keyspace.handle();
        let last = read_record::<synod_backup::status::LastBackup>(handle, LAST_BACKUP_KEY);
        let ended_ms = last.map(|last| last.began_ms.saturating_add(last.took_ms));

        matches!(read_key(handle, RUNS_KEY), Ok(None))
            && follows_setup(at_ms, self.started_ms, ended_ms)
    }

    async fn remove_verify_dir(&self) {
        if self.lane != Step::Verify.lane() {
            return;
        }
        let dir = self.config.data_dir.join(VERIFY_DIR);
        let _ = synod_task::spawn_blocking(move || std::fs::remove_dir_all(dir)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_client::ZoneLookup;

    const HOUR_MS: u64 = 3_600_000;

    fn config() -> Config {
        Config {
            name: "a".into(),
            target: "/backups".into(),
            key_file: "key".into(),
            schedule: Schedule::new("0 3 * * *").with_zone_rules().ok(),
            keep: Some("last=1".into()),
            verify_schedule: Schedule::new("0 5 * * *").with_zone_rules().ok(),
            ..Config::default()
        }
    }

    #[test]
    fn steps_run_at_once_and_then_follow_their_schedules() {
        let config = config();
        let mut runs = Runs::new();
        let mut after = |step: Step, hour: u64, node: &str, failed: bool| {
            let run = Run { node: node.into(), ended_ms: hour * HOUR_MS, failed, ..Run::default() };
            runs.insert(step.name().into(), run);
            [Step::Create, Step::Prune, Step::Verify].map(|step| due_ms(step, &runs, &config))
        };
        let hours = |hours: u64| Some(hours * HOUR_MS);
        let retry = HOUR_MS + RETRY_DELAY_MS;
        assert_eq!(after(Step::Create, 1, "b", true), [Some(retry), Some(0), None]);
        assert_eq!(after(Step::Create, 1, "a", true)[0], Some(retry + HEAD_START_MS));
        assert_eq!(after(Step::Create, 1, "a", false), [hours(3), Some(0), Some(0)]);
        after(Step::Prune, 2, "a", false);
        assert_eq!(after(Step::Verify, 2, "a", false), [hours(3), None, hours(5)]);
        assert_eq!(after(Step::Create, 4, "b", false), [hours(27), hours(4), hours(5)]);
        assert_eq!(due_ms(Step::Create, &Runs::new(), &config), Some(0));
    }

    #[test]
    fn trials_are_repeated_early_only_after_a_problem() {
        let trial_schedule = Schedule::new("0 5 * * 0").with_zone_rules().ok();
        let config = Config { trial_schedule, ..config() };
        let due_hours = |(failed, has_findings)| {
            let runs = [("trial".into(), Run { failed, has_findings, ..Run::default() })].into();
            due_ms(Step::Trial, &runs, &config).unwrap() / HOUR_MS
        };
        assert_eq!([(false, false), (false, true), (true, false)].map(due_hours), [77, 24, 1]);
        let all_due_hours = |(failed, is_repeat)| {
            let run = Run { failed, is_repeat, ended_ms: 78 * HOUR_MS, ..Run::default() };
            all_trials_due_ms(&run, &config).unwrap() / HOUR_MS
        };
        assert_eq!([(false, false), (true, false), (true, true)].map(all_due_hours), [245, 79, 77]);
    }

    #[test]
    fn run_with_a_future_date_does_not_suspend_the_schedule() {
        let run = Run { ended_ms: 10_000 * HOUR_MS, ..Run::default() };
        let mut runs = Runs::from([(Step::Create.name().into(), run)]);
        correct_future_times(&mut runs, HOUR_MS);
        assert_eq!(due_ms(Step::Create, &runs, &config()), Some(3 * HOUR_MS));
    }

    #[test]
    fn setup_excuses_no_lasting_failure() {
        let recently = HOUR_MS - 5_000;
        let long_ago = HOUR_MS - SETUP_MS;

        for (case, started_ms, backed_up_ms, is_excused) in [
            ("the setup", recently, Some(recently), true),
            ("there is no backup", recently, None, false),
            ("the node keeps restarting", recently, Some(long_ago), false),
            ("others keep making backups", long_ago, Some(recently), false),
            ("the failed run has recorded a backup", recently, Some(HOUR_MS + 1), false),
        ] {
            assert_eq!(follows_setup(HOUR_MS, started_ms, backed_up_ms), is_excused, "{case}");
        }
    }
}
