//! The cluster and the application of this process, as the commands that it advises must name them.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use std::sync::{LazyLock, Mutex, PoisonError};
use synod_advice::{Scope, quote};

/// The IDs of the arguments that select a cluster and an identity.
const CLUSTER_ARGUMENTS: [&str; 6] =
    ["endpoints", "cluster_file", "cacert", "own_cert", "own_key", "user"];

static SCOPE: LazyLock<Mutex<Scope>> = LazyLock::new(Mutex::default);

/// Changes the scope of all later messages. `change` must not print.
pub fn update(change: impl FnOnce(&mut Scope)) {
    change(&mut SCOPE.lock().unwrap_or_else(PoisonError::into_inner));
}

/// Returns whether advised commands get `-p`.
pub fn has_application() -> bool {
    !SCOPE.lock().unwrap_or_else(PoisonError::into_inner).application.is_empty()
}

/// Adds the scope to the commands in a message for stdout. [`crate::note`] does that by itself, also
/// for a command's error.
pub fn scoped(message: &str) -> String {
    SCOPE.lock().unwrap_or_else(PoisonError::into_inner).apply(message)
}

/// Returns the flags that repeat a command's choice of cluster, without the password. A variable may
/// have been set for this command alone, which matters if there is another cluster to fall back on.
pub(crate) fn cluster_flags(
    command: &Command,
    given: &ArgMatches,
    has_fallback: fn() -> bool,
) -> Vec<String> {
    let flag = |id: &str| {
        let long = command.get_arguments().find(|arg| arg.get_id() == id)?.get_long()?;
        match given.value_source(id)? {
            ValueSource::CommandLine => {}
            ValueSource::EnvVariable if has_fallback() => {}
            _ => return None,
        }
        let values = given.get_raw(id)?.map(|value| value.to_string_lossy().into_owned());
        let text = Vec::from_iter(values).join(",");
        let value = if id == "user" { text.split(':').next()? } else { text.as_str() };
        Some(format!("--{long} {}", quote(value, "VALUE")))
    };
    CLUSTER_ARGUMENTS.into_iter().filter_map(flag).collect()
}

/// Returns the subcommands of `root` that take the flags of a cluster, such as `job stop`.
pub fn cluster_commands(root: &Command) -> Vec<String> {
    fn collect(parent: &Command, prefix: &str, inherits: bool, found: &mut Vec<String>) {
        for command in parent.get_subcommands() {
            let name = format!("{prefix}{}", command.get_name());
            let takes_flags = inherits || crate::access::connects(command);
            collect(command, &format!("{name} "), takes_flags, found);
            found.extend(takes_flags.then_some(name));
        }
    }
    let mut found = Vec::new();
    collect(root, "", false, &mut found);
    found
}
