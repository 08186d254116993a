//! Runs the hidden commands that start and stop a node's tasks.

use clap::{FromArgMatches, Subcommand};
use std::ffi::OsString;
use synod_cli::job::InternalCommand;
use synod_cli_base::{CliResult, note};
use synod_jobs_agent::{builtins, exec_in_rootfs, keep_network, run_checker, run_sampler, shim};

/// Parses these commands alone. The definitions of all commands take megabytes, which each task's
/// keeper would hold for as long as it runs.
pub fn parse(argv: &[OsString]) -> Option<InternalCommand> {
    let [_, job, name, ..] = argv else { return None };
    if job != "job" || !InternalCommand::has_subcommand(name.to_str()?) {
        return None;
    }
    let command = InternalCommand::augment_subcommands(clap::Command::new("job"));
    InternalCommand::from_arg_matches(&command.try_get_matches_from(&argv[1..]).ok()?).ok()
}

fn not_from_agent(_: std::io::Error) -> String {
    "this command is internal: only a node's job agent can start it".to_owned()
}

#[allow(unsafe_code)]
pub fn run(command: &InternalCommand) -> CliResult {
    // A task must not inherit this binary's preference for small pages.
    #[cfg(target_os = "linux")]
    if !matches!(
        command,
        InternalCommand::Keep | InternalCommand::Sample | InternalCommand::KeepNetwork { .. }
    ) {
        let _ = rustix::thread::disable_transparent_huge_pages(false);
    }
    let runtime = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|e| format!("cannot start a runtime: {e}"))
    };
    let (code, reason) = match command {
        InternalCommand::Keep => {
            // SAFETY: no thread has been started.
            if !unsafe { shim::fork_shims() }.map_err(not_from_agent)? {
                return Ok(());
            }
            let exec_args = ["job".to_owned(), "enter".to_owned()];
            return runtime()?.block_on(shim::run_shim(&exec_args)).map_err(not_from_agent);
        }
        // SAFETY: no thread has been started, and no file opened.
        InternalCommand::Check => return unsafe { run_checker() }.map_err(not_from_agent),
        InternalCommand::Sample => return run_sampler().map_err(not_from_agent),
        InternalCommand::KeepNetwork { dir } => {
            return runtime()?.block_on(keep_network(dir)).map_err(|e| e.to_string());
        }
        InternalCommand::StopRemaining { data_dir } => {
            return runtime()?.block_on(synod_server::stop_remaining_tasks(data_dir));
        }
        InternalCommand::Builtin { pid_file, command } => {
            return builtins::run(pid_file.as_deref(), command).map_err(|e| e.to_string());
        }
        InternalCommand::Enter { run_as, cgroup_files, command } => {
            shim::exec_task(cgroup_files, run_as.as_deref(), command)
        }
        InternalCommand::Contain { image, bundle, command } => {
            exec_in_rootfs(image, bundle, command)
        }
    };
    note(&reason);
    std::process::exit(code)
}
