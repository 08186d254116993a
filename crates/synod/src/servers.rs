//! What the client lacks: the commands that need the servers' code, and the servers' allocator.

use crate::{Cli, exit_on_broken_pipe, set_private_umask};
use clap::{CommandFactory, Subcommand};
use std::collections::BTreeSet;
use synod_bench::BenchArgs;
use synod_cli::{hadoop, mapreduce};
use synod_cli_tools::{certificate, config, demo, journal, series, sim, snapshot, takeover, up};
use synod_server::settings::{self, ServerArgs};
use synod_server::{ClusterFileArgs, ProxyArgs, WorkerArgs, sd_notify};

/// The system allocator costs a tenth of a loaded node's time; see
/// `docs/decisions/0002-dependencies.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Milliseconds for which freed memory is kept for reuse before it is returned to the OS. Write
/// buffers fill, flush and are freed within seconds. If they are returned immediately, zeroing the
/// pages again costs a seventh of a loaded node's time.
const KEEP_FREED_MS: std::ffi::c_long = 15_000;
/// The same for a backup, which runs beside the applications, and frees large buffers of all sizes.
const BACKUP_KEEP_FREED_MS: std::ffi::c_long = 20;

/// `mi_option_purge_delay` in mimalloc's `mi_option_t`, which the bindings omit.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

#[allow(unsafe_code)]
fn set_purge_delay(delay_ms: std::ffi::c_long) {
    // SAFETY: sets a number in the allocator's table of options; callable at any time.
    unsafe {
        libmimalloc_sys::mi_option_set(PURGE_DELAY, delay_ms);
    }
}

/// Disables transparent huge pages, which the allocator requests. Zeroing 2 MiB on first touch
/// stalls the core thread for milliseconds on a VM. With 4 KiB pages, puts use 8% less CPU and
/// their p99 latency is a third lower.
fn disable_huge_pages() {
    // This fails harmlessly on a kernel without huge pages.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

pub fn tune_memory() {
    set_purge_delay(KEEP_FREED_MS);
    disable_huge_pages();
}

pub fn tune_memory_for_backup() {
    set_purge_delay(BACKUP_KEEP_FREED_MS);
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one value for each process")]
pub enum Command {
    /// Run a small shop, break it, and watch Synod find the cause
    Demo(demo::DemoArgs),
    /// Start a local cluster, with each node in its own process
    Up(up::UpArgs),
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
    /// Inspect a node's journal
    Journal(journal::JournalArgs),
    /// Work with a node's time series blocks offline
    Series(series::SeriesArgs),
    /// Run a seeded fault simulation of a cluster and verify that no data is lost
    Sim(sim::SimArgs),
    /// Save, inspect and restore snapshots
    Snapshot(snapshot::SnapshotArgs),
    /// Migrate from a running etcd without losing writes
    Takeover(takeover::TakeoverArgs),
    /// Run a cluster node
    #[command(mut_args(settings::allow_bare_bool))]
    Server(Box<ServerArgs>),
}

impl Command {
    pub fn prepare_process(&self) {
        match self {
            Command::Up(_)
            | Command::Etcd { .. }
            | Command::Server(_)
            | Command::Proxy(_)
            | Command::Worker(_) => {
                set_private_umask();
                sd_notify::take_socket();
            }
            Command::Demo(args) if args.starts_cluster() => set_private_umask(),
            Command::Snapshot(_) | Command::Takeover(_) => set_private_umask(),
            // Mappers and reducers may exit before they have read all their input.
            Command::Mapreduce(_) | Command::Hadoop { .. } => {}
            _ => exit_on_broken_pipe(),
        }
    }

    pub fn run(self) -> synod_server::ServerResult {
        let result = match self {
            Command::Demo(args) => demo::run(args),
            Command::Up(args) => up::run(args),
            Command::Bench(args) => synod_bench::run(args),
            Command::Etcd { flags } => return synod_server::run_etcd(&flags, &known_env_vars()),
            Command::ClusterFile(args) => args.run(),
            Command::Certificate(args) => args.run(),
            Command::Config(args) => config::run(&args),
            Command::Hadoop { words: argv } => hadoop::run(&argv),
            Command::Mapreduce(args) => mapreduce::run(args),
            Command::Proxy(args) => return synod_server::run_proxy(args),
            Command::Worker(args) => return synod_server::run_worker(args),
            Command::Journal(args) => journal::run(&args),
            Command::Series(args) => series::run(&args),
            Command::Sim(args) => args.run(),
            Command::Snapshot(args) => snapshot::run(args),
            Command::Takeover(args) => takeover::run(args),
            Command::Server(args) => return synod_server::run_server(&args, &known_env_vars()),
        };

        result.map_err(Into::into)
    }
}

/// Returns the environment variables that any command reads.
fn known_env_vars() -> BTreeSet<String> {
    synod_server::variables_of(&Cli::command())
}
