//! Keeps a rollback from bringing back a password that has been replaced, because it may have leaked.
//!
//! A password is any credential in a variable or in a command's arguments. The rest of such a setting
//! returns to the earlier version.

use super::RunState;
use super::record::fingerprint;
use crate::spec::private::{PrivateSetting, private_settings};
use crate::{Job, JobError, JobRecord, JobSnapshot};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use synod_masking::{credentials_in_argument, credentials_in_variable};

/// Begins the variables in which Synod stores settings, some of which have digests.
const OWN_VARIABLES: &str = "SYNOD_";

impl JobSnapshot {
    /// Returns the spec whose passwords are in force. Those of an update or a release count only once
    /// it has succeeded.
    pub fn settled_spec<'a>(&self, record: &'a JobRecord) -> &'a Job {
        let target = self.targets.get(&record.job.released_as());
        let run = target.and_then(|stored| stored.record.release.as_ref());
        let step = run
            .filter(|run| run.state != RunState::Succeeded)
            .and_then(|run| run.step(&record.job.name))
            .filter(|step| step.version == record.rollout.newest_version());

        let before_release = step
            .and_then(|step| step.settled.as_ref())
            .and_then(|settled| record.specs().find(|spec| fingerprint(spec) == *settled));
        before_release.or(record.serving_specs().pop()).unwrap_or(&record.job)
    }
}

/// A password in one word of a setting.
struct Password {
    word: usize,
    value: String,
    range: Range<usize>,
    /// What it is for: the name or flag before it, or the host of its URL.
    purpose: String,
    /// Where the user of its URL begins, or else the password itself.
    login_start: usize,
}

impl Password {
    fn new(word: usize, flag: &str, text: &str, range: Range<usize>) -> Password {
        let (before, after) = (&text[..range.start], &text[range.end..]);
        let is_in_url = before.ends_with(':') && after.starts_with('@');
        let user_start = before.rfind("://").filter(|_| is_in_url).map(|at| at + "://".len());

        let purpose = match user_start {
            Some(_) => after.split(['/', '?', ' ', ',', '"', '\'']).next(),
            None => before.rsplit(|c: char| !c.is_alphanumeric()).find(|name| !name.is_empty()),
        };
        Password {
            word,
            value: text[range.clone()].to_owned(),
            purpose: purpose.unwrap_or(flag).to_owned(),
            login_start: user_start.unwrap_or(range.start),
            range,
        }
    }

    fn login(&self) -> Range<usize> {
        self.login_start..self.range.end
    }
}

struct Setting {
    stored: PrivateSetting,
    passwords: Vec<Password>,
}

impl Setting {
    fn new(stored: PrivateSetting) -> Setting {
        let mut passwords = Vec::new();
        let mut flag = "";
        for (word, text) in stored.words.iter().enumerate() {
            let ranges = match stored.variable.as_deref() {
                Some(name) if name.starts_with(OWN_VARIABLES) => {
                    credentials_in_argument(name, text)
                }
                Some(name) => credentials_in_variable(name, text),
                None if text.starts_with('-') => credentials_in_argument("", text),
                None => credentials_in_argument(flag, text),
            };
            passwords
                .extend(ranges.into_iter().map(|range| Password::new(word, flag, text, range)));
            flag = if text.starts_with("--") && !text.contains('=') { text } else { "" };
        }
        Setting { stored, passwords }
    }

    fn has(&self, value: &str) -> bool {
        self.passwords.iter().any(|password| password.value == value)
    }

    /// Returns the password of `current` that has taken the place of one of this setting's.
    fn successor<'a>(&self, old: &Password, current: &'a Setting) -> Option<&'a Password> {
        let is_alike = |other: &&Password| other.purpose == old.purpose;
        let index = self.passwords.iter().filter(is_alike).position(|it| std::ptr::eq(it, old))?;
        let new = current.passwords.iter().filter(is_alike).nth(index)?;
        (!current.has(&old.value)).then_some(new)
    }
}

/// A spec's private settings, by name.
type Settings = BTreeMap<String, Setting>;

fn settings_of(spec: &Value) -> Settings {
    private_settings(spec).into_iter().map(|one| (one.name(), Setting::new(one))).collect()
}

fn values(settings: &Settings) -> impl Iterator<Item = &String> {
    settings.values().flat_map(|setting| &setting.passwords).map(|password| &password.value)
}

/// Returns the names of a spec's settings that have a password, such as `env.DATABASE_URL` and `command`.
pub fn settings_with_passwords(spec: &Job) -> Vec<String> {
    let settings = settings_of(&json!(spec)).into_iter();
    settings.filter(|(_, setting)| !setting.passwords.is_empty()).map(|(name, _)| name).collect()
}

/// Returns the settings that may name the user of a password, as `DB_USER` does for `DB_PASSWORD`.
fn user_settings(name: &str) -> impl Iterator<Item = String> {
    let stem = ["PASSWORD", "PASSWD", "PASS", "PWD"].iter().find_map(|end| name.strip_suffix(end));
    stem.into_iter().flat_map(|stem| ["USER", "USERNAME"].map(|end| format!("{stem}{end}")))
}

/// The passwords of an application that have been replaced since an earlier version.
#[derive(Default)]
pub struct ReplacedPasswords {
    /// By job.
    current: BTreeMap<String, Settings>,
    /// The successor of each password that is no longer used anywhere.
    successors: BTreeMap<String, String>,
    returning: BTreeSet<String>,
}

impl ReplacedPasswords {
    pub fn between(earlier: &[&Job], current: &[&Job]) -> ReplacedPasswords {
        let current: BTreeMap<String, Settings> =
            current.iter().map(|spec| (spec.name.clone(), settings_of(&json!(spec)))).collect();
        let in_use = BTreeSet::from_iter(current.values().flat_map(values));

        let mut successors = BTreeMap::new();
        for spec in earlier {
            for (name, setting) in settings_of(&json!(spec)) {
                let Some(now) = current.get(&spec.name).and_then(|all| all.get(&name)) else {
                    continue;
                };
                for old in setting.passwords.iter().filter(|old| !in_use.contains(&old.value)) {
                    let new = setting.successor(old, now);
                    successors.extend(new.map(|new| (old.value.clone(), new.value.clone())));
                }
            }
        }
        ReplacedPasswords { current, successors, returning: BTreeSet::new() }
    }

    /// Lets the passwords of a database return wherever they are used, because its data does.
    /// Returns whether one of them had been replaced.
    pub fn return_with_data(&mut self, database: &Job) -> bool {
        let mut was_replaced = false;
        for value in values(&settings_of(&json!(database))) {
            was_replaced |= self.successors.remove(value).is_some();
            self.returning.insert(value.clone());
        }
        was_replaced
    }

    /// Gives an earlier spec the current passwords. Returns a notice for each setting that has changed.
    pub fn keep(&self, spec: &mut Job) -> Result<Vec<String>, JobError> {
        let mut json = json!(spec);
        let earlier = settings_of(&json);
        let current = |name: &str| self.current.get(&spec.name)?.get(name);

        let mut notices = Vec::new();
        for (name, setting) in &earlier {
            let words = self.kept_words(setting, current(name));
            if words == setting.stored.words {
                continue;
            }
            setting.stored.write(&mut json, words);
            notices.push(format!(
                "{}: {} keeps its current password, because the earlier one may have leaked",
                spec.name,
                setting.stored.variable.as_ref().unwrap_or(name)
            ));

            for user in user_settings(name) {
                if let Some((old, new)) = earlier.get(&user).zip(current(&user)) {
                    old.stored.write(&mut json, new.stored.words.clone());
                }
            }
        }

        if !notices.is_empty() {
            *spec = serde_json::from_value(json)
                .map_err(|e| JobError::Invalid(format!("cannot keep the passwords: {e}")))?;
        }
        Ok(notices)
    }

    fn kept_words(&self, earlier: &Setting, current: Option<&Setting>) -> Vec<String> {
        let mut words = earlier.stored.words.clone();

        // From the last to the first, so that the ranges stay valid.
        for old in earlier.passwords.iter().rev() {
            if self.returning.contains(&old.value) {
                continue;
            }

            let successor = current.and_then(|now| Some((now, earlier.successor(old, now)?)));
            if let Some((now, new)) = successor {
                let login = &now.stored.words[new.word][new.login()];
                words[old.word].replace_range(old.login(), login);
            } else if let Some(new) = self.successors.get(&old.value) {
                words[old.word].replace_range(old.range.clone(), new);
            } else if let Some(now) = current.filter(|now| now.stored.variable.is_some())
                && !now.has(&old.value)
                && now.passwords.iter().any(|new| !earlier.has(&new.value))
            {
                // The new password is for another host, and must not be sent to the earlier one.
                return now.stored.words.clone();
            }
        }

        // Nothing marks the password in `redis-cli -a PASSWORD`, except that it was replaced alike.
        let current_words = current.map_or(&[][..], |now| &now.stored.words);
        for word in words.iter_mut().filter(|word| !current_words.contains(word)) {
            let mut candidates = self.successors.iter().map(|(old, new)| word.replace(old, new));
            if let Some(kept) = candidates.find(|new| current_words.contains(new)) {
                *word = kept;
            }
        }
        words
    }
}

/// Gives an earlier spec of one service the passwords of `current`. Returns the notices.
pub fn keep_passwords(spec: &mut Job, current: &Job) -> Result<Vec<String>, JobError> {
    ReplacedPasswords::between(&[spec], &[current]).keep(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words such as `A=b` before the command are variables.
    fn job(name: &str, line: &str) -> Job {
        let (variables, command) = line.split_once(" -- ").unwrap_or((line, ""));
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        Job {
            env: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            command: ["run"]
                .into_iter()
                .chain(command.split_whitespace())
                .map(Into::into)
                .collect(),
            ..Job::service(name)
        }
    }

    #[test]
    fn passwords_stay_and_the_rest_returns() {
        let cases = [
            ["DB_PASSWORD=old A=1", "DB_PASSWORD=new A=2", "DB_PASSWORD=new A=1"],
            ["URL=pg://a:old@db/x", "URL=pg://b:n%40w@db/y", "URL=pg://b:n%40w@db/x"],
            ["URL=pg://a:old@db/x", "URL=pg://a:new@other/y", "URL=pg://a:new@other/y"],
            ["URL=pg://a:old@db/x", "URL=pg://a:old@other/y", "URL=pg://a:old@db/x"],
            [
                "U=pg://db?password=old&a=1",
                "U=pg://db?password=new&a=2",
                "U=pg://db?password=new&a=1",
            ],
            ["PGUSER=a PGPASSWORD=old", "PGUSER=b PGPASSWORD=new", "PGUSER=b PGPASSWORD=new"],
            ["PASS=postgres DB=postgres", "PASS=new DB=postgres", "PASS=new DB=postgres"],
            [
                "STRIPE=sk_0123456789abcdef",
                "STRIPE=sk_fedcba9876543210",
                "STRIPE=sk_fedcba9876543210",
            ],
            [" -- --password old -v", " -- -q --password new", " -- --password new -v"],
            ["PASS=old -- -a old 1", "PASS=new -- -a new 2", "PASS=new -- -a new 1"],
        ];
        for [earlier, current, expected] in cases {
            let mut spec = job("web", earlier);
            let notices = keep_passwords(&mut spec, &job("web", current)).unwrap();
            assert_eq!((spec, notices.is_empty()), (job("web", expected), earlier == expected));
        }
    }

    #[test]
    fn settings_that_only_sound_secret_return() {
        let earlier = "USE_TOKEN=true MAX_TOKENS=100000 AUTH_STRATEGY=google JAVA_OPTS=-XX:+UseContainerSupport \
                       GIT_HASH=0123456789abcdef01";
        let current = "USE_TOKEN=false MAX_TOKENS=200000 AUTH_STRATEGY=github JAVA_OPTS=-XX:+ExitOnOutOfMemoryError \
                       GIT_HASH=fedcba987654321001";
        let mut spec = job("web", earlier);
        assert!(keep_passwords(&mut spec, &job("web", current)).unwrap().is_empty());
    }

    #[test]
    fn removed_service_gets_the_new_password_unless_the_data_returns() {
        let database = job("db", "POSTGRES_PASSWORD=old");
        let worker = job("worker", "URL=pg://a:old@db/x");
        let current = job("db", "POSTGRES_PASSWORD=new");
        let mut replaced = ReplacedPasswords::between(&[&database, &worker], &[&current]);

        let mut spec = worker.clone();
        replaced.keep(&mut spec).unwrap();
        assert_eq!(spec, job("worker", "URL=pg://a:new@db/x"));

        assert!(replaced.return_with_data(&database));
        for mut spec in [database, worker] {
            assert!(replaced.keep(&mut spec).unwrap().is_empty());
        }
    }
}
