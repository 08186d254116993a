//! Profiles in `~/.aws/config` and `~/.aws/credentials`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;
pub(super) type Files<'a> = &'a dyn Fn(&str) -> io::Result<String>;

/// The keys of one profile, from both files.
#[derive(Default)]
pub(super) struct Profile {
    pub name: String,
    keys: BTreeMap<String, String>,
}

impl Profile {
    /// Reads the profile that `AWS_PROFILE` names, or else `default`, which need not exist.
    pub fn load(variable: Variables<'_>, read: Files<'_>) -> Result<Profile, String> {
        let chosen = variable("AWS_PROFILE");
        let name = chosen.clone().unwrap_or_else(|| "default".into());
        let mut profile = Profile { name, keys: BTreeMap::new() };
        let mut exists = false;
        let mut paths = Vec::new();
        // The later file takes precedence.
        for (setting, file) in
            [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")]
        {
            let is_wanted = chosen.is_some() || variable(setting).is_some();
            let path = variable(setting).unwrap_or_else(|| format!("~/.aws/{file}"));
            let path = match (path.strip_prefix("~/"), variable("HOME")) {
                (Some(rest), Some(home)) => format!("{home}/{rest}"),
                (Some(_), None) => continue,
                (None, _) => path,
            };
            match read(&path) {
                Ok(text) => exists |= profile.add(&text, file == "config"),
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                // systemd's `ProtectHome` closes the home directory of a node that has a role.
                Err(e) if e.kind() == ErrorKind::PermissionDenied && !is_wanted => {}
                Err(e) => return Err(format!("{path}: {e}")),
            }
            paths.push(path);
        }
        match chosen.filter(|_| !exists) {
            Some(name) if paths.is_empty() => {
                Err(format!("AWS_PROFILE is {name:?}, but HOME is not set"))
            }
            Some(name) => {
                Err(format!("AWS_PROFILE: no profile {name:?} in {}", paths.join(" or ")))
            }
            None => Ok(profile),
        }
    }

    /// Adds the profile's keys from a file, and returns whether it has a section there.
    fn add(&mut self, text: &str, is_config: bool) -> bool {
        let mut exists = false;
        let mut is_inside = false;
        let mut is_nested = false;
        for line in text.lines() {
            let content = line.trim();
            if let Some((title, _)) =
                content.strip_prefix('[').and_then(|rest| rest.split_once(']'))
            {
                let name = match title.trim().strip_prefix("profile ") {
                    Some(name) => is_config.then(|| name.trim().trim_matches('"')),
                    None => Some(title.trim()).filter(|name| !is_config || *name == "default"),
                };
                (is_inside, is_nested) = (name == Some(&self.name), false);
                exists |= is_inside;
            } else if let Some((key, value)) = content.split_once(['=', ':'])
                && is_inside
                && !content.starts_with(['#', ';'])
                && !(is_nested && line.starts_with([' ', '\t']))
            {
                // A key without a value, such as `s3 =`, opens an indented block of other settings.
                is_nested = value.trim().is_empty();
                if !is_nested {
                    self.keys.insert(key.trim().to_ascii_lowercase(), value.trim().to_owned());
                }
            }
        }
        exists
    }

    pub fn get(&self, key: &str) -> Option<String> {
        self.keys.get(key).cloned()
    }
}
