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
use synod_jobs::model::releases::{Release, ReleaseStandings, Target, release_key};
use synod_jobs::model::volumes::operations::{ACTIVE, Command, Operation, State};
use synod_jobs::now_ms;
use synod_kv_coordination::JOB_TARGETS;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::Keyspace;
use synod_kv_state::KeyValue;
use synod_s3_client::S3Url;

const ATTEMPT_KEY: &str = "synod/backup/release-run";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const ERROR_PAUSE: Duration = Duration::from_secs(30);
/// The pause between two extra backups, as a multiple of the delay or of the last one's duration. Each
/// pauses the programs of all teams, so one team's releases must not keep them running.
const PAUSE_FACTOR: u64 = 5;
/// How often that pause doubles after failures.
const DOUBLINGS_MAX: u32 = 4;

/// The last extra backup. Times are in Unix ms.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Attempt {
    began_ms: u64,
    ended_ms: u64,
    /// The failures in a row, apart from those that a further release has caused.
    failures: u32,
}

impl Attempt {
    fn allows_next(&self, delay_ms: u64, now_ms: u64) -> bool {
        let took_ms = self.ended_ms.saturating_sub(self.began_ms);
        let factor = PAUSE_FACTOR << self.failures.min(DOUBLINGS_MAX);
        now_ms.abs_diff(self.ended_ms) >= took_ms.max(delay_ms).saturating_mul(factor)
    }
}

/// Warns of a failed extra backup, until any later backup is good.
pub(crate) fn warning(handle: &MemberHandle) -> Option<String> {
    let attempt: Attempt = read_record(handle, ATTEMPT_KEY)?;
    let last: LastBackup = read_record(handle, LAST_BACKUP_KEY)?;
    let text = "it lacks the newest release, whose own backup has failed: see `synod backup operations --scheduled`";
    (attempt.failures > 0 && last.began_ms < attempt.began_ms).then(|| text.to_owned())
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
            changed_at: Instant::now(),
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
    for (application, standing) in read_standings(handle)?.0 {
        if noted.get(&application) == Some(&standing.run) {
            continue;
        }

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
    changed_at: Instant,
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

    /// Returns whether the bucket lacks a release, and none has run for a while.
    async fn is_needed(&mut self) -> Result<bool, String> {
        let standings = read_standings(self.keyspace.handle())?;
        if standings != self.standings || standings.has_active() {
            self.standings = standings;
            self.changed_at = Instant::now();
        }
        if self.changed_at.elapsed().as_secs() < self.config.after_release_s {
            return Ok(false);
        }

        if self.target.is_none() {
            let config = self.config.clone();
            let find = move || succession::target(&config).map(|target| target.fingerprint());
            let found = synod_task::spawn_blocking(find).await.map_err(|e| e.to_string())?;
            self.target = Some(found.map_err(|e| e.to_string())?);
        }

        // An unreadable record only causes a backup, which replaces it.
        let key = saved_releases_key(self.target.unwrap_or_default());
        let stored = read(self.keyspace.handle(), key)?;
        let saved: ReleaseStandings = synod_facts::if_readable(&stored.value).unwrap_or_default();
        Ok(!self.standings.run_since(&saved).is_empty())
    }

    async fn run_if_due(&mut self) -> Result<(), String> {
        if !self.is_needed().await? {
            return Ok(());
        }

        let handle = self.keyspace.handle();
        let stored = read_key(handle, ATTEMPT_KEY)?.unwrap_or_default();
        let last: Attempt = synod_facts::if_readable(&stored.value).unwrap_or_default();
        // A restore that is waiting must not find the very data that it is to replace.
        let is_busy =
            read_key(handle, BACKUPS.running_key)?.is_some() || !list(handle, ACTIVE)?.is_empty();
        if is_busy
            || handle.leader().is_none()
            || is_rehearsal(handle)?
            || !last.allows_next(self.config.after_release_s.saturating_mul(1_000), now_ms())
        {
            return Ok(());
        }

        self.back_up(&last, Condition::Modified(ATTEMPT_KEY.into(), stored.mod_revision)).await
    }

    async fn back_up(&self, last: &Attempt, unchanged: Condition) -> Result<(), String> {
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

        let has_failed = operation.status.state == State::Failed
            && read_standings(self.keyspace.handle()).is_ok_and(|now| now == self.standings);
        let mut attempt = Attempt { began_ms, ended_ms: now_ms(), failures: 0 };
        if has_failed {
            tracing::error!(error = operation.status.error, "the backup after a release failed");
            attempt.failures = last.failures.saturating_add(1);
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

    const MINUTE_MS: u64 = 60_000;

    fn pause_minutes(took_minutes: u64, failures: u32) -> Option<u64> {
        let ended_ms = took_minutes * MINUTE_MS;
        let attempt = Attempt { began_ms: 0, ended_ms, failures };
        (0..1_000).find(|minutes| attempt.allows_next(MINUTE_MS, ended_ms + minutes * MINUTE_MS))
    }

    #[test]
    fn slow_or_failing_backups_run_less_often() {
        assert_eq!(pause_minutes(0, 0), Some(5));
        assert_eq!(pause_minutes(10, 0), Some(50));
        assert_eq!(pause_minutes(0, 1), Some(10));
        assert_eq!(pause_minutes(0, 99), Some(80));
    }
}
