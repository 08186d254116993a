//! Health checks for service instances and election candidates.

use super::reports::Reports;
use super::shell::{self, LeftBehind};
use crate::Outcome;
use clap::Args;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;
use synod_coord::Health;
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
    /// Passes if the command, run by `sh -c`, exits with 0.
    Command(String),
    /// Passes if the instance reports itself healthy at least this often.
    Ttl(Duration),
}

/// Defaults for [`CheckFlags`].
const EVERY_MS: u64 = 500;
const RISE: u32 = 2;
const FALL: u32 = 3;

/// The result of a successful round of checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Passed {
    /// All checks passed.
    All,
    /// All checks passed, one of them with this warning.
    Warns(String),
    /// A port check failed only because the command is not running. The other checks passed.
    Others,
}

/// The rules that decide whether a check passes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Rules {
    /// Synod's rules: any status from 200 to 399 passes.
    #[default]
    Own,
    /// Consul's rules: a status from 200 to 299 passes, after any followed redirects. A 429 status
    /// is a warning, and so is a healthy report with a message.
    Consul {
        /// Whether to follow redirects.
        follows: bool,
    },
}

/// Maximum number of redirects per check.
const REDIRECTS_MAX: usize = 10;

/// How checks are done, and what they must come to.
#[derive(Args, Clone)]
pub struct CheckFlags {
    /// How to check its health: tcp:HOST:PORT, http://HOST:PORT/PATH or exec:COMMAND (and,
    /// of a service's instance, ttl:SECONDS: it reports itself); repeated, all must pass;
    /// without any it is healthy as long as this process runs
    #[arg(long, value_name = "CHECK")]
    pub check: Vec<Check>,
    /// Time between checks (half of it while one fails that has passed), and for one check (less then)
    #[arg(long, default_value_t = EVERY_MS, value_name = "MS")]
    every: u64,
    /// Checks in a row that must pass before it is healthy
    #[arg(long, default_value_t = RISE, value_name = "COUNT")]
    rise: u32,
    /// Checks in a row that must fail before it is not
    #[arg(long, default_value_t = FALL, value_name = "COUNT")]
    fall: u32,
    #[arg(skip)]
    rules: Rules,
}

impl CheckFlags {
    /// Creates flags with the default interval and thresholds.
    pub fn usual(check: Vec<Check>) -> CheckFlags {
        CheckFlags { check, every: EVERY_MS, rise: RISE, fall: FALL, rules: Rules::Own }
    }

    /// Creates flags with the given interval, where a single result changes the health.
    pub fn new(check: Vec<Check>, every: Duration) -> CheckFlags {
        let every = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
        CheckFlags { check, every, rise: 1, fall: 1, rules: Rules::Own }
    }

    /// Sets the rules.
    pub fn by(self, rules: Rules) -> CheckFlags {
        CheckFlags { rules, ..self }
    }

    /// Returns a health tracker in the unknown state.
    pub fn health(&self) -> Health {
        Health::new(self.rise, self.fall)
    }

    /// Returns whether any check connects to a port.
    pub fn ask_a_port(&self) -> bool {
        self.check.iter().any(Check::asks_a_port)
    }

    /// Returns the shortest TTL of any `ttl` check.
    pub fn ttl(&self) -> Option<Duration> {
        let ttl = |c: &Check| if let Check::Ttl(ttl) = c { Some(*ttl) } else { None };
        self.check.iter().filter_map(ttl).min()
    }

    /// Runs the checks periodically and sends each round's result. Checks run twice as often while
    /// a healthy instance is failing. `reports` feeds the `ttl` checks. If this process runs the
    /// command that serves the ports, `command` says whether it is running.
    pub fn run(
        &self,
        reports: Option<Reports>,
        command: Option<watch::Receiver<bool>>,
    ) -> mpsc::Receiver<Outcome<Passed>> {
        let (tx, rx) = mpsc::channel(1);
        let (checks, every) = (self.check.clone(), Duration::from_millis(self.every.max(10)));
        let mut pace = Pace { every, usual: Duration::ZERO, health: self.health() };
        // Ports that respond before the command starts belong to another process, and must stay up.
        let (mut ran, mut another) = (false, command.is_none());
        let rules = self.rules;
        tokio::spawn(async move {
            let runs = || command.as_ref().is_some_and(|runs| *runs.borrow());
            loop {
                let begun = Instant::now();
                let result =
                    round(&checks, another || runs(), pace.time(), rules, reports.as_ref()).await;
                ran |= runs();
                another |= !ran && result == Ok(Passed::All);
                for _ in 0..pace.counts(result.is_ok(), begun.elapsed()) {
                    if tx.send(result.clone()).await.is_err() {
                        return;
                    }
                }
                tokio::time::sleep_until(begun + pace.pause()).await;
            }
        });
        rx
    }
}

/// Lower bound on the shortened timeout after a failure, since the machine may be busy. The timeout
/// still never exceeds the interval.
const TIME_IN_DOUBT: Duration = Duration::from_millis(250);

/// The schedule and timeout of checks.
struct Pace {
    /// The normal interval, which is also the normal timeout.
    every: Duration,
    /// Duration of the last successful check.
    usual: Duration,
    health: Health,
}

impl Pace {
    /// Returns the next check's timeout. It is shorter while health is in doubt, but still allows
    /// for a check as slow as the last successful one.
    fn time(&self) -> Duration {
        if !self.health.is_in_doubt() {
            return self.every;
        }
        (self.every / 2).max(TIME_IN_DOUBT).max(2 * self.usual).min(self.every)
    }

    /// Records a check, and returns how many results it counts as. A check that hung counts as the
    /// two fast failures that would have fit in the same time.
    fn counts(&mut self, passed: bool, took: Duration) -> u32 {
        let count = if !passed && took >= self.every { 2 } else { 1 };
        for _ in 0..count {
            self.health.checked(passed);
        }
        if passed {
            self.usual = took;
        }
        count
    }

    /// Returns the time from the start of one check to the start of the next.
    fn pause(&self) -> Duration {
        if self.health.is_in_doubt() { self.every / 2 } else { self.every }
    }
}

/// Runs the checks up to the first failure. `runs` means that port checks must pass.
async fn round(
    checks: &[Check],
    runs: bool,
    within: Duration,
    rules: Rules,
    reports: Option<&Reports>,
) -> Outcome<Passed> {
    let mut passed = Passed::All;
    for check in checks {
        match check.run(within, rules, reports).await {
            Err(_) if !runs && check.asks_a_port() => passed = Passed::Others,
            Ok(Passed::All) => {}
            other => passed = other?,
        }
    }
    Ok(passed)
}

impl FromStr for Check {
    type Err = String;

    fn from_str(text: &str) -> Outcome<Check> {
        let bad = || {
            format!(
                "{text:?} is no check: tcp:HOST:PORT, http://HOST:PORT/PATH, exec:COMMAND or ttl:SECONDS"
            )
        };
        if let Some(rest) = text.strip_prefix("http://") {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            let port = if authority.contains(':') { "" } else { ":80" };
            let authority = format!("{authority}{port}");
            return Ok(Check::Http { authority, path: format!("/{path}") });
        }
        match text.split_once(':') {
            Some(("tcp", at)) if at.contains(':') => Ok(Check::Tcp(at.into())),
            Some(("exec", command)) if !command.is_empty() => Ok(Check::Command(command.into())),
            Some(("ttl", seconds)) => match seconds.parse::<f64>() {
                Ok(s) if (0.01..=86_400.0).contains(&s) => {
                    Ok(Check::Ttl(Duration::from_secs_f64(s)))
                }
                _ => Err(bad()),
            },
            Some(("https", _)) => Err("checks over https are not built: use exec:curl".into()),
            _ => Err(bad()),
        }
    }
}

impl Check {
    fn asks_a_port(&self) -> bool {
        matches!(self, Check::Tcp(_) | Check::Http { .. })
    }

    /// Runs one check with a timeout.
    async fn run(
        &self,
        within: Duration,
        rules: Rules,
        reports: Option<&Reports>,
    ) -> Outcome<Passed> {
        match tokio::time::timeout(within, self.once(rules, reports)).await {
            Ok(done) => done,
            Err(_) => Err(format!("no result within {} ms", within.as_millis())),
        }
    }

    async fn once(&self, rules: Rules, reports: Option<&Reports>) -> Outcome<Passed> {
        match self {
            Check::Ttl(ttl) => match reports {
                Some(reports) => reports.judge(*ttl).map(|words| match rules {
                    Rules::Consul { .. } if !words.is_empty() => Passed::Warns(words),
                    _ => Passed::All,
                }),
                None => Err("nobody can report here".into()),
            },
            Check::Tcp(at) => {
                TcpStream::connect(at).await.map(|_| Passed::All).map_err(|e| format!("{at}: {e}"))
            }
            Check::Http { authority, path } => {
                by_http(authority.clone(), path.clone(), rules).await
            }
            Check::Command(command) => shell::run(command, &[], Stdio::null(), LeftBehind::Ends)
                .await
                .map(|()| Passed::All),
        }
    }
}

async fn by_http(mut authority: String, mut path: String, rules: Rules) -> Outcome<Passed> {
    for _ in 0..REDIRECTS_MAX {
        let answer = get(&authority, &path).await?;
        let words = format!("http://{authority}{path}: {}", answer.status);
        let place = answer.headers.get("location").and_then(|place| place.to_str().ok());
        match (rules, answer.status.as_u16(), place) {
            (_, 200..=299, _) | (Rules::Own, 300..=399, _) => return Ok(Passed::All),
            (Rules::Consul { .. }, 429, _) => return Ok(Passed::Warns(words)),
            (Rules::Consul { follows: true }, 301..=303 | 307 | 308, Some(place)) => {
                let next = redirected(&authority, &path, place);
                (authority, path) =
                    next.ok_or(format!("{words}, to a place that is not http://"))?;
            }
            _ => return Err(words),
        }
    }
    Err(format!("http://{authority}{path}: it is the last of {REDIRECTS_MAX} redirects"))
}

/// Resolves a redirect's location to an authority and a path.
fn redirected(authority: &str, path: &str, place: &str) -> Option<(String, String)> {
    let place = place.split('#').next()?;
    let path = path.split('?').next()?;
    let url = match place.split(['/', '?']).next()? {
        scheme if scheme.ends_with(':') => place.to_owned(),
        _ if place.starts_with("//") => format!("http:{place}"),
        _ if place.starts_with('/') => format!("http://{authority}{place}"),
        "" => format!("http://{authority}{path}{place}"),
        _ => format!("http://{authority}{}/{place}", path.rsplit_once('/')?.0),
    };
    match url.parse() {
        Ok(Check::Http { authority, path }) => Some((authority, path)),
        _ => None,
    }
}

async fn get(authority: &str, path: &str) -> Outcome<http::response::Parts> {
    let words = |e: &dyn std::fmt::Display| format!("http://{authority}{path}: {e}");
    let stream = TcpStream::connect(authority).await.map_err(|e| words(&e))?;
    let io = TokioIo::new(stream);
    let (mut send, connection) =
        hyper::client::conn::http1::handshake(io).await.map_err(|e| words(&e))?;
    let connection = tokio::spawn(connection);
    let request = http::Request::get(path)
        .header("host", authority)
        .body(Empty::<bytes::Bytes>::new())
        .map_err(|e| words(&e))?;
    let answer = send.send_request(request).await.map_err(|e| words(&e));
    connection.abort();
    Ok(answer?.into_parts().0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A healthy one's, of three failures.
    fn pace(every: u64, usual: u64) -> Pace {
        let mut health = Health::new(1, 3);
        assert_eq!(health.checked(true), Some(true));
        let ms = Duration::from_millis;
        Pace { every: ms(every), usual: ms(usual), health }
    }

    /// From the begin of the first check that fails; each of them takes so long, or as
    /// long as it may.
    fn believed_after(mut pace: Pace, takes: Duration) -> Duration {
        let mut begun = Duration::ZERO;
        loop {
            let took = takes.min(pace.time());
            pace.counts(false, took);
            if pace.health.healthy() == Some(false) {
                return begun + took;
            }
            begun += took.max(pace.pause());
        }
    }

    #[test]
    fn a_check_that_hangs_is_believed_in_time() {
        let ms = Duration::from_millis;
        assert_eq!(believed_after(pace(500, 10), Duration::ZERO), ms(500));
        assert_eq!(believed_after(pace(500, 10), Duration::MAX), ms(750));
        assert_eq!(believed_after(pace(4_000, 10), Duration::MAX), ms(6_000));
    }

    #[test]
    fn a_slow_check_has_its_time_in_doubt_too() {
        let in_doubt = |every, usual| {
            let mut pace = pace(every, usual);
            assert_eq!(pace.time(), pace.every);
            assert_eq!(pace.counts(false, Duration::ZERO), 1);
            pace.time().as_millis()
        };
        assert_eq!(in_doubt(500, 10), 250);
        assert_eq!(in_doubt(500, 200), 400);
        assert_eq!(in_doubt(500, 400), 500);
        assert_eq!(in_doubt(100, 10), 100);
        assert_eq!(in_doubt(4_000, 10), 2_000);
    }

    /// A server whose paths say what it answers: `/302/503` leads to `/503`.
    async fn server() -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address").to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1_000];
                let length = stream.read(&mut request).await.expect("a request");
                let request = String::from_utf8_lossy(&request[..length]);
                let (status, place) = request.split(' ').nth(1).expect("a path")[1..].split_at(3);
                let answer = format!("HTTP/1.1 {status} X\r\nlocation: {place}\r\n\r\n");
                stream.write_all(answer.as_bytes()).await.expect("sent");
            }
        });
        address
    }

    #[tokio::test]
    async fn consuls_checks_follow_redirects_and_can_warn() {
        let at = server().await;
        let (follows, stays) = (Rules::Consul { follows: true }, Rules::Consul { follows: false });
        for (path, rules, wanted) in [
            ("/302/503", Rules::Own, "passes"),
            ("/429", Rules::Own, "fails"),
            ("/302/503", follows, "fails"),
            ("/307/301/200", follows, "passes"),
            ("/302/200", stays, "fails"),
            ("/429", follows, "warns"),
            ("/304/200", follows, "fails"),
            ("/302?again", follows, "fails"),
        ] {
            let found = match by_http(at.clone(), path.into(), rules).await {
                Ok(Passed::Warns(_)) => "warns",
                Ok(_) => "passes",
                Err(_) => "fails",
            };
            assert_eq!(found, wanted, "{path} by {rules:?}");
        }
        let to = |place| redirected("a:1", "/b/c?d", place).map(|(at, path)| at + &path);
        let all = ["e#f", "//g/h", "http://i:2", "https://j/", "exec:true/"].map(to);
        let wanted =
            [Some("a:1/b/e"), Some("g:80/h"), Some("i:2/"), None, Some("a:1/b/exec:true/")];
        assert_eq!(all, wanted.map(|url| url.map(String::from)));
    }

    #[test]
    fn checks_are_read_or_refused() {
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
