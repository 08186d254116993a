//! The kinds of check, and the rules that judge their responses.

use crate::{CheckFailure, CheckPass, CheckResult, HttpTarget, Reach};
use http::StatusCode;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;
use synod_process::shell::{self, Leftovers};

/// A health check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Check {
    /// Passes if the address accepts a TCP connection.
    Tcp(String),
    /// Passes if the [`CheckRules`] accept the response's status.
    Http(HttpTarget),
    /// Passes if the command, run by `sh -c`, exits with 0.
    Command(String),
    /// Passes if the instance reports itself healthy at least this often.
    Ttl(Duration),
}

/// Judges an instance's own reports, given their TTL. Returns the last report's message.
pub type ReportSource = Box<dyn Fn(Duration) -> Result<String, String> + Send + Sync>;

/// The rules that decide whether a check passes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CheckRules {
    /// Any status from 200 to 399 passes.
    #[default]
    Synod,
    /// A status from 200 to 299 passes. A 429 status is a warning, and so is a healthy report with
    /// a message. Because anyone may register such a check, it has [`Reach::Restricted`].
    Consul {
        /// Whether to judge the last response instead of a redirect.
        follow_redirects: bool,
    },
}

impl CheckRules {
    /// Judges the status of a response. A warning or failure carries `message`.
    pub fn judge(self, status: StatusCode, message: String) -> CheckResult {
        match (self, status.as_u16()) {
            (_, 200..=299) | (CheckRules::Synod, 300..=399) => Ok(CheckPass::All),
            (CheckRules::Consul { .. }, 429) => Ok(CheckPass::Warning(message)),
            _ => Err(message.into()),
        }
    }

    pub(crate) fn reach(self) -> Reach {
        if self == CheckRules::Synod { Reach::Anywhere } else { Reach::Restricted }
    }
}

impl FromStr for Check {
    type Err = String;

    fn from_str(text: &str) -> Result<Check, String> {
        let invalid_check = || {
            format!(
                "{text:?} is not a valid check: use tcp:HOST:PORT, http://HOST:PORT/PATH, \
                 exec:COMMAND or ttl:SECONDS"
            )
        };
        if let Some(rest) = text.strip_prefix("http://") {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            let port = if authority.contains(':') { "" } else { ":80" };
            return Ok(Check::Http(HttpTarget::get(format!("http://{authority}{port}/{path}"))));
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
    pub(crate) fn is_port_check(&self) -> bool {
        matches!(self, Check::Tcp(_) | Check::Http(_))
    }

    pub(crate) async fn probe(
        &self,
        rules: CheckRules,
        reports: Option<&ReportSource>,
    ) -> CheckResult {
        match self {
            Check::Ttl(ttl) => {
                let reports =
                    reports.ok_or_else(|| "ttl checks are not supported here".to_owned())?;
                let message = reports(*ttl)?;
                Ok(match rules {
                    CheckRules::Consul { .. } if !message.is_empty() => CheckPass::Warning(message),
                    _ => CheckPass::All,
                })
            }
            Check::Tcp(address) => match rules.reach().connect(address).await {
                Ok(_) => Ok(CheckPass::All),
                Err(error) => Err(CheckFailure::from(&error).at(address)),
            },
            Check::Http(target) => {
                let url = target.redacted_url();
                let status = target.fetch(rules).await.map_err(|failure| failure.at(&url))?;
                rules.judge(status, format!("{url}: {status}"))
            }
            Check::Command(command) => {
                shell::run(command, &[], Stdio::null(), Leftovers::Kill).await?;
                Ok(CheckPass::All)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http(url: &str) -> Check {
        Check::Http(HttpTarget::get(format!("http://{url}")))
    }

    /// Starts a server whose response is set by the path: `/302/503` redirects to `/503`.
    async fn server() -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        synod_task::spawn(async move {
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
        let follows = CheckRules::Consul { follow_redirects: true };
        let stays = CheckRules::Consul { follow_redirects: false };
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
            let found = match http(&format!("{address}{path}")).probe(rules, None).await {
                Ok(CheckPass::Warning(_)) => "warns",
                Ok(_) => "passes",
                Err(_) => "fails",
            };
            assert_eq!(found, wanted, "{path} by {rules:?}");
        }
    }

    #[tokio::test]
    async fn refused_connection_is_distinguished_from_other_failures() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = listener.local_addr().expect("the listener is bound").to_string();
        drop(listener);
        let checks = [
            (Check::Tcp(closed.clone()), true),
            (http(&closed), true),
            (http(&format!("{}/503", server().await)), false),
        ];
        for (check, is_refused) in checks {
            let failure = check.probe(CheckRules::Synod, None).await.expect_err("the check fails");
            assert_eq!(matches!(failure, CheckFailure::Refused(_)), is_refused, "{failure:?}");
        }
    }

    #[test]
    fn check_specs_are_parsed_or_rejected() {
        let read = |text: &str| text.parse::<Check>();
        assert_eq!(read("tcp:localhost:80"), Ok(Check::Tcp("localhost:80".into())));
        assert_eq!(read("http://x"), Ok(http("x:80/")));
        assert_eq!(read("http://x:8080/health?a=b"), Ok(http("x:8080/health?a=b")));
        assert_eq!(read("exec:true"), Ok(Check::Command("true".into())));
        assert_eq!(read("ttl:0.5"), Ok(Check::Ttl(Duration::from_millis(500))));
        for bad in ["", "tcp:80", "exec:", "https://x", "ping:x", "ttl:", "ttl:0", "ttl:-1"] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
    }
}
