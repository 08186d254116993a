//! Prints what is left to rotate after a credential is revoked or a user is deleted.

use super::ConnectArgs;
use serde_json::{Value, json};
use synod_join::messages::Leftover;

/// Returns a command without its backticks, for the cluster that this process uses.
fn pasteable(command: &str) -> String {
    synod_cli_base::scoped(command).trim_matches('`').to_owned()
}

/// Prints the outcome of a command, and the list as its field `rotate` or as lines after `done`.
pub(super) fn print(connect: &ConnectArgs, mut outcome: Value, done: &str, mut all: Vec<Leftover>) {
    for command in all.iter_mut().flat_map(|one| &mut one.commands) {
        *command = pasteable(command);
    }
    outcome["rotate"] = json!(all);

    let mut lines = vec![done.to_owned()];
    if !all.is_empty() {
        let heading = "They could have copied these, which still work. Replace them in this order:";
        lines.extend([String::new(), heading.to_owned()]);
    }
    for Leftover { kind, name, advice, commands } in all {
        lines.push(format!("  {}: {advice}", format!("{kind} {name}").trim_end()));
        lines.extend(commands.iter().map(|command| format!("      {command}")));
    }
    connect.print_lines(outcome, lines);
}
