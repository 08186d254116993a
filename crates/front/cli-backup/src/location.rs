//! The options that say where the backups are, and their defaults.

use crate::CliResult;
use clap::Args;
use std::path::{Path, PathBuf};
use synod_backup::{BackupKey, Target};
use synod_cli_base::{note, printable};
use synod_operations::{Backups, Location};
use synod_setup::BackupSettings;

#[derive(Args, Clone, Default)]
pub(super) struct KeyFileArg {
    /// Backup encryption key file, from `synod backup key` [default: the key of `synod init
    /// --backup-to`, for that bucket]
    #[arg(long, env = "SYNOD_BACKUP_KEY_FILE", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Args, Clone, Default)]
pub(super) struct LocationArgs {
    /// Backup location: a directory, or s3://BUCKET/PREFIX (uses the AWS_* variables) [default: the
    /// bucket of `synod init --backup-to`]
    #[arg(long, value_name = "TARGET")]
    pub from: Option<String>,
    #[command(flatten)]
    pub key: KeyFileArg,
    /// Read a bucket with versioning as it was at this time, such as 2026-03-01T14:05:30Z
    #[arg(long, value_name = "TIME", value_parser = synod_formats::parse_time)]
    pub as_of: Option<u64>,
    /// Reach --from with the SECOND_AWS_* variables, as a node reaches its second target
    #[arg(long, hide = true)]
    pub second_account: bool,
    /// The ID of the cluster's own backups, if a node has named its target.
    #[arg(skip)]
    pub own_cluster: Option<String>,
}

fn user_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns a variable for the second target. The settings of two accounts are never mixed.
pub(super) fn second_variable(name: &str) -> Option<String> {
    let has_own =
        std::env::vars_os().any(|(name, _)| name.as_encoded_bytes().starts_with(b"SECOND_AWS_"));
    if has_own && name.starts_with("AWS_") && !name.starts_with("AWS_EC2_METADATA_") {
        return user_variable(&format!("SECOND_{name}"));
    }
    user_variable(name)
}

impl KeyFileArg {
    pub fn check_outside(&self, location: &Location) -> CliResult {
        if let Some(Ok(key)) = self.key_file.as_deref().map(Path::canonicalize)
            && let Ok(dir) = Path::new(&location.name).canonicalize()
            && key.starts_with(dir)
        {
            return Err("the key file is inside the backup target, so anyone with the backups could decrypt them: move it elsewhere".into());
        }
        Ok(())
    }

    /// Completes the user's options with the cluster's settings. `flag` is the option for the target.
    pub fn locate(&self, target: Option<&str>, flag: &str) -> CliResult<Location> {
        let given_key = self.key_file.as_deref().map(BackupKey::read).transpose();
        let given_key = given_key.map_err(|e| e.to_string())?;
        let (given_key, missing) = match (target, given_key) {
            (Some(name), Some(key)) => {
                let target = Target::parse(name, user_variable, note)?;
                return Ok(Location { name: name.to_owned(), target, key, own_cluster: None });
            }
            (Some(_), None) => (None, "--key-file FILE".to_owned()),
            (None, None) => (None, format!("{flag} TARGET --key-file FILE")),
            (None, key) => (key, format!("{flag} TARGET")),
        };
        let settings = match target.is_none_or(|name| name.starts_with("s3://")) {
            true => BackupSettings::of_default_cluster(),
            false => Ok(None),
        };
        let settings = settings.map_err(|e| {
            format!(
                "cannot read the cluster's backup settings: {e}\nRun `synod login USER@HOST` with a \
                 voter that is up, or add `{missing}` and set the AWS_* variables"
            )
        })?;
        let is_meant = |settings: &BackupSettings| {
            target.is_none_or(|name| {
                name.trim_end_matches('/') == settings.target.trim_end_matches('/')
            })
        };
        let Some(settings) = settings.filter(is_meant) else {
            let hint = if flag == "--to" { " (`synod backup key FILE` creates a key)" } else { "" };
            return Err(format!(
                "add `{missing}`{hint}. To use the bucket of `synod init --backup-to` instead, first \
                 run `synod login USER@HOST`, or be root on a voter"
            ));
        };
        note(&printable(&format!("using the backups in {}", settings.target)));
        let stored_key = || BackupKey::parse(&settings.key, "the voters' key file");
        let key = given_key.map_or_else(stored_key, Ok).map_err(|e| e.to_string())?;
        let variable = |name: &str| settings.variable(name, user_variable);
        let target = Target::parse(&settings.target, variable, note)?;
        Ok(Location { name: settings.target, target, key, own_cluster: settings.cluster })
    }
}

impl LocationArgs {
    /// Returns whether the user means the cluster's own target, which the cluster can reach by itself.
    pub fn is_default(&self) -> bool {
        self.from.is_none() && self.key.key_file.is_none() && self.as_of.is_none()
    }

    fn locate_second(&self) -> CliResult<Location> {
        let (Some(name), Some(key_file)) = (&self.from, &self.key.key_file) else {
            return Err("--second-account needs --from and --key-file".into());
        };

        let key = BackupKey::read(key_file).map_err(|e| e.to_string())?;
        let target = Target::parse(name, second_variable, note)?;
        Ok(Location { name: name.clone(), target, key, own_cluster: None })
    }
}

impl Backups for LocationArgs {
    fn locate(&self) -> CliResult<Location> {
        let mut location = if self.second_account {
            self.locate_second()?
        } else {
            self.key.locate(self.from.as_deref(), "--from")?
        };
        if let Some(time_ms) = self.as_of {
            location.target =
                location.target.at_time(time_ms, &location.key).map_err(|e| e.to_string())?;
        }

        Ok(Location { own_cluster: self.own_cluster.clone().or(location.own_cluster), ..location })
    }

    fn is_named_by_user(&self) -> bool {
        self.from.is_some() && self.own_cluster.is_none()
    }
}
