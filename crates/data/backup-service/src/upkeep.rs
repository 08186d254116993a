//! Extends the targets' Object Lock, and keeps the second target up to date.
//!
//! The node that audits the target runs these chores. They need no claim, because two runs at once only
//! repeat each other's work. Their times are kept in the cluster, where a stolen access key cannot
//! postpone them.

use crate::child::{Launcher, Priority};
use crate::releases::ATTEMPT_KEY;
use crate::status::{is_rehearsal, read_key, read_record, try_read_record};
use crate::{Config, identity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::process::Output;
use std::time::Duration;
use synod_backup::audit::{AUDIT_KEY, Audit};
use synod_backup::{Extension, PRUNE_DEFERRED_EXIT_CODE, PRUNE_REFUSED_EXIT_CODE};
use synod_jobs_client::now_ms;
use synod_kv_coordination::txn::{change_if, put};
use synod_kv_services::Keyspace;
use synod_kv_state::Command;
use synod_s3_client::S3Url;
use synod_s3_client::signing::sha256;
use synod_s3_client::time::DAY_MS;

pub(super) const UPKEEP_KEY: &str = "synod/backup/upkeep";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const ERROR_PAUSE: Duration = Duration::from_secs(60);
/// A copy that takes longer continues in its next run.
const TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// Each copy of a WAL archive costs the first target about twenty requests.
const ARCHIVE_COPY_INTERVAL_MS: u64 = 3_600_000;
const RETRY_MS: u64 = 15 * 60_000;
/// Each extension costs a request per file. Two thirds of the retention always remain.
const EXTENSIONS_PER_PERIOD: u64 = 3;
/// A very long rule may be shortened later.
const EXTENSION_INTERVAL_MS_MAX: u64 = 30 * DAY_MS;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Chore {
    ExtendLocks,
    Copy,
    ExtendSecondLocks,
}

/// The last run of a chore.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Done {
    pub node: String,
    pub began_ms: u64,
    pub failed: bool,
    /// The cluster's last good backup at that time.
    backup: String,
    /// The revision of the record of its last extra backup.
    extra: i64,
    /// The start of the last copy that has included the backups, and not only the WAL archives.
    whole_ms: u64,
    /// A hash of the target's location.
    target: String,
    /// The time from its start to the next run.
    interval_ms: u64,
    had_lock: bool,
}

/// By the chore's name.
pub(super) type Upkeep = BTreeMap<String, Done>;

impl Chore {
    pub fn name(self) -> &'static str {
        match self {
            Chore::ExtendLocks => "extend-locks",
            Chore::Copy => "copy",
            Chore::ExtendSecondLocks => "extend-locks --second-account",
        }
    }

    fn target(self, config: &Config) -> &str {
        if self == Chore::ExtendLocks { &config.target } else { &config.second_target }
    }

    pub fn configured(config: &Config) -> Vec<Chore> {
        let applies = |chore: &Chore| match chore {
            Chore::Copy => !config.second_target.is_empty(),
            _ => S3Url::parse(chore.target(config)).is_some(),
        };
        [Chore::ExtendLocks, Chore::Copy, Chore::ExtendSecondLocks]
            .into_iter()
            .filter(applies)
            .collect()
    }

    fn is_due(self, last: &Done, next: &Done) -> bool {
        last.target != next.target
            || next.began_ms.abs_diff(last.began_ms) >= last.interval_ms
            || self == Chore::Copy && next.has_newer_backup(last)
    }
}

impl Done {
    fn has_newer_backup(&self, last: &Done) -> bool {
        self.backup != last.backup || self.extra != last.extra
    }

    /// Returns whether this copy must include the backups, which takes a request for each of them.
    fn needs_whole_copy(&self, last: &Done) -> bool {
        last.failed
            || self.target != last.target
            || self.has_newer_backup(last)
            || self.began_ms.abs_diff(last.whole_ms) >= DAY_MS
    }
}

fn failure(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    format!("{}: {}", output.status, text.lines().next_back().unwrap_or_default())
}

pub(super) struct Caretaker {
    pub config: Config,
    pub keyspace: Keyspace,
    pub launcher: Launcher,
}

impl Caretaker {
    pub async fn run_forever(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for chore in Chore::configured(&self.config) {
                if let Err(error) = self.run_if_due(chore).await {
                    tracing::warn!(error, "cannot coordinate the upkeep of the backup targets");
                    tokio::time::sleep(ERROR_PAUSE).await;
                }
            }
        }
    }

    async fn run_if_due(&self, chore: Chore) -> Result<(), String> {
        let handle = self.keyspace.handle();
        let audit: Audit = try_read_record(handle, AUDIT_KEY)?.unwrap_or_default();
        if audit.node != self.config.name || audit.last_backup.is_empty() || is_rehearsal(handle)? {
            return Ok(());
        }

        // A damaged record only makes every chore due.
        let mut all: Upkeep = read_record(handle, UPKEEP_KEY).unwrap_or_default();
        let last = all.remove(chore.name()).unwrap_or_default();
        let target = sha256(chore.target(&self.config).as_bytes());
        let mut done = Done {
            node: audit.node,
            began_ms: now_ms(),
            failed: false,
            backup: audit.last_backup,
            extra: read_key(handle, ATTEMPT_KEY)?.unwrap_or_default().mod_revision,
            whole_ms: last.whole_ms,
            had_lock: last.had_lock && last.target == target,
            target,
            interval_ms: if chore == Chore::Copy { ARCHIVE_COPY_INTERVAL_MS } else { DAY_MS },
        };
        if !chore.is_due(&last, &done) {
            return Ok(());
        }

        // This fails on a node that is cut off, and may no longer be the auditor.
        let cluster = identity::cluster_id(&self.keyspace).await?;
        let result = match chore {
            Chore::Copy if done.needs_whole_copy(&last) => {
                done.whole_ms = done.began_ms;
                self.copy_and_prune(&cluster).await
            }
            Chore::Copy => self.copy(&cluster, &["--archives-only"]).await,
            _ => self.extend_locks(chore, &mut done).await,
        };
        if let Err(error) = result {
            tracing::error!(step = chore.name(), error, "a scheduled backup step failed");
            done.failed = true;

            // Each attempt may cost a request per file.
            let pause_ms = if last.failed { last.interval_ms.saturating_mul(4) } else { 0 };
            done.interval_ms =
                now_ms().saturating_sub(done.began_ms) + pause_ms.clamp(RETRY_MS, DAY_MS);
        }

        all.insert(chore.name().into(), done);
        let json = serde_json::to_vec(&all).map_err(|e| e.to_string())?;
        let write = Command::Txn(change_if(Vec::new(), vec![put(UPKEEP_KEY, json, 0)]));
        self.keyspace
            .commit_if_permitted(&write, |_| Ok(()))
            .await
            .map(drop)
            .map_err(|e| e.to_string())
    }

    async fn run(&self, name: &str, from: &str, args: &[&str]) -> Result<Output, String> {
        let mut command = self.launcher.command(name);
        command.args(["--output=json", "--from", from]).args(args);
        command.arg("--key-file").arg(&self.config.key_file);

        let child = self.launcher.spawn(command, Priority::Background)?;
        let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await;
        output.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    async fn copy(&self, cluster: &str, options: &[&str]) -> Result<(), String> {
        let args = [&["--to", &self.config.second_target, "--cluster", cluster], options].concat();
        let output = self.run("copy", &self.config.target, &args).await?;
        if output.status.success() { Ok(()) } else { Err(failure(&output)) }
    }

    async fn copy_and_prune(&self, cluster: &str) -> Result<(), String> {
        // An old backup's damage is the audit's to report, and must not stop the pruning for good.
        self.copy(cluster, &["--skip-damaged"]).await?;

        if !crate::succession::may_prune(self.keyspace.handle()) {
            return Ok(());
        }

        let Some(keep) = self.config.keep.as_deref() else { return Ok(()) };
        let args = ["--second-account", "--keep", keep, "--cluster", cluster];
        let output = self.run("prune", &self.config.second_target, &args).await?;
        match output.status.code() {
            Some(0 | PRUNE_DEFERRED_EXIT_CODE | PRUNE_REFUSED_EXIT_CODE) => Ok(()),
            _ => Err(failure(&output)),
        }
    }

    async fn extend_locks(&self, chore: Chore, done: &mut Done) -> Result<(), String> {
        let args: &[&str] = if chore == Chore::ExtendLocks { &[] } else { &["--second-account"] };
        let output = self.run("extend-locks", chore.target(&self.config), args).await?;

        match synod_facts::if_readable::<Extension>(&output.stdout).map(|result| result.lock) {
            Some(Some(lock)) => {
                done.had_lock = true;
                done.interval_ms = (lock.period_ms() / EXTENSIONS_PER_PERIOD)
                    .clamp(RETRY_MS, EXTENSION_INTERVAL_MS_MAX);
                if output.status.success() { Ok(()) } else { Err(failure(&output)) }
            }
            // To remove the rule, and wait for the locks to expire, is an attack too.
            Some(None) if done.had_lock => Err(format!(
                "the bucket no longer shows a default retention. If that is intended, delete the key {UPKEEP_KEY}"
            )),
            Some(None) => Ok(()),
            None => Err(failure(&output)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_backup_is_copied_at_once_but_locks_wait_for_their_time() {
        let last = Done { interval_ms: DAY_MS, ..Done::default() };
        let after_backup = Done { began_ms: 1, backup: "2".into(), ..Done::default() };
        assert!(Chore::Copy.is_due(&last, &after_backup));
        assert!(!Chore::ExtendLocks.is_due(&last, &after_backup));

        let next_day = Done { began_ms: DAY_MS, ..Done::default() };
        let other_target = Done { target: "new".into(), ..Done::default() };
        assert!(Chore::ExtendLocks.is_due(&last, &next_day));
        assert!(Chore::ExtendLocks.is_due(&last, &other_target));
    }

    #[test]
    fn hourly_copy_has_the_backups_only_if_they_may_be_missing() {
        let last = Done { interval_ms: ARCHIVE_COPY_INTERVAL_MS, ..Done::default() };
        let next_hour = Done { began_ms: ARCHIVE_COPY_INTERVAL_MS, ..Done::default() };
        assert!(Chore::Copy.is_due(&last, &next_hour) && !next_hour.needs_whole_copy(&last));
        assert!(next_hour.needs_whole_copy(&Done { failed: true, ..last.clone() }));

        let after_release = Done { began_ms: 1, extra: 7, ..Done::default() };
        assert!(Chore::Copy.is_due(&last, &after_release) && after_release.needs_whole_copy(&last));

        let next_day = Done { began_ms: DAY_MS, ..Done::default() };
        assert!(next_day.needs_whole_copy(&last));
    }
}
