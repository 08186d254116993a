//! The binary's entry point: command definitions and startup. The commands are implemented in the
//! `server`, `setup`, `cli`, `cli-backup`, `cli-tools`, `supervisor` and `bench` crates. Without the
//! feature `server`, the binary is the client, which lacks the modules `servers` and `task`.
//!
//! **Where to look**
//! - This file: the list of commands. `nouns.rs` groups the rare ones, and `help.rs` decides which
//!   the help shows.
//! - `servers.rs`: the commands that need the servers' code, and the allocator.
//!
//! **Must not know**: how a command works.

mod cli_compat;
mod client_limits;
mod help;
mod machine;
mod nouns;
#[cfg(all(test, feature = "server"))]
mod reference;
#[cfg(feature = "server")]
mod servers;
#[cfg(target_env = "gnu")]
mod static_libc;
#[cfg(feature = "server")]
mod task;

use clap::{CommandFactory, Parser, Subcommand};
use std::process::ExitCode;
use synod_cli::{client, job, manual, object};
use synod_cli_backup as backup;
use synod_cli_base::{access, note};

/// Run a distributed application, and find out what is wrong with it.
#[derive(Parser)]
#[command(name = "synod", version = client_limits::VERSION, max_term_width = 100, propagate_version = true)]
#[command(mut_subcommands(cli_compat::add_synonyms))]
#[command(mut_subcommands(help::show_confirm))]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one value for each process")]
enum Command {
    /// Set up a secure cluster on this machine, or on several over SSH
    Init(synod_setup::InitArgs),
    /// Add this machine to a cluster, with a token from `synod init`
    Join(synod_setup::JoinArgs),
    /// Store a credential, so that commands reach a cluster without flags
    Login(synod_setup::LoginArgs),
    /// Revoke a context's credential, and delete the context
    Logout(synod_setup::LogoutArgs),
    /// List the clusters that you are logged in to, or switch between them
    Context(synod_setup::ContextArgs),
    /// Install this version on a cluster's machines, one at a time
    Upgrade(synod_setup::UpgradeArgs),
    /// List, add, remove or replace machines
    #[command(aliases = ["machines", "node", "nodes"])]
    Machine(machine::MachineArgs),
    /// Deploy or update a Compose file or a service
    #[command(mut_args(job::service_help))]
    Deploy(Box<job::DeployArgs>),
    #[command(flatten)]
    Everyday(job::EverydayCommand),
    /// Run, list and stop jobs on the cluster
    Job(Box<job::JobArgs>),
    /// List applications, and set their quotas and privileges
    #[command(aliases = ["applications", "app", "apps"])]
    Application(job::ApplicationArgs),
    /// Show the containers' network, and change its address range
    Network(job::network::NetworkArgs),
    /// List and remove the images in the cluster's registry
    Image(job::ImageArgs),
    /// List, move, copy and recover the volumes that store service data
    #[command(alias = "volumes")]
    Volume(Box<backup::VolumeArgs>),
    /// Manage S3 object storage: access keys and replicas
    Object(object::ObjectArgs),
    /// Back up all cells, users, secrets, objects and images, and restore them
    Backup(backup::BackupArgs),
    #[command(flatten)]
    Client(client::ClientCommand),
    /// Let your AI assistant read incidents, errors, logs and metrics, over MCP
    Mcp(synod_mcp::McpArgs),
    /// Print a shell completion script
    Completion(manual::CompletionArgs),
    /// Generate man pages
    Manual(manual::ManualArgs),
    /// Print the version
    #[command(hide = true)]
    Version,
    #[cfg(feature = "server")]
    #[command(flatten)]
    Servers(servers::Command),
}

/// Exit code when stdout is closed, the same as after `SIGPIPE`.
const EXIT_SIGPIPE: i32 = 141;

/// Exits quietly when stdout is closed, as in `synod get … | head`. Nodes do not use this, because
/// their output may be piped to a logger that restarts. Neither do holders, because a closed pipe
/// must not release a lock.
fn exit_on_broken_pipe() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // Use a panic hook, because `SIGPIPE` would also fire on a broken connection.
        let message = panic.payload_as_str().unwrap_or_default();
        if message.starts_with("failed printing to stdout") {
            std::process::exit(EXIT_SIGPIPE);
        }
        previous_hook(panic);
    }));
}

/// Unsets empty `SYNOD_*` variables, because scripts and unit files use an empty value to mean
/// unset. Commands still refuse to use stored credentials in the place of an empty variable.
#[allow(unsafe_code)]
fn unset_empty_env_vars() {
    let mut names = Vec::new();
    for (name, value) in std::env::vars_os() {
        if value.is_empty() && name.to_string_lossy().starts_with("SYNOD_") {
            // SAFETY: no other thread was started yet.
            unsafe { std::env::remove_var(&name) };
            names.push(name);
        }
    }
    access::set_empty_variables(names);
}

fn main() -> ExitCode {
    unset_empty_env_vars();
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        static_libc::use_builtin_name_services();
    }

    #[cfg(feature = "server")]
    {
        servers::tune_memory();
        if let Some(command) = task::parse(&Vec::from_iter(std::env::args_os())) {
            return task::run(&command).map_or_else(|e| report_failure(&e), |()| ExitCode::SUCCESS);
        }
    }
    run_command()
}

/// Not inlined, so that keepers never touch its large stack frame.
#[inline(never)]
fn run_command() -> ExitCode {
    let argv = std::env::args_os();
    #[cfg(feature = "server")]
    let argv = synod_cli::hadoop::expand_alias(argv);
    let mut argv = cli_compat::normalize_args(Vec::from_iter(argv), nouns::accepted);
    if let Some(refusal) = client_limits::refusal(&argv) {
        cli_compat::tip_for_namesake(&argv).into_iter().for_each(note);
        return report_failure(&refusal);
    }
    cli_compat::tip_for_user(&argv).into_iter().for_each(note);
    let with_help = help::select(&mut argv);
    let command = match access::parse::<Cli>(
        || with_help(nouns::accepted()),
        &argv,
        cli_compat::with_tip,
        synod_setup::default_cluster,
        synod_setup::has_fallback_cluster,
    ) {
        Ok(cli) => cli.command,
        Err(e) => {
            note(&e);
            return ExitCode::FAILURE;
        }
    };
    cli_compat::tip_for_namesake(&argv).into_iter().for_each(note);
    match &command {
        #[cfg(feature = "server")]
        Command::Servers(command) => command.prepare_process(),
        Command::Backup(_) => set_private_umask(),
        Command::Client(command) if command.holds_resource() => {}
        Command::Job(command) if command.holds_resource() => {}
        _ => exit_on_broken_pipe(),
    }
    match &command {
        // A node's console gets its confirmations with each request.
        #[cfg(feature = "server")]
        Command::Servers(_) => {}
        _ => job::ask_for_confirmations(),
    }
    let result = match command {
        Command::Init(args) => args.run().map_err(|e| e.to_string()),
        Command::Join(args) => args.run().map_err(|e| e.to_string()),
        Command::Login(args) => args.run().map_err(|e| e.to_string()),
        Command::Logout(args) => args.run().map_err(|e| e.to_string()),
        Command::Context(args) => args.run().map_err(|e| e.to_string()),
        Command::Upgrade(args) => args.run().map_err(|e| e.to_string()),
        Command::Machine(args) => args.run(),
        Command::Deploy(args) => job::run_deploy(*args, synod_setup::with_root),
        Command::Everyday(command) => command.run(),
        Command::Job(args) => match args.internal() {
            #[cfg(feature = "server")]
            Some(command) => task::run(command),
            #[cfg(not(feature = "server"))]
            Some(_) => Err(client_limits::needs_servers("running a task")),
            None => job::run(*args),
        },
        Command::Application(args) => job::run_application(args),
        Command::Network(args) => job::network::run(args),
        Command::Image(args) => args.run(),
        Command::Volume(args) => args.run(),
        Command::Object(args) => object::run(args),
        Command::Backup(args) => {
            #[cfg(feature = "server")]
            servers::tune_memory_for_backup();
            backup::run(args)
        }
        Command::Client(client::ClientCommand::Doctor(ref args))
            if let Some(connect) = args.through_ssh() =>
        {
            synod_setup::check_machines(connect.is_json()).map_err(|e| e.to_string())
        }
        Command::Client(command) => command.run(),
        Command::Mcp(args) => args.run(&argv[2..]),
        Command::Completion(args) => args.run(nouns::documented()),
        Command::Manual(args) => args.run(nouns::documented()),
        Command::Version => {
            print!("{}", Cli::command().render_version());
            Ok(())
        }
        #[cfg(feature = "server")]
        Command::Servers(command) => match command.run() {
            Err(error) if synod_server::is_removal(&error) => {
                note(&error.message);
                return synod_server::EXIT_REMOVED.into();
            }
            ended => ended.map_err(String::from),
        },
    };
    result.map_or_else(|e| report_failure(&e), |()| ExitCode::SUCCESS)
}

/// Prints a command's error with its hints, and returns the exit status.
fn report_failure(error: &str) -> ExitCode {
    note(error);
    access::AccessFailure::in_message(error).map(access::hint_for).into_iter().for_each(note);
    ExitCode::FAILURE
}

/// Sets the umask so that other local users cannot read keys, values or password hashes.
fn set_private_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// An argument with the same id as a global option would be read as that option and crash the
    /// program.
    #[test]
    fn argument_ids_do_not_collide_with_global_options() {
        fn check(command: &clap::Command, mut known: BTreeSet<String>) {
            let ids = |global: bool| {
                let arguments =
                    command.get_arguments().filter(move |arg| arg.is_global_set() == global);
                arguments.map(|arg| arg.get_id().to_string())
            };
            let shadowed_ids: Vec<String> = ids(false).filter(|id| known.contains(id)).collect();
            assert!(shadowed_ids.is_empty(), "{}: {shadowed_ids:?}", command.get_name());
            known.extend(ids(true));
            command.get_subcommands().for_each(|inner| check(inner, known.clone()));
        }
        check(&Cli::command(), BTreeSet::new());
    }

    #[test]
    fn advised_commands_parse_with_and_without_a_scope() {
        let mut cli = nouns::accepted();
        let scope = synod_advice::Scope {
            variables: Vec::new(),
            cluster: vec!["--endpoints 127.0.0.1:1 --cacert ca.pem --user ann".into()],
            cluster_commands: synod_cli_base::scope::cluster_commands(&cli),
            name: Some("1".into()),
            application: vec!["-p 1".into()],
            environment: vec!["--env-file env".into()],
            compose: vec!["other.yaml --override more.yaml --profile all".into()],
        };
        let value = |name: &str| match name {
            "task" => "m-00000",
            "time" => "10m",
            "certificate" => "auto",
            _ => "1",
        };
        let mut errors = Vec::new();
        for command in synod_advice::examples(value) {
            let bare = command.to_string();
            let scoped = scope.apply(&command.to_string());
            let is_local = ["logout", "replay", "rules", "init", "backup key", "cluster-file"]
                .iter()
                .any(|word| bare.contains(word));
            assert!(scoped.contains("--endpoints") || is_local, "{scoped}");
            for line in [bare, scoped] {
                let parsed = cli.try_get_matches_from_mut(line.trim_matches('`').split(' '));
                errors.extend(parsed.err().map(|e| format!("{line}: {e}")));
            }
        }
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }
}
