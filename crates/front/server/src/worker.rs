//! `synod worker`: runs a cluster's jobs, and may hold its objects, on a machine that is not a member.

use crate::config::toml_file;
use crate::job_agent::AgentHandle;
use crate::security::tasks::work_gate;
use crate::settings::{LogFormat, Parsed, PartialSettings, Settings};
use crate::worker_storage::{StorageArgs, WorkerContext};
use crate::{CliResult, ServerResult, job_agent, node, sd_notify};
use clap::Args;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use synod_api_jobs::worker_guard::{OutputGuard, Verifier};
use synod_cli_base::access::{MembersArgs, access};
use synod_client::Access;
use synod_http::{ConnectionLimits, ListenConfig, Router, reserve_descriptors};
use synod_jobs_agent::run_as::choose_task_user;
use synod_jobs_agent::{AgentStop, MachineSettings, WorkGate};
use synod_join::identity::Interruption;
use synod_join::worker_args::{JoinArgs, Presence};
use synod_tls::{Tls, TlsOptions};
use tokio::signal::unix::{SignalKind, signal};

/// Maximum concurrent streams per connection. Clients usually need one.
const STREAMS_MAX: u32 = 100;

/// Arguments of `synod worker`.
#[derive(Args)]
pub struct WorkerArgs {
    #[command(flatten)]
    members: MembersArgs,
    #[command(flatten)]
    join: JoinArgs,
    /// Override the detected resources offered to jobs, as comma-separated NAME=VALUE pairs: cores,
    /// memory, disk, bandwidth, ports, gpus
    #[arg(long, env = "SYNOD_JOB_OFFER", default_value = "", value_name = "LIST")]
    job_offer: String,
    /// Configuration file of a member on the same machine, whose cache of keys is then left out of
    /// the memory offered to jobs
    #[arg(long, env = "SYNOD_MEMBER_CONFIG", value_name = "FILE")]
    member_config: Option<PathBuf>,
    /// Node attributes that jobs can select on, as comma-separated NAME=VALUE pairs
    #[arg(long, env = "SYNOD_JOB_ATTRIBUTES", default_value = "", value_name = "LIST")]
    job_attributes: String,
    /// Seconds without contact after which this worker counts as lost and its tasks are placed
    /// elsewhere, from 3 to 600
    #[arg(long, env = "SYNOD_JOB_SESSION_TTL_S", default_value_t = synod_jobs_agent::DEFAULT_SESSION_TTL_S, value_name = "SECONDS")]
    job_session_ttl_s: u64,
    /// Let balancers and other containers reach isolated containers only by TLS, even at the ports
    /// that a job publishes
    #[arg(long, env = "SYNOD_PRIVATE_PORTS", value_parser = clap::builder::BoolishValueParser::new())]
    private_ports: bool,
    /// Run programs without an image only as this user, and refuse containers that are not isolated,
    /// so that tasks cannot read this machine's keys. `root` lifts both restrictions [default: for root
    /// with credentials, synod-task or else nobody]
    #[arg(long, env = "SYNOD_TASK_USER", value_name = "USER")]
    task_user: Option<String>,
    /// Take jobs even from a cluster in which anyone who reaches a node may run them
    #[arg(long, env = "SYNOD_ALLOW_EVERYBODY", value_parser = clap::builder::BoolishValueParser::new())]
    allow_everybody: bool,
    /// Directory for job output, for objects, and for the certificate from --join
    #[arg(long, default_value = "synod-worker", value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    storage: StorageArgs,
    /// Log level; logs go to standard error
    #[arg(long, env = "SYNOD_LOG_LEVEL", default_value = "info", value_name = "LEVEL")]
    log_level: String,
    /// Log format: text or json
    #[arg(long, env = "SYNOD_LOG_FORMAT", default_value = "text", value_name = "FORMAT")]
    log_format: Parsed<LogFormat>,
}

/// Loads or creates the worker's key, for clusters without tickets. Like task records, it survives
/// restarts.
fn load_or_create_key(data_dir: &Path) -> CliResult<String> {
    let path = data_dir.join("key");
    let failed = |e: std::io::Error| format!("{}: {e}", path.display());
    std::fs::create_dir_all(data_dir).map_err(failed)?;
    match std::fs::read_to_string(&path) {
        Ok(key) if !key.is_empty() => return Ok(key),
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(failed(e)),
        _ => {}
    }
    let random_u64 = || getrandom::u64().map_err(|e| format!("no entropy: {e}"));
    let key = format!("{:016x}{:016x}", random_u64()?, random_u64()?);
    node::write_secret(&path, &key).map_err(failed)?;
    Ok(key)
}

/// Runs jobs until signaled to stop.
pub fn run(args: WorkerArgs) -> ServerResult {
    let log_level = args.log_level.clone();
    let log_format = args.log_format.clone();
    node::start_logging(&Settings { log_level, log_format, ..Settings::default() })?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))?.block_on(serve(args))
}

/// Stops a revoked worker, or reloads one so that it connects to a new member too. Returns the
/// error.
async fn interrupt_agent(
    agent: AgentHandle,
    interruption: Interruption,
    program: &Path,
) -> synod_facts::Error {
    match interruption {
        Interruption::Revoked(reason) => {
            agent.stop(AgentStop::Shutdown).await;
            crate::removal(reason)
        }
        Interruption::NewMember => {
            tracing::info!("the cluster has a new member; reloading");
            agent.reexec(program).await.into()
        }
    }
}

/// Returns the size of the key cache of the member with this configuration file, if there is one.
fn member_cache_bytes(config: &Path) -> u64 {
    // A machine without a vote gets the file when it takes one.
    if matches!(config.try_exists(), Ok(false)) {
        return 0;
    }
    let file = toml_file::read::<PartialSettings>(config).unwrap_or_else(|error| {
        tracing::warn!(error, "assuming that the member's cache has its default size");
        PartialSettings::default()
    });
    file.cache_bytes.unwrap_or_else(synod_kv_runtime::memory::default_cache_bytes)
}

fn machine_settings(args: &WorkerArgs) -> CliResult<MachineSettings> {
    Ok(MachineSettings {
        cache_bytes: args.member_config.as_deref().map_or(0, member_cache_bytes),
        private_ports: args.private_ports,
        task_user: choose_task_user(args.task_user.as_deref(), false)?,
        ..MachineSettings::parse(&args.job_offer, &args.job_attributes)?
    })
}

/// Returns the gate that asks the nodes whether they admit strangers.
fn ask_nodes(verifier: &Arc<Verifier>) -> WorkGate {
    let verifier = verifier.clone();
    work_gate(move || {
        let verifier = verifier.clone();
        async move { verifier.is_trusted().await }
    })
}

async fn serve(mut args: WorkerArgs) -> ServerResult {
    if let Some(file) = args.members.access.cluster_file() {
        return Err(job_agent::cluster_file_error(file).into());
    }
    // A mistake in these settings must not use up a join token.
    let mut overrides = machine_settings(&args)?;
    let Presence { name, listen: address, advertise_url, identity } =
        args.join.resolve(&mut args.members, &args.data_dir).await?;
    let has_secrets = args.members.access.has_credentials();
    overrides.task_user = choose_task_user(args.task_user.as_deref(), has_secrets)?;

    let mut terminate = signal(SignalKind::terminate()).map_err(|e| e.to_string())?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|e| e.to_string())?;
    let mut restart_signal = signal(SignalKind::user_defined2()).map_err(|e| e.to_string())?;
    // Resolve the path now: an upgrade may replace the file later.
    let program =
        std::env::current_exe().map_err(|e| format!("cannot find the current executable: {e}"))?;
    let tls_options = args.members.access.client_cert().map(|(cert, key)| TlsOptions {
        cert: cert.into(),
        key: key.into(),
        protocols: vec!["http/1.1"],
        ..TlsOptions::default()
    });
    let session_ttl = synod_jobs_agent::session_ttl(args.job_session_ttl_s)?;
    let tls = tls_options.map(Tls::open).transpose()?;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = advertise_url.unwrap_or_else(|| format!("{scheme}://{address}"));
    let (scheme, host) = url.split_once("://").unwrap_or((scheme, &url));
    let key = load_or_create_key(&args.data_dir)?;
    synod_clock::keep_history(&args.data_dir).map_err(|e| e.to_string())?;
    let url_with_key = format!("{scheme}://worker:{key}@{host}");
    let key_header = Access::default().header_at(&url_with_key).unwrap_or_default();
    let verifier = Arc::new(Verifier::new(args.members.endpoints.clone(), access().clone()));
    // A user name in the URL keeps clients from sending their own passwords there.
    let url = if verifier.uses_tickets().await {
        format!("{scheme}://worker@{host}")
    } else {
        url_with_key
    };
    let gate = if args.allow_everybody { WorkGate::default() } else { ask_nodes(&verifier) };
    let authority = synod_api_jobs::Authority::Worker(verifier.clone());
    let mut router = Router::new(OutputGuard { verifier, key_header }, Vec::new(), Arc::default());
    synod_api_jobs::output::route(&mut router, job_agent::jobs_dir(&args.data_dir), authority);
    let connections = reserve_descriptors(node::raise_open_file_limit());
    let connections_per_address = connections;
    let streams = STREAMS_MAX;
    let limits = ConnectionLimits { connections, connections_per_address, streams };
    let listen = ListenConfig { tls: tls.clone(), setting: "--listen", ..address.into() };
    let serving = router.serve(&[listen], limits).await.map_err(|e| e.to_string())?;
    let context = WorkerContext {
        name: &name,
        data_dir: &args.data_dir,
        endpoints: &args.members.endpoints,
        access: access(),
        tls,
        machine: &overrides,
    };
    let _storage = args.storage.start(context).await?;
    let agent_config = job_agent::AgentConfig {
        name: name.clone(),
        endpoints: args.members.endpoints.clone(),
        access: access().clone(),
        offered: std::sync::Arc::default(),
        address: url,
        overrides,
        session_ttl,
        may_schedule: identity.is_none(),
        gate,
    };
    let agent = job_agent::spawn_agent(agent_config, &args.data_dir)?;
    tracing::info!(node = name, %address, "ready for jobs");
    sd_notify::ready();
    let interrupted = async {
        match identity {
            Some(mut identity) => identity.maintain(access().clone(), args.members.endpoints).await,
            None => std::future::pending().await,
        }
    };
    let stop = tokio::select! {
        interruption = interrupted => return Err(interrupt_agent(agent, interruption, &program).await),
        _ = terminate.recv() => job_agent::sigterm_reason(),
        _ = interrupt.recv() => AgentStop::Shutdown,
        _ = restart_signal.recv() => {
            tracing::info!(file = %program.display(), "restarting with the current binary");
            return Err(agent.reexec(&program).await.into());
        }
    };
    tracing::info!("stopping");
    sd_notify::stopping();
    agent.stop(stop).await;
    serving.close();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_without_a_member_has_no_key_cache() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("synod.toml");
        let default = Settings::default().cache_bytes;
        assert_eq!(member_cache_bytes(&file), 0);
        for (text, bytes) in [("cache-bytes = 7", 7), ("name = 'a'", default), ("[", default)] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(member_cache_bytes(&file), bytes, "{text}");
        }
    }
}
