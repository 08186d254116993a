//! Health checks for service instances and election candidates.

use super::heartbeats::HealthReports;
use super::shell::{self, Leftovers};
use crate::CliResult;
use clap::Args;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use std::io;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;
use synod_kv_coordination::HealthTracker;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// A health check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Check {
    /// Passes if the address accepts a TCP connection.
    Tcp(String),
    /// Passes if a GET returns a status from 200 to 399.
    Http {
        /// The `HOST:PORT`.
        authority: String,
        /// The path, including its leading slash.
        path: String,
    },
    /// Like `Http`, with a `Host` header that may differ from the address.
    HttpHost {
        /// The `HOST:PORT` to connect to.
        authority: String,
        /// The `Host` header.
        host: String,
        /// The path, including its leading slash.
        path: String,
    },
    /// Passes if the command, run by `sh -c`, exits with 0.
    Command(String),
    /// Passes if the instance reports itself healthy at least this often.
    Ttl(Duration),
}

/// Defaults for [`CheckFlags`].
const DEFAULT_INTERVAL_MS: u64 = 500;
const DEFAULT_RISE: u32 = 2;
const DEFAULT_FALL: u32 = 3;

/// The result of a successful round of checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckPass {
    /// All checks passed.
    All,
    /// All checks passed, one of them with this warning.
    Warning(String),
    /// A port check failed only because the command is not running. The other checks passed.
    PortsPending,
}

/// The reason why a check failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckFailure {
    /// A message for the user.
    pub message: String,
    /// Whether the checked port refused the connection.
    pub is_refused: bool,
}

impl CheckFailure {
    /// Describes a failed attempt to connect to `target`.
    fn connecting(target: &str, error: &io::Error) -> CheckFailure {
        let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
        CheckFailure { message: format!("{target}: {error}"), is_refused }
    }
}

impl From<String> for CheckFailure {
    fn from(message: String) -> CheckFailure {
        CheckFailure { message, is_refused: false }
    }
}

/// The result of a check, or of a round of checks.
pub type CheckResult = Result<CheckPass, CheckFailure>;

/// The rules that decide whether a check passes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CheckRules {
    /// Synod's rules: any status from 200 to 399 passes.
    #[default]
    Synod,
    /// Consul's rules: a status from 200 to 299 passes, after any followed redirects. A 429 status
    /// is a warning, and so is a healthy report with a message.
    Consul {
        /// Whether to follow redirects.
        follow_redirects: bool,
    },
}

/// Maximum number of redirects per check.
const REDIRECTS_MAX: usize = 10;

/// The health checks to run, with their timing and thresholds.
#[derive(Args, Clone)]
pub struct CheckFlags {
    /// Health check: tcp:HOST:PORT, http://HOST:PORT/PATH, exec:COMMAND or, for a service that
    /// reports its own health, ttl:SECONDS. Repeatable; all checks must pass. Without a check, the
    /// instance is healthy while this process runs
    #[arg(long, value_name = "CHECK")]
    pub check: Vec<Check>,
    /// Interval and timeout of the checks; both are shorter while a healthy instance fails them
    #[arg(long, default_value_t = DEFAULT_INTERVAL_MS, value_name = "MS")]
    every: u64,
    /// Consecutive passed checks after which the instance is healthy
    #[arg(long, default_value_t = DEFAULT_RISE, value_name = "COUNT")]
    rise: u32,
    /// Consecutive failed checks after which the instance is unhealthy
    #[arg(long, default_value_t = DEFAULT_FALL, value_name = "COUNT")]
    fall: u32,
    #[arg(skip)]
    rules: CheckRules,
    /// A fixed timeout. Without one, the timeout and the interval adapt to failures.
    #[arg(skip)]
    fixed_timeout: Option<Duration>,
}

impl CheckFlags {
    /// Creates flags with the default interval and thresholds.
    pub fn with_defaults(check: Vec<Check>) -> CheckFlags {
        CheckFlags {
            check,
            every: DEFAULT_INTERVAL_MS,
            rise: DEFAULT_RISE,
            fall: DEFAULT_FALL,
            rules: CheckRules::Synod,
            fixed_timeout: None,
        }
    }

    /// Creates flags with the given interval, where a single result changes the health.
    pub fn new(check: Vec<Check>, every: Duration) -> CheckFlags {
        let every = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
        CheckFlags { check, every, rise: 1, fall: 1, rules: CheckRules::Synod, fixed_timeout: None }
    }

    /// Sets a fixed interval, timeout and failure threshold. Until the instance is first healthy,
    /// checks run at least as often as by default, so a long interval does not delay its start.
    pub fn with_timing(self, interval: Duration, timeout: Duration, fall: u32) -> CheckFlags {
        let every = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
        CheckFlags { every, fall, fixed_timeout: Some(timeout), ..self }
    }

    /// Sets the rules.
    pub fn with_rules(self, rules: CheckRules) -> CheckFlags {
        CheckFlags { rules, ..self }
    }

    /// Returns a health tracker in the unknown state.
    pub fn health(&self) -> HealthTracker {
        HealthTracker::new(self.rise, self.fall)
    }

    /// Returns whether any check connects to a port.
    pub fn has_port_check(&self) -> bool {
        self.check.iter().any(Check::is_port_check)
    }

    /// Returns the shortest TTL of any `ttl` check.
    pub fn ttl(&self) -> Option<Duration> {
        let ttl = |c: &Check| if let Check::Ttl(ttl) = c { Some(*ttl) } else { None };
        self.check.iter().filter_map(ttl).min()
    }

    /// Runs the checks periodically and sends each round's result. Checks run twice as often while
    /// a healthy instance is failing. `reports` feeds the `ttl` checks. If this process runs the
    /// command that serves the ports, `command_running` says whether it is running.
    pub fn run(
        &self,
        reports: Option<HealthReports>,
        command_running: Option<watch::Receiver<bool>>,
    ) -> mpsc::Receiver<CheckResult> {
        let (tx, rx) = mpsc::channel(1);
        let (checks, interval) = (self.check.clone(), Duration::from_millis(self.every.max(10)));
        let mut schedule = CheckSchedule::new(interval, self.fixed_timeout, self.health());
        // Ports that respond before the command starts belong to another process, and must stay up.
        let (mut ran, mut foreign_ports) = (false, command_running.is_none());
        let rules = self.rules;
        tokio::spawn(async move {
            let is_running = || command_running.as_ref().is_some_and(|runs| *runs.borrow());
            loop {
                let started = Instant::now();
                let result = run_round(
                    &checks,
                    foreign_ports || is_running(),
                    schedule.timeout(),
                    rules,
                    reports.as_ref(),
                )
                .await;
                ran |= is_running();
                foreign_ports |= !ran && result == Ok(CheckPass::All);
                for _ in 0..schedule.record(result.is_ok(), started.elapsed()) {
                    if tx.send(result.clone()).await.is_err() {
                        return;
                    }
                }
                tokio::time::sleep_until(started + schedule.next_interval()).await;
            }
        });
        rx
    }
}

/// Lower bound on the shortened timeout after a failure, since the machine may be busy. The timeout
/// still never exceeds the interval.
const SUSPECT_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// The schedule and timeout of checks.
struct CheckSchedule {
    /// The normal interval, which is also the normal timeout.
    interval: Duration,
    /// Duration of the last successful check.
    last_duration: Duration,
    health: HealthTracker,
    /// See [`CheckFlags::with_timing`].
    fixed_timeout: Option<Duration>,
    was_healthy: bool,
}

impl CheckSchedule {
    fn new(interval: Duration, fixed_timeout: Option<Duration>, health: HealthTracker) -> Self {
        let last_duration = Duration::ZERO;
        CheckSchedule { interval, last_duration, health, fixed_timeout, was_healthy: false }
    }

    /// Returns the next check's timeout. It is shorter while health is in doubt, but still allows
    /// for a check as slow as the last successful one.
    fn timeout(&self) -> Duration {
        if let Some(timeout) = self.fixed_timeout {
            return timeout;
        }
        if !self.health.is_in_doubt() {
            return self.interval;
        }
        (self.interval / 2).max(SUSPECT_TIMEOUT_MIN).max(2 * self.last_duration).min(self.interval)
    }

    /// Records a check, and returns how many results it counts as. A check that hung counts as the
    /// two fast failures that would have fit in the same time.
    fn record(&mut self, passed: bool, elapsed: Duration) -> u32 {
        let hung = !passed && elapsed >= self.interval && self.fixed_timeout.is_none();
        let count = if hung { 2 } else { 1 };
        for _ in 0..count {
            self.health.record_check(passed);
        }
        self.was_healthy |= self.health.healthy() == Some(true);
        if passed {
            self.last_duration = elapsed;
        }
        count
    }

    /// Returns the time from the start of one check to the start of the next.
    fn next_interval(&self) -> Duration {
        match self.fixed_timeout {
            Some(_) if !self.was_healthy => {
                self.interval.min(Duration::from_millis(DEFAULT_INTERVAL_MS))
            }
            None if self.health.is_in_doubt() => self.interval / 2,
            _ => self.interval,
        }
    }
}

/// Runs the checks up to the first failure. `require_ports` means that port checks must pass.
async fn run_round(
    checks: &[Check],
    require_ports: bool,
    timeout: Duration,
    rules: CheckRules,
    reports: Option<&HealthReports>,
) -> CheckResult {
    let mut passed = CheckPass::All;
    for check in checks {
        match check.run(timeout, rules, reports).await {
            Err(_) if !require_ports && check.is_port_check() => passed = CheckPass::PortsPending,
            Ok(CheckPass::All) => {}
            other => passed = other?,
        }
    }
    Ok(passed)
}

impl FromStr for Check {
    type Err = String;

    fn from_str(text: &str) -> CliResult<Check> {
        let invalid_check = || {
            format!(
                "{text:?} is not a valid check: use tcp:HOST:PORT, http://HOST:PORT/PATH, \
                 exec:COMMAND or ttl:SECONDS"
            )
        };
        if let Some(rest) = text.strip_prefix("http://") {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            let port = if authority.contains(':') { "" } else { ":80" };
            let authority = format!("{authority}{port}");
            return Ok(Check::Http { authority, path: format!("/{path}") });
        }
        match text.split_once(':') {
            Some(("tcp", address)) if address.contains(':') => Ok(Check::Tcp(address.into())),
            Some(("exec", command)) if !command.is_empty() => Ok(Check::Command(command.into())),
            Some(("ttl", seconds)) => match seconds.parse::<f64>() {
                Ok(s) if (0.01..=86_400.0).contains(&s) => {
                    Ok(Check::Ttl(Duration::from_secs_f64(s)))
                }
                _ => Err(invalid_check()),
            },
            Some(("https", _)) => {
                Err("https checks are not supported: use an exec: check that runs curl".into())
            }
            _ => Err(invalid_check()),
        }
    }
}

impl Check {
    fn is_port_check(&self) -> bool {
        matches!(self, Check::Tcp(_) | Check::Http { .. } | Check::HttpHost { .. })
    }

    /// Runs one check with a timeout.
    async fn run(
        &self,
        timeout: Duration,
        rules: CheckRules,
        reports: Option<&HealthReports>,
    ) -> CheckResult {
        match tokio::time::timeout(timeout, self.probe(rules, reports)).await {
            Ok(done) => done,
            // Balancers match this message to recognize a timeout.
            Err(_) => Err(format!("no result within {} ms", timeout.as_millis()).into()),
        }
    }

    async fn probe(&self, rules: CheckRules, reports: Option<&HealthReports>) -> CheckResult {
        match self {
            Check::Ttl(ttl) => {
                let reports =
                    reports.ok_or_else(|| "ttl checks are not supported here".to_owned())?;
                let message = reports.verdict(*ttl)?;
                Ok(match rules {
                    CheckRules::Consul { .. } if !message.is_empty() => CheckPass::Warning(message),
                    _ => CheckPass::All,
                })
            }
            Check::Tcp(address) => TcpStream::connect(address)
                .await
                .map(|_| CheckPass::All)
                .map_err(|e| CheckFailure::connecting(address, &e)),
            Check::Http { authority, path } => {
                check_http(authority.clone(), path.clone(), rules).await
            }
            Check::HttpHost { authority, host, path } => {
                let status = get(authority, host, path).await?.status;
                match status.as_u16() {
                    200..=399 => Ok(CheckPass::All),
                    _ => Err(format!("http://{authority}{path}: {status}").into()),
                }
            }
            Check::Command(command) => shell::run(command, &[], Stdio::null(), Leftovers::Kill)
                .await
                .map(|()| CheckPass::All)
                .map_err(CheckFailure::from),
        }
    }
}

async fn check_http(mut authority: String, mut path: String, rules: CheckRules) -> CheckResult {
    for _ in 0..REDIRECTS_MAX {
        let response = get(&authority, &authority, &path).await?;
        let message = format!("http://{authority}{path}: {}", response.status);
        let location = response.headers.get("location").and_then(|location| location.to_str().ok());
        match (rules, response.status.as_u16(), location) {
            (_, 200..=299, _) | (CheckRules::Synod, 300..=399, _) => return Ok(CheckPass::All),
            (CheckRules::Consul { .. }, 429, _) => return Ok(CheckPass::Warning(message)),
            (
                CheckRules::Consul { follow_redirects: true },
                301..=303 | 307 | 308,
                Some(location),
            ) => {
                let next = resolve_redirect(&authority, &path, location);
                (authority, path) =
                    next.ok_or(format!("{message}: redirected to a URL that is not http://"))?;
            }
            _ => return Err(message.into()),
        }
    }
    Err(format!("http://{authority}{path}: stopped after {REDIRECTS_MAX} redirects").into())
}

/// Resolves a redirect's location to an authority and a path.
fn resolve_redirect(authority: &str, path: &str, location: &str) -> Option<(String, String)> {
    let location = location.split('#').next()?;
    let path = path.split('?').next()?;
    let url = match location.split(['/', '?']).next()? {
        scheme if scheme.ends_with(':') => location.to_owned(),
        _ if location.starts_with("//") => format!("http:{location}"),
        _ if location.starts_with('/') => format!("http://{authority}{location}"),
        "" => format!("http://{authority}{path}{location}"),
        _ => format!("http://{authority}{}/{location}", path.rsplit_once('/')?.0),
    };
    match url.parse() {
        Ok(Check::Http { authority, path }) => Some((authority, path)),
        _ => None,
    }
}

async fn get(
    authority: &str,
    host: &str,
    path: &str,
) -> Result<http::response::Parts, CheckFailure> {
    let url = format!("http://{authority}{path}");
    let describe = |e: &dyn std::fmt::Display| format!("{url}: {e}");
    let stream = TcpStream::connect(authority).await;
    let stream = stream.map_err(|e| CheckFailure::connecting(&url, &e))?;
    let io = TokioIo::new(stream);
    let (mut send, connection) =
        hyper::client::conn::http1::handshake(io).await.map_err(|e| describe(&e))?;
    let connection = tokio::spawn(connection);
    let request = http::Request::get(path)
        .header("host", host)
        .body(Empty::<bytes::Bytes>::new())
        .map_err(|e| describe(&e))?;
    let response = send.send_request(request).await.map_err(|e| describe(&e));
    connection.abort();
    Ok(response?.into_parts().0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the schedule of a healthy check with a failure threshold of three.
    fn healthy_schedule(interval_ms: u64, duration_ms: u64) -> CheckSchedule {
        let mut health = HealthTracker::new(1, 3);
        assert_eq!(health.record_check(true), Some(true));
        let ms = Duration::from_millis;
        CheckSchedule {
            last_duration: ms(duration_ms),
            ..CheckSchedule::new(ms(interval_ms), None, health)
        }
    }

    /// Returns the time from the first failing check until the instance is marked unhealthy. Each
    /// check takes the given time, capped by its timeout.
    fn time_to_unhealthy(mut schedule: CheckSchedule, check_duration: Duration) -> Duration {
        let mut started = Duration::ZERO;
        loop {
            let elapsed = check_duration.min(schedule.timeout());
            schedule.record(false, elapsed);
            if schedule.health.healthy() == Some(false) {
                return started + elapsed;
            }
            started += elapsed.max(schedule.next_interval());
        }
    }

    #[test]
    fn hanging_check_is_marked_unhealthy_in_time() {
        let ms = Duration::from_millis;
        assert_eq!(time_to_unhealthy(healthy_schedule(500, 10), Duration::ZERO), ms(500));
        assert_eq!(time_to_unhealthy(healthy_schedule(500, 10), Duration::MAX), ms(750));
        assert_eq!(time_to_unhealthy(healthy_schedule(4_000, 10), Duration::MAX), ms(6_000));
    }

    #[test]
    fn fixed_timing_is_obeyed_once_the_instance_is_healthy() {
        let seconds = Duration::from_secs;
        let mut schedule =
            CheckSchedule::new(seconds(2), Some(seconds(5)), HealthTracker::new(1, 3));
        assert_eq!(schedule.next_interval(), Duration::from_millis(500));
        schedule.record(true, Duration::ZERO);
        assert_eq!(schedule.next_interval(), seconds(2));
        assert_eq!(time_to_unhealthy(schedule, Duration::MAX), seconds(15));
    }

    #[test]
    fn timeout_after_a_failure_allows_for_slow_checks() {
        let in_doubt = |every, usual| {
            let mut schedule = healthy_schedule(every, usual);
            assert_eq!(schedule.timeout(), schedule.interval);
            assert_eq!(schedule.record(false, Duration::ZERO), 1);
            schedule.timeout().as_millis()
        };
        assert_eq!(in_doubt(500, 10), 250);
        assert_eq!(in_doubt(500, 200), 400);
        assert_eq!(in_doubt(500, 400), 500);
        assert_eq!(in_doubt(100, 10), 100);
        assert_eq!(in_doubt(4_000, 10), 2_000);
    }

    /// Starts a server whose response is set by the path: `/302/503` redirects to `/503`.
    async fn server() -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1_000];
                let length = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request[..length]);
                let (status, location) = request.split(' ').nth(1).unwrap()[1..].split_at(3);
                let response = format!("HTTP/1.1 {status} X\r\nlocation: {location}\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn consul_checks_follow_redirects_and_can_warn() {
        let address = server().await;
        let (follows, stays) = (
            CheckRules::Consul { follow_redirects: true },
            CheckRules::Consul { follow_redirects: false },
        );
        for (path, rules, wanted) in [
            ("/302/503", CheckRules::Synod, "passes"),
            ("/429", CheckRules::Synod, "fails"),
            ("/302/503", follows, "fails"),
            ("/307/301/200", follows, "passes"),
            ("/302/200", stays, "fails"),
            ("/429", follows, "warns"),
            ("/304/200", follows, "fails"),
            ("/302?again", follows, "fails"),
        ] {
            let found = match check_http(address.clone(), path.into(), rules).await {
                Ok(CheckPass::Warning(_)) => "warns",
                Ok(_) => "passes",
                Err(_) => "fails",
            };
            assert_eq!(found, wanted, "{path} by {rules:?}");
        }
        let to = |location| {
            resolve_redirect("a:1", "/b/c?d", location).map(|(address, path)| address + &path)
        };
        let resolved = ["e#f", "//g/h", "http://i:2", "https://j/", "exec:true/"].map(to);
        let expected =
            [Some("a:1/b/e"), Some("g:80/h"), Some("i:2/"), None, Some("a:1/b/exec:true/")];
        assert_eq!(resolved, expected.map(|url| url.map(String::from)));
    }

    #[tokio::test]
    async fn refused_connection_is_distinguished_from_other_failures() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = listener.local_addr().expect("the listener is bound").to_string();
        drop(listener);
        let http =
            |authority: &str| Check::Http { authority: authority.into(), path: "/503".into() };
        let checks = [
            (Check::Tcp(closed.clone()), true),
            (http(&closed), true),
            (http(&server().await), false),
        ];
        for (check, is_refused) in checks {
            let failure = check.probe(CheckRules::Synod, None).await.expect_err("the check fails");
            assert_eq!(failure.is_refused, is_refused, "{failure:?}");
        }
    }

    #[test]
    fn check_specs_are_parsed_or_rejected() {
        let read = |text: &str| text.parse::<Check>();
        assert_eq!(read("tcp:localhost:80"), Ok(Check::Tcp("localhost:80".into())));
        let http = Check::Http { authority: "x:80".into(), path: "/".into() };
        assert_eq!(read("http://x"), Ok(http));
        let http = Check::Http { authority: "x:8080".into(), path: "/health?a=b".into() };
        assert_eq!(read("http://x:8080/health?a=b"), Ok(http));
        assert_eq!(read("exec:true"), Ok(Check::Command("true".into())));
        assert_eq!(read("ttl:0.5"), Ok(Check::Ttl(Duration::from_millis(500))));
        for bad in ["", "tcp:80", "exec:", "https://x", "ping:x", "ttl:", "ttl:0", "ttl:-1"] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
    }
}
