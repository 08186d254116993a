//! Generates the manual's page of commands from the same definitions as `--help`.

use crate::{help, nouns};
use clap::{Arg, Command};
use std::collections::BTreeMap;

const INTRODUCTION: &str = "# Commands\n\n\
    This page is generated from the help, which `synod help COMMAND` prints. [The command line](cli.md) says \
    which cluster and application a command uses.\n";

/// An option that this many commands share is listed only once.
const COMMON_FROM: usize = 40;

const TABLE_HEAD: &str = "\n| argument | meaning |\n|---|---|\n";

/// Returns a command and its visible subcommands, each with the words that run it.
fn flatten<'a>(parent: &str, command: &'a Command) -> Vec<(String, &'a Command)> {
    let path = format!("{parent} {}", command.get_name());
    let is_twin =
        |inner: &Command| path == "synod job" && help::JOB_TWINS.contains(&inner.get_name());
    let visible = command.get_subcommands().filter(|inner| !inner.is_hide_set() && !is_twin(inner));

    let mut commands = vec![(path.clone(), command)];
    commands.extend(visible.flat_map(|inner| flatten(&path, inner)));
    commands
}

/// Escapes what Markdown would read as HTML or as emphasis, outside code spans.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('\\', "\\\\").replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

/// Returns how an argument is written, such as `-p, --project-name NAME`.
fn spelling(arg: &Arg) -> String {
    let value = match arg.get_value_names() {
        Some(names) => names.join(" "),
        None => arg.get_id().as_str().to_uppercase(),
    };
    if arg.is_positional() {
        return if arg.is_required_set() { value } else { format!("[{value}]") };
    }

    let short = arg.get_short().map(|short| format!("-{short}"));
    let long = arg.get_long().map(|long| format!("--{long}"));
    let flags = short.into_iter().chain(long).collect::<Vec<_>>().join(", ");
    if arg.get_action().takes_values() { format!("{flags} {value}") } else { flags }
}

fn row(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut meaning = escape(&help.split_whitespace().collect::<Vec<_>>().join(" "));

    if arg.get_action().takes_values() {
        let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values = Vec::from_iter(values.map(|value| format!("`{}`", value.get_name())));
        if !values.is_empty() {
            meaning += &format!(" (one of {})", values.join(", "));
        }
        if let [default] = arg.get_default_values()
            && !default.is_empty()
            && !arg.is_hide_default_value_set()
        {
            meaning += &format!(" (default: `{}`)", default.to_string_lossy());
        }
    }
    if let Some(variable) = arg.get_env() {
        meaning += &format!(" (variable: `{}`)", variable.to_string_lossy());
    }

    let cells = [format!("`{}`", spelling(arg)), meaning].map(|cell| cell.replace('|', "\\|"));
    format!("| {} |\n", cells.join(" | "))
}

fn rows(command: &Command) -> impl Iterator<Item = String> {
    command.get_arguments().filter(|arg| !arg.is_hide_set()).map(row)
}

fn section(path: &str, command: &Command, common: &[&String]) -> String {
    let mut text = format!("\n### `{path}`\n");
    let about = command.get_long_about().or(command.get_about());
    let after = command.get_after_long_help().or(command.get_after_help());
    for help in about.into_iter().chain(after) {
        text += "\n";
        for line in help.to_string().lines() {
            // The help indents its examples and lists.
            let marker = if line.starts_with(' ') { "- " } else { "" };
            text += &format!("{marker}{}\n", escape(line.trim()));
        }
    }

    if path == "synod server" {
        return text + "\nIts options are [a node's settings](settings.md).\n";
    }
    let own: String = rows(command).filter(|row| !common.contains(&row)).collect();
    if own.is_empty() { text } else { text + TABLE_HEAD + &own }
}

fn page() -> String {
    let root = help::show_confirm(nouns::documented());
    let commands_of = |names: &[&str]| {
        let commands = names.iter().filter_map(|name| root.find_subcommand(name));
        Vec::from_iter(commands.flat_map(|command| flatten("synod", command)))
    };
    let groups =
        Vec::from_iter(help::GROUPS.iter().map(|(title, names)| (title, commands_of(names))));

    let mut counts = BTreeMap::<String, usize>::new();
    for (_, command) in groups.iter().flat_map(|(_, commands)| commands) {
        rows(command).for_each(|row| *counts.entry(row).or_default() += 1);
    }
    counts.retain(|_, count| *count >= COMMON_FROM);
    let common = Vec::from_iter(counts.keys());

    let mut page = format!(
        "{INTRODUCTION}\n## Common options\n\nThe commands that call a cluster take these options.\n{TABLE_HEAD}"
    );
    page.extend(common.iter().map(|row| row.as_str()));
    for (title, commands) in &groups {
        page += &format!("\n## {title}\n");
        page.extend(commands.iter().map(|(path, command)| section(path, command, &common)));
    }
    page
}

#[test]
fn page_of_commands_is_current() {
    synod_testkit::assert_generated("docs/reference/commands.md", &page());
}
