//! Ends a command with a failure unless the routes of its services answer.

use super::deploy::RolloutProgress;
use crate::CliResult;
use crate::client::ConnectArgs;
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use synod_cli_base::printable;
use synod_jobs_client::JobClient;
use synod_jobs_records::api::methods;
use synod_jobs_records::releases::ProbeRequest;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Fails if there are `failing` or `unchecked` routes. `subject` says what has succeeded.
pub(super) fn verdict<'a>(
    subject: &str,
    failing: impl IntoIterator<Item = (&'a String, &'a String)>,
    unchecked: impl IntoIterator<Item = &'a String>,
) -> CliResult {
    let broken =
        failing.into_iter().map(|(route, reason)| format!("{route} does not work: {reason}"));
    let unknown = unchecked.into_iter().map(|route| format!("no balancer has probed {route}"));
    let faults = Vec::from_iter(broken.chain(unknown).map(|fault| printable(&fault)));
    if faults.is_empty() {
        return Ok(());
    }

    Err(format!("{subject} as you asked, but {}", faults.join(", and ")))
}

/// Has the balancers probe a service's routes, and waits until all pass.
pub(super) async fn check(connect: &ConnectArgs, jobs: &JobClient, service: &str) -> CliResult {
    let subject = format!("{service} runs");
    let unknown = |reason: String| {
        format!("{subject} as you asked, but its routes were not probed: {reason}")
    };

    let mut request = ProbeRequest { service: service.to_owned(), renews: true };
    let mut progress = RolloutProgress::new();
    let asked = Instant::now();
    loop {
        let call = jobs.call::<methods::ProbeRoutes>(&request);
        let answer = connect.await_quorum(call).await.map_err(unknown)?;
        let results = answer.map_err(|error| unknown(error.to_string()))?;
        if asked.elapsed() >= Duration::from_millis(results.deadline_ms) {
            return verdict(&subject, &results.failing, &results.unchecked);
        }

        for (route, reason) in &results.failing {
            progress.say(printable(&format!("waiting for {route}: {reason}")));
        }
        request.renews = false;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`check`], for several services at once.
pub(super) async fn check_all(
    connect: &ConnectArgs,
    jobs: &JobClient,
    services: &[String],
) -> CliResult {
    let results = join_all(services.iter().map(|service| check(connect, jobs, service))).await;
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}
