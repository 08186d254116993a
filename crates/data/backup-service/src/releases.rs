//! Brings each release to the bucket: a note when it begins, and an extra backup after it has ended.
//!
//! The backup takes the schedule's lane, but has a record of its own, so it moves no scheduled step. No
//! release waits for it.

use crate::operations::Runner;
use crate::schedule::BACKUPS;
use crate::status::{is_rehearsal, read_key, read_record};
use crate::trials::list;
use crate::{Config, identity, succession};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_backup::release_notes::{ReleaseNote, saved_releases_key};
use synod_backup::status::{LAST_BACKUP_KEY, LastBackup};
use synod_client::{Change, Condition};
use synod_jobs_client::now_ms;
use synod_jobs_records::releases::{
    Release, ReleaseStanding, ReleaseStandings, Target, release_key,
};
use synod_jobs_records::volumes::operations::{Command, Operation, State};
use synod_kv_coordination::JOB_TARGETS;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::KeyValue;
use synod_s3_client::S3Url;

pub(crate) const ATTEMPT_KEY: &str = "synod/backup/release-run";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const ERROR_PAUSE: Duration = Duration::from_secs(30);
/// The pause between two extra backups, as a multiple of the delay.
const PAUSE_FACTOR: u64 = 5;
/// An application may cause this many in a row, and then one per interval.
const BURST: u64 = 6;
const INTERVAL_MS: u64 = 3_600_000;
/// How often that pause doubles after failures.
const DOUBLINGS_MAX: u32 = 4;

/// The last extra backup. Times are in Unix ms.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Attempt {
    began_ms: u64,
    ended_ms: u64,
    /// The attempts in a row that have stored no backup.
    failures: u32,
    /// By application: the start of its last one, if that has stored a backup which lacks some data.
    incomplete_since_ms: BTreeMap<String, u64>,
    /// When each application has its whole burst again.
    rested_ms: BTreeMap<String, u64>,
}

impl Attempt {
    fn allows_next(&self, application: &str, delay_ms: u64, now_ms: u64) -> bool {
        let factor = PAUSE_FACTOR << self.failures.min(DOUBLINGS_MAX);
        let debt_ms = self.rested_ms.get(application).map_or(0, |ms| ms.saturating_sub(now_ms));

        now_ms.abs_diff(self.ended_ms) >= delay_ms.saturating_mul(factor)
            && debt_ms <= (BURST - 1) * INTERVAL_MS
    }

    /// Records the outcome of this attempt, which has stored a backup of these applications.
    fn record_stored(&mut self, applications: impl Iterator<Item = String>, is_complete: bool) {
        for application in applications {
            if is_complete {
                self.incomplete_since_ms.remove(&application);
            } else {
                self.incomplete_since_ms.insert(application, self.began_ms);
            }
        }
    }

    /// Returns the start of the last failure that no later extra backup has made up for, or 0.
    fn failed_ms(&self) -> u64 {
        if self.failures > 0 {
            return self.began_ms;
        }
        self.incomplete_since_ms.values().copied().max().unwrap_or(0)
    }

    fn charge(&mut self, application: &str, now_ms: u64) {
        self.rested_ms.retain(|_, ms| *ms > now_ms);
        *self.rested_ms.entry(application.to_owned()).or_insert(now_ms) += INTERVAL_MS;
    }
}

/// Warns of a failed extra backup, until a later backup has made up for it.
pub(crate) fn warning(handle: &MemberHandle) -> Option<String> {
    let attempt: Attempt = read_record(handle, ATTEMPT_KEY)?;
    let last: LastBackup = read_record(handle, LAST_BACKUP_KEY)?;

    let text = "it lacks a later release, whose own backup has failed: see `synod backup operations --scheduled`";
    (last.began_ms < attempt.failed_ms()).then(|| text.to_owned())
}

fn read(handle: &MemberHandle, key: String) -> Result<KeyValue, String> {
    let page = handle.published().page(&single_key(key), 1, usize::MAX);
    Ok(page.map_err(|e| e.to_string())?.pop().unwrap_or_default())
}

fn read_standings(handle: &MemberHandle) -> Result<ReleaseStandings, String> {
    let mut standings = ReleaseStandings::default();
    for pair in list(handle, JOB_TARGETS)? {
        // No release of such an application can advance, and the diagnosis reports its record.
        let Some(target) = synod_facts::if_readable::<Target>(&pair.value) else { continue };
        standings.add(&String::from_utf8_lossy(&pair.key[JOB_TARGETS.len()..]), &target);
    }
    Ok(standings)
}

/// Starts both loops. A directory gets neither, because its audit relies on the node of the last backup.
pub(crate) fn start(config: &Config, keyspace: &Keyspace, runner: Arc<Runner>) {
    if S3Url::parse(&config.target).is_none() {
        return;
    }

    synod_task::spawn(write_notes_forever(config.clone(), keyspace.clone()));
    if config.after_release_s > 0 {
        let backups = ExtraBackups {
            config: config.clone(),
            keyspace: keyspace.clone(),
            runner,
            target: None,
            standings: ReleaseStandings::default(),
            changed_at: BTreeMap::new(),
        };
        synod_task::spawn(backups.run_forever());
    }
}

async fn write_notes_forever(config: Config, keyspace: Keyspace) {
    let mut noted = BTreeMap::new();
    loop {
        synod_kv_runtime::sleep_aligned(POLL_INTERVAL).await;
        if let Err(error) = write_notes(&config, &keyspace, &mut noted).await {
            tracing::warn!(error, "cannot note a release in the backup target");
            tokio::time::sleep(ERROR_PAUSE).await;
        }
    }
}

/// Returns the releases that still need a note, and drops the removed applications from `noted`.
fn unnoted(
    ReleaseStandings(mut newest): ReleaseStandings,
    noted: &mut BTreeMap<String, u64>,
) -> BTreeMap<String, ReleaseStanding> {
    noted.retain(|application, _| newest.contains_key(application));
    newest.retain(|application, standing| noted.get(application) != Some(&standing.run));
    newest
}

/// Notes the new releases, if this node leads. `noted` has the last run of each application that it has noted.
async fn write_notes(
    config: &Config,
    keyspace: &Keyspace,
    noted: &mut BTreeMap<String, u64>,
) -> Result<(), String> {
    let handle = keyspace.handle();
    if !handle.is_leader() || is_rehearsal(handle)? {
        return Ok(());
    }

    let mut result = Ok(());
    for (application, standing) in unnoted(read_standings(handle)?, noted) {
        let stored = read(handle, release_key(&application, standing.number))?;
        let Some(release) = synod_facts::if_readable::<Release>(&stored.value) else { continue };
        let note = ReleaseNote {
            application: application.clone(),
            number: release.number,
            revision: stored.create_revision,
            began_ms: release.at_ms,
        };

        let cluster = identity::cluster_id(keyspace).await?;
        let config = config.clone();
        let write = move || succession::open(&config)?.note_release(&cluster, &note);
        match synod_task::spawn_blocking(write).await.map_err(|e| e.to_string())? {
            Ok(()) => {
                noted.insert(application, standing.run);
            }
            Err(e) => result = Err(e.to_string()),
        }
    }
    result
}

struct ExtraBackups {
    config: Config,
    keyspace: Keyspace,
    runner: Arc<Runner>,
    /// The target's fingerprint, once it is known.
    target: Option<u64>,
    standings: ReleaseStandings,
    /// When a release last ran, for the applications where that is within the delay.
    changed_at: BTreeMap<String, Instant>,
}

impl ExtraBackups {
    async fn run_forever(mut self) {
        loop {
            synod_kv_runtime::sleep_aligned(POLL_INTERVAL).await;
            if let Err(error) = self.run_if_due().await {
                tracing::warn!(error, "cannot coordinate the backup after a release");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }

    /// Returns the applications whose release the bucket lacks, and that have had none for a while.
    async fn waiting(&mut self) -> Result<Vec<String>, String> {
        let standings = read_standings(self.keyspace.handle())?;
        for application in standings.run_since(&self.standings).into_keys() {
            self.changed_at.insert(application, Instant::now());
        }
        self.standings = standings;

        let delay_s = self.config.after_release_s;
        self.changed_at.retain(|_, at| at.elapsed().as_secs() < delay_s);

        if self.target.is_none() {
            let config = self.config.clone();
            let find = move || succession::target(&config).map(|target| target.fingerprint());
            let found = synod_task::spawn_blocking(find).await.map_err(|e| e.to_string())?;
            self.target = Some(found.map_err(|e| e.to_string())?);
        }

        let mut waiting = self.standings.ended_since(&self.saved()?);
        waiting.retain(|application| !self.changed_at.contains_key(application));
        Ok(waiting)
    }

    /// An unreadable record only causes a backup, which replaces it.
    fn saved(&self) -> Result<ReleaseStandings, String> {
        let key = saved_releases_key(self.target.unwrap_or_default());
        let stored = read(self.keyspace.handle(), key)?;
        Ok(synod_facts::if_readable(&stored.value).unwrap_or_default())
    }

    async fn run_if_due(&mut self) -> Result<(), String> {
        let mut due = self.waiting().await?;

        let handle = self.keyspace.handle();
        let stored = read_key(handle, ATTEMPT_KEY)?.unwrap_or_default();
        let last: Attempt = synod_facts::if_readable(&stored.value).unwrap_or_default();
        let delay_ms = self.config.after_release_s.saturating_mul(1_000);
        due.retain(|application| last.allows_next(application, delay_ms, now_ms()));
        if due.is_empty()
            || read_key(handle, BACKUPS.running_key)?.is_some()
            || handle.leader().is_none()
            || is_rehearsal(handle)?
        {
            return Ok(());
        }

        self.back_up(&due, last, Condition::Modified(ATTEMPT_KEY.into(), stored.mod_revision)).await
    }

    async fn back_up(
        &self,
        due: &[String],
        last: Attempt,
        unchanged: Condition,
    ) -> Result<(), String> {
        let saved = self.saved()?;
        let cluster = identity::cluster_id(&self.keyspace).await?;
        let began_ms = now_ms();
        let id = format!("{:012x}", RandomState::new().hash_one(began_ms) >> 16);
        let mut operation = Operation {
            follows_release: true,
            ..Operation::scheduled(id, Command::BackupCreate, &self.config.name, began_ms)
        };

        let claimed = self.runner.claim(&operation, Some(BACKUPS.running_key), unchanged).await?;
        let Some(claim) = claimed else { return Ok(()) };
        tracing::info!(operation = operation.request.id, "backing up after a release");
        self.runner.run(&claim, &mut operation, &cluster).await;

        let failures = last.failures;
        let mut attempt = Attempt { began_ms, ended_ms: now_ms(), failures: 0, ..last };
        for application in due {
            attempt.charge(application, now_ms());
        }

        // A whole backup makes up for all earlier failures.
        let whole: Option<LastBackup> = read_record(self.keyspace.handle(), LAST_BACKUP_KEY);
        let whole_ms = whole.map_or(0, |backup| backup.began_ms);
        attempt.incomplete_since_ms.retain(|_, since_ms| *since_ms > whole_ms);

        let has_failed = operation.status.state == State::Failed;
        if has_failed {
            tracing::error!(error = operation.status.error, "the backup after a release failed");
        }
        match self.saved().ok().filter(|now| *now != saved) {
            // One team's failing dump must not slow the backups of the others.
            Some(now) => attempt.record_stored(now.run_since(&saved).into_keys(), !has_failed),
            None if has_failed => attempt.failures = failures.saturating_add(1),
            None => {}
        }

        let json = serde_json::json!(attempt).to_string();
        let record = Change::Put(ATTEMPT_KEY.into(), json.into(), 0);
        let written = claim.write_if(Vec::new(), vec![record]).await;
        let released = claim.release().await;
        written.and(released).map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::releases::RunState;

    const MINUTE_MS: u64 = 60_000;

    fn pause_minutes(failures: u32) -> Option<u64> {
        let attempt = Attempt { failures, ..Attempt::default() };
        (0..1_000).find(|minutes| attempt.allows_next("shop", MINUTE_MS, minutes * MINUTE_MS))
    }

    #[test]
    fn failing_backups_run_less_often() {
        assert_eq!(pause_minutes(0), Some(5));
        assert_eq!(pause_minutes(1), Some(10));
        assert_eq!(pause_minutes(99), Some(80));
    }

    #[test]
    fn fifty_releases_in_a_working_day_use_up_only_their_own_share() {
        let mut attempt = Attempt::default();
        let mut backups = 0;

        for release in 1..=50 {
            let at_ms = release * 10 * MINUTE_MS;
            assert!(attempt.allows_next("blog", MINUTE_MS, at_ms));
            if attempt.allows_next("shop", MINUTE_MS, at_ms) {
                attempt.charge("shop", at_ms);
                attempt.ended_ms = at_ms;
                backups += 1;
            }
        }

        assert_eq!(backups, 14);
    }

    #[test]
    fn incomplete_backup_counts_until_its_application_has_a_complete_one() {
        let only = |application: &str| [application.to_owned()].into_iter();
        let mut attempt = Attempt { began_ms: 5, ..Attempt::default() };
        attempt.record_stored(only("blog"), false);

        attempt.began_ms = 9;
        attempt.record_stored(only("shop"), true);
        assert_eq!(attempt.failed_ms(), 5);

        attempt.record_stored(only("blog"), true);
        assert_eq!(attempt.failed_ms(), 0);
    }

    #[test]
    fn new_release_is_noted_and_removed_application_is_forgotten() {
        let standing =
            |run| ReleaseStanding { run, number: 1, state: RunState::Succeeded, is_active: false };
        let newest = [("blog".to_owned(), standing(1)), ("shop".to_owned(), standing(2))];
        let mut noted =
            BTreeMap::from(["blog", "preview", "shop"].map(|name| (name.to_owned(), 1)));

        let due = unnoted(ReleaseStandings(newest.into()), &mut noted);
        assert_eq!(Vec::from_iter(due.into_keys()), ["shop"]);
        assert_eq!(Vec::from_iter(noted.into_keys()), ["blog", "shop"]);
    }
}
