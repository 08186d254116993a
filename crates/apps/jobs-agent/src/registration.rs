//! Registers and health-checks a task as a service instance. Before the task is stopped, its
//! connections are drained and it is deregistered.

use crate::isolated::{IsolatedInstance, IsolatedTask};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use synod_client::{
    Client, Error, InstanceRecord, LeftSession, Session, SessionOptions, address_of,
};
use synod_health::{Check, CheckFailure, CheckFlags, CheckResult, HttpTarget};
use synod_jobs::CheckSettings;
use synod_jobs_containers::has_balancer_connections;
use synod_jobs_relay::REPLACED_TAG;
use synod_kv_coordination::{HealthTracker, ServiceMode};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// The TTL of a registration. It stays short even if the node's session TTL is raised, because an
/// expired registration only removes the instance from the balancers until it registers again.
const TTL: Duration = Duration::from_secs(6);
/// Delay before retrying a cluster request.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for deregistering.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time balancers need to learn that an instance is draining.
const PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// Poll interval for open connections.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The kernel's TCP socket tables.
const SOCKET_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// Minimum interval between reports of a failing check whose error has changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of a health check error, characters.
const ERROR_MAX: usize = 200;
/// State codes in the socket tables.
const ESTABLISHED: &str = "01";
const LISTEN: &str = "0A";

/// The parameters of a registration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct InstanceSpec {
    pub service: String,
    pub instance: String,
    /// The service version.
    pub version: u64,
    /// The host and port it listens on.
    pub host: String,
    pub port: u16,
    /// The HTTP health check path, or `None` for a TCP check.
    pub path: Option<String>,
    pub check: CheckSettings,
    /// Whether its connections may last forever, so that a drain does not wait for them.
    pub is_tcp: bool,
    /// The bundle of its container, if it has one.
    pub bundle: PathBuf,
}

impl InstanceSpec {
    fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Starts the instance's health check, unless its container's check supplies the `verdicts`.
    pub fn run_checks(
        &self,
        verdicts: Option<mpsc::Receiver<CheckResult>>,
    ) -> (mpsc::Receiver<CheckResult>, HealthTracker) {
        if let Some(verdicts) = verdicts {
            return (verdicts, HealthTracker::new(1, 1));
        }
        let mut address = self.address();
        let settings = &self.check;
        let mut host = settings.host.clone();
        if IsolatedTask::has_private_port(&self.bundle) {
            host.get_or_insert(address);
            address = format!("127.0.0.1:{}", self.port);
        }
        let check = match self.path.clone() {
            Some(path) => {
                let headers = host.into_iter().map(|host| ("host".into(), host)).collect();
                Check::Http(HttpTarget {
                    headers,
                    ..HttpTarget::get(format!("http://{address}{path}"))
                })
            }
            None => Check::Tcp(address),
        };
        let checks = CheckFlags::with_defaults(vec![check]).with_timing(
            Duration::from_millis(settings.interval_millis()),
            Duration::from_millis(settings.timeout_millis()),
            settings.failure_threshold(),
        );
        (checks.run(None, None), checks.health())
    }
}

/// Returns an instance name that is valid in the registry.
pub(crate) fn instance_name(task: u32, node: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_graphic() && c != '/' { c } else { '-' };
    let node: String = node.chars().map(sanitize).take(100).collect();
    format!("{task}@{node}")
}

/// Extracts the host from a node's address.
pub(crate) fn host_of(address: &str) -> String {
    let host_port = address_of(address);
    let host = host_port.rsplit_once(':').map_or(host_port, |(host, _)| host);
    if host.is_empty() { "127.0.0.1".into() } else { host.into() }
}

/// An instance's health: `None` until known, then `Ok` or the check's error.
pub(crate) type CheckStatus = Option<Result<(), String>>;

/// What is known about an instance.
#[derive(Clone, Default)]
pub(crate) struct InstanceStatus {
    pub health: CheckStatus,
    /// Whether it is registered as its service's primary.
    pub is_primary: bool,
}

/// A handle to a running task's registration.
pub(crate) struct Registration {
    port: u16,
    bundle: PathBuf,
    is_tcp: bool,
    /// Whether calls go only to a primary. No other instance can take them until that has stopped.
    has_primary: bool,
    status: watch::Receiver<InstanceStatus>,
    /// Whether it was ever healthy, and so may have requests in flight.
    was_healthy: bool,
    stop: watch::Sender<Directive>,
    registrar: JoinHandle<Option<Session>>,
}

/// A command to the registration task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Directive {
    Run,
    /// Stop receiving new requests.
    Drain {
        has_successor: bool,
    },
    Deregister,
    /// Stay registered for the next agent.
    HandOver,
}

impl Registration {
    /// Registers the instance and keeps it registered across session loss. `was_healthy` means it
    /// was healthy under a previous agent, whose registration may still exist.
    pub fn start(
        client: Client,
        spec: InstanceSpec,
        was_healthy: bool,
        isolated: Option<IsolatedInstance>,
    ) -> Registration {
        let IsolatedInstance { tags, check_results, roles, is_listed_early } =
            isolated.unwrap_or_default();
        let port = spec.port;
        let address = spec.address();
        let is_tcp = spec.is_tcp;
        let bundle = spec.bundle.clone();
        let mode = ServiceMode::ActiveActive;
        let version = spec.version.to_string();
        let record = InstanceRecord { address, mode, version, tags, ..Default::default() };
        let (status, statuses) = watch::channel(InstanceStatus::default());
        let has_primary = roles.is_some();
        let (stop, stopped) = watch::channel(Directive::Run);
        let (results, checked) = spec.run_checks(check_results);
        let registrar = Registrar {
            client,
            spec,
            should_resume: was_healthy || is_listed_early,
            record,
            results,
            roles,
            is_listed_early,
            health: checked,
            status,
            directives: stopped,
        };
        Registration {
            port,
            bundle,
            is_tcp,
            has_primary,
            status: statuses,
            was_healthy,
            stop,
            registrar: synod_task::spawn(registrar.run()),
        }
    }

    /// Hands the registration over to the next agent. Returns its session, which is renewed until
    /// dropped.
    pub async fn hand_over(self) -> Option<Session> {
        let _ = self.stop.send(Directive::HandOver);
        self.registrar.await.ok().flatten()
    }

    /// Waits for the instance's health or role to change.
    pub async fn status_changed(&mut self) -> InstanceStatus {
        if self.status.changed().await.is_err() {
            // The registration task has exited because the instance is stopping.
            std::future::pending::<()>().await;
        }
        let status = self.status.borrow_and_update().clone();
        self.was_healthy |= status.health == Some(Ok(()));
        status
    }

    /// Deregisters the instance, first draining it for at most `timeout` if it was ever healthy.
    /// Balancers treat a deregistered instance as lost and retry its requests elsewhere. If it
    /// `has_successor`, they hold new requests for that.
    pub async fn deregister(self, timeout: Duration, has_successor: bool) {
        let was_healthy = self.was_healthy || self.status.borrow().health == Some(Ok(()));
        if was_healthy && !self.has_primary {
            let _ = self.stop.send(Directive::Drain { has_successor });
            let port = self.port;
            let is_tcp = self.is_tcp;
            let propagation_delay = PROPAGATION_DELAY.min(timeout);
            let bundle = &self.bundle;
            let wait_for_idle = async {
                tokio::time::sleep(propagation_delay).await;
                while !is_tcp && (has_socket(port, ESTABLISHED) || has_balancer_connections(bundle))
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                crate::network::drain_routed(bundle, timeout, has_successor).await;
            };
            let _ = tokio::time::timeout(timeout, wait_for_idle).await;
        }
        let _ = self.stop.send(Directive::Deregister);
        let _ = self.registrar.await;
    }
}

/// Waits until the instance is to drain, and returns whether it has a successor.
async fn drain_requested(directives: &mut watch::Receiver<Directive>) -> bool {
    let drain = directives.wait_for(|one| matches!(one, Directive::Drain { .. })).await;
    drain.is_ok_and(|one| *one == Directive::Drain { has_successor: true })
}

fn has_socket(port: u16, state: &str) -> bool {
    let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
    SOCKET_TABLES.iter().any(|file| count_sockets(&read(file), port, state) > 0)
}

/// Counts the sockets with this local port and state in a kernel socket table.
fn count_sockets(list: &str, port: u16, state: &str) -> usize {
    let is_match = |line: &&str| {
        let mut fields = line.split_whitespace().skip(1);
        let local = fields.next().and_then(|local| local.rsplit_once(':'));
        let port_matches = local.is_some_and(|(_, p)| u16::from_str_radix(p, 16) == Ok(port));
        port_matches && fields.nth(1) == Some(state)
    };
    list.lines().skip(1).filter(is_match).count()
}

fn session_options(name: &str) -> SessionOptions {
    SessionOptions { ttl: TTL, grace: Duration::MAX, ..SessionOptions::named(name) }
}

/// Resumes and keeps renewing a session that holds no locks.
pub(crate) async fn resume_session(
    client: &Client,
    id: i64,
    options: SessionOptions,
) -> Result<Session, Error> {
    client.resume_session(LeftSession { id, acquisitions: 0 }, options).await
}

/// The background task that keeps an instance registered.
struct Registrar {
    client: Client,
    spec: InstanceSpec,
    /// Whether it still has to look for a previous agent's registration.
    should_resume: bool,
    record: InstanceRecord,
    results: mpsc::Receiver<CheckResult>,
    /// The results of the primary check. With one, only the primary is registered as active.
    roles: Option<mpsc::Receiver<bool>>,
    is_listed_early: bool,
    health: HealthTracker,
    status: watch::Sender<InstanceStatus>,
    directives: watch::Receiver<Directive>,
}

impl Registrar {
    async fn open(&mut self) -> Result<Session, Error> {
        let InstanceSpec { service, instance, .. } = &self.spec;
        let options = session_options(&format!("{service}/{instance}"));
        if self.should_resume {
            let instances = self.client.instances(Some(service)).await?.into_iter();
            // A container's first tag has the ID of its run.
            let mut same_run = instances.filter(|known| {
                known.record.address == self.record.address
                    && known.record.tags.first() == self.record.tags.first()
            });
            if let Some(previous) = same_run.find(|known| known.instance == *instance) {
                match resume_session(&self.client, previous.session, options.clone()).await {
                    Ok(session) => {
                        (self.should_resume, self.record) = (false, previous.record);
                        return Ok(session);
                    }
                    Err(e @ Error::Unavailable(_)) => return Err(e),
                    Err(_) => {}
                }
            }
            self.should_resume = false;
        }
        self.client.open_session(options).await
    }

    async fn run(mut self) -> Option<Session> {
        let mut stopped = self.directives.clone();
        let stop = async move {
            let should_deregister =
                |stop: &Directive| matches!(stop, Directive::Deregister | Directive::HandOver);
            let stop = stopped.wait_for(should_deregister).await;
            stop.map_or(Directive::Deregister, |stop| *stop)
        };
        let mut stop = std::pin::pin!(stop);
        loop {
            let opened = tokio::select! {
                opened = self.open() => opened.inspect(Session::align_renewals),
                _ = &mut stop => return None,
            };
            let Ok(session) = opened else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            let directive = tokio::select! {
                () = self.maintain(&session) => Directive::Run,
                stops = &mut stop => stops,
            };
            if directive == Directive::HandOver {
                return Some(session);
            }
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await;
            if directive == Directive::Deregister {
                return None;
            }
            // While this node was cut off, another instance may have become the primary.
            if let Some(roles) = &mut self.roles {
                self.record.active = false;
                let _ = roles.try_recv();
            }
        }
    }

    /// Returns whether the record belongs in the registry. A starting instance is not failing, so
    /// it is left out, unless other containers need it.
    fn is_listed(&self) -> bool {
        self.record.healthy.is_some() || self.is_listed_early
    }

    /// Writes the record. Returns `false` if the session has ended.
    async fn register(&self, session: &Session) -> bool {
        let InstanceSpec { service, instance, .. } = &self.spec;
        let mut last_error = String::new();
        loop {
            match self.client.register(service, instance, session.id(), &self.record).await {
                Ok(()) => break,
                Err(Error::SessionOver) => return false,
                // Retry later. Balancers keep using their cached tables.
                Err(Error::Unavailable(_)) => {}
                Err(e) if e.to_string() == last_error => {}
                // An old instance of the same name may have to expire first.
                Err(e) => {
                    last_error = e.to_string();
                    let error = &*last_error;
                    tracing::warn!(
                        service,
                        instance,
                        error,
                        "cannot register a service instance; retrying"
                    );
                    let error = format!("the instance is not registered: {error}");
                    self.status.send_modify(|status| status.health = Some(Err(error)));
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        // Report it only now that the instance can receive requests.
        self.status.send_modify(|status| {
            status.is_primary = self.roles.is_some() && self.record.active;
            if self.record.healthy == Some(true) {
                status.health = Some(Ok(()));
            }
        });
        true
    }

    /// Keeps the registration up to date until `session` ends.
    async fn maintain(&mut self, session: &Session) {
        let mut directives = self.directives.clone();
        let mut is_changed = true;
        let mut reported_at = Instant::now();
        loop {
            if std::mem::take(&mut is_changed) && self.is_listed() && !self.register(session).await
            {
                return;
            }
            let result = tokio::select! {
                () = session.over() => return,
                has_successor = drain_requested(&mut directives),
                    if self.record.weight.is_none() =>
                {
                    (self.record.weight, is_changed) = (Some(0), true);
                    self.record.tags.extend(has_successor.then(|| REPLACED_TAG.to_owned()));
                    continue;
                }
                Some(is_primary) = async { self.roles.as_mut()?.recv().await } => {
                    is_changed = std::mem::replace(&mut self.record.active, is_primary) != is_primary;
                    continue;
                }
                Some(result) = self.results.recv() => result.map(drop),
            };
            // Balancers and other clients read the registry, but may not read the job's output.
            let without_output = match &result {
                Err(CheckFailure::Printed { reason, .. }) => Some(reason.clone()),
                _ => None,
            };
            let is_healthy = result.is_ok();
            let explanation = explain_failure(result, self.spec.port);
            let error_changed = match &self.status.borrow().health {
                Some(Err(before)) => {
                    !is_healthy && *before != explanation && reported_at.elapsed() > REPORT_INTERVAL
                }
                _ => false,
            };
            if let Some(healthy) =
                self.health.record_check(is_healthy).or(error_changed.then_some(false))
            {
                if !healthy {
                    reported_at = Instant::now();
                    self.status
                        .send_modify(|status| status.health = Some(Err(explanation.clone())));
                }
                if healthy || self.record.healthy.is_some() {
                    let record = &mut self.record;
                    record.healthy = Some(healthy);
                    if self.roles.is_none() {
                        record.active = healthy;
                    }
                    record.why = without_output.unwrap_or(explanation);
                    is_changed = true;
                }
            }
        }
    }
}

/// Returns a health check's error, with a hint for the most common mistakes.
fn explain_failure(result: Result<(), CheckFailure>, port: u16) -> String {
    let Err(failure) = result else { return String::new() };
    let mut reason: String = failure.to_string().chars().take(ERROR_MAX).collect();
    if matches!(failure, CheckFailure::Refused(_)) {
        reason += if has_socket(port, LISTEN) {
            ": the program listens on that port at another address; bind it to 0.0.0.0"
        } else {
            ": nothing listens there; make the program listen on $PORT, or deploy it with --no-port"
        };
    }
    reason
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_established_connections_per_port() {
        let list = "  sl  local_address rem_address   st tx_queue rx_queue\n\
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000\n\
            1: 0100007F:1F90 0100007F:9C40 01 00000000:00000000 00:00000000 00000000\n\
            2: 0100007F:9C40 0100007F:1F90 01 00000000:00000000 00:00000000 00000000\n\
            3: 0100007F:1F90 0100007F:9C42 06 00000000:00000000 00:00000000 00000000\n";
        assert_eq!(
            [8_080, 40_000, 80].map(|port| count_sockets(list, port, ESTABLISHED)),
            [1, 1, 0]
        );
    }

    #[test]
    fn wrong_bind_address_is_distinguished_from_wrong_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let failure = CheckFailure::Refused("Connection refused".into());
        let explanation = || explain_failure(Err(failure.clone()), port);
        assert!(explanation().contains("at another address"), "{}", explanation());
        drop(listener);
        assert!(explanation().contains("nothing listens there"), "{}", explanation());
    }

    #[test]
    fn instance_uses_the_host_of_its_node() {
        for (address, host) in [
            ("http://10.0.0.1:2379", "10.0.0.1"),
            ("https://[::1]:2379/", "[::1]"),
            ("n1.local:2379", "n1.local"),
            ("", "127.0.0.1"),
        ] {
            assert_eq!(host_of(address), host);
        }
        assert_eq!(instance_name(3, "rack/7 a"), "3@rack-7-a");
    }
}
