//! Detects repeated client mistakes in an otherwise healthy cluster.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, reporting};
use crate::signals::{ClientErrors, ClientPattern, Node, SeriesUsage, Signals};
use std::collections::BTreeMap;

/// The threshold for requests with bad credentials, per second. A mistyped password causes fewer.
const CREDENTIALS_RATE: f64 = 2.0;
/// The threshold for watches from a compacted revision, per second. A correct client sends one and
/// then rereads.
const COMPACTED_RATE: f64 = 5.0;
/// The thresholds for large reads: per second, and in flight. A backup reads only once.
const LARGE_RATE: f64 = 1.0;
const LARGE_IN_FLIGHT: f64 = 0.2;
/// The fraction of the per-address connection limit that triggers an incident. Limits below
/// `CONNECTIONS_MIN` are ignored.
const CONNECTIONS_RATIO: f64 = 0.9;
const CONNECTIONS_MIN: u64 = 20;

/// Returns all client mistakes, starting with those that affect other clients.
pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    let reads = top_pattern(nodes, |patterns| &patterns.large_reads);
    let reads =
        reads.filter(|pattern| pattern.rate >= LARGE_RATE && pattern.in_flight >= LARGE_IN_FLIGHT);
    let credentials =
        top_pattern(nodes, |patterns| &patterns.credentials).filter(|a| a.rate >= CREDENTIALS_RATE);
    let compacted =
        top_pattern(nodes, |patterns| &patterns.compacted).filter(|a| a.rate >= COMPACTED_RATE);
    let mut found = Vec::from_iter(reads.map(large_reads));
    found.extend(
        reporting(nodes).filter_map(|(node, s)| Some(series_limit(&node.name, s.series.as_ref()?))),
    );
    found.extend(reporting(nodes).filter_map(connections));
    found.extend(credentials.map(bad_credentials));
    found.extend(compacted.map(stale_watch));
    found
}

/// Returns the most frequent request pattern with a mistake, summed over all nodes.
fn top_pattern(
    nodes: &[Node],
    select: fn(&ClientErrors) -> &Vec<ClientPattern>,
) -> Option<ClientPattern> {
    let mut sums: BTreeMap<_, ClientPattern> = BTreeMap::new();
    for pattern in reporting(nodes).flat_map(|(_, signals)| select(&signals.client_errors)) {
        let sum = sums.entry((&pattern.client, &pattern.call, &pattern.keys));
        let sum =
            sum.or_insert_with(|| ClientPattern { rate: 0.0, in_flight: 0.0, ..pattern.clone() });
        (sum.rate, sum.in_flight) = (sum.rate + pattern.rate, sum.in_flight + pattern.in_flight);
    }
    sums.into_values().max_by(|a, b| a.rate.total_cmp(&b.rate))
}

fn large_reads(
    ClientPattern { client, keys, rate, in_flight: open, .. }: ClientPattern,
) -> Incident {
    Incident {
        cause: Cause::LargeReads,
        summary: format!("{client} repeatedly reads all keys under \"{keys}\""),
        certainty: Certainty::Certain,
        impact: "each response uses a node's memory and CPU, which delays other requests".into(),
        evidence: vec![format!(
            "{rate:.1} reads per second return over 4 MiB each, with {open:.1} in flight on average"
        )],
        remedy: format!(
            "change {client} to read these keys once, with pagination, and then watch them"
        ),
        node: client,
        since_ms: None,
        context: Default::default(),
    }
}

fn bad_credentials(ClientPattern { client, call, rate, .. }: ClientPattern) -> Incident {
    Incident {
        cause: Cause::BadCredentials,
        summary: format!("{client} keeps sending invalid credentials"),
        certainty: Certainty::Certain,
        impact: "these requests are refused".into(),
        evidence: vec![format!("{rate:.0} requests per second for {call} fail authentication")],
        remedy: format!(
            "give {client} the current password or S3 key pair; if it is not one of your clients, block it with a firewall"
        ),
        node: client,
        since_ms: None,
        context: Default::default(),
    }
}

fn stale_watch(ClientPattern { client, keys, rate, .. }: ClientPattern) -> Incident {
    Incident {
        cause: Cause::WatchIsCompacted,
        summary: format!("{client} keeps watching \"{keys}\" from a revision that was compacted"),
        certainty: Certainty::Likely,
        impact: "the client receives no updates and keeps using stale values".into(),
        evidence: vec![format!(
            "{rate:.0} of its watches per second are cancelled because of compaction"
        )],
        remedy: format!(
            "restart {client}; after such a cancellation it must read the keys again and watch from the revision of that response"
        ),
        node: client,
        since_ms: None,
        context: Default::default(),
    }
}

fn connections((node, signals): (&Node, &Signals)) -> Option<Incident> {
    let (client, open, allowed) = signals.client_errors.connections.as_ref()?;
    let name = &node.name;
    (*allowed >= CONNECTIONS_MIN && *open as f64 >= *allowed as f64 * CONNECTIONS_RATIO).then(
        || Incident {
            cause: Cause::TooManyConnections,
            node: client.clone(),
            summary: format!("{client} is near the per-address connection limit of {name}"),
            certainty: Certainty::Certain,
            impact: format!("at the limit, {name} closes new connections from that address"),
            evidence: vec![format!("{open} of {allowed} connections are open")],
            remedy: format!(
                "find the program on {client} that holds the connections (`ss -tnp`) and make it \
             close or reuse them; if the program is a proxy, raise max-connections-per-address"
            ),
            since_ms: None,
            context: Default::default(),
        },
    )
}

fn series_limit(name: &str, SeriesUsage { count, limit, metric, label }: &SeriesUsage) -> Incident {
    let ((metric, its), (label, values)) = (metric, label);
    let mut evidence = vec![format!(
        "the node has {count} time series (the limit is {limit}), of which {its} belong to {metric}"
    )];
    let is_cause = *its * 2 > *count && *values > 1;
    evidence.extend(is_cause.then(|| format!("the label {label} of {metric} has {values} values")));
    Incident {
        cause: Cause::TooManySeries,
        node: name.into(),
        summary: format!("{name} is at or near its series limit"),
        certainty: Certainty::Certain,
        impact:
            "at the limit the node refuses new series, so they are missing from graphs and alerts"
                .into(),
        evidence,
        remedy: if is_cause {
            format!("drop the label {label} at the source of {metric}, or by relabelling")
        } else {
            "raise the monitor-series setting, or scrape fewer metrics".into()
        },
        since_ms: None,
        context: Default::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::cluster;

    /// Returns the causes and culprits found when all three nodes report these client errors.
    fn causes_with(client_errors: ClientErrors) -> Vec<(Cause, String)> {
        let mut nodes = cluster();
        for node in &mut nodes {
            node.signals.as_mut().expect("the node has signals").client_errors =
                client_errors.clone();
        }
        incidents(&nodes).into_iter().map(|found| (found.cause, found.node)).collect()
    }

    #[test]
    fn client_error_rates_are_summed_across_nodes() {
        let causes_at_rate = |rate: f64| {
            let pattern = vec![ClientPattern {
                client: "a".into(),
                rate,
                in_flight: 1.0,
                ..ClientPattern::default()
            }];
            let credentials = pattern.clone();
            let compacted = pattern.clone();
            causes_with(ClientErrors {
                credentials,
                compacted,
                large_reads: pattern,
                connections: None,
            })
        };
        assert_eq!(causes_at_rate(0.1), []);
        let expected = [Cause::LargeReads, Cause::BadCredentials, Cause::WatchIsCompacted];
        assert_eq!(causes_at_rate(2.0), expected.map(|cause| (cause, "a".to_owned())));
    }

    #[test]
    fn connection_count_near_the_limit_is_reported() {
        let causes_for = |open, allowed| {
            causes_with(ClientErrors {
                connections: Some(("a".into(), open, allowed)),
                ..ClientErrors::default()
            })
        };
        assert_eq!((causes_for(100, 200), causes_for(4, 4)), (vec![], vec![]));
        assert_eq!(causes_for(190, 200)[0], (Cause::TooManyConnections, "a".into()));
    }

    #[test]
    fn label_is_blamed_only_if_its_metric_dominates() {
        let remedy = |its| {
            let metric = ("hits".into(), its);
            let label = ("id".into(), its);
            series_limit("n1", &SeriesUsage { count: 1_000, limit: 1_000, metric, label }).remedy
        };
        assert!(remedy(900).starts_with("drop the label id"));
        assert!(remedy(50).starts_with("raise the monitor-series"));
    }
}
