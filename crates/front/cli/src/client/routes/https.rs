//! Waits for the certificates that a command has asked for, and fails if HTTPS does not work.

use crate::CliResult;
use std::time::{Duration, Instant};
use synod_cli_base::{note, printable};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A balancer gives an order three minutes.
const ORDER_TIMEOUT: Duration = Duration::from_secs(240);
/// The time within which a balancer that has just started makes itself known.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a host has no valid certificate.
pub(crate) enum Obstacle {
    Ordering,
    NoBalancer,
    Failed(String),
}

impl Obstacle {
    /// Returns the reason to give up, if there is one after this long.
    fn verdict(&self, waited: Duration) -> Option<&str> {
        match self {
            Obstacle::Ordering => {
                (waited > ORDER_TIMEOUT).then_some("its certificate is still not issued")
            }
            Obstacle::NoBalancer => (waited > BALANCER_TIMEOUT)
                .then_some("no `synod proxy` with --https-listen is running"),
            Obstacle::Failed(reason) => Some(reason),
        }
    }
}

/// Returns once `observe` lists no host, and fails once no listed host is worth waiting for.
pub(crate) async fn wait<F>(observe: impl Fn() -> F) -> CliResult
where
    F: Future<Output = CliResult<Vec<(String, Obstacle)>>>,
{
    let mut progressed = Instant::now();
    let mut fewest = usize::MAX;

    loop {
        let hosts = observe().await.map_err(|e| format!("cannot tell whether HTTPS works: {e}"))?;
        if hosts.is_empty() {
            return Ok(());
        }
        if hosts.len() < fewest {
            (fewest, progressed) = (hosts.len(), Instant::now());
            let names = Vec::from_iter(hosts.iter().map(|(host, _)| host.as_str()));
            note(&format!("waiting for the certificate of {}", names.join(", ")));
        }

        let describe = |(host, obstacle): &(String, Obstacle)| {
            let reason = obstacle.verdict(progressed.elapsed())?;
            Some(printable(&format!("HTTPS does not work for {host}: {reason}")))
        };
        if let Some(failures) = hosts.iter().map(describe).collect::<Option<Vec<_>>>() {
            return Err(format!(
                "{}\nSuch a host is not served, also not by HTTP. Everything else has taken effect, \
                 and the balancers keep trying. Check that the name leads to them, and that they \
                 reach the authority; then repeat this command to try again at once",
                failures.join("\n")
            ));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
