//! Lists the rarely used commands under a few nouns.
//!
//! Each of them is defined once, at the top level, where scripts may also call it. The noun is
//! removed before parsing, so both spellings get the same credentials and run the same code.

use clap::{Command, CommandFactory};
use std::ffi::OsString;

/// Each noun, its description and its commands.
const NOUNS: [(&str, &str, &str); 4] = [
    (
        "admin",
        "Manage members, join tokens, certificates, images and the network",
        "member join-token network cluster-file certificate auth secrets image",
    ),
    (
        "keyspace",
        "Use watches, transactions and leases; maintain cells and snapshots",
        "watch txn lease session cell snapshot compact alarm endpoint journal",
    ),
    (
        "monitor",
        "Query metrics and profiles; manage alerts, silences, rules and dashboards",
        "query profile alerts silence rules dashboard targets scrape retention series",
    ),
    (
        "tool",
        "Migrate, benchmark, simulate, and generate completions and man pages",
        "completion manual etcd takeover config hadoop bench sim",
    ),
];

/// Returns the noun under which a top-level command is listed.
pub fn noun_of(name: &str) -> Option<&'static str> {
    let found = NOUNS.into_iter().find(|(.., names)| names.split(' ').any(|one| one == name));
    found.map(|(noun, ..)| noun)
}

/// Returns the commands in both spellings. Neither is hidden, because hidden commands get no
/// stored login.
pub fn accepted() -> Command {
    let mut root = crate::Cli::command();
    for (noun, about, names) in NOUNS {
        let commands = names.split(' ').filter_map(|name| root.find_subcommand(name));
        let group = Command::new(noun)
            .about(about)
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommands(commands.enumerate().map(|(i, one)| one.clone().display_order(i)));
        root = root.subcommand(group);
    }
    root
}

/// Returns the commands with only one spelling visible, for man pages and tips.
pub fn documented() -> Command {
    accepted().mut_subcommands(|command| {
        if noun_of(command.get_name()).is_some() { command.hide(true) } else { command }
    })
}

/// Returns the position of the command that is run, or whose help is requested.
pub fn command_index(args: &[OsString]) -> usize {
    1 + usize::from(args.get(1).is_some_and(|arg| arg == "help"))
}

/// Removes a noun that is followed by one of its commands.
pub fn strip(mut args: Vec<OsString>) -> Vec<OsString> {
    let index = command_index(&args);
    let noun = args.get(index + 1).and_then(|arg| noun_of(arg.to_str()?));
    if noun.is_some_and(|noun| args[index] == noun) {
        args.remove(index);
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_noun_of_a_command_is_removed() {
        for (given, wanted) in [
            ("synod admin member list", "synod member list"),
            ("synod --user ann admin member list", "synod member list --user ann"),
            ("synod help keyspace cell", "synod help cell"),
            ("synod member list", "synod member list"),
            ("synod tool member", "synod tool member"),
            ("synod put admin member", "synod put admin member"),
            ("synod admin", "synod admin"),
        ] {
            let words = |line: &str| Vec::from_iter(line.split(' ').map(OsString::from));
            assert_eq!(crate::cli_compat::normalize_args(words(given), accepted), words(wanted));
        }
    }

    #[test]
    #[cfg(feature = "server")]
    fn every_listed_command_exists_and_may_use_a_login() {
        let root = accepted();
        for name in NOUNS.into_iter().flat_map(|(.., names)| names.split(' ')) {
            let command = root.find_subcommand(name).expect(name);
            assert!(!command.is_hide_set(), "{name}");
            assert_eq!(command.get_all_aliases().next(), None, "`strip` knows no aliases");
        }
    }
}
