//! Diagnoses client load: dominant clients, slow watchers, expired leases and write contention.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, reporting};
use crate::signals::{ClientPattern, LockWait, Node, Signals};
use std::collections::BTreeMap;

/// The share of all requests, or of request time, at which a client is named.
const DOMINANT_SHARE: f64 = 0.5;
/// Minimum requests per second, and minimum in-flight requests, that count as load.
pub(crate) const RATE_MIN: f64 = 100.0;
const IN_FLIGHT_MIN: f64 = 1.0;
/// The number of lease expirations within ten seconds that is abnormal.
const EXPIRIES_MIN: u64 = 100;
/// Replaces `EXPIRIES_MIN` if a client tried to renew the leases after they expired.
const LATE_EXPIRIES_MIN: u64 = 20;
/// Transactions are contended if at least this many per second, and this fraction, fail their
/// condition.
const CONFLICT_RATE: f64 = 50.0;
const CONFLICT_RATIO: f64 = 0.8;
/// The method name of a transaction.
const TXN: &str = "KV/Txn";

/// A client's totals over all nodes.
#[derive(Default)]
struct ClientTotals<'a> {
    rate: f64,
    in_flight: f64,
    /// The request pattern with the most in flight.
    heaviest: Option<&'a ClientPattern>,
}

/// Finds the client that dominates these nodes' load. Returns the evidence and a remedy.
pub(crate) fn dominant_client(nodes: &[(&Node, &Signals)]) -> Option<(Vec<String>, String)> {
    let total = |metric: fn(&Signals) -> f64| nodes.iter().map(|(_, s)| metric(s)).sum::<f64>();
    let rate = total(|s| s.requests);
    let open = total(|s| s.in_flight);
    let mut clients: BTreeMap<&str, ClientTotals> = BTreeMap::new();
    for pattern in nodes.iter().flat_map(|(_, signals)| &signals.top_requests) {
        let sum = clients.entry(&pattern.client).or_default();
        sum.rate += pattern.rate;
        sum.in_flight += pattern.in_flight;
        if sum.heaviest.is_none_or(|most| most.in_flight < pattern.in_flight) {
            sum.heaviest = Some(pattern);
        }
    }
    // Rate and time often point to different clients: many short requests, or a few long ones.
    let share = |part: f64, total: f64, min: f64| if total >= min { part / total } else { 0.0 };
    let client_shares = clients.into_iter().map(|(client, sum)| {
        let shares = (share(sum.rate, rate, RATE_MIN), share(sum.in_flight, open, IN_FLIGHT_MIN));
        (client, sum, shares)
    });
    let (client, sum, (of_rate, of_open)) =
        client_shares.max_by(|(.., a), (.., b)| a.0.max(a.1).total_cmp(&b.0.max(b.1)))?;
    if of_rate.max(of_open) < DOMINANT_SHARE {
        return None;
    }
    let percent = |share: f64| share * 100.0;
    let mut evidence = vec![format!(
        "{client} sends {:.0} % of all requests ({:.0} per second), which take {:.0} % of the \
         processing time",
        percent(sum.rate / rate.max(sum.rate)),
        sum.rate,
        percent(of_open)
    )];
    if let Some(ClientPattern { call, keys, .. }) = sum.heaviest {
        let keys_suffix = if keys.is_empty() { String::new() } else { format!(" for {keys}") };
        evidence.push(format!("most of its load comes from {call}{keys_suffix}"));
    }
    let remedy = format!(
        "make {client} limit its request rate, paginate its reads, or watch instead of polling"
    );
    Some((evidence, remedy))
}

/// Reports clients that do not read their watch streams.
pub(crate) fn slow_watchers(nodes: &[Node]) -> Vec<Incident> {
    let stalled = reporting(nodes)
        .flat_map(|(node, signals)| signals.stalled_watchers.iter().map(move |d| (node, d)));
    let to_incident = |(node, (client, streams)): (&Node, &(String, u64))| Incident {
        cause: Cause::ClientDoesNotRead,
        node: node.name.clone(),
        summary: format!("{client} is not reading the responses that {} sends", node.name),
        certainty: Certainty::Certain,
        impact: "the client's watch events are delayed; other clients are not affected".into(),
        evidence: vec![format!("{streams} of its watch streams have a full send buffer")],
        remedy: format!("check whether {client} hangs, or make it watch fewer keys"),
        since_ms: None,
        context: Default::default(),
    };
    stalled.map(to_incident).collect()
}

/// Sums request rates over all nodes, by client and key prefix.
fn rates<'a>(
    patterns: impl Iterator<Item = &'a ClientPattern>,
) -> BTreeMap<(&'a str, &'a str), f64> {
    let mut sums = BTreeMap::new();
    patterns.for_each(|pattern| {
        *sums.entry((&*pattern.client, &*pattern.keys)).or_default() += pattern.rate
    });
    sums
}

/// Reports mass lease expiry, which deletes the attached keys.
pub(crate) fn expired_leases(nodes: &[Node]) -> Option<Incident> {
    let expired = reporting(nodes).map(|(_, signals)| signals.leases_expired).max()?;
    let futile = reporting(nodes).flat_map(|(_, signals)| &signals.futile_requests);
    let late_renewer = rates(futile.filter(|pattern| pattern.call.ends_with("KeepAlive")));
    let late_renewer = late_renewer.into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
    let impact =
        "their keys were deleted, including locks, election entries and service registrations"
            .into();
    let certainty = Certainty::Certain;
    let since_ms = None;
    match late_renewer.filter(|_| expired >= LATE_EXPIRIES_MIN) {
        Some(((client, _), rate)) => Some(Incident {
            cause: Cause::LeasesRenewedLate,
            node: client.into(),
            summary: format!("{client} is losing its leases because it renews them too late"),
            evidence: vec![
                format!("{expired} leases expired in the last few seconds"),
                format!(
                    "{rate:.0} times per second, {client} tries to renew a lease that has already expired"
                ),
            ],
            remedy: format!(
                "make {client} renew after a third of the TTL, or use a longer TTL; check whether it pauses or is short of CPU"
            ),
            impact,
            certainty,
            since_ms,
            context: Default::default(),
        }),
        None => (expired >= EXPIRIES_MIN).then(|| Incident {
            cause: Cause::LeasesEnded,
            node: String::new(),
            summary: format!("{expired} leases expired in the last few seconds"),
            evidence: vec!["the leases were not renewed in time".into()],
            remedy: "look for a client that died, or was cut off; otherwise use a longer TTL"
                .into(),
            impact,
            certainty,
            since_ms,
            context: Default::default(),
        }),
    }
}

/// Reports compare-and-swaps that mostly fail. Each costs a consensus round and a sync, yet changes
/// nothing.
pub(crate) fn txn_conflicts(nodes: &[Node]) -> Option<Incident> {
    let rates_of = |list: fn(&Signals) -> &[ClientPattern]| {
        rates(
            reporting(nodes)
                .flat_map(|(_, signals)| list(signals))
                .filter(|pattern| pattern.call == TXN),
        )
    };
    let lost = rates_of(|signals| &signals.futile_requests);
    let total = rates_of(|signals| &signals.top_requests);
    let mut by_keys: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
    for (kind, rate) in &total {
        let sums = by_keys.entry(kind.1).or_default();
        *sums = (sums.0 + lost.get(kind).map_or(0.0, |lost| lost.min(*rate)), sums.1 + rate);
    }
    by_keys.retain(|_, (lost, total)| *lost >= CONFLICT_RATE && *lost >= *total * CONFLICT_RATIO);
    let (keys, (rate, of_all)) = by_keys.into_iter().max_by(|a, b| a.1.0.total_cmp(&b.1.0))?;
    let losers = lost.into_iter().filter(|(kind, _)| kind.1 == keys);
    let ((client, _), _) = losers.max_by(|a, b| a.1.total_cmp(&b.1))?;
    Some(Incident {
        cause: Cause::WritesCollide,
        node: keys.into(),
        summary: format!("Most transactions on {keys} fail their comparison"),
        certainty: Certainty::Likely,
        impact: "their clients keep retrying, and each attempt costs the cluster a write".into(),
        evidence: vec![
            format!(
                "{rate:.0} of {of_all:.0} transactions per second fail ({:.0} %)",
                rate / of_all * 100.0
            ),
            format!("{client} sends most of these transactions"),
        ],
        remedy: "make the clients retry with random backoff, take a lock first, or \
                 spread their writes over several keys"
            .into(),
        since_ms: None,
        context: Default::default(),
    })
}

/// Reports lock holders that wait for each other in a cycle.
pub(crate) fn deadlock(nodes: &[Node]) -> Option<Incident> {
    let lock_waits =
        reporting(nodes).map(|(_, signals)| &signals.deadlock).find(|cycle| !cycle.is_empty())?;
    let wait_lines = lock_waits.iter().map(|LockWait { waiter, lock, awaited }| match lock {
        Some(lock) => format!("{waiter} waits for the lock {lock}, which {awaited} holds"),
        None => format!("{waiter} waits for the session of {awaited} to end"),
    });
    Some(Incident {
        cause: Cause::Deadlock,
        node: String::new(),
        summary: "Lock holders are deadlocked".into(),
        certainty: Certainty::Certain,
        impact: "none of them makes progress, and their locks stay held".into(),
        evidence: wait_lines.collect(),
        remedy: "stop one of them, and make all clients acquire these locks in the same order"
            .into(),
        since_ms: None,
        context: Default::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(signals: Signals) -> Node {
        let name = String::from("n1");
        Node { id: name.clone(), name, signals: Some(signals), ..Node::default() }
    }

    fn pattern(client: &str, call: &str, rate: f64, open: f64) -> ClientPattern {
        let keys = "/jobs/".into();
        ClientPattern { client: client.into(), call: call.into(), keys, rate, in_flight: open }
    }

    fn dominant_summary(signals: Signals) -> Option<String> {
        let nodes = [node(signals)];
        dominant_client(&reporting(&nodes).collect::<Vec<_>>())
            .map(|(evidence, _)| evidence.join("; "))
    }

    #[test]
    fn client_with_most_requests_or_time_is_blamed() {
        let busy = Signals {
            requests: 10_000.0,
            in_flight: 8.0,
            top_requests: vec![
                pattern("10.0.0.7", "KV/Put", 8_000.0, 6.0),
                pattern("ann@10.0.0.8", "KV/Range", 9.0, 1.0),
            ],
            ..Signals::default()
        };
        let expected = "10.0.0.7 sends 80 % of all requests (8000 per second), which take 75 % of the \
             processing time; most of its load comes from KV/Put for /jobs/";
        assert_eq!(dominant_summary(busy.clone()).as_deref(), Some(expected));
        let large_reads = Signals {
            top_requests: vec![pattern("10.0.0.7", "KV/Range", 20.0, 7.0)],
            ..busy.clone()
        };
        assert!(
            dominant_summary(large_reads)
                .is_some_and(|text| text.contains("take 88 % of the processing time"))
        );
        let light_load =
            Signals { top_requests: vec![pattern("10.0.0.7", "KV/Put", 80.0, 0.1)], ..busy };
        assert_eq!(dominant_summary(light_load), None);
        let idle = Signals {
            requests: 5.0,
            in_flight: 0.01,
            top_requests: vec![pattern("10.0.0.7", "KV/Put", 5.0, 0.01)],
            ..Signals::default()
        };
        assert_eq!(dominant_summary(idle), None);
    }

    #[test]
    fn deadlock_evidence_lists_each_wait() {
        let lock_wait = |waiter: &str, lock: Option<&str>, awaited: &str| LockWait {
            waiter: waiter.into(),
            lock: lock.map(str::to_owned),
            awaited: awaited.into(),
        };
        assert_eq!(deadlock(&[node(Signals::default())]), None);
        let cycle = vec![lock_wait("db1:7", Some("a"), "db2:8"), lock_wait("db2:8", None, "db1:7")];
        let found = deadlock(&[node(Signals { deadlock: cycle, ..Signals::default() })]);
        let reason = [
            "db1:7 waits for the lock a, which db2:8 holds",
            "db2:8 waits for the session of db1:7 to end",
        ];
        assert_eq!(
            found.map(|incident| incident.evidence),
            Some(reason.map(str::to_owned).to_vec())
        );
    }

    #[test]
    fn client_renewing_expired_leases_is_reported() {
        let cause_with = |leases_expired| {
            let futile = vec![
                pattern("10.0.0.7", "KV/Txn", 90.0, 0.0),
                pattern("ann@10.0.0.8", "Lease/LeaseKeepAlive", 3.0, 0.0),
            ];
            expired_leases(&[node(Signals {
                leases_expired,
                futile_requests: futile,
                ..Signals::default()
            })])
            .map(|i| (i.cause, i.node))
        };
        assert_eq!(cause_with(30), Some((Cause::LeasesRenewedLate, "ann@10.0.0.8".into())));
        // No lease expired recently: the client is renewing one that it lost long ago.
        assert_eq!(cause_with(0), None);
    }

    #[test]
    fn contention_requires_high_conflict_rate_and_ratio() {
        let evidence_with = |lost: f64, total: f64| {
            let from_client = |client| Signals {
                top_requests: vec![
                    pattern(client, "KV/Txn", total, 1.0),
                    pattern(client, "KV/Range", 900.0, 1.0),
                ],
                futile_requests: vec![pattern(client, "KV/Txn", lost, 0.0)],
                ..Signals::default()
            };
            txn_conflicts(&[node(from_client("10.0.0.7")), node(from_client("10.0.0.8"))])
                .map(|i| i.evidence[0].clone())
        };
        assert_eq!(
            evidence_with(490.0, 500.0).as_deref(),
            Some("980 of 1000 transactions per second fail (98 %)")
        );
        assert_eq!((evidence_with(200.0, 500.0), evidence_with(10.0, 10.0)), (None, None));
    }

    #[test]
    fn mass_lease_expiry_and_unread_streams_are_reported() {
        let mut signals = Signals { leases_expired: 99, ..Signals::default() };
        assert_eq!(expired_leases(&[node(signals.clone())]), None);
        signals.leases_expired = 4_100;
        signals.stalled_watchers = vec![("10.0.0.8".into(), 2)];
        let nodes = [node(signals)];
        assert!(
            expired_leases(&nodes)
                .is_some_and(|i| i.summary == "4100 leases expired in the last few seconds")
        );
        assert_eq!(
            slow_watchers(&nodes)[0].summary,
            "10.0.0.8 is not reading the responses that n1 sends"
        );
    }
}
