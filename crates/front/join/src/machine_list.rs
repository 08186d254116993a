//! The list of machines, with the SSH destinations at which administrators reach them.
//!
//! **Invariants**
//! - A destination is part of its machine's record. It ends with that machine's revocation, so neither a
//!   namesake nor a rebuilt cluster inherits it.
//! - A [`Destination`] is checked wherever it is parsed, because it reaches `ssh` on other people's computers.

use crate::identity::call;
use crate::messages::MACHINES_PATH;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use synod_cli_base::CliResult;
use synod_client::Access;

const DESTINATION_BYTES_MAX: usize = 320;
const SCHEME: &str = "ssh://";

/// `[ssh://][USER@]HOST`, in which nothing is an option of `ssh`, or a command for the shell of a `ProxyCommand`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(try_from = "String")]
pub struct Destination(String);

/// Splits a destination into its scheme, its user and its host.
fn split(text: &str) -> (&str, Option<&str>, &str) {
    let (scheme, rest) = text.strip_prefix(SCHEME).map_or(("", text), |rest| (SCHEME, rest));

    match rest.rsplit_once('@') {
        Some((user, host)) => (scheme, Some(user), host),
        None => (scheme, None, rest),
    }
}

fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn is_host(text: &str) -> bool {
    // `ssh` removes the brackets around an address.
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, port)) => is_word(address, ".:") && (port.is_empty() || is_word(port, ":")),
        None => is_word(text, "._-:"),
    }
}

impl TryFrom<String> for Destination {
    type Error = String;

    fn try_from(text: String) -> Result<Destination, String> {
        let (_, user, host) = split(&text);
        let is_plain = user.is_none_or(|user| is_word(user, "._-@")) && is_host(host);
        if !is_plain || text.len() > DESTINATION_BYTES_MAX {
            return Err(format!("{text:?} is not a plain USER@HOST"));
        }

        Ok(Destination(text))
    }
}

impl Destination {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn user(&self) -> Option<&str> {
        split(&self.0).1
    }

    /// Returns the same host, with the user of `login` if that names one.
    pub fn with_user_of(&self, login: &Destination) -> Destination {
        let (scheme, _, host) = split(&self.0);

        match login.user() {
            Some(user) => Destination(format!("{scheme}{user}@{host}")),
            None => self.clone(),
        }
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ListedMachine {
    /// Tells the machine from others that have had its name.
    pub joined_ms: u64,
    /// `None` until an administrator's computer has sent it.
    pub destination: Option<Destination>,
}

/// The machines by name.
pub type MachineList = BTreeMap<String, ListedMachine>;

/// Stores the destinations in `changes`, and returns the whole list, as root.
pub async fn exchange(
    access: &Access,
    endpoints: &[String],
    changes: &MachineList,
) -> CliResult<MachineList> {
    let body = (!changes.is_empty()).then(|| json!(changes).to_string());
    let mut reasons = Vec::new();

    for endpoint in endpoints {
        match call(access, endpoint, MACHINES_PATH, body.as_deref()).await {
            Ok(list) => return Ok(list),
            Err(error) => reasons.push(error.into_text()),
        }
    }

    Err(reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(text: &str) -> bool {
        serde_json::from_value::<Destination>(json!(text)).is_ok()
    }

    #[test]
    fn usual_destinations_are_accepted() {
        for text in ["a", "root@web-1.example.com", "ann@fd00::3", "ssh://ann@[fd00::3]:2222"] {
            assert!(is_accepted(text), "{text}");
        }
    }

    #[test]
    fn destination_is_no_option_and_no_command() {
        let options = ["-v", "-v@a", "root@-v", "ssh://-v", "ssh://[-v]"];
        let commands = ["a b", "a;b", "$(a)@b", "`a`", "a\nb", "a|b", "ssh://%2dv@a"];
        // Setup takes an empty destination for this computer, and `=` for the start of an address.
        let others = ["", "root@", "a=10.0.0.1"];

        for text in options.into_iter().chain(commands).chain(others) {
            assert!(!is_accepted(text), "{text:?}");
        }
    }
}
