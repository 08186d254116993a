//! The agent for services that register with a proxy through Consul's API. As with `synod service
//! register`, each gets a session and health checks. Registrations are persisted in a directory for
//! the next start.

use crate::catalog::instances::registry_tags;
use crate::{Registrar, RegistrarFuture, Registration};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use synod_cli_base::CliResult;
use synod_client::Client;
use synod_health::{Check, CheckFlags, CheckRules};
use synod_kv_coordination::{HealthReport, ServiceMode, check_service_name};
use synod_supervisor::heartbeats::PhiFlags;
use synod_supervisor::service::{InstanceConfig, run_until};
use tokio::sync::{mpsc, watch};
use tokio::task::LocalSet;

/// Session TTL, after which the instances of a dead proxy disappear.
const TTL: Duration = Duration::from_secs(5);
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Interval of the check for instances that have been failing too long.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Retry count and delay for a rejected health report.
const REPORT_RETRIES: usize = 10;
const REPORT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a registration waits for the cluster. An earlier session of the instance may have to
/// expire first.
const CONFIRM_TIMEOUT: Duration = TTL.saturating_mul(2);
const CONFIRM_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum registrations per proxy.
const REGISTRATIONS_MAX: usize = 1_000;

struct Entry {
    registration: Registration,
    rejection: RejectionSlot,
    /// Dropping this stops the registration's agent.
    _stop: watch::Sender<bool>,
}

/// The reason an agent gave up, once it has.
type RejectionSlot = Arc<OnceLock<String>>;

type AgentStart = (InstanceConfig, watch::Receiver<bool>, RejectionSlot);

/// A proxy's Consul registrations.
pub struct ConsulRegistrar {
    dir: PathBuf,
    /// Host name of this machine, to which service IDs are scoped.
    host: String,
    client: Client,
    state: Mutex<State>,
}

struct State {
    entries: BTreeMap<String, Entry>,
    /// Channel to the agent thread; `None` during shutdown.
    agents: Option<mpsc::Sender<AgentStart>>,
}

/// Returns a registration's file, escaping the ID, which may contain anything.
fn registration_file(dir: &Path, id: &str) -> PathBuf {
    let is_safe = |b: u8| b.is_ascii_alphanumeric() || b == b'-';
    let escape = |b: u8| if is_safe(b) { char::from(b).to_string() } else { format!("%{b:02x}") };
    dir.join(format!("{}.json", id.bytes().map(escape).collect::<String>()))
}

/// Returns the file for the last health report. It is not synced: a lost or torn one leaves the
/// check critical.
fn report_file(dir: &Path, id: &str) -> PathBuf {
    registration_file(dir, id).with_extension("report")
}

/// Reads the last report, unless it is older than `ttl`.
fn last_report(file: &Path, ttl: Duration) -> Option<HealthReport> {
    let age = file.metadata().ok()?.modified().ok()?.elapsed().ok()?;
    HealthReport::decode(&std::fs::read(file).ok()?).filter(|_| age < ttl)
}

/// Removes a file if it exists.
fn remove(file: &Path) -> CliResult {
    match std::fs::remove_file(file) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("{}: {e}", file.display()))
        }
        _ => Ok(()),
    }
}

impl ConsulRegistrar {
    /// Restores the registrations persisted in `dir`. The returned thread exits once all agents
    /// have.
    pub fn open(
        dir: &Path,
        client: &Client,
        endpoints: &[String],
    ) -> CliResult<(Arc<ConsulRegistrar>, JoinHandle<()>)> {
        let describe = |e: std::io::Error| format!("--register {}: {e}", dir.display());
        std::fs::create_dir_all(dir).map_err(describe)?;
        let (agents, starts) = mpsc::channel(REGISTRATIONS_MAX);
        let name = "registrar".to_owned();
        let endpoints = endpoints.to_vec();
        let thread = std::thread::Builder::new().name(name).spawn(|| run_agents(starts, endpoints));
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let registrar = Arc::new(ConsulRegistrar {
            dir: dir.to_owned(),
            host,
            client: client.clone(),
            state: Mutex::new(State { entries: BTreeMap::new(), agents: Some(agents) }),
        });
        for entry in std::fs::read_dir(dir).map_err(describe)? {
            let path = entry.map_err(describe)?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let text = std::fs::read(&path).map_err(describe)?;
            let parsed = serde_json::from_slice(&text).map_err(|e| e.to_string());
            if let Err(e) = parsed.and_then(|registration| registrar.start_agent(registration)) {
                tracing::warn!(file = %path.display(), error = e, "cannot restore a registration");
            }
        }
        Ok((registrar, thread.map_err(describe)?))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the instance name, qualified by host because other machines may use the same ID.
    fn instance(&self, id: &str) -> String {
        format!("{id}@{}", self.host)
    }

    fn start_agent(&self, registration: Registration) -> CliResult {
        let instance = self.instance(&registration.id);
        check_service_name("service", &registration.service)?;
        check_service_name("instance", &instance)?;
        let checks = registration
            .checks
            .iter()
            .map(|check| check.parse())
            .collect::<CliResult<Vec<Check>>>()?;
        // Anyone who reaches the admin port may register, and must not be able to run programs
        // here.
        if checks.iter().any(|check| matches!(check, Check::Command(_))) {
            return Err("only HTTP, TCP and TTL checks are supported".into());
        }
        let mut state = self.lock();
        match state.entries.get(&registration.id) {
            // Programs often repeat their registration as a precaution.
            Some(known)
                if known.registration == registration && known.rejection.get().is_none() =>
            {
                return Ok(());
            }
            None if state.entries.len() == REGISTRATIONS_MAX => {
                return Err(format!("a proxy can register at most {REGISTRATIONS_MAX} instances"));
            }
            _ => {}
        }
        let report_path = report_file(&self.dir, &registration.id);
        // A report for the previous checks does not apply to the new ones.
        if state.entries.contains_key(&registration.id) {
            remove(&report_path)?;
        }
        let checks = CheckFlags::new(checks, registration.interval)
            .with_rules(CheckRules::Consul { follow_redirects: !registration.no_redirects });
        let config = InstanceConfig {
            service: registration.service.clone(),
            instance,
            address: registration.address.clone(),
            weight: registration.weight,
            version: registration.version.clone(),
            tags: registry_tags(&registration.tags, &registration.meta),
            dependencies: Vec::new(),
            mode: ServiceMode::ActiveActive,
            initial_report: checks.ttl().and_then(|ttl| last_report(&report_path, ttl)),
            checks,
            phi: PhiFlags::off(),
            on_promote: None,
            on_demote: None,
            ttl: TTL,
            heartbeat: HEARTBEAT,
            command: Vec::new(),
        };
        let (stop, stopped) = watch::channel(false);
        // The previous agent stops first, and the new one waits for it.
        let agents = state.agents.clone().ok_or("the proxy is stopping")?;
        let permit =
            agents.try_reserve().map_err(|e| format!("cannot start the registration: {e}"))?;
        state.entries.remove(&registration.id);
        let rejection = RejectionSlot::default();
        permit.send((config, stopped, rejection.clone()));
        state
            .entries
            .insert(registration.id.clone(), Entry { registration, rejection, _stop: stop });
        Ok(())
    }

    /// Waits until the cluster lists the instance. A rejected registration is removed.
    async fn wait_until_listed(&self, registration: &Registration) -> CliResult {
        let name = self.instance(&registration.id);
        loop {
            let entry = self
                .lock()
                .entries
                .get(&registration.id)
                .map(|entry| entry.rejection.get().cloned());
            if let Some(reason) = entry.ok_or("the instance was deregistered concurrently")? {
                self.deregister(&registration.id)?;
                return Err(format!("the cluster refused the registration: {reason}"));
            }
            let listed =
                self.client.instances(Some(&registration.service)).await.unwrap_or_default();
            let is_listed = listed.iter().any(|found| {
                found.instance == name
                    && found.record.address == registration.address
                    && found.record.tags == registry_tags(&registration.tags, &registration.meta)
                    && found.record.version == registration.version
            });
            if is_listed {
                return Ok(());
            }
            tokio::time::sleep(CONFIRM_POLL_INTERVAL).await;
        }
    }

    /// Stops all agents. The registrations are restored at the next start.
    pub fn stop(&self) {
        *self.lock() = State { entries: BTreeMap::new(), agents: None };
    }

    /// Deregisters instances that have been failing for longer than their `deregister_after`.
    pub async fn sweep(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let mut registrations = self.registrations();
            registrations.retain(|registration| registration.deregister_after.is_some());
            if registrations.is_empty() {
                continue;
            }
            // Without a response, their health is unknown.
            let Ok(found) = self.client.instances(None).await else { continue };
            for registration in registrations {
                let Some(after) = registration.deregister_after else { continue };
                let name = self.instance(&registration.id);
                let failing = found.iter().find(|i| {
                    i.service == registration.service
                        && i.instance == name
                        && i.record.healthy == Some(false)
                });
                if failing.is_some_and(|i| elapsed_since(i.record.since_ms) >= after) {
                    tracing::info!(
                        target: "synod::proxy",
                        service = registration.service,
                        instance = name,
                        "deregistering an instance: its check has been critical for longer than DeregisterCriticalServiceAfter"
                    );
                    if let Err(e) = self.deregister(&registration.id) {
                        tracing::warn!(target: "synod::proxy", instance = name, error = e, "it stays");
                    }
                }
            }
        }
    }
}

fn elapsed_since(unix_ms: u64) -> Duration {
    let timestamp = std::time::UNIX_EPOCH + Duration::from_millis(unix_ms);
    timestamp.elapsed().unwrap_or_default()
}

impl Registrar for ConsulRegistrar {
    fn register(&self, registration: Registration) -> Result<(), String> {
        let text = serde_json::to_vec(&registration).map_err(|e| e.to_string())?;
        let path = registration_file(&self.dir, &registration.id);
        self.start_agent(registration)?;
        synod_kv_runtime::write_atomically(&path, &text).map_err(|e| {
            format!(
                "the instance is registered, but will be forgotten when the proxy restarts: cannot write {}: {e}",
                path.display()
            )
        })
    }

    fn confirm(self: Arc<Self>, registration: Registration) -> RegistrarFuture {
        Box::pin(async move {
            let listed =
                tokio::time::timeout(CONFIRM_TIMEOUT, self.wait_until_listed(&registration)).await;
            listed.unwrap_or_else(|_| {
                Err(format!(
                    "the cluster has not accepted the registration within {} \
                     s; the proxy keeps retrying, and its log shows the reason",
                    CONFIRM_TIMEOUT.as_secs()
                ))
            })
        })
    }

    fn deregister(&self, id: &str) -> Result<bool, String> {
        // Otherwise the next start would restore it.
        remove(&report_file(&self.dir, id))
            .and_then(|()| remove(&registration_file(&self.dir, id)))?;
        synod_kv_runtime::sync_dir(&self.dir)
            .map_err(|e| format!("{}: {e}", self.dir.display()))?;
        Ok(self.lock().entries.remove(id).is_some())
    }

    fn report(&self, registration: &Registration, report: HealthReport) -> RegistrarFuture {
        let file = report_file(&self.dir, &registration.id);
        if let Err(e) = std::fs::write(&file, report.encode()) {
            tracing::warn!(target: "synod::proxy", file = %file.display(), error = %e, "cannot save a check's status");
        }
        let HealthReport { healthy, message } = report;
        let client = self.client.clone();
        let service = registration.service.clone();
        let instance = self.instance(&registration.id);
        Box::pin(async move {
            let mut result = client.report_with(&service, &instance, healthy, &message).await;
            // Programs report right after registering, before the instance may exist.
            for _ in 0..REPORT_RETRIES {
                if result.is_ok() {
                    break;
                }
                tokio::time::sleep(REPORT_RETRY_DELAY).await;
                result = client.report_with(&service, &instance, healthy, &message).await;
            }
            result.map_err(|e| e.to_string())
        })
    }

    fn registrations(&self) -> Vec<Registration> {
        self.lock().entries.values().map(|entry| entry.registration.clone()).collect()
    }
}

/// Runs all agents on one thread, since they are mostly idle.
fn run_agents(mut starts: mpsc::Receiver<AgentStart>, endpoints: Vec<String>) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            return tracing::error!(error = %e, "cannot start the thread that keeps service instances registered");
        }
    };
    let agents = LocalSet::new();
    agents.block_on(&runtime, async {
        let client = match synod_cli_base::access::connect(&endpoints).await {
            Ok(client) => client,
            Err(e) => return tracing::error!(error = e, "cannot start the thread that keeps service instances registered"),
        };
        while let Some((config, stopped, rejection)) = starts.recv().await {
            let client = client.clone();
            let name = format!("{}/{}", config.service, config.instance);
            tokio::task::spawn_local(async move {
                if let Err(e) = run_until(client, config, stopped).await {
                    tracing::warn!(target: "synod::proxy", instance = name, error = e, "cannot register a service instance");
                    rejection.get_or_init(|| e);
                }
            });
        }
    });
    // Let stopping agents close their sessions.
    runtime.block_on(agents);
}
