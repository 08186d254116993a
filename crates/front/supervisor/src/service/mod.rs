//! The agent of one service instance: keeps its session alive, runs its health checks, campaigns
//! for leadership, and promotes and demotes the instance.

mod record;
mod supervisor;

use crate::CliResult;
use crate::heartbeats::{HealthReports, PhiFlags};
use crate::print;
use crate::signals::Signals;
use record::{RegisterOutcome, permanent_error, register};
use std::convert::Infallible;
use std::time::Duration;
use supervisor::Supervisor;
use synod_client::{Client, Session, SessionOptions};
use synod_health::{CheckFlags, CheckResult};
use synod_kv_coordination::{
    HealthReport, HealthTracker, InstanceRecord, ServiceMode, handover_key,
};
use tokio::sync::{mpsc, watch};

/// Delay before retrying a call to the cluster.
pub const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Delay before reporting that the cluster does not respond.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// Timeout for releasing the lock or closing the session.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// An agent's configuration.
pub struct InstanceConfig {
    /// The service name.
    pub service: String,
    /// The instance name.
    pub instance: String,
    /// The address that clients connect to.
    pub address: String,
    /// The relative load-balancing weight.
    pub weight: Option<u32>,
    /// The instance's release version.
    pub version: String,
    /// Tags by which other programs select instances.
    pub tags: Vec<String>,
    /// Services that the instance depends on.
    pub dependencies: Vec<String>,
    /// Whether one instance is active, or all healthy ones.
    pub mode: ServiceMode,
    /// The health checks.
    pub checks: CheckFlags,
    /// Failure detector settings for the instance's reports.
    pub phi: PhiFlags,
    /// A report that was sent to an earlier agent and is still valid.
    pub initial_report: Option<HealthReport>,
    /// Hook run by `sh -c` before the instance becomes active.
    pub on_promote: Option<String>,
    /// Hook run by `sh -c` after the instance stops being active.
    pub on_demote: Option<String>,
    /// The session TTL.
    pub ttl: Duration,
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The command to run while the instance is active; may be empty.
    pub command: Vec<String>,
}

impl InstanceConfig {
    /// Logs a message about this instance to stderr.
    pub fn log(&self, message: &str) {
        print::note(&format!("{}/{} {message}", self.service, self.instance));
    }
}

/// The reason an agent's session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SessionEnd {
    Interrupted,
    Lost,
}

/// The agent's inputs: check results, handover requests (with their target) and the shutdown
/// signal.
struct Inbox {
    checks: mpsc::Receiver<CheckResult>,
    /// Tells the checks whether the command is running.
    is_running: watch::Sender<bool>,
    /// Notifications that the instance has stopped reporting (`ttl` checks).
    silences: mpsc::Receiver<String>,
    handovers: mpsc::Receiver<String>,
    interrupt: watch::Receiver<bool>,
}

/// Runs the agent until it is interrupted. If the session is lost, opens a new one and rejoins as a
/// passive instance.
pub async fn run(client: Client, config: InstanceConfig) -> CliResult {
    run_until(client, config, listen_for_interrupt()?).await
}

/// Like `run`, but stops when `interrupt` becomes true or its sender is dropped.
pub async fn run_until(
    client: Client,
    config: InstanceConfig,
    interrupt: watch::Receiver<bool>,
) -> CliResult {
    let reports = HealthReports::watch(&client, &config.service, &config.instance, &config.phi);
    reports.record(config.initial_report.clone());
    // Without a command, another process serves the ports.
    let is_running = watch::Sender::new(config.command.is_empty());
    let mut inbox = Inbox {
        silences: reports.silences(config.checks.ttl()),
        checks: config
            .checks
            .run(Some(Box::new(move |ttl| reports.verdict(ttl))), Some(is_running.subscribe())),
        is_running,
        handovers: follow_handovers(client.clone(), &config),
        interrupt,
    };
    let mut health = config.checks.health();
    let mut last_error = String::new();
    let mut before = None;
    loop {
        let options = SessionOptions {
            ttl: config.ttl,
            heartbeat: Some(config.heartbeat),
            // No grace period: an active instance stops at the deadline anyway.
            grace: Duration::ZERO,
            ..SessionOptions::named(&format!("{}/{}", config.service, config.instance))
        };
        let session = tokio::select! {
            session = client.open_session(options) => session,
            never = warn_if_unresponsive(&config, &mut last_error) => match never {},
            _ = inbox.interrupt.wait_for(|i| *i) => return Ok(()),
        };
        let session = match session {
            Ok(session) => session,
            Err(e) => {
                if let Some(error) = permanent_error(&e) {
                    return Err(error);
                }
                // Log each distinct error once, not on every retry.
                let error = e.to_string();
                if error != last_error {
                    config.log(&format!("cannot open a session, retrying: {error}"));
                    last_error = error;
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        };
        last_error.clear();
        let end = run_session(&client, &config, &session, before, &mut inbox, &mut health).await;
        before = Some(session.id());
        // The instance has stopped serving, so release anything it still holds.
        let closing = tokio::time::timeout(RELEASE_TIMEOUT, session.close());
        if end != Ok(SessionEnd::Lost) {
            let _ = closing.await;
            return end.map(drop);
        }
        synod_task::spawn(closing);
        config.log("lost its session");
    }
}

/// Logs once that the cluster does not respond. Never returns.
async fn warn_if_unresponsive(config: &InstanceConfig, last_error: &mut String) -> Infallible {
    tokio::time::sleep(WARN_AFTER).await;
    let reason = "the cluster is not responding; check that it has a quorum";
    if reason != last_error {
        config.log(&format!("cannot open a session, retrying: {reason}"));
        reason.clone_into(last_error);
    }
    std::future::pending().await
}

/// Registers and runs the instance for the lifetime of one session.
async fn run_session(
    client: &Client,
    config: &InstanceConfig,
    session: &Session,
    previous_session: Option<i64>,
    inbox: &mut Inbox,
    health: &mut HealthTracker,
) -> CliResult<SessionEnd> {
    let record = InstanceRecord {
        address: config.address.clone(),
        weight: config.weight,
        version: config.version.clone(),
        tags: config.tags.clone(),
        needs: config.dependencies.clone(),
        mode: config.mode,
        healthy: health.healthy(),
        ..InstanceRecord::default()
    };
    let registered = tokio::select! {
        registered = register(client, config, session, previous_session, &record) => registered?,
        _ = inbox.interrupt.wait_for(|i| *i) => return Ok(SessionEnd::Interrupted),
    };
    match registered {
        RegisterOutcome::Done => {
            Ok(Supervisor::new(client, config, session, record).supervise(inbox, health).await)
        }
        RegisterOutcome::Lost => Ok(SessionEnd::Lost),
    }
}

fn listen_for_interrupt() -> CliResult<watch::Receiver<bool>> {
    let mut signals = Signals::listen()?;
    let (tx, rx) = watch::channel(false);
    synod_task::spawn(async move {
        signals.termination().await;
        let _ = tx.send(true);
        // Keep the sender alive, because dropping it would wake all receivers.
        std::future::pending::<()>().await;
    });
    Ok(rx)
}

fn follow_handovers(client: Client, config: &InstanceConfig) -> mpsc::Receiver<String> {
    let (tx, rx) = mpsc::channel(1);
    let key = handover_key(&config.service);
    synod_task::spawn(async move {
        let mut requests = client.follow(&key);
        loop {
            match requests.next().await {
                Ok(to) => {
                    if tx.send(String::from_utf8_lossy(&to).into_owned()).await.is_err() {
                        return;
                    }
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    });
    rx
}
