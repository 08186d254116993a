//! Warns about unknown environment variables, so that misspelled settings are not silently ignored.

use std::collections::BTreeSet;
use synod_cli_base::access::PASSWORD_VARIABLE;

/// Variables that Synod's commands pass to their child processes, which may be nodes.
const PASSED_TO_CHILDREN: [&str; 15] = [
    PASSWORD_VARIABLE,
    "SYNOD_CONTEXT",
    "SYNOD_ENV",
    "SYNOD_CREDENTIAL",
    "SYNOD_REGISTRY_MIRRORS",
    "SYNOD_SSH",
    "SYNOD_STALL_TIMEOUT",
    "SYNOD_TOKEN",
    "SYNOD_TRACE_DIAGNOSIS",
    "SYNOD_SESSION",
    "SYNOD_SEQUENCER",
    "SYNOD_LOCK_KEY",
    "SYNOD_LOCK_NAME",
    "SYNOD_SERVICE",
    "SYNOD_INSTANCE",
];

/// Returns the variables that any of these commands reads or passes on.
pub fn known_variables(commands: &clap::Command) -> BTreeSet<String> {
    let mut names = PASSED_TO_CHILDREN.map(str::to_owned).into();
    collect_variables(commands, &mut names);
    names
}

fn collect_variables(command: &clap::Command, names: &mut BTreeSet<String>) {
    let variables = command.get_arguments().filter_map(|a| a.get_env());
    names.extend(variables.map(|v| v.to_string_lossy().into_owned()));
    command.get_subcommands().for_each(|c| collect_variables(c, names));
}

/// Logs a warning for each unknown variable with this prefix.
pub fn warn_unknown(prefix: &str, known: &BTreeSet<String>) {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    for variable in unknown(prefix, known, names) {
        tracing::warn!(variable, "unrecognized environment variable");
    }
}

fn unknown(
    prefix: &str,
    known: &BTreeSet<String>,
    names: impl Iterator<Item = String>,
) -> BTreeSet<String> {
    let is_unknown = |name: &String| name.starts_with(prefix) && !known.contains(name);
    names.filter(|name| is_unknown(name) && !is_kubernetes_variable(name)).collect()
}

/// Returns whether this is a service variable that Kubernetes sets in all pods:
/// `SYNOD_SERVICE_HOST`, `SYNOD_SERVICE_PORT_HTTP`, `SYNOD_PORT`, `SYNOD_PORT_2379_TCP_ADDR`.
fn is_kubernetes_variable(name: &str) -> bool {
    let segments: Vec<&str> = name.split('_').skip(1).collect();
    let is_port = |word: &str| word.parse::<u16>().is_ok();
    let is_protocol = |word: &str| ["TCP", "UDP", "SCTP"].contains(&word);
    (0..segments.len()).any(|start| match &segments[start..] {
        ["SERVICE", "HOST"] | ["SERVICE", "PORT", ..] | ["PORT"] => true,
        ["PORT", port, kind] => is_port(port) && is_protocol(kind),
        ["PORT", port, kind, "PROTO" | "PORT" | "ADDR"] => is_port(port) && is_protocol(kind),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::ServerArgs;
    use crate::worker::WorkerArgs;
    use clap::{Args, Command};

    #[test]
    fn variables_no_command_reads_are_reported() {
        let commands = Command::new("synod")
            .subcommand(ServerArgs::augment_args(Command::new("server")))
            .subcommand(WorkerArgs::augment_args(Command::new("worker")));
        let variables =
            ["SYNOD_NAME", "SYNOD_CONFIG", "SYNOD_ENDPOINTS", "SYNOD_TOKEN", "SYNOD_NMAE"];
        let names = variables.into_iter().chain(["PATH", "ETCD_X"]).map(str::to_owned);
        let found: Vec<_> =
            unknown("SYNOD_", &known_variables(&commands), names).into_iter().collect();
        assert_eq!(found, ["SYNOD_NMAE"]);
    }

    #[test]
    fn kubernetes_service_variables_are_recognized() {
        let kubernetes_vars = [
            "SYNOD_SERVICE_HOST",
            "SYNOD_SERVICE_PORT",
            "SYNOD_SERVICE_PORT_CLIENT",
            "SYNOD_PORT",
            "SYNOD_PORT_2379_TCP",
            "SYNOD_PORT_2379_TCP_ADDR",
            "SYNOD_NODES_PORT_7070_TCP_PROTO",
        ];
        assert!(kubernetes_vars.iter().all(|name| is_kubernetes_variable(name)));
        let other_vars = ["SYNOD_PORTS", "SYNOD_PORT_WEB", "SYNOD_HOST", "SYNOD_PORT_2379"];
        assert!(!other_vars.iter().any(|name| is_kubernetes_variable(name)));
    }
}
