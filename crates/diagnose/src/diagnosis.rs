//! Derives incidents and warnings from signals.

use crate::cause::Cause;
use crate::signals::{LeaderChange, Node, ServiceSummary, Signals};
use crate::suffering::{self, MonitorFindings};
use crate::timeline::ChangeEvent;
use crate::{
    addresses, cells, client_errors, exhaustion, jobs, links, load, lost_state, machine, restarts,
    services, zookeeper,
};
use serde::Serialize;

/// The log write latency that counts as slow, ms.
const SLOW_WRITE_MS: f64 = 100.0;
/// A slow disk is singled out if it is this many times slower than the others.
const SLOW_FACTOR: f64 = 5.0;
/// A single write outstanding for this long counts as hung, ms.
const HUNG_WRITE_MS: u64 = 500;
/// In an idle cluster, slow writes on several nodes are only a warning below this latency, ms.
const IDLE_HUNG_MS: u64 = 5_000;
/// The time allowed for an election, ms.
const ELECTION_MS: u64 = 3_000;
/// Free disk space thresholds: an incident below `FREE_BYTES_MIN` bytes or the fraction `FREE_RATIO_MIN`, a
/// warning below `FREE_RATIO_WARN`.
const FREE_BYTES_MIN: u64 = 1 << 30;
const FREE_RATIO_MIN: f64 = 0.03;
const FREE_RATIO_WARN: f64 = 0.15;
/// The exit reason of a node that was stopped gracefully.
pub const GRACEFUL_STOP: &str = "it was told to stop";
/// The time an unexpected exit is reported after the restart.
const WARNING_TTL_MS: u64 = 3_600_000;
/// The warning period before a certificate expires.
const CERT_WARNING_S: i64 = 30 * 86_400;
/// The number of incidents with one cause at which the summary gives a count.
const SUMMARY_COUNT_MIN: usize = 4;
/// Minimum writes for a meaningful latency.
const WRITES_MIN: u64 = 3;

/// The confidence in a verdict.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Certainty {
    /// No other cause fits.
    Certain,
    /// This cause fits best.
    Likely,
    /// This cause fits, but so do others.
    Possible,
}

/// A diagnosed fault.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Incident {
    /// The machine-readable cause.
    pub cause: Cause,
    /// The affected node, link, service or client; empty for the whole cluster.
    pub node: String,
    /// A one-sentence description.
    pub what: String,
    /// The confidence in the cause.
    pub certainty: Certainty,
    /// The impact on clients.
    pub harm: String,
    /// The supporting observations.
    pub evidence: Vec<String>,
    /// The suggested fix.
    pub remedy: String,
    /// The time it was first observed, if known; Unix time, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The latest preceding change that could have caused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<ChangeEvent>,
}

/// A condition that may become an incident.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Warning {
    /// A one-sentence description.
    pub what: String,
    /// The suggested fix.
    pub remedy: String,
}

/// The cluster's health.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Diagnosis {
    /// A one-sentence summary.
    pub summary: String,
    /// Incidents, most severe first.
    pub incidents: Vec<Incident>,
    /// Conditions without impact so far.
    pub warnings: Vec<Warning>,
    /// Figures of services that stand out without harming clients. They need no action.
    pub unusual: Vec<String>,
    /// The names of the alerts that fire.
    pub alerts: Vec<String>,
    /// The member reports that were evaluated.
    pub nodes: Vec<Node>,
}

/// Diagnoses a cluster from its members' signals and its registered services.
pub fn analyze(nodes: Vec<Node>, services: &[ServiceSummary]) -> Diagnosis {
    analyze_with(nodes, services, &MonitorFindings::default())
}

/// Like [`analyze`], but also takes into account what a node found in its monitor's series.
pub fn analyze_with(
    nodes: Vec<Node>,
    services: &[ServiceSummary],
    found: &MonitorFindings,
) -> Diagnosis {
    let linked = (!found.calls.is_empty()).then(|| suffering::with_calls(services, found));
    let services = linked.as_deref().unwrap_or(services);
    let mut incidents = Vec::new();
    incidents.extend(exhaustion::certificates(&nodes));
    incidents.extend(addresses::incident(&nodes));
    incidents.extend(no_quorum(&nodes));
    incidents.extend(cells::incidents(&nodes));
    incidents.extend(nodes.iter().filter_map(|node| links::down(node, &nodes)));
    incidents.extend(links::mtu_black_holes(&nodes));
    incidents.extend(links::partitions(&nodes));
    let slow = nodes.iter().filter_map(|node| slow_disk(node, &nodes));
    let (harmless, slow): (Vec<_>, Vec<_>) = slow.partition(|one| is_harmless(one, &nodes));
    incidents.extend(slow);
    incidents.extend(machine::incidents(&nodes));
    incidents.extend(links::slow(&nodes));
    incidents.extend(links::lossy(&nodes));
    incidents.extend(load::expired_leases(&nodes));
    incidents.extend(load::txn_conflicts(&nodes));
    incidents.extend(load::slow_watchers(&nodes));
    incidents.extend(load::deadlock(&nodes));
    incidents.extend(lost_state::incidents(&nodes));
    incidents.extend(nodes.iter().filter_map(full_disk));
    incidents.extend(nodes.iter().filter_map(exhaustion::inodes));
    incidents.extend(exhaustion::lost_objects(&nodes));
    incidents.extend(zookeeper::incidents(&nodes));
    incidents.extend(services::incidents(services));
    incidents.extend(jobs::service_incidents(&nodes, services));
    incidents.extend(jobs::incidents(&nodes));
    let mut incidents = suffering::merge(incidents, found);
    let workers = crate::workers::incidents(&nodes, &incidents);
    incidents.extend(workers);
    incidents.extend(client_errors::incidents(&nodes));
    let responding = nodes.iter().filter(|node| node.signals.is_some()).count();
    let leader = leader(&nodes);
    let leads = leader.map_or("no node leads".into(), |node| format!("{} leads", node.name));
    let count = format!("{responding} of {} nodes answer, {leads}", nodes.len());
    let summary = match incidents.first() {
        None if responding < nodes.len() => format!("No fault is known, but only {count}."),
        None if leader.is_none() => format!("No fault is known yet: {count}."),
        None => match suffering::reservation(found) {
            Some(reservation) => format!("No fault is known, but {reservation}: {count}."),
            None => format!("All is well: {count}."),
        },
        Some(worst) => match incidents.iter().filter(|one| one.cause == worst.cause).count() {
            alike @ SUMMARY_COUNT_MIN.. => {
                format!("{}, and {} more like it ({count}).", worst.what, alike - 1)
            }
            _ => format!("{} ({count}).", worst.what),
        },
    };
    let mut warnings = warnings(&nodes);
    warnings.extend(harmless.into_iter().map(|slow| Warning {
        what: format!("{}'s disk is slow, although the node is nearly idle", slow.node),
        remedy: "check what else uses the device before the load increases".into(),
    }));
    warnings.extend(restarts::warnings(&nodes));
    warnings.extend(machine::warnings(&nodes));
    warnings.extend(exhaustion::old_versions(&nodes));
    warnings.extend(lost_state::warnings(&nodes));
    warnings.extend(crate::snapshots::warnings(&nodes));
    warnings.extend(zookeeper::warnings(&nodes));
    warnings.extend(services::warnings(services));
    warnings.extend(jobs::warnings(&nodes));
    warnings.extend(crate::proxies::warnings(&nodes));
    warnings.extend(suffering::warning(found));
    let (unusual, alerts) = (found.unusual.clone(), found.alerts.clone());
    Diagnosis { summary, incidents, warnings, unusual, alerts, nodes }
}

fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let mut all = Vec::new();
    let mut warn = |what: String, remedy: &str| {
        all.push(Warning { what, remedy: remedy.into() });
    };
    let mut versions: Vec<&str> =
        reporting(nodes).map(|(_, signals)| &signals.version[..]).collect();
    versions.sort_unstable();
    versions.dedup();
    if versions.len() > 1 {
        let what = format!("The nodes run different versions: {}", versions.join(", "));
        warn(what, "upgrade the remaining nodes one at a time");
    }
    let voters = reporting(nodes).filter(|(_, signals)| signals.votes).count();
    if reporting(nodes).count() == nodes.len() && voters > 0 && voters.is_multiple_of(2) {
        let what = format!(
            "The cluster has {voters} voters: an even number tolerates no more failures than one fewer"
        );
        warn(what, "add a member, or remove one");
    }
    let timing = |(node, signals): (&Node, &Signals)| {
        (signals.election_ms > 0).then(|| (signals.election_ms, node.name.clone()))
    };
    let timings: Vec<(u64, String)> = reporting(nodes).filter_map(timing).collect();
    if timings.iter().any(|(ms, _)| *ms != timings[0].0) {
        let all: Vec<String> = timings.iter().map(|(ms, name)| format!("{name} {ms}")).collect();
        let what = format!("The nodes have different election-ms: {}", all.join(", "));
        warn(
            what,
            "use the same value on all nodes: a node with a lower one starts elections too early",
        );
    }
    for (node, signals) in reporting(nodes) {
        let name = &node.name;
        let left_s = signals.certificate_expiry_s - (signals.clock_ms / 1_000) as i64;
        if signals.clock_ms > 0 && (1..CERT_WARNING_S).contains(&left_s) {
            warn(
                format!("{name}'s certificate expires in {} days", left_s / 86_400),
                "replace the certificate file; nodes reload it automatically",
            );
        }
        if !signals.open_addresses.is_empty() {
            let all = signals.open_addresses.join(", ");
            let what = format!("Anyone who can reach {name} at {all} may read and write");
            warn(
                what,
                "enable users and TLS, or set `allow-everybody = true` if this is intended; see \"TLS and users\" in the manual",
            );
        }
        let was_unexpected = !signals.before.is_empty() && signals.before != GRACEFUL_STOP;
        if was_unexpected && signals.up_ms < WARNING_TTL_MS {
            let minutes = signals.up_ms / 60_000;
            let what = format!(
                "{name} started {minutes} min ago after an unexpected exit: {}",
                signals.before
            );
            warn(what, "check its log before the restart, and the system log");
        }
        if let Some((free, size)) = signals.disk
            && (free as f64) < size as f64 * FREE_RATIO_WARN
            && full_disk(node).is_none()
        {
            let part = free as f64 * 100.0 / size.max(1) as f64;
            warn(
                format!("{name}'s disk has {part:.0} % left"),
                "free some space; the node stops when the disk is full",
            );
        }
    }
    all.extend(crate::sealing::warnings(nodes));
    all.extend(crate::backups::warnings(nodes));
    all
}

pub(crate) fn reporting(nodes: &[Node]) -> impl Iterator<Item = (&Node, &Signals)> {
    nodes.iter().filter_map(|node| Some((node, node.signals.as_ref()?)))
}

/// Returns the leader named by the most nodes that can reach it. The leader itself may be too busy
/// to respond.
fn leader(nodes: &[Node]) -> Option<&Node> {
    let follows = |(node, signals): &(&Node, &Signals), id: &str| {
        let peer = signals.peers.iter().find(|peer| peer.id == id);
        signals.leader == id
            && (node.id == id || peer.is_some_and(|peer| peer.connected && !peer.suspected))
    };
    let named = |id: &str| reporting(nodes).filter(|one| follows(one, id)).count();
    nodes.iter().max_by_key(|node| named(&node.id)).filter(|node| named(&node.id) > 0)
}

fn no_quorum(nodes: &[Node]) -> Option<Incident> {
    if leader(nodes).is_some() || restarts::explain_no_leader(nodes) {
        return None;
    }
    let responding = reporting(nodes).count();
    let majority = responding > nodes.len() / 2;
    let is_new = |change: &LeaderChange| change.ago_ms < ELECTION_MS;
    if majority && reporting(nodes).any(|(_, signals)| signals.leaders.last().is_some_and(is_new)) {
        return None;
    }
    // A member that lost its data needs a quorum to rejoin, so it cannot restore one.
    let can_help = |node: &&Node| node.signals.is_none() && !links::is_rejoining(node, nodes);
    let missing: Vec<&str> = nodes.iter().filter(can_help).map(|node| &*node.name).collect();
    let (what, remedy) = if majority {
        (
            "No node leads, though enough of them run",
            "run `synod status` again in a few seconds; if there is still no leader, check the links between the \
             nodes"
                .to_owned(),
        )
    } else {
        (
            "The quorum is lost: too few nodes run",
            match missing[..] {
                [] => "restore a snapshot: no member that still has its data can be started (the manual's page \
                       \"Backup and restore\")"
                    .into(),
                [one] => format!("start {one} again: that restores the quorum"),
                _ => format!("start one of {} again: that restores the quorum", missing.join(", ")),
            },
        )
    };
    Some(Incident {
        cause: if majority { Cause::NoLeader } else { Cause::NoQuorum },
        node: String::new(),
        what: what.into(),
        certainty: Certainty::Certain,
        harm: "nothing can be written, and only serializable reads are answered".into(),
        evidence: vec![format!("{responding} of {} nodes answer", nodes.len())],
        remedy,
        since_ms: None,
        change: None,
    })
}

/// Reports a nearly full disk. A node stops when it cannot write its log.
fn full_disk(node: &Node) -> Option<Incident> {
    let (free, all) = node.signals.as_ref()?.disk?;
    if all == 0 || free >= FREE_BYTES_MIN && free as f64 >= all as f64 * FREE_RATIO_MIN {
        return None;
    }
    let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
    Some(Incident {
        cause: Cause::DiskNearlyFull,
        node: node.name.clone(),
        what: format!("{}'s disk is nearly full", node.name),
        certainty: Certainty::Certain,
        harm: format!("{} stops when the disk is full", node.name),
        evidence: vec![format!("{:.1} of {:.1} GiB are free", gib(free), gib(all))],
        remedy: "free space on the disk with its data directory, or move that to a larger one"
            .into(),
        since_ms: None,
        change: None,
    })
}

/// Returns whether a slow disk is no outlier and delays hardly any request, as when a build or
/// backup runs next to an idle cluster.
fn is_harmless(slow: &Incident, nodes: &[Node]) -> bool {
    let ends = |s: &Signals| s.writing_ms.max(s.write_ms as u64) < IDLE_HUNG_MS;
    slow.certainty != Certainty::Certain
        && machine::is_idle(nodes)
        && reporting(nodes).all(|(_, signals)| ends(signals))
}

fn slow_disk(node: &Node, nodes: &[Node]) -> Option<Incident> {
    let own = node.signals.as_ref()?;
    let hangs = own.writing_ms >= HUNG_WRITE_MS;
    let slow = own.writes >= WRITES_MIN && own.write_ms >= SLOW_WRITE_MS;
    // CPU starvation also delays writes.
    if !hangs && !slow || machine::is_starved(own) {
        return None;
    }
    let others: Vec<(&Node, &Signals)> = reporting(nodes)
        .filter(|(other, signals)| other.id != node.id && signals.writes >= WRITES_MIN)
        .collect();
    let slower =
        |signals: &Signals| signals.write_ms * SLOW_FACTOR < own.write_ms.max(SLOW_WRITE_MS);
    let alone = !others.is_empty() && others.iter().all(|(_, signals)| slower(signals));
    let mut evidence = Vec::new();
    if hangs {
        evidence.push(format!("a write to its log has been pending for {} ms", own.writing_ms));
    }
    if slow {
        evidence.push(format!("a write to its log takes {:.0} ms", own.write_ms));
    }
    for (other, signals) in &others {
        evidence.push(format!("on {} it takes {:.0} ms", other.name, signals.write_ms));
    }
    if own.io_wait > 0.2 {
        evidence.push(format!("its tasks wait for disks {:.0} % of the time", own.io_wait * 100.0));
    }
    let leads = own.leader == node.id;
    let better = others.iter().min_by(|one, other| one.1.write_ms.total_cmp(&other.1.write_ms));
    let first = better.filter(|_| leads).map_or(String::new(), |(better, _)| {
        format!(
            "{} is the leader: transfer leadership with `synod member lead {}`; then ",
            node.name, better.name
        )
    });
    Some(Incident {
        cause: Cause::SlowDisk,
        node: node.name.clone(),
        what: if alone {
            format!("{}'s disk is slow", node.name)
        } else {
            format!("{}'s disk is slow, as are others", node.name)
        },
        certainty: if alone { Certainty::Certain } else { Certainty::Possible },
        harm: if leads {
            "every write waits for it".into()
        } else {
            format!("only writes sent through {} are delayed", node.name)
        },
        evidence,
        remedy: format!("{first}check the device and what else uses it"),
        since_ms: None,
        change: None,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::signals::{NodeExit, PeerView};

    pub fn cluster() -> Vec<Node> {
        let names = ["n1", "n2", "n3"];
        let node = |name: &&str| {
            let others = names.iter().filter(|other| *other != name);
            let peer =
                |id: &&str| PeerView { id: (*id).into(), connected: true, ..PeerView::default() };
            let signals = Signals {
                leader: "n1".into(),
                votes: true,
                writes: 100,
                write_ms: 4.0,
                peers: others.map(peer).collect(),
                leaders: vec![LeaderChange { to: "n1".into(), ago_ms: 60_000 }],
                ..Signals::default()
            };
            Node {
                id: (*name).into(),
                name: (*name).into(),
                signals: Some(signals),
                ..Node::default()
            }
        };
        names.iter().map(node).collect()
    }

    pub fn causes(nodes: Vec<Node>) -> Vec<(Cause, String, Certainty)> {
        let diagnosis = analyze(nodes, &[]).incidents;
        diagnosis.into_iter().map(|i| (i.cause, i.node, i.certainty)).collect()
    }

    #[test]
    fn healthy_cluster_has_no_incident() {
        let diagnosis = analyze(cluster(), &[]);
        assert_eq!((diagnosis.incidents, diagnosis.warnings), (vec![], vec![]));
        assert_eq!(diagnosis.summary, "All is well: 3 of 3 nodes answer, n1 leads.");
    }

    #[test]
    fn summary_counts_similar_incidents() {
        let down =
            |i| ServiceSummary { name: format!("s{i}"), instances: 1, ..ServiceSummary::default() };
        let summary = analyze(cluster(), &(0..300).map(down).collect::<Vec<_>>()).summary;
        assert!(
            summary.starts_with("The service s0 has no healthy instance, and 299 more like it")
        );
    }

    #[test]
    fn potential_problems_are_warnings() {
        let mut nodes = cluster();
        let own = nodes[2].signals.as_mut().expect("the node has signals");
        (own.disk, own.version) = (Some((10 << 30, 100 << 30)), "0.2".into());
        (own.before, own.up_ms) = ("killed".into(), 300_000);
        let diagnosis = analyze(nodes, &[]);
        assert_eq!(diagnosis.incidents, []);
        let all: Vec<_> = diagnosis.warnings.into_iter().map(|w| w.what).collect();
        assert!(all.len() == 3 && all[0].contains("versions"), "{all:?}");
        assert_eq!(
            all[1..],
            ["n3 started 5 min ago after an unexpected exit: killed", "n3's disk has 10 % left"]
        );
    }

    #[test]
    fn causes_that_block_writes_are_reported() {
        let mut nodes = cluster();
        for node in &mut nodes {
            node.signals.as_mut().expect("the node has signals").alarms = vec!["NOSPACE".into()];
        }
        let all = causes(nodes.clone());
        assert_eq!(all, [(Cause::QuotaUsedUp, String::new(), Certainty::Certain)]);
        let own = nodes[2].signals.as_mut().expect("the node has signals");
        (own.disk, own.alarms) = (Some((1 << 30, 100 << 30)), vec!["CORRUPT".into()]);
        let all: Vec<_> = causes(nodes).into_iter().map(|(cause, ..)| cause).collect();
        assert_eq!(all, [Cause::DataDiffer, Cause::QuotaUsedUp, Cause::DiskNearlyFull]);
    }

    #[test]
    fn file_descriptor_exhaustion_is_reported() {
        let mut nodes = cluster();
        let own = nodes[1].signals.as_mut().expect("the node has signals");
        own.files = Some((930, 1_024));
        assert_eq!(causes(nodes.clone()), [(Cause::OpenFiles, "n2".into(), Certainty::Certain)]);
        nodes[1].signals.as_mut().expect("the node has signals").files = Some((800, 1_024));
        assert_eq!(causes(nodes), []);
    }

    #[test]
    fn slow_disk_is_reported() {
        let mut nodes = cluster();
        nodes[1].signals.as_mut().expect("the node has signals").write_ms = 480.0;
        assert_eq!(causes(nodes.clone()), [(Cause::SlowDisk, "n2".into(), Certainty::Certain)]);
        for node in &mut nodes {
            node.signals.as_mut().expect("the node has signals").write_ms = 400.0;
        }
        let all = causes(nodes);
        assert!(all.len() == 3 && all.iter().all(|(_, _, sure)| *sure == Certainty::Possible));
    }

    #[test]
    fn slow_disks_of_an_idle_cluster_are_warnings_until_they_hang() {
        let with = |writing_ms| {
            let mut nodes = cluster();
            for own in nodes.iter_mut().filter_map(|node| node.signals.as_mut()) {
                (own.writes, own.cpu_used, own.writing_ms) = (2, Some(0.05), writing_ms);
            }
            let diagnosis = analyze(nodes, &[]);
            (diagnosis.incidents.len(), diagnosis.warnings.len())
        };
        assert_eq!([with(1_000), with(6_000)], [(0, 3), (3, 0)]);
    }

    #[test]
    fn election_is_an_incident_only_if_prolonged() {
        let with = |ago_ms| {
            let mut nodes = cluster();
            for own in nodes.iter_mut().filter_map(|node| node.signals.as_mut()) {
                own.leader.clear();
                own.leaders.push(LeaderChange { to: String::new(), ago_ms });
            }
            analyze(nodes, &[]).summary
        };
        assert!(with(800).starts_with("No fault is known yet"), "{}", with(800));
        assert!(with(4_000).starts_with("No node leads"), "{}", with(4_000));
    }

    /// Returns a cluster in which n2 does not respond and the other nodes see it as the given peer.
    pub fn without_n2(peer: PeerView) -> Vec<Node> {
        let mut nodes = cluster();
        nodes[1].signals = None;
        for i in [0, 2] {
            let signals = nodes[i].signals.as_mut().expect("the node has signals");
            let of_n2 = signals.peers.iter_mut().find(|p| p.id == "n2").expect("a peer");
            *of_n2 = PeerView { id: "n2".into(), ..peer.clone() };
        }
        nodes
    }

    #[test]
    fn unresponsive_node_is_classified_by_peer_signals() {
        let silent = PeerView { suspected: true, silence_ms: 6_000, ..PeerView::default() };
        let cause = |peer| causes(without_n2(peer)).remove(0);
        let of = |cause, certainty| (cause, "n2".to_owned(), certainty);
        let refused = PeerView { refused: true, ..silent.clone() };
        assert_eq!(cause(refused), of(Cause::NodeDown, Certainty::Certain));
        let stands = PeerView { connected: true, ..silent.clone() };
        assert_eq!(cause(stands), of(Cause::NodeStandsStill, Certainty::Likely));
        assert_eq!(cause(silent), of(Cause::NodeDown, Certainty::Likely));
        let healthy = PeerView { connected: true, ..PeerView::default() };
        assert_eq!(cause(healthy.clone()), of(Cause::NodeCutOff, Certainty::Possible));
        let busy = PeerView { round_trip_ms: 300.0, wire_ms: 40.0, ..healthy };
        assert_eq!(cause(busy), of(Cause::ShortOfCpu, Certainty::Likely));
    }

    #[test]
    fn quorum_remedy_excludes_member_that_lost_its_data() {
        let mut nodes =
            without_n2(PeerView { suspected: true, rejoining: true, ..PeerView::default() });
        nodes[1].ended = Some(NodeExit { why: GRACEFUL_STOP.into(), ago_ms: 5_000 });
        nodes[0].signals.as_mut().expect("the node has signals").leader.clear();
        nodes[2].signals = None;
        let found = analyze(nodes, &[]);
        let quorum = &found.incidents[0];
        assert_eq!((quorum.cause, quorum.remedy.contains("n2")), (Cause::NoQuorum, false));
        assert!(quorum.remedy.starts_with("start n3 again"), "{}", quorum.remedy);
        let of_n2 = found.incidents.iter().find(|i| i.node == "n2").expect("it is named");
        assert_eq!(of_n2.cause, Cause::MemberReturns);
        assert!(found.warnings.iter().all(|w| !w.what.contains("n2")), "{:?}", found.warnings);
    }

    #[test]
    fn reported_shutdown_reason_determines_the_cause() {
        let reported = |why: &str, ago_ms| {
            let mut nodes = without_n2(PeerView { suspected: true, ..PeerView::default() });
            nodes[1].ended = Some(NodeExit { why: why.into(), ago_ms });
            let diagnosis = analyze(nodes, &[]);
            let incidents: Vec<_> =
                diagnosis.incidents.into_iter().map(|i| (i.cause, i.certainty)).collect();
            (incidents, diagnosis.warnings.len())
        };
        let certain = Certainty::Certain;
        assert_eq!(reported("sync failed", 1_000), (vec![(Cause::NodeEnded, certain)], 0));
        // A requested stop is not an incident while it is short enough to be a restart.
        assert_eq!(reported(GRACEFUL_STOP, 5_000), (vec![], 1));
        assert_eq!(reported(GRACEFUL_STOP, 90_000), (vec![(Cause::NodeDown, certain)], 0));
    }

    #[test]
    fn partition_between_two_nodes_blames_the_link() {
        let mut nodes = cluster();
        let mut cut = |a: usize, b: &str| {
            let signals = nodes[a].signals.as_mut().expect("the node has signals");
            let peer = signals.peers.iter_mut().find(|p| p.id == b).expect("a peer");
            (peer.connected, peer.suspected, peer.silence_ms) = (false, true, 4_000);
        };
        cut(0, "n3");
        cut(2, "n1");
        assert_eq!(causes(nodes), [(Cause::LinkCut, "n1-n3".into(), Certainty::Certain)]);
    }

    #[test]
    fn link_dropping_large_packets_yields_one_incident() {
        let mut nodes = cluster();
        let of_n3 = &mut nodes[0].signals.as_mut().expect("the node has signals").peers[1];
        (of_n3.large_lost, of_n3.sent, of_n3.lost) = (true, 100, 0.2);
        nodes[2].signals.as_mut().expect("the node has signals").peers[0].suspected = true;
        assert_eq!(causes(nodes), [(Cause::LargePacketsLost, "n1-n3".into(), Certainty::Likely)]);
    }

    #[test]
    fn slow_link_is_not_blamed_on_a_node() {
        let mut nodes = cluster();
        for node in &mut nodes {
            for peer in &mut node.signals.as_mut().expect("the node has signals").peers {
                let ends = [node.id.as_str(), &peer.id];
                peer.round_trip_ms =
                    if ends.contains(&"n1") && ends.contains(&"n3") { 180.0 } else { 0.4 };
            }
        }
        assert_eq!(causes(nodes), [(Cause::SlowLink, "n1-n3".into(), Certainty::Certain)]);
    }

    #[test]
    fn packet_loss_is_attributed_to_link_or_node() {
        let with = |bad: &dyn Fn(&str, &str) -> bool| {
            let mut nodes = cluster();
            for node in &mut nodes {
                for peer in &mut node.signals.as_mut().expect("the node has signals").peers {
                    (peer.sent, peer.lost) =
                        (400, if bad(&node.id, &peer.id) { 0.08 } else { 0.0 });
                }
            }
            causes(nodes).into_iter().map(|(cause, node, _)| (cause, node)).collect::<Vec<_>>()
        };
        let one = with(&|from, to| (from, to) == ("n1", "n3"));
        assert_eq!(one, [(Cause::PacketsLost, "n1-n3".into())]);
        let all = with(&|from, to| [from, to].contains(&"n2"));
        assert_eq!(all, [(Cause::PacketsLost, "n2".into())]);
    }

    #[test]
    fn host_resource_problems_are_reported_once() {
        let with = |change: &dyn Fn(&mut Signals), who: &[usize]| {
            let mut nodes = cluster();
            who.iter()
                .for_each(|i| change(nodes[*i].signals.as_mut().expect("the node has signals")));
            causes(nodes).into_iter().map(|(cause, node, _)| (cause, node)).collect::<Vec<_>>()
        };
        let starved: &dyn Fn(&mut Signals) = &|s| (s.late, s.cpu_wait) = (0.6, 0.7);
        assert_eq!(with(starved, &[1]), [(Cause::ShortOfCpu, "n2".into())]);
        assert_eq!(with(starved, &[0, 1, 2]), [(Cause::Overload, String::new())]);
        let swaps: &dyn Fn(&mut Signals) = &|s| (s.memory_wait, s.memory) = (0.5, Some((8, 100)));
        let waits: &dyn Fn(&mut Signals) = &|s| (s.memory_wait, s.memory) = (0.5, Some((81, 100)));
        assert_eq!(with(waits, &[2]), []);
        let back: &dyn Fn(&mut Signals) = &|s| s.clock_back_ms = 300_000;
        assert_eq!(with(back, &[0, 1, 2]), [(Cause::ClocksWentBack, String::new())]);
        assert_eq!(with(back, &[1]), [], "it was set right");
        let no_inodes: &dyn Fn(&mut Signals) = &|s| s.inodes = Some((3, 1_000_000));
        assert_eq!(with(no_inodes, &[1]), [(Cause::InodesUsedUp, "n2".into())]);
        assert_eq!(with(swaps, &[2]), [(Cause::ShortOfMemory, "n3".into())]);
        let stood: &dyn Fn(&mut Signals) = &|s| s.stall_ms = 4_000;
        assert_eq!(with(stood, &[2]), [(Cause::NodeStoodStill, "n3".into())]);
        let mut nodes = cluster();
        nodes[2].ahead_ms = 37_000;
        assert_eq!(causes(nodes)[0].0, Cause::ClockDiffers);
    }

    #[test]
    fn dead_leader_is_reported_as_leader_down() {
        let mut nodes = cluster();
        nodes[0].signals = None;
        for node in &mut nodes[1..] {
            let signals = node.signals.as_mut().expect("the node has signals");
            signals.leader = "n2".into();
            signals.leaders.push(LeaderChange { to: String::new(), ago_ms: 900 });
            signals.leaders.push(LeaderChange { to: "n2".into(), ago_ms: 700 });
            signals.peers[0] = PeerView { id: "n1".into(), suspected: true, ..PeerView::default() };
        }
        assert_eq!(causes(nodes.clone()), [(Cause::LeaderDown, "n1".into(), Certainty::Likely)]);
        nodes[1].signals = None;
        let last = nodes[2].signals.as_mut().expect("the node has signals");
        last.peers.iter_mut().for_each(|peer| peer.suspected = true);
        let all = causes(nodes);
        assert_eq!(all[0], (Cause::NoQuorum, String::new(), Certainty::Certain));
        assert_eq!(all.len(), 3);
    }
}
