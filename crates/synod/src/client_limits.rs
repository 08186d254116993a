//! Tells the client's user which commands need the whole program.

use std::ffi::OsString;

const IS_CLIENT: bool = !cfg!(feature = "server");

pub const VERSION: &str = match IS_CLIENT {
    true => concat!(env!("CARGO_PKG_VERSION"), " (client)"),
    false => env!("CARGO_PKG_VERSION"),
};

/// The commands that the client lacks.
const MISSING: &[&str] = &[
    "demo",
    "up",
    "bench",
    "etcd",
    "cluster-file",
    "certificate",
    "config",
    "hadoop",
    "mapreduce",
    "proxy",
    "worker",
    "journal",
    "series",
    "sim",
    "snapshot",
    "takeover",
    "server",
    "backup restore",
    "backup verify",
    "backup trial",
];

pub fn needs_servers(what: &str) -> String {
    format!(
        "{what} needs the servers, and this program is only the client: run it on one of the cluster's \
         machines, or install the whole program on Linux (docs/start/install.md)"
    )
}

fn find_missing(argv: &[OsString]) -> Option<&'static str> {
    let words = || argv.iter().skip(1).filter(|word| *word != "help");
    let is_given = |name: &&str| words().take(name.split(' ').count()).eq(name.split(' '));
    MISSING.iter().copied().find(is_given)
}

/// Returns why this build cannot run a command line.
pub fn refusal(argv: &[OsString]) -> Option<String> {
    find_missing(argv)
        .filter(|_| IS_CLIENT)
        .map(|name| needs_servers(&format!("the command `{name}`")))
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;
    use clap::Subcommand;

    #[test]
    fn client_knows_which_commands_it_lacks() {
        let servers = crate::servers::Command::augment_subcommands(clap::Command::new("synod"));
        let top_level = MISSING.iter().copied().filter(|name| !name.contains(' '));
        let names = servers.get_subcommands().map(clap::Command::get_name);
        assert_eq!(Vec::from_iter(names), Vec::from_iter(top_level));
        let find = |line: &str| find_missing(&Vec::from_iter(line.split(' ').map(OsString::from)));
        assert_eq!(find("synod help backup verify"), Some("backup verify"));
        assert_eq!(["synod", "synod backup", "synod logs server"].map(find), [None; 3]);
    }
}
