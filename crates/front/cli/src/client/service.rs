//! `synod service`: service registration, health and failover.

use super::locks::with_timeout;
use super::{ConnectArgs, display_inline};
use crate::CliResult;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use std::io::IsTerminal;
use std::time::Duration;
use synod_cli_base::{access, print};
use synod_client::{Client, Error, Instance};
use synod_health::CheckFlags;
use synod_kv_coordination::{ServiceMode, check_service_name};
use synod_supervisor::heartbeats::PhiFlags;
use synod_supervisor::service::{self as agent, InstanceConfig};
use tonic::Code;

/// Exit code when the cluster does not respond (`EX_UNAVAILABLE`).
const EXIT_UNAVAILABLE: i32 = 69;

/// Arguments of `synod service`.
#[derive(Args)]
pub struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum ServiceCommand {
    /// Run the agent for one instance until interrupted: register it, check its health, and promote
    /// or demote it
    Register(Box<RegisterArgs>),
    /// List the instances of all services, or of one
    List {
        /// Service name
        name: Option<String>,
    },
    /// Exit with 0 if a service has an active instance, 1 if not, or 69 if the cluster is
    /// unreachable
    Health {
        /// Service name
        name: String,
    },
    /// Report an instance's own health to its ttl check
    Report {
        /// Service name
        name: String,
        /// Instance name
        #[arg(long)]
        instance: String,
        /// Health status
        #[arg(value_enum)]
        health: ReportedHealth,
        /// Human-readable description of the problem
        #[arg(long, default_value = "")]
        why: String,
    },
    /// Ask the active instance to step down so that another takes over
    Failover {
        /// Service name
        name: String,
        /// Instance to fail over to; defaults to the next in line
        #[arg(long, value_name = "INSTANCE")]
        to: Option<String>,
        /// Seconds to wait for the failover
        #[arg(long, default_value_t = 10, value_name = "SECONDS")]
        within: u64,
    },
}

/// Which instances are active.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Exactly one healthy instance is active
    #[value(name = "active/passive")]
    ActivePassive,
    /// All healthy instances are active
    #[value(name = "active/active")]
    ActiveActive,
}

/// Health status that an instance reports.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ReportedHealth {
    /// The instance is healthy
    Healthy,
    /// The instance is unhealthy
    Unhealthy,
}

/// Arguments of `synod service register`.
#[derive(Args)]
struct RegisterArgs {
    /// Service name
    name: String,
    /// Instance name [default: host and process id]
    #[arg(long)]
    instance: Option<String>,
    /// Address at which clients reach the instance
    #[arg(long, default_value = "")]
    address: String,
    /// Relative load balancing weight; 0 stops new requests [default: 1]
    #[arg(long, value_name = "SHARE", value_parser = clap::value_parser!(u32).range(..=1_000))]
    weight: Option<u32>,
    /// Release version, so that `synod explain` can report failures limited to one release
    #[arg(long, value_name = "VERSION", default_value = "")]
    release: String,
    /// Tag that other programs can select instances by; may be repeated
    #[arg(long, value_name = "WORD")]
    tag: Vec<String>,
    /// Service that this one depends on, so that `synod explain` can name the cause of a failure;
    /// may be repeated
    #[arg(long, value_name = "SERVICE")]
    needs: Vec<String>,
    /// Which instances are active
    #[arg(long, value_enum, default_value = "active/passive")]
    mode: Mode,
    #[command(flatten)]
    checks: CheckFlags,
    #[command(flatten)]
    phi: PhiFlags,
    /// Command to run with `sh -c` when the instance becomes active; if it fails, another instance
    /// takes over
    #[arg(long, value_name = "COMMAND")]
    on_promote: Option<String>,
    /// Command to run with `sh -c` when the instance becomes passive
    #[arg(long, value_name = "COMMAND")]
    on_demote: Option<String>,
    /// Time after which an instance with an unresponsive agent is replaced
    #[arg(
        long, default_value_t = 1, value_name = "SECONDS",
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    ttl: u64,
    /// Interval between agent heartbeats, which allow a failure to be detected before the TTL
    /// expires
    #[arg(
        long, default_value_t = 333, value_name = "MS",
        value_parser = clap::value_parser!(u64).range(10..)
    )]
    heartbeat: u64,
    /// Command to run while active (after --); when it exits, another instance takes over
    #[arg(last = true)]
    command: Vec<String>,
}

impl ServiceArgs {
    /// Returns whether this runs an instance's agent, which must continue if stdout is closed.
    pub(crate) fn is_register(&self) -> bool {
        matches!(self.command, ServiceCommand::Register(_))
    }

    pub(crate) async fn run(self) -> CliResult {
        let client = self.connect.client().await?;
        match self.command {
            ServiceCommand::Register(r) => {
                let r = *r;
                let instance = r.instance.unwrap_or_else(super::locks::default_owner);
                check_service_name("service", &r.name)?;
                check_service_name("instance", &instance)?;
                let config = InstanceConfig {
                    service: r.name,
                    instance,
                    address: r.address,
                    weight: r.weight,
                    version: r.release,
                    tags: r.tag,
                    dependencies: r.needs,
                    mode: match r.mode {
                        Mode::ActivePassive => ServiceMode::ActivePassive,
                        Mode::ActiveActive => ServiceMode::ActiveActive,
                    },
                    checks: r.checks,
                    phi: r.phi,
                    initial_report: None,
                    on_promote: r.on_promote,
                    on_demote: r.on_demote,
                    ttl: Duration::from_secs(r.ttl.max(1)),
                    heartbeat: Duration::from_millis(r.heartbeat.max(10)),
                    command: r.command,
                };
                agent::run(client, config).await
            }
            ServiceCommand::List { name } => list(&self.connect, &client, name.as_deref()).await,
            ServiceCommand::Health { name } => health(&self.connect, &client, &name).await,
            ServiceCommand::Report { name, instance, health, why: reason } => {
                let health =
                    if health == ReportedHealth::Healthy { Ok(()) } else { Err(reason.as_str()) };
                let report = client.report(&name, &instance, health);
                with_timeout(&self.connect, report).await
            }
            ServiceCommand::Failover { name, to, within: timeout } => {
                failover(&self.connect, &client, &name, to.as_deref(), Duration::from_secs(timeout))
                    .await
            }
        }
    }
}

/// Makes a call. If the cluster does not respond, exits with `EXIT_UNAVAILABLE`, so that scripts can tell
/// an outage from a negative result.
async fn call_or_exit<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Error>>,
) -> CliResult<T> {
    let reason = match tokio::time::timeout(timeout, call).await {
        Ok(Err(e @ Error::Unavailable(_))) => e.to_string(),
        Err(_) => super::no_quorum(timeout),
        Ok(Err(Error::Refused(s))) if s.code() == Code::Unimplemented => {
            return Err("this server has no service registry: it is not a Synod node".into());
        }
        Ok(done) => return done.map_err(|e| e.to_string()),
    };
    print::note(&reason);
    access::AccessFailure::in_message(&reason)
        .map(access::hint_for)
        .into_iter()
        .for_each(print::note);
    std::process::exit(EXIT_UNAVAILABLE)
}

async fn list(connect: &ConnectArgs, client: &Client, name: Option<&str>) -> CliResult {
    let instances = call_or_exit(connect.time_limit(), client.instances(name)).await?;
    let json = |i: &Instance| {
        let Instance { service, instance, record: r, silent, .. } = i;
        json!({
            "service": service, "instance": instance, "address": r.address,
            "mode": r.mode, "healthy": r.healthy, "active": i.is_active(), "token": r.token,
            "why": r.why, "weight": r.weight.unwrap_or(1), "silent": silent, "since_ms": r.since_ms,
            "version": r.version, "tags": r.tags, "needs": r.needs,
            "session": format!("{:x}", i.session),
        })
    };
    let row = |i: &Instance| {
        let role = if i.is_active() { "active" } else { "passive" };
        [&i.service, &i.instance, &i.record.address, role, &format_health(i)].map(str::to_owned)
    };
    if instances.is_empty() && std::io::stdout().is_terminal() {
        connect.print_hint("no instance is registered");
    }
    connect.print_list(&instances, json, ["SERVICE", "INSTANCE", "ADDRESS", "ROLE", "HEALTH"], row);
    Ok(())
}

/// Formats an instance's health.
fn format_health(i: &Instance) -> String {
    match (&i.silent, i.record.healthy) {
        (Some(reason), _) => format!("silent: {}", display_inline(reason.as_bytes())),
        (None, None) => "unknown".to_owned(),
        (None, Some(true)) => "healthy".to_owned(),
        (None, Some(false)) => format!("failing: {}", display_inline(i.record.why.as_bytes())),
    }
}

async fn health(connect: &ConnectArgs, client: &Client, name: &str) -> CliResult {
    let h = call_or_exit(connect.time_limit(), client.service_health(name)).await?;
    connect.print(
        json!({ "active": h.active, "healthy": h.healthy, "instances": h.instances }),
        format!("{} active, {} healthy, {} instances", h.active, h.healthy, h.instances),
    );
    if h.active == 0 {
        return Err(format!("service {name} has no active instance"));
    }
    Ok(())
}

async fn failover(
    connect: &ConnectArgs,
    client: &Client,
    name: &str,
    to: Option<&str>,
    timeout: Duration,
) -> CliResult {
    // Check that the cluster responds before starting the longer wait.
    call_or_exit(connect.time_limit(), client.service_health(name)).await?;
    let total_timeout = timeout.saturating_add(connect.time_limit());
    let (after, token) = call_or_exit(total_timeout, client.failover(name, to, timeout)).await?;
    let text = format!("{after} is now active, with token {token}");
    connect.print_raw(json!({ "instance": after, "token": token }), text);
    Ok(())
}
