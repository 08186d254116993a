//! Finds the bucket, the credentials and the key of a cluster's scheduled backups, so that the
//! commands that use backups need no options.
//!
//! Only root on a voter can read these files. Other computers ask through `ssh` each time, and store
//! nothing.

use crate::context;
use crate::error::{Error, Result};
use crate::layout::{BACKUP_KEY_FILE, BACKUP_SETTINGS_FILE};
use crate::ssh::Host;
use crate::system;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_cli_base::note;

/// The variable with the second target, and the prefix of those with its account.
pub(crate) const SECOND_TARGET: &str = "SYNOD_BACKUP_SECOND_TO";
pub(crate) const SECOND: &str = "SECOND_";

/// The settings that `synod init --backup-to` has stored on a voter.
#[derive(Serialize, Deserialize, Clone, PartialEq)]
pub struct BackupSettings {
    pub target: String,
    /// The text of the key file.
    pub key: String,
    pub(crate) variables: BTreeMap<String, String>,
    /// The ID of the cluster's own backups. A restored cluster shares the target with its original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
}

/// Asks the cluster for the ID of its backups. Without it, a command refuses a target that has several.
fn own_series() -> Option<String> {
    let args = ["get", "synod/backup/identity", "--print-value-only", "--timeout=3"];
    let text =
        system::run_with(crate::layout::BINARY, &args, [("SYNOD_CONTEXT", "local")].into_iter());
    let identity: serde_json::Value = serde_json::from_str(&text.ok()?).ok()?;
    Some(identity["id"].as_str()?.to_owned())
}

impl BackupSettings {
    /// Returns the settings of the cluster that this process uses by default, if it has any.
    pub fn of_default_cluster() -> std::result::Result<Option<BackupSettings>, Error> {
        let mut failure = None;
        for destination in context::default_hosts()? {
            if failure.is_some() {
                note(&format!("asking {destination} for the settings of backups instead"));
            }
            let found = match &*destination {
                "" => BackupSettings::read(),
                _ => Host::connect_quickly(&destination)
                    .and_then(|host| host.synod("init --print-backups", "")),
            };
            match found {
                Ok(Some(settings)) => return Ok(Some(settings)),
                // A worker has no settings.
                Ok(None) => {}
                Err(e) => failure = Some(e),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Reads this machine's settings.
    pub(crate) fn read() -> Result<Option<BackupSettings>> {
        let Some(text) = system::read(BACKUP_SETTINGS_FILE)? else { return Ok(None) };
        let settings = BackupSettings::parse(&text, system::read)?;
        Ok(settings.map(|settings| BackupSettings { cluster: own_series(), ..settings }))
    }

    /// Returns the variables that mean the same on another machine.
    pub(crate) fn environment(&self) -> BTreeMap<String, String> {
        let mut variables = self.variables.clone();
        variables.remove("SYNOD_BACKUP_KEY_FILE");
        variables
    }

    /// Makes the second target the only one.
    pub(crate) fn switch_to_second(&mut self) -> Result {
        let target = self.variables.remove(SECOND_TARGET).filter(|name| name.starts_with("s3://"));
        self.target = target
            .ok_or_else(|| Error::BadArgument("the recovery file names no second bucket".into()))?;

        let account = self.variables.iter().filter_map(|(name, value)| {
            Some((name.strip_prefix(SECOND)?.to_owned(), value.clone()))
        });
        let account = Vec::from_iter(account);
        if !account.is_empty() {
            self.variables.retain(|name, _| !name.starts_with("AWS_") && !name.starts_with(SECOND));
            self.variables.extend(account);
        }
        Ok(())
    }

    /// A directory is no default, because its path means something else on another computer.
    fn parse(
        text: &str,
        read: impl FnOnce(&str) -> Result<Option<String>>,
    ) -> Result<Option<BackupSettings>> {
        let text = synod_formats::decode_text(text.as_bytes())
            .map_err(|e| Error::System(format!("{BACKUP_SETTINGS_FILE}: {e}")))?;
        // The parser's message could quote a secret.
        let mut variables = synod_compose::read_env_file(&text, &BTreeMap::new())
            .map_err(|_| Error::System(format!("{BACKUP_SETTINGS_FILE} has an invalid line")))?;
        let target = variables.remove("SYNOD_BACKUP_TO");
        let Some(target) = target.filter(|target| target.starts_with("s3://")) else {
            return Ok(None);
        };
        let file = variables.get("SYNOD_BACKUP_KEY_FILE").map_or(BACKUP_KEY_FILE, String::as_str);
        let key = read(file)?.ok_or_else(|| Error::System(format!("{file} is missing")))?;
        Ok(Some(BackupSettings { target, key, variables, cluster: None }))
    }

    /// Returns a variable with which to reach the target. The user's own AWS settings belong to another
    /// account, but the user's proxy applies.
    pub fn variable(&self, name: &str, of_user: impl Fn(&str) -> Option<String>) -> Option<String> {
        match name.starts_with("AWS_") || name == "HOME" {
            true => self.variables.get(name).cloned(),
            false => of_user(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<BackupSettings> {
        BackupSettings::parse(text, |file| Ok(Some(format!("key in {file}")))).ok()?
    }

    #[test]
    fn edited_settings_are_read_and_never_mixed_with_the_users_account() {
        let text = "# Edited\r\nSYNOD_BACKUP_TO=s3://b/p\r\nSYNOD_BACKUP_KEY_FILE=\"/k\"\r\nAWS_SECRET_ACCESS_KEY='a$b\\c'\r\n";
        let settings = parse(text).unwrap();
        assert_eq!((&*settings.target, &*settings.key), ("s3://b/p", "key in /k"));
        let get = |name| settings.variable(name, |_| Some("user's".into()));
        assert_eq!(get("AWS_SECRET_ACCESS_KEY").unwrap(), "a$b\\c");
        assert_eq!([get("AWS_SESSION_TOKEN"), get("AWS_PROFILE"), get("HOME")], [None, None, None]);
        assert_eq!(get("HTTPS_PROXY").unwrap(), "user's");
    }

    #[test]
    fn second_target_takes_nothing_from_the_first_account() {
        let text = "SYNOD_BACKUP_TO=s3://a\nAWS_REGION=a\nSYNOD_BACKUP_SECOND_TO=s3://b\nSECOND_AWS_ACCESS_KEY_ID=b\n";
        let mut settings = parse(text).unwrap();
        assert!(settings.switch_to_second().is_ok());
        assert_eq!(settings.target, "s3://b");
        assert_eq!(Vec::from_iter(settings.environment().into_keys()), ["AWS_ACCESS_KEY_ID"]);
        assert!(settings.switch_to_second().is_err());
    }

    #[test]
    fn a_directory_is_no_default() {
        assert!(parse("SYNOD_BACKUP_TO=/srv/backups\n").is_none());
    }
}
