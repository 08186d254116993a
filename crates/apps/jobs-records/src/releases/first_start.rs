//! The variables that a database's image reads only when it creates the data.
//!
//! Changing one changes the clients that share its value, but not the database.

use crate::{Job, JobSnapshot};
use std::fmt;

const MANUAL: &str = "docs/guides/databases.md#change-a-password";
/// Each may also name a file, with the suffix `_FILE`.
const VARIABLES: [&str; 13] = [
    "POSTGRES_PASSWORD",
    "POSTGRES_USER",
    "POSTGRES_DB",
    "MYSQL_ROOT_PASSWORD",
    "MYSQL_PASSWORD",
    "MYSQL_USER",
    "MYSQL_DATABASE",
    "MARIADB_ROOT_PASSWORD",
    "MARIADB_PASSWORD",
    "MARIADB_USER",
    "MARIADB_DATABASE",
    "MONGO_INITDB_ROOT_PASSWORD",
    "MONGO_INITDB_ROOT_USERNAME",
];

/// A changed variable that a database with data ignores. It prints no value.
pub struct IgnoredChange<'a> {
    job: &'a str,
    variable: &'static str,
    /// The old and the new value, unless they are in a file.
    values: Option<(&'a str, &'a str)>,
}

impl fmt::Display for IgnoredChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IgnoredChange { job, variable, .. } = self;
        write!(
            f,
            "{job} reads {variable} only when it creates its data. Unless you have also changed that in \
             the database, its clients cannot log in with the new value: see {MANUAL}"
        )
    }
}

/// Returns the secret that a variable's `_FILE` variant names, with its generation.
fn secret_of<'a>(job: &'a Job, variable: &str) -> Option<&'a synod_oci::MountSource> {
    Some(&job.mount_at(job.env.get(&format!("{variable}_FILE"))?)?.source)
}

impl JobSnapshot {
    /// Compares a spec with the one whose passwords are in force.
    pub fn ignored_changes<'a>(&'a self, new: &'a Job) -> Vec<IgnoredChange<'a>> {
        let live = self.record(&new.name);
        let own = live.filter(|live| live.job.application_name() == new.application_name());
        let Some(old) = own.map(|live| self.settled_spec(live)) else { return Vec::new() };

        let has_data = new.own_volumes().any(|mount| {
            let mut volumes = self.volumes.iter().filter(|(key, _)| key.0 == mount.name);
            new.database_in(mount).is_some()
                && old.mounts(&mount.name)
                && volumes.any(|(_, stored)| stored.record.initialized)
        });
        if has_data { changes_between(old, new) } else { Vec::new() }
    }
}

fn changes_between<'a>(old: &'a Job, new: &'a Job) -> Vec<IgnoredChange<'a>> {
    let change = |variable: &'static str| {
        let value = |job: &'a Job| job.env.get(variable).map(String::as_str);
        let values = value(old).zip(value(new));
        let secrets = secret_of(old, variable).zip(secret_of(new, variable));

        let differs = values.is_some_and(|(old, new)| old != new)
            || secrets.is_some_and(|(old, new)| old != new);
        differs.then_some(IgnoredChange { job: &new.name, variable, values })
    };
    VARIABLES.into_iter().filter_map(change).collect()
}

/// Returns whether an update brings a job some of these values, and no other code or variable. Such an
/// update migrates nothing.
pub fn changes_only_login(old: &Job, new: &Job, changes: &[IgnoredChange<'_>]) -> bool {
    let is_explained = |(before, after): (&String, &String)| {
        let mut values = changes.iter().filter_map(|change| change.values);
        before == after || values.any(|(old, new)| before.contains(old) && after.contains(new))
    };

    new.has_code_of(old)
        && new.env != old.env
        && new.env_from == old.env_from
        && new.env.keys().eq(old.env.keys())
        && old.env.values().zip(new.env.values()).all(is_explained)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(variables: &str) -> Job {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let env = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Job { env, ..Job::service("db") }
    }

    #[test]
    fn change_names_its_variable_and_no_value() {
        let old = job("MYSQL_PASSWORD=sesame MYSQL_USER=a TZ=1");
        let new = job("MYSQL_PASSWORD=xyzzy MYSQL_USER=a TZ=2");

        let changes = changes_between(&old, &new);
        let [text] = &Vec::from_iter(changes.iter().map(ToString::to_string))[..] else {
            panic!("expected one change")
        };
        assert!(text.starts_with("db reads MYSQL_PASSWORD only"), "{text}");
        assert!(!text.contains("sesame") && !text.contains("xyzzy"));
    }

    #[test]
    fn update_with_anything_else_may_migrate() {
        let databases = [job("POSTGRES_PASSWORD=old"), job("POSTGRES_PASSWORD=new")];
        let changes = changes_between(&databases[0], &databases[1]);
        let old = job("URL=pg://a:old@db MODE=1");

        let same_code = job("URL=pg://a:new@db MODE=1");
        assert!(changes_only_login(&old, &same_code, &changes));

        let other_code = Job { command: vec!["other".into()], ..same_code };
        for new in
            [other_code, job("URL=pg://a:new@db MODE=2"), job("URL=pg://a:new@db"), old.clone()]
        {
            assert!(!changes_only_login(&old, &new, &changes), "{:?}", new.env);
        }
    }
}
