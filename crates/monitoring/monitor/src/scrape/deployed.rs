//! Discovers which deployed programs serve metrics.
//!
//! An instance becomes a target only after it has returned a metrics page. A program without one is
//! therefore probed only occasionally, and has no `up` series that reports it as down.

use crate::config::{Job, ScrapeLimits};
use crate::relabel::{Action, Pattern, Rule};
use crate::scrape::discovery::ADDRESS;
use crate::scrape::exposition::parse;
use crate::scrape::manager::{ClusterContext, SecretFn, fetch};
use crate::scrape::targets::{APPLICATION, PATH, Target};
use crate::transport::client::Client;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_monitor_rules::RESERVED_NAMES;
use synod_promql::{Labels, NAME};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The `job` label of these targets. It avoids `synod`, because the built-in alerts treat a job
/// name that contains it as a node.
pub(crate) const JOB: &str = "deployed";
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// Time between two listings of the instances.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// Initial and maximum delay before an instance without metrics is probed again.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of targets, and of concurrent probes.
const TARGETS_MAX: usize = 500;
const PROBES_MAX: usize = 20;
/// Limits of one page.
const PAGE_BYTES_MAX: u64 = 4 << 20;
const SAMPLES_MAX: usize = 5_000;
const LABEL_VALUE_MAX: usize = 1_024;

/// Returns the scrape job.
pub(crate) fn job() -> Job {
    let mut job = Job::new(JOB, SCRAPE_INTERVAL);
    job.limits = ScrapeLimits {
        body: PAGE_BYTES_MAX,
        samples: SAMPLES_MAX,
        label_value: LABEL_VALUE_MAX,
        ..ScrapeLimits::default()
    };
    (job.honor_timestamps, job.http.follow_redirects) = (false, false);
    let pattern = Pattern::new(RESERVED_NAMES).expect("RESERVED_NAMES is not a valid pattern");
    job.metric_relabel =
        vec![Rule { source: vec![NAME.into()], pattern, ..Rule::new(Action::Drop) }];
    job
}

/// The scrape state of an instance.
enum Probe {
    HasMetrics,
    Pending { due: Instant, delay: Duration },
}

/// Keeps `targets` up to date. An instance whose labels specify a metrics path becomes a target
/// without a probe.
pub(crate) async fn discover(cluster: ClusterContext, targets: watch::Sender<Vec<Labels>>) {
    let job = Arc::new(job());
    let Ok(client) = Client::new(&job.http) else { return };
    let mut probe_results: HashMap<Labels, Probe> = HashMap::new();
    while !targets.is_closed() {
        tokio::time::sleep(LIST_INTERVAL).await;
        let list = cluster.deployed.clone();
        let Ok(instances) = synod_task::spawn_blocking(move || list()).await else { continue };
        let mut before = std::mem::take(&mut probe_results);
        let mut probes = JoinSet::new();
        for labels in instances.iter().filter(|labels| !labels.get(ADDRESS).is_empty()) {
            let probe = before.remove(labels).unwrap_or_else(|| match labels.get(PATH) {
                // A new instance gets one round to start listening.
                "" => {
                    Probe::Pending { due: Instant::now() + LIST_INTERVAL, delay: RETRY_DELAY_MIN }
                }
                _ => Probe::HasMetrics,
            });
            if let Probe::Pending { due, delay } = probe
                && due <= Instant::now()
                && probes.len() < PROBES_MAX
                && let Ok(Some(target)) = Target::new(&job, labels)
            {
                let client = client.clone();
                let labels = labels.clone();
                let secret = cluster.relay_secret.clone();
                probes.spawn(synod_task::boxed(async move {
                    (labels, delay, has_metrics(&client, &target, &secret).await)
                }));
            }
            probe_results.insert(labels.clone(), probe);
        }
        while let Some(probed) = probes.join_next().await {
            // A page that makes its probe panic must not end the discovery of the others.
            let Ok((labels, delay, found)) = probed else { continue };
            let due = Instant::now() + delay;
            let delay = RETRY_DELAY_MAX.min(4 * delay);
            probe_results.insert(
                labels,
                if found { Probe::HasMetrics } else { Probe::Pending { due, delay } },
            );
        }
        let is_target =
            |labels: &Labels| matches!(probe_results.get(labels), Some(Probe::HasMetrics));
        targets.send_replace(take_fairly(instances.into_iter().filter(is_target), TARGETS_MAX));
    }
}

/// Takes instances from each application in turn, so that one with many cannot displace the others.
fn take_fairly(instances: impl Iterator<Item = Labels>, count: usize) -> Vec<Labels> {
    let mut seen = HashMap::<String, usize>::new();
    let rank = |labels: Labels| {
        let rank = seen.entry(labels.get(APPLICATION).to_owned()).or_default();
        *rank += 1;
        (*rank, labels)
    };
    let mut ranked: Vec<_> = instances.map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().take(count).map(|(_, labels)| labels).collect()
}

async fn has_metrics(client: &Client, target: &Target, secret: &SecretFn) -> bool {
    let fetching = fetch(client, target, secret);
    let Ok(Ok(page)) = tokio::time::timeout(target.timeout, fetching).await else {
        return false;
    };
    is_metrics_page(&String::from_utf8_lossy(&page.text), page.openmetrics)
}

/// Many programs respond on every path, and a short response such as `ok 1` can look like a sample.
/// Metric names have several words.
fn is_metrics_page(text: &str, openmetrics: bool) -> bool {
    let is_metric = |line: &str| {
        let name = line.split([' ', '{']).next().unwrap_or_default();
        line.starts_with("# TYPE ") || !line.starts_with('#') && name.contains('_')
    };
    text.lines().any(is_metric) && parse(text, openmetrics, |_| Ok(()), |_, _, _| {}).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_needs_no_type_line() {
        assert!(is_metrics_page("orders_total{shop=\"a\"} 3\n", false));
        for other in ["", "version 2\n", "not_found\n", "<p>a_b 1</p>\n"] {
            assert!(!is_metrics_page(other, false), "{other}");
        }
    }

    #[test]
    fn application_with_many_instances_displaces_only_its_own() {
        let instances = ["a", "a", "a", "a", "b"].map(|name| Labels::new([(APPLICATION, name)]));
        let taken = take_fairly(instances.into_iter(), 3);
        assert!(taken.iter().map(|labels| labels.get(APPLICATION)).eq(["a", "b", "a"]));
    }
}
