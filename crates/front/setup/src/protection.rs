//! The scheduled backups and the receiver of alerts that `synod init` sets up at its end.

mod new_key;

use crate::backup_settings::{SECOND, SECOND_TARGET};
use crate::command::{Mode, read_line};
use crate::error::{Error, Result};
use crate::layout::{BACKUP_KEY_FILE, BACKUP_SETTINGS_FILE, BINARY, Service};
use crate::ssh::Host;
use crate::{apply, system, upgrade};
use clap::Args;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_cli_base::note;
use synod_cli_base::password::ask_hidden;

pub(crate) const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
pub(crate) const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
/// The variables that the members get, with the questions for them.
const VARIABLES: [(&str, &str); 4] = [
    ("AWS_ENDPOINT_URL", "URL of the S3 store (empty for AWS)"),
    ("AWS_REGION", "Region (empty for the default)"),
    (KEY_ID, "Access key"),
    (SECRET_KEY, "Secret key"),
];
/// The variables that would not work on the members for long, or at all.
const UNUSABLE_VARIABLES: [&str; 2] = ["AWS_SESSION_TOKEN", "AWS_CA_BUNDLE"];
const SCHEDULE: &str = "0 3 * * *";
const RETENTION: &str = "daily=7,weekly=4,monthly=6";
const RECEIVER: &str = "ops";

/// The options of `synod init` for backups and alerts.
#[derive(Args)]
pub struct ProtectionArgs {
    /// Back up to this bucket every night. The voters get your AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_ENDPOINT_URL and AWS_REGION [default: ask at a terminal]
    #[arg(long, value_name = "s3://BUCKET/PREFIX")]
    backup_to: Option<String>,
    /// Copy each backup to this bucket too. For another account, set the same variables with the prefix SECOND_
    #[arg(long, value_name = "s3://BUCKET/PREFIX", requires = "backup_to")]
    second_backup_to: Option<String>,
    /// Encrypt later backups with a new key. Name all voters, and give --backup-to a new prefix
    #[arg(long)]
    pub new_backup_key: bool,
    /// Send alerts to this chat, pager or webhook, as `synod notify add` does [default: ask at a terminal]
    #[arg(long, env = "SYNOD_NOTIFY", hide_env_values = true, value_name = "URL")]
    notify: Option<String>,
}

/// The settings of scheduled backups. They hold secrets.
#[derive(Serialize, Deserialize, Clone)]
struct Backups {
    target: String,
    variables: BTreeMap<String, String>,
    /// The encryption key, once the first member has it.
    key: Option<String>,
}

/// What the user has asked for.
pub struct Protection {
    backups: Option<Backups>,
    pub replaces_key: bool,
    notify: Option<String>,
}

impl Backups {
    fn check_target(target: &str) -> Result {
        if target.strip_prefix("s3://").is_some_and(|rest| !rest.is_empty()) {
            return Ok(());
        }
        Err(Error::BadArgument(
            "the target of backups must be s3://BUCKET/PREFIX. A directory must be shared by the \
             machines, so set that up by hand (docs/reference/backup.md#schedules)"
                .into(),
        ))
    }

    fn new(target: String, variables: BTreeMap<String, String>) -> Result<Backups> {
        Backups::check_target(&target)?;
        let is_quotable = |text: &String| !text.contains(|c: char| c == '\'' || c.is_control());
        let reason = if !variables.contains_key(KEY_ID) || !variables.contains_key(SECRET_KEY) {
            format!(
                "backups need {KEY_ID} and {SECRET_KEY}. Set up other credentials by hand (docs/reference/backup.md#schedules)"
            )
        } else if !variables.values().chain([&target]).all(is_quotable) {
            "the target and the keys of backups must not contain quotes or control characters"
                .to_owned()
        } else {
            return Ok(Backups { target, variables, key: None });
        };
        Err(Error::BadArgument(reason))
    }

    fn from_environment(target: String, second: Option<String>) -> Result<Backups> {
        let get = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        if let Some(name) = UNUSABLE_VARIABLES.into_iter().find(|name| get(name).is_some()) {
            return Err(Error::BadArgument(format!(
                "--backup-to cannot pass {name} on to the machines: unset it, or set up backups by hand (docs/reference/backup.md#schedules)"
            )));
        }

        let mut variables = variables_of(get);
        if let Some(second) = second {
            Backups::check_target(&second)?;
            let account = variables_of(|name| get(&format!("{SECOND}{name}")));
            let has_keys = account.contains_key(KEY_ID) && account.contains_key(SECRET_KEY);
            if !account.is_empty() && !has_keys {
                return Err(Error::BadArgument(format!(
                    "the second account needs {SECOND}{KEY_ID} and {SECOND}{SECRET_KEY}"
                )));
            }

            variables.extend(
                account.into_iter().map(|(name, value)| (format!("{SECOND}{name}"), value)),
            );
            variables.insert(SECOND_TARGET.into(), second);
        }
        Backups::new(target, variables)
    }

    /// Says what each bucket protects against. A failure must not leave the cluster without a schedule.
    fn test_keys(&self, key_file: &str) {
        let second =
            self.variables.get(SECOND_TARGET).map(|target| (target, Some("--second-account")));
        for (target, flag) in [(&self.target, None)].into_iter().chain(second) {
            let mut args =
                vec!["backup", "test-key", "--from", target.as_str(), "--key-file", key_file];
            args.extend(flag);

            let variables = self.variables.iter().map(|(name, value)| (&**name, &**value));
            match system::run_with(BINARY, &args, variables) {
                Ok(verdict) => verdict.lines().for_each(|line| note(&format!("{target}: {line}"))),
                Err(e) => note(&format!("warning: cannot test the access key of {target}: {e}")),
            }
        }
    }

    fn ask() -> Result<Option<Backups>> {
        let target = ask("Bucket for nightly backups (s3://BUCKET/PREFIX, or empty for none)")?;
        let Some(target) = target else { return Ok(None) };
        Backups::check_target(&target)?;
        let mut variables = BTreeMap::new();
        for (name, question) in VARIABLES {
            let answer = match name {
                SECRET_KEY => Some(ask_hidden(question).map_err(Error::BadArgument)?),
                _ => ask(question)?,
            };
            variables.extend(answer.map(|answer| (name.to_owned(), answer)));
        }
        Backups::new(target, variables).map(Some)
    }

    /// Stores the settings on each member. A member that fails prints the reason.
    fn schedule(mut self, members: &[&Host], replaces_key: bool) -> Result {
        let mut command = "init --schedule-backups".to_owned();
        if replaces_key {
            new_key::check_target(members, &self.target)?;
            command += " --new-backup-key";
        }

        for member in members {
            let input = format!("{}\n", serde_json::json!(self));
            let key = member.synod(&command, &input);
            self.key = Some(key.map_err(|e| e.during("schedule backups"))?);
        }
        Ok(())
    }

    fn settings(&self) -> String {
        let own = [
            ("SYNOD_BACKUP_TO", self.target.as_str()),
            ("SYNOD_BACKUP_KEY_FILE", BACKUP_KEY_FILE),
            ("SYNOD_BACKUP_SCHEDULE", SCHEDULE),
            ("SYNOD_BACKUP_KEEP", RETENTION),
        ];
        let own = own.into_iter().filter(|(name, _)| !self.variables.contains_key(*name));
        let all = own.chain(self.variables.iter().map(|(name, value)| (&**name, &**value)));
        let lines: String = all.map(|(name, value)| format!("{name}='{value}'\n")).collect();
        format!(
            "# Scheduled backups: docs/guides/backup.md. These settings override synod.toml, and new\n\
             # members get a copy. Apply changes with `systemctl restart synod`, on one machine at a time.\n{lines}"
        )
    }
}

/// Returns the members' variables, from the user's. Synonyms rank as in AWS's own tools.
fn variables_of(get: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let value = |name: &str| match name {
        "AWS_ENDPOINT_URL" => get("AWS_ENDPOINT_URL_S3").or_else(|| get(name)),
        "AWS_REGION" => get(name).or_else(|| get("AWS_DEFAULT_REGION")),
        _ => get(name),
    };
    VARIABLES.iter().filter_map(|(name, _)| Some(((*name).to_owned(), value(name)?))).collect()
}

fn ask(question: &str) -> Result<Option<String>> {
    synod_cli_base::input::show_prompt(&format!("{question}: "))
        .map_err(crate::system::io_error("write to", "the terminal"))?;
    Ok(Some(read_line()?.trim().to_owned()).filter(|answer| !answer.is_empty()))
}

impl ProtectionArgs {
    /// Checks the options before any machine is changed.
    pub fn check(self) -> Result<Protection> {
        if self.notify.as_ref().is_some_and(|url| {
            !["http://", "https://", "smtp://", "smtps://"]
                .iter()
                .any(|scheme| url.starts_with(scheme))
        }) {
            return Err(Error::BadArgument(
                "--notify needs an http://, https://, smtp:// or smtps:// URL".into(),
            ));
        }
        if self.new_backup_key && self.backup_to.is_none() {
            return Err(Error::BadArgument(
                "--new-backup-key needs --backup-to, with a new prefix".into(),
            ));
        }
        let backups = self
            .backup_to
            .map(|target| Backups::from_environment(target, self.second_backup_to))
            .transpose()?;
        Ok(Protection { backups, replaces_key: self.new_backup_key, notify: self.notify })
    }
}

impl Protection {
    /// Schedules the backups that a restored cluster's original had. Its first machine has their key.
    pub fn continue_backups(&mut self, settings: &crate::BackupSettings) -> Result {
        self.backups = Some(Backups::new(settings.target.clone(), settings.environment())?);
        Ok(())
    }

    pub fn has_backups(&self) -> bool {
        self.backups.is_some()
    }

    /// Completes the plan.
    pub fn announce(&self) {
        if let Some(Backups { target, variables, .. }) = &self.backups {
            note(&format!(
                "the voters will store your {KEY_ID} and {SECRET_KEY}, and back up to {target}"
            ));
            if let Some(second) = variables.get(SECOND_TARGET) {
                note(&format!("they will copy each backup to {second}"));
            }
        }
        if self.replaces_key {
            note("later backups get a new key, and need a new recovery file");
        }
        if self.notify.is_some() {
            note(&format!("the receiver {RECEIVER} will get a test message, and all alerts"));
        }
    }

    /// Sets up what was asked for on all `members`, and offers the rest. Returns whether it has
    /// scheduled backups.
    pub fn set_up(self, members: &[&Host], offers_backups: bool, mode: Mode) -> Result<bool> {
        let Some(first) = members.first() else { return Ok(false) };
        let is_scheduled = match self.backups {
            Some(backups) => backups.schedule(members, self.replaces_key).map(|()| true)?,
            None if mode.may_ask() && offers_backups => loop {
                let Some(backups) = Backups::ask()? else { break false };
                match backups.schedule(members, false) {
                    Ok(()) => break true,
                    Err(_) => note("the backups are not set up: check the answers, and try again"),
                }
            },
            None => false,
        };
        let url = match self.notify {
            None if mode.may_ask() && first.synod_lines("notify list", "")?.trim().is_empty() => {
                ask("URL of a chat, pager or webhook for alerts (empty for none)")?
            }
            url => url,
        };
        if let Some(url) = url {
            let added = first.synod_lines(&format!("notify add {RECEIVER}"), &format!("{url}\n"));
            added.map_err(|e| e.during("add the receiver of alerts"))?;
            note(&format!("alerts go to the receiver {RECEIVER}"));
        }
        Ok(is_scheduled)
    }
}

fn generate_key() -> Result<String> {
    let mut secret = [0_u8; 32];
    getrandom::fill(&mut secret).map_err(|e| Error::System(format!("no entropy: {e}")))?;
    Ok(synod_base::hex(&secret) + "\n")
}

/// Schedules the backups from standard input on this member, and prints their key as JSON. The first
/// member makes a backup, and the others read it, before either relies on the settings.
pub fn schedule_backups(replaces_key: bool) -> Result {
    let _lock = system::take_machine()?;
    let backups = serde_json::from_str::<Backups>(&read_line()?);
    let backups = backups.map_err(|_| Error::BadArgument("invalid settings of backups".into()))?;
    let file = Service::Node.settings_file();
    if system::read(file)?.unwrap_or_default().lines().any(|line| line.starts_with("backup-to")) {
        return Err(Error::AlreadySetUp(format!("has its own settings for backups in {file}")));
    }
    let key = match (system::read(BACKUP_KEY_FILE)?, backups.key.clone()) {
        (_, of_first) if replaces_key => new_key::choose(&backups.target, of_first)?,
        (Some(own), Some(other)) if own.trim() != other.trim() => {
            return Err(Error::AlreadySetUp(format!(
                "has another key than the first in {BACKUP_KEY_FILE}"
            )));
        }
        (own, other) => own.or(other).map_or_else(generate_key, Ok)?,
    };
    let key_file = if replaces_key { new_key::STAGED_FILE } else { BACKUP_KEY_FILE };
    apply::write_secret(key_file, &key)?;
    let name = crate::inspect::claim()?.map(|machine| machine.name).unwrap_or_default();
    let (action, trial) = match backups.key {
        None => ("make a first backup", ["create", "--to"]),
        Some(_) => ("read the first backup", ["list", "--from"]),
    };
    note(&format!("{name}: {action}"));
    let args = [&["backup"], &trial[..], &[&backups.target, "--key-file", key_file]].concat();
    let variables = backups.variables.iter().map(|(name, value)| (&**name, &**value));
    system::run_with(BINARY, &args, variables.chain([("SYNOD_CONTEXT", "local")]))?;
    if backups.key.is_none() {
        backups.test_keys(key_file);
    }

    note(&format!("{name}: write {BACKUP_SETTINGS_FILE}, and restart the node"));
    if replaces_key {
        new_key::adopt(&key, &backups.settings())?;
    } else {
        apply::write_secret(BACKUP_SETTINGS_FILE, &backups.settings())?;
    }
    if system::read(&Service::Node.unit_file())?
        .is_none_or(|unit| !unit.contains(BACKUP_SETTINGS_FILE))
    {
        apply::write_unit(Service::Node)?;
    }
    system::block_on(upgrade::restart_node())??;
    println!("{}", serde_json::json!(key));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synonyms_of_the_endpoint_and_the_region_are_passed_on() {
        let values = |set: &[&str]| {
            Vec::from_iter(
                variables_of(|name| set.contains(&name).then(|| name.into())).into_values(),
            )
        };
        let all = ["AWS_ENDPOINT_URL_S3", "AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL", "AWS_REGION"];
        assert_eq!(values(&all[..2]), all[..2]);
        assert_eq!(values(&all), ["AWS_ENDPOINT_URL_S3", "AWS_REGION"]);
    }

    #[test]
    fn backups_need_a_bucket_and_keys_that_the_settings_file_can_hold() {
        let keys = |secret: &str| {
            BTreeMap::from([(KEY_ID.into(), "id".into()), (SECRET_KEY.into(), secret.into())])
        };
        let backups = Backups::new("s3://b/p".into(), keys("a$\\\"b")).ok().unwrap();
        assert!(backups.settings().ends_with("AWS_SECRET_ACCESS_KEY='a$\\\"b'\n"));
        assert!(Backups::new("/srv/backups".into(), keys("a")).is_err());
        assert!(Backups::new("s3://b".into(), BTreeMap::new()).is_err());
        assert!(Backups::new("s3://b".into(), keys("a'\nOTHER='b")).is_err());
    }
}
