//! Other tools' words for a command. People type them first, so they work, too.

use clap::Command;

/// The words of a row mean the same.
const SYNONYMS: [&[&str]; 4] =
    [&["list", "ls"], &["del", "delete", "remove", "rm"], &["put", "set"], &["get", "cat"]];

/// Gives a command, and all below it, the other words of its row.
pub fn add(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let row = SYNONYMS.into_iter().find(|row| row.contains(&name.as_str())).unwrap_or_default();
    command.aliases(row.iter().copied().filter(|word| *word != name)).mut_subcommands(add)
}
