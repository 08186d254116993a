//! The node's backup settings.

use crate::CliResult;
use crate::security::certificates::own_address;
use crate::setting_value::SettingValue;
use crate::settings::Settings;
use synod_backup_service::Config;
use synod_diagnose::BackupPolicy;
use synod_http::{InProcess, ListenConfig};
use synod_jobs::model::volumes::operations::Abilities;
use synod_jobs::{Schedule, ZoneLookup};
use synod_kv_services::Keyspace;

const WEEKLY: &str = "0 5 * * 0";

/// The value of `backup-trial-schedule`, which is `None` for `off`.
#[derive(Clone)]
pub struct TrialSchedule(Option<Schedule>);

impl SettingValue for TrialSchedule {
    fn parse(text: &str) -> CliResult<TrialSchedule> {
        (text != "off").then(|| SettingValue::parse(text)).transpose().map(TrialSchedule)
    }
}

/// Returns what the settings say about the backups that the cluster needs.
pub(crate) fn policy(settings: &Settings) -> BackupPolicy {
    BackupPolicy {
        has_schedule: !settings.backup_to.is_empty(),
        max_age_ms: settings.backup_max_age_s.saturating_mul(1_000),
        ..BackupPolicy::default()
    }
}

pub(crate) fn config(settings: &Settings) -> Config {
    Config {
        name: settings.name.clone(),
        data_dir: settings.data_dir.clone(),
        cluster_file: settings.cluster_file.clone(),
        target: settings.backup_to.clone(),
        second_target: settings.backup_second_to.clone(),
        key_file: settings.backup_key_file.clone(),
        schedule: settings.backup_schedule.value().clone(),
        keep: settings.backup_keep.value().as_ref().map(|_| settings.backup_keep.text().into()),
        verify_schedule: settings.backup_verify_schedule.value().clone(),
        trial_schedule: match settings.backup_trial_schedule.value() {
            Some(TrialSchedule(chosen)) => chosen.clone(),
            None => Schedule::new(WEEKLY).with_zone_rules().ok(),
        },
        after_release_s: settings.backup_after_release_s,
        max_age_s: settings.backup_max_age_s,
        archive_bytes: settings.backup_archive_bytes,
    }
}

/// Checks that the backup settings are consistent.
pub(crate) fn validate(settings: &Settings) -> CliResult {
    let has_key = !settings.backup_key_file.as_os_str().is_empty();
    let has_schedule = settings.backup_schedule.value().is_some();
    let has_other =
        settings.backup_keep.value().is_some() || settings.backup_verify_schedule.value().is_some();
    if settings.backup_to.is_empty() && (has_schedule || has_other) {
        return Err(
            "backup-to must be set to use backup-schedule, backup-keep or backup-verify-schedule"
                .into(),
        );
    }
    if settings.backup_to.is_empty() && !settings.backup_second_to.is_empty() {
        return Err("backup-to must be set to use backup-second-to".into());
    }
    let has_trials = matches!(settings.backup_trial_schedule.value(), Some(TrialSchedule(Some(_))));
    if settings.backup_to.is_empty() && has_trials {
        return Err("backup-to must be set to use backup-trial-schedule".into());
    }
    if !(settings.backup_to.is_empty() || has_key && has_schedule) {
        return Err(
            "backup-to requires backup-schedule and backup-key-file; `synod backup key` creates a key".into(),
        );
    }
    Ok(())
}

/// A node with a target has a login, because its scheduled backups need one too.
pub(crate) fn abilities(settings: &Settings) -> Abilities {
    let has_backups = !settings.backup_to.is_empty();
    let has_certificate = !settings.cluster_file.as_os_str().is_empty()
        && settings.listen_client_urls.starts_with("https://");
    Abilities { has_login: has_backups || has_certificate, has_backups }
}

pub(crate) fn start_schedule(
    settings: &Settings,
    keyspace: &Keyspace,
    listening: &[ListenConfig],
    in_process: InProcess,
) -> CliResult {
    let endpoint = listening.first().map(|listener| own_address(settings, listener));
    if let Some(endpoint) = &endpoint {
        let config = config(settings);
        let inside = in_process.clone();
        synod_backup_service::operations::start(
            config,
            abilities(settings),
            keyspace,
            endpoint,
            inside,
        )?;
    }
    synod_backup_service::schedule::start(&config(settings), keyspace, endpoint, in_process)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    fn settings() -> Settings {
        Settings {
            backup_to: "/backups".into(),
            backup_key_file: "key".into(),
            backup_schedule: "0 3 * * *".parse().unwrap(),
            ..Settings::default()
        }
    }

    #[test]
    fn settings_that_would_be_ignored_are_refused() {
        assert!(validate(&settings()).is_ok() && validate(&Settings::default()).is_ok());
        assert!(validate(&Settings { backup_to: String::new(), ..settings() }).is_err());
        assert!(validate(&Settings { backup_key_file: PathBuf::new(), ..settings() }).is_err());
        assert!(validate(&Settings { backup_schedule: Default::default(), ..settings() }).is_err());
    }
}
