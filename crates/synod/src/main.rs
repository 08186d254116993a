//! The binary's entry point: command definitions, allocator and startup. The commands are
//! implemented in the `server`, `setup`, `cli`, `cli-tools`, `supervisor` and `bench` crates.

mod cli_compat;
mod help;
mod task;

/// The system allocator costs a tenth of a loaded node's time; see
/// `docs/decisions/0002-dependencies.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Milliseconds for which freed memory is kept for reuse before it is returned to the OS. Write
/// buffers fill, flush and are freed within seconds. If they are returned immediately, zeroing the
/// pages again costs a seventh of a loaded node's time.
const KEEP_FREED_MS: std::ffi::c_long = 15_000;

/// `mi_option_purge_delay` in mimalloc's `mi_option_t`, which the bindings omit.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

#[allow(unsafe_code)]
fn set_purge_delay() {
    // SAFETY: sets a number in the allocator's table of options; callable at any time.
    unsafe {
        libmimalloc_sys::mi_option_set(PURGE_DELAY, KEEP_FREED_MS);
    }
}

/// Disables transparent huge pages, which the allocator requests. Zeroing 2 MiB on first touch
/// stalls the core thread for milliseconds on a VM. With 4 KiB pages, puts use 8% less CPU and
/// their p99 latency is a third lower.
#[cfg(target_os = "linux")]
fn disable_huge_pages() {
    // This fails harmlessly on a kernel without huge pages.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

use clap::{CommandFactory, Parser, Subcommand};
use std::collections::BTreeSet;
use std::process::ExitCode;
use synod_bench::BenchArgs;
use synod_cli::{client, hadoop, job, manual, mapreduce, object};
use synod_cli_tools::{
    backup, certificate, config, demo, journal, series, sim, snapshot, takeover, up,
};
use synod_server::settings::{self, ServerArgs};
use synod_server::{ClusterFileArgs, ProxyArgs, WorkerArgs, sd_notify};
use synod_supervisor::{access, note};

/// Run a distributed application, and find out what is wrong with it.
#[derive(Parser)]
#[command(name = "synod", version, max_term_width = 100, propagate_version = true)]
#[command(mut_subcommands(cli_compat::add_synonyms))]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one value for each process")]
enum Command {
    /// Run a small shop, break it, and watch Synod find the cause
    Demo(demo::DemoArgs),
    /// Start a local cluster, with each node in its own process
    Up(up::UpArgs),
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
    /// Install this program on a cluster's machines, one at a time
    Upgrade(synod_setup::UpgradeArgs),
    /// List, add, remove or replace machines
    #[command(aliases = ["machines", "node", "nodes"])]
    Machine(synod_setup::MachineArgs),
    /// Benchmark any etcd-compatible endpoint
    Bench(BenchArgs),
    /// Run a cluster node configured with etcd's flags and ETCD_* variables
    #[command(disable_help_flag = true, disable_version_flag = true)]
    Etcd {
        /// etcd flags; --help lists how each one is handled
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Create the cluster file that secures a new cluster; copy it to every node
    ClusterFile(ClusterFileArgs),
    /// Issue a user certificate for a cluster that has a cluster file
    Certificate(certificate::CertificateCommand),
    /// Validate a prometheus.yml, or translate a zoo.cfg
    Config(config::ConfigArgs),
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
    /// List, move, copy and recover the volumes that store service data
    #[command(alias = "volumes")]
    Volume(Box<backup::VolumeArgs>),
    /// Run Hadoop Streaming scripts; accepts the same arguments as the hadoop command
    #[command(disable_help_flag = true, disable_version_flag = true)]
    Hadoop {
        /// Subcommand (jar, fs or version) and its arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Run your mapper and reducer programs locally, on the cluster or on Spark
    Mapreduce(mapreduce::MapreduceArgs),
    /// Run a load balancer for registered services
    Proxy(ProxyArgs),
    /// Run a worker node, which runs jobs but does not vote or store keys
    Worker(WorkerArgs),
    /// Manage S3 object storage: access keys and replicas
    Object(object::ObjectArgs),
    /// Inspect a node's journal
    Journal(journal::JournalArgs),
    /// Work with a node's time series blocks offline
    Series(series::SeriesArgs),
    /// Run a seeded fault simulation of a cluster and verify that no data is lost
    Sim(sim::SimArgs),
    /// Back up all cells, users, secrets, objects and images, and restore them
    Backup(backup::BackupArgs),
    /// Save, inspect and restore snapshots
    Snapshot(snapshot::SnapshotArgs),
    /// Migrate from a running etcd without losing writes
    Takeover(takeover::TakeoverArgs),
    #[command(flatten)]
    Client(client::ClientCommand),
    /// Print a shell completion script
    Completion(manual::CompletionArgs),
    /// Generate man pages
    Manual(manual::ManualArgs),
    /// Print the version
    Version,
    /// Run a cluster node
    #[command(mut_args(settings::allow_bare_bool))]
    Server(Box<ServerArgs>),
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
    set_purge_delay();
    #[cfg(target_os = "linux")]
    disable_huge_pages();
    match task::parse(&Vec::from_iter(std::env::args_os())) {
        Some(command) => {
            task::run(&command).map_or_else(|e| report_failure(&e), |()| ExitCode::SUCCESS)
        }
        None => run_command(),
    }
}

/// Not inlined, so that keepers never touch its large stack frame.
#[inline(never)]
fn run_command() -> ExitCode {
    let mut argv =
        cli_compat::normalize_args(hadoop::expand_alias(std::env::args_os()), Cli::command);
    cli_compat::tip_for_user(&argv).into_iter().for_each(note);
    let with_help = help::select(&mut argv);
    let command = match access::parse::<Cli>(
        || with_help(Cli::command()),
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
        Command::Up(_)
        | Command::Etcd { .. }
        | Command::Server(_)
        | Command::Proxy(_)
        | Command::Worker(_) => {
            set_private_umask();
            sd_notify::take_socket();
        }
        Command::Demo(args) if args.starts_cluster() => set_private_umask(),
        Command::Backup(_) | Command::Snapshot(_) | Command::Takeover(_) => set_private_umask(),
        Command::Client(command) if command.holds_resource() => {}
        Command::Job(command) if command.holds_resource() => {}
        // Mappers and reducers may exit before they have read all their input.
        Command::Mapreduce(_) | Command::Hadoop { .. } => {}
        _ => exit_on_broken_pipe(),
    }
    let result = match command {
        Command::Demo(args) => demo::run(args),
        Command::Up(args) => up::run(args),
        Command::Init(args) => args.run().map_err(|e| e.to_string()),
        Command::Join(args) => args.run().map_err(|e| e.to_string()),
        Command::Login(args) => args.run().map_err(|e| e.to_string()),
        Command::Logout(args) => args.run().map_err(|e| e.to_string()),
        Command::Context(args) => args.run().map_err(|e| e.to_string()),
        Command::Upgrade(args) => args.run().map_err(|e| e.to_string()),
        Command::Machine(args) => args.run().map_err(|e| e.to_string()),
        Command::Bench(args) => synod_bench::run(args),
        Command::Etcd { flags } => synod_server::run_etcd(&flags, &known_env_vars()),
        Command::ClusterFile(args) => args.run(),
        Command::Certificate(args) => args.run(),
        Command::Config(args) => config::run(&args),
        Command::Deploy(args) => job::run_deploy(*args),
        Command::Everyday(command) => command.run(),
        Command::Job(args) => match args.internal() {
            Some(command) => task::run(command),
            None => job::run(*args),
        },
        Command::Application(args) => job::run_application(args),
        Command::Network(args) => job::network::run(args),
        Command::Volume(args) => args.run(),
        Command::Mapreduce(args) => mapreduce::run(args),
        Command::Hadoop { words: argv } => hadoop::run(&argv),
        Command::Proxy(args) => synod_server::run_proxy(args),
        Command::Worker(args) => synod_server::run_worker(args),
        Command::Object(args) => object::run(args),
        Command::Journal(args) => journal::run(&args),
        Command::Series(args) => series::run(&args),
        Command::Sim(args) => args.run(),
        Command::Backup(args) => backup::run(args),
        Command::Snapshot(args) => snapshot::run(args),
        Command::Takeover(args) => takeover::run(args),
        Command::Client(client::ClientCommand::Doctor(ref args))
            if let Some(connect) = args.through_ssh() =>
        {
            synod_setup::check_machines(connect.is_json()).map_err(|e| e.to_string())
        }
        Command::Client(command) => command.run(),
        Command::Completion(args) => args.run(Cli::command()),
        Command::Manual(args) => args.run(Cli::command()),
        Command::Version => {
            print!("{}", Cli::command().render_version());
            Ok(())
        }
        Command::Server(args) => synod_server::run_server(&args, &known_env_vars()),
    };
    result.map_or_else(|e| report_failure(&e), |()| ExitCode::SUCCESS)
}

/// Prints a command's error with its hints, and returns the exit status.
fn report_failure(error: &str) -> ExitCode {
    note(error);
    access::hint_for(error).into_iter().for_each(note);
    match synod_server::is_removal(error) {
        true => synod_server::EXIT_REMOVED.into(),
        false => ExitCode::FAILURE,
    }
}

/// Sets the umask so that other local users cannot read keys, values or password hashes.
fn set_private_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
}

/// Returns the environment variables that any command reads.
fn known_env_vars() -> BTreeSet<String> {
    synod_server::variables_of(&Cli::command())
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let mut cli = Cli::command();
        let scope = synod_advice::Scope {
            variables: Vec::new(),
            cluster: vec!["--endpoints 127.0.0.1:1 --cacert ca.pem --user ann".into()],
            cluster_commands: synod_supervisor::scope::cluster_commands(&cli),
            application: vec!["-p staging".into()],
            compose: vec!["other.yaml --override more.yaml --env-file env --profile all".into()],
        };
        let value = |name: &str| match name {
            "task" => "m-00000",
            "time" => "10m",
            _ => "1",
        };
        let mut errors = Vec::new();
        for command in synod_advice::examples(value) {
            let (bare, scoped) = (command.to_string(), scope.apply(&command.to_string()));
            let is_local = ["logout", "replay", "rules"].iter().any(|word| bare.contains(word));
            assert!(scoped.contains("--endpoints") || is_local, "{scoped}");
            for line in [bare, scoped] {
                let parsed = cli.try_get_matches_from_mut(line.trim_matches('`').split(' '));
                errors.extend(parsed.err().map(|e| format!("{line}: {e}")));
            }
        }
        assert!(errors.is_empty(), "{}", errors.join("\n"));
    }
}
