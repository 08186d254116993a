//! The top-level help, which groups the commands by task. clap can only print one flat list.

use clap::Command;
use clap::builder::styling::Style;
use std::fmt::Write;

/// The groups, most common first. A test checks that every command is in exactly one.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Get started", &["demo", "up", "status"]),
    ("Run applications", &["deploy", "job", "application", "volume", "route", "service"]),
    (
        "Find out what is wrong",
        &["explain", "doctor", "top", "dashboard", "alerts", "query", "targets"],
    ),
    ("Store data", &["get", "list", "put", "del", "txn", "watch", "file", "object"]),
    ("Coordinate processes", &["lock", "elect", "lease", "session"]),
    (
        "Operate a cluster",
        &[
            "server", "worker", "proxy", "member", "backup", "snapshot", "cell", "endpoint",
            "alarm", "compact",
        ],
    ),
    (
        "Control access",
        &["cluster-file", "user", "role", "auth", "certificate", "join-token", "secrets"],
    ),
    (
        "Replace etcd, Prometheus or Hadoop",
        &["etcd", "takeover", "config", "rules", "mapreduce", "hadoop"],
    ),
    ("Tools", &["bench", "sim", "journal", "series", "completion", "manual", "version"]),
];

/// Replaces the flat list of `command`'s subcommands with a grouped one.
pub fn group_commands(command: Command) -> Command {
    let (bold, heading) = (Style::new().bold(), Style::new().bold().underline());
    let mut template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{heading}Commands:{heading:#}\n"
    );
    for (title, names) in GROUPS {
        let _ = writeln!(template, " {title}");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {bold}{:<12}{bold:#}  {about}", subcommand.get_name());
        }
        template.push('\n');
    }
    let _ = write!(
        template,
        "{heading}Options:{heading:#}\n{{options}}\n\n`synod help COMMAND` describes a command.\n"
    );
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group() {
        let command = crate::Cli::command();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(clap::Command::get_name).collect();
        let mut grouped = super::GROUPS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
