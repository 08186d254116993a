//! Detects down, stalled and partitioned members, and bad links, from the members' views of their
//! peers.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, GRACEFUL_STOP, Incident, reporting};
use crate::exhaustion;
use crate::signals::{Node, NodeExit, PeerView, Signals};
use crate::{addresses, machine, restarts};

/// A connection breaks when its data goes unacknowledged for two seconds. If it stays open through
/// a longer silence, the peer process is stalled.
const STALL_MS: u64 = 3_000;
/// Replaces `STALL_MS` for a connection without retransmissions.
const STALL_LOSSLESS_MS: u64 = 1_000;
/// A stopping node transfers leadership at most this long before it exits, ms.
const HANDOVER_MS: u64 = 3_000;
/// A link is slow if its round trip is at least `SLOW_MS` and `SLOW_FACTOR` times that of the other
/// links.
const SLOW_MS: f64 = 50.0;
const SLOW_FACTOR: f64 = 5.0;
const BUSY_FACTOR: f64 = 3.0;
/// The loss rate at which a link is lossy, and the minimum number of lost packets.
const LOSS_RATE: f64 = 0.02;
const LOST_PACKETS_MIN: f64 = 3.0;

pub(crate) fn peer_view<'a>(signals: &'a Signals, node: &Node) -> Option<&'a PeerView> {
    signals.peers.iter().find(|peer| peer.id == node.id)
}

/// Returns whether the delay is in the peer process rather than the network.
fn is_busy(peer: &PeerView) -> bool {
    peer.round_trip_ms >= SLOW_MS && peer.round_trip_ms >= peer.wire_ms * BUSY_FACTOR
}

/// Returns whether the peer's kernel accepts data while its process is stalled.
fn is_stalled(peer: &PeerView) -> bool {
    let lossless = peer.sent > 0 && peer.loss_rate == 0.0;
    let threshold_ms = if lossless { STALL_LOSSLESS_MS } else { STALL_MS };
    peer.unresponsive || peer.connected && peer.silence_ms >= threshold_ms
}

fn is_silent(peer: &PeerView) -> bool {
    peer.suspected || !peer.connected
}

/// Returns whether a member is running without its data and waiting to rejoin.
pub(crate) fn is_rejoining(node: &Node, nodes: &[Node]) -> bool {
    node.signals.is_none()
        && reporting(nodes)
            .any(|(_, signals)| peer_view(signals, node).is_some_and(|peer| peer.rejoining))
}

/// Builds the incident for a member that reported its exit reason.
fn exit_incident(node: &Node, exit: &NodeExit, leadership_evidence: Option<String>) -> Incident {
    let name = &node.name;
    let ago = exit.ago_ms / 1_000;
    if synod_facts::previous::lacked_inodes(&exit.reason) {
        let summary = format!("{name} exited: its disk has no inodes left");
        return exhaustion::inode_incident(
            name,
            summary,
            format!("it reported {ago} s ago: {}", exit.reason),
        );
    }
    let graceful = exit.reason == GRACEFUL_STOP;
    let summary = if graceful {
        format!("{name} is not running: {GRACEFUL_STOP}")
    } else {
        format!("{name} exited with an error: {}", exit.reason)
    };
    let remedy = if graceful {
        format!(
            "start {name} again, or remove it from the cluster ({})",
            synod_advice::member_remove(name)
        )
    } else {
        format!("fix the error, and start {name} again with its data directory")
    };
    Incident {
        cause: if graceful { Cause::NodeDown } else { Cause::NodeEnded },
        node: name.clone(),
        summary,
        certainty: Certainty::Certain,
        impact: "clients that were connected to this node must use another node".into(),
        evidence: [format!("the node reported its exit {ago} s ago")]
            .into_iter()
            .chain(leadership_evidence)
            .collect(),
        remedy,
        since_ms: None,
        context: Default::default(),
    }
}

/// Builds the incident for a member whose data is lost or too old to use.
fn rejoin_incident(node: &Node) -> Incident {
    let name = &node.name;
    Incident {
        cause: Cause::MemberReturns,
        node: name.clone(),
        summary: format!("{name} has lost its data and is waiting to rejoin the cluster"),
        certainty: Certainty::Certain,
        impact: "the node does not vote or serve clients until it has rejoined".into(),
        evidence: vec!["the node is sending rejoin requests to the other members".into()],
        remedy: format!(
            "leave {name} running: it rejoins automatically as soon as the cluster has a quorum without it"
        ),
        since_ms: None,
        context: Default::default(),
    }
}

/// Diagnoses a member that does not respond to the diagnosing node.
pub(crate) fn down(node: &Node, nodes: &[Node]) -> Option<Incident> {
    if node.signals.is_some()
        || restarts::is_restarting(node, nodes)
        || addresses::has_wrong_address(node, nodes)
    {
        return None;
    }
    if is_rejoining(node, nodes) {
        return Some(rejoin_incident(node));
    }
    let leadership = reporting(nodes).find_map(|(_, signals)| leader_evidence(node, signals));
    if let Some(end) = &node.exit {
        return Some(exit_incident(node, end, leadership));
    }
    let views: Vec<(&Node, &PeerView)> = reporting(nodes)
        .filter_map(|(other, signals)| Some((other, peer_view(signals, node)?)))
        .collect();
    let mut evidence = silence_evidence(node, &views);
    evidence.extend(leadership.clone());
    let all_peers =
        |is: fn(&PeerView) -> bool| !views.is_empty() && views.iter().all(|(_, peer)| is(peer));
    // The observation that tells one cause from the others comes first.
    let (cause, certainty, summary, remedy) = if all_peers(|peer| peer.refused && !peer.connected) {
        evidence.insert(0, "connections to its peer port are refused".into());
        let remedy = format!(
            "look at the last lines of {}'s log, and start it again with its data directory; if \
             the directory is lost, replace the member (see docs/reference/machines.md#members)",
            node.name
        );
        (Cause::NodeDown, Certainty::Certain, "is not running", remedy)
    } else if node.starting_for_ms.is_some() && all_peers(is_silent) {
        evidence.insert(0, "its peer port is open, but its client port is not yet".into());
        let remedy = format!(
            "check {}'s log to see what it is waiting for, and leave it running",
            node.name
        );
        (Cause::NodeStartsSlowly, Certainty::Likely, "has been starting for over a minute", remedy)
    } else if all_peers(is_silent) && views.iter().any(|(_, peer)| is_stalled(peer)) {
        evidence.insert(
            0,
            "its machine accepts TCP connections, but the process does not respond".into(),
        );
        let remedy = format!("resume the process on {} (kill -CONT), or restart it", node.name);
        (Cause::NodeStandsStill, Certainty::Likely, "is unresponsive: it is paused or hung", remedy)
    } else if all_peers(is_silent) {
        let remedy = format!(
            "check {0}'s machine and its network, then start the node. If your sites' DNS records \
             point at it, point them at other machines. If its address has changed, run \
             `synod machine add USER@HOST`. If it will not return, \
             {1} replaces it (without `synod init`, see \
             docs/reference/machines.md#members)",
            node.name,
            synod_advice::machine_replace(&node.name)
        );
        (Cause::NodeDown, Certainty::Likely, "is not running, or is cut off", remedy)
    } else if machine::any_starved(nodes) {
        // A peer still receives its messages, and CPU starvation explains the late response.
        return None;
    } else if let Some((_, peer)) = views.iter().find(|(_, peer)| is_busy(peer)) {
        let process = peer.round_trip_ms;
        let wire = peer.wire_ms;
        evidence.insert(0, format!(
            "its process takes {process:.0} ms to answer heartbeats, but the network round trip \
             is {wire:.0} ms"
        ));
        let remedy = format!(
            "see what else runs on {}'s machine, or raise the limit of its container",
            node.name
        );
        (Cause::ShortOfCpu, Certainty::Likely, "responds slowly: it is short of CPU", remedy)
    } else if views.iter().any(|(_, peer)| is_silent(peer)) {
        let remedy = format!("check the links between {} and the others", node.name);
        let summary = "is cut off from some of the other members";
        (Cause::NodeCutOff, Certainty::Possible, summary, remedy)
    } else {
        let remedy = format!("check the link from here to {}", node.url);
        let summary = "is unreachable from here, but its peers can reach it";
        (Cause::NodeCutOff, Certainty::Possible, summary, remedy)
    };
    let cause =
        if leadership.is_some() && cause == Cause::NodeDown { Cause::LeaderDown } else { cause };
    let role = if leadership.is_some() { ", which led," } else { "" };
    Some(Incident {
        cause,
        node: node.name.clone(),
        summary: format!("{}{role} {summary}", node.name),
        certainty,
        impact: "clients that were connected to this node must use another node".into(),
        evidence,
        remedy,
        since_ms: None,
        context: Default::default(),
    })
}

/// Returns evidence that neither the diagnosing node nor the given peers hear from a member.
fn silence_evidence(node: &Node, views: &[(&Node, &PeerView)]) -> Vec<String> {
    let mut evidence = vec![if node.url.is_empty() {
        "it has never advertised a client URL".into()
    } else {
        format!("it does not answer at {}", node.url)
    }];
    for (other, peer) in views.iter().filter(|(_, peer)| is_silent(peer)) {
        let seconds = peer.silence_ms as f64 / 1e3;
        evidence.push(format!("{} has received nothing from it for {seconds:.1} s", other.name));
    }
    evidence
}

/// Returns a line of evidence if the node was the leader when last heard.
fn leader_evidence(node: &Node, signals: &Signals) -> Option<String> {
    let silence_ms = peer_view(signals, node).map_or(0, |peer| peer.silence_ms);
    let silence_ms = silence_ms.max(node.exit.as_ref().map_or(0, |end| end.ago_ms));
    let mut history = signals.leaders.iter().rev().filter(|change| !change.to.is_empty());
    let current = history.next()?;
    if current.to == node.id {
        return Some("it was the leader, and no new one has been elected".into());
    }
    let previous = history.next()?;
    (previous.to == node.id && current.ago_ms <= silence_ms + HANDOVER_MS)
        .then(|| format!("it was the leader until {:.1} s ago", current.ago_ms as f64 / 1e3))
}

/// Returns whether a link delivers small messages but drops large ones.
fn is_mtu_black_hole(nodes: &[Node], a: &Node, b: &Node) -> bool {
    let loses_large_packets = |observer: &Node, target: &Node| {
        let reports = observer.signals.as_ref().zip(target.signals.as_ref());
        reports.is_some_and(|(signals, _)| {
            peer_view(signals, target).is_some_and(|peer| peer.large_lost)
        })
    };
    // A starved process responds intermittently, whatever the message size.
    (loses_large_packets(a, b) || loses_large_packets(b, a)) && !machine::any_starved(nodes)
}

/// Reports MTU black holes. Heartbeats are small, so such a link looks healthy.
pub(crate) fn mtu_black_holes(nodes: &[Node]) -> Vec<Incident> {
    let pairs =
        nodes.iter().enumerate().flat_map(|(i, a)| nodes[i + 1..].iter().map(move |b| (a, b)));
    let to_incident = |(a, b): (&Node, &Node)| {
        let a = &a.name;
        let b = &b.name;
        Incident {
            cause: Cause::LargePacketsLost,
            node: format!("{a}-{b}"),
            summary: format!("Large messages do not arrive between {a} and {b}"),
            certainty: Certainty::Likely,
            impact: "heartbeats get through, but a large write or a snapshot stalls the link"
                .into(),
            evidence: vec![
                "three large responses were lost, but the small responses sent between them arrived".into(),
            ],
            remedy: format!(
                "use the same MTU on {a}, {b} and the route between them, and allow ICMP; \
                 `ping -M do -s 1400` finds the limit"
            ),
            since_ms: None,
            context: Default::default(),
        }
    };
    pairs.filter(|(a, b)| is_mtu_black_hole(nodes, a, b)).map(to_incident).collect()
}

/// Reports pairs of responsive members that cannot reach each other.
pub(crate) fn partitions(nodes: &[Node]) -> Vec<Incident> {
    let reporters: Vec<(&Node, &Signals)> = reporting(nodes).collect();
    let mut found = Vec::new();
    for (i, (a, a_signals)) in reporters.iter().enumerate() {
        for (b, b_signals) in &reporters[i + 1..] {
            let of_b = peer_view(a_signals, b);
            let of_a = peer_view(b_signals, a);
            let is_peer_silent = |peer: Option<&PeerView>| peer.is_some_and(is_silent);
            let is_explained = is_mtu_black_hole(nodes, a, b)
                || [a, b].iter().any(|node| addresses::has_wrong_address(node, nodes))
                || [*a_signals, *b_signals].into_iter().any(restarts::has_just_started);
            if !is_peer_silent(of_b) && !is_peer_silent(of_a) || is_explained {
                continue;
            }
            let describe = |observer: &Node, from: &Node, peer: Option<&PeerView>| match peer {
                Some(peer) if is_silent(peer) => {
                    let seconds = peer.silence_ms as f64 / 1e3;
                    format!(
                        "{} has received nothing from {} for {seconds:.1} s",
                        observer.name, from.name
                    )
                }
                _ => format!("{} hears {}", observer.name, from.name),
            };
            let is_mutual = is_peer_silent(of_b) && is_peer_silent(of_a);
            let summary = if is_mutual {
                format!("{} and {} cannot reach each other", a.name, b.name)
            } else {
                let (receiver, other) = if is_peer_silent(of_b) { (a, b) } else { (b, a) };
                format!(
                    "{} receives nothing from {}, although the other direction works",
                    receiver.name, other.name
                )
            };
            found.push(Incident {
                cause: Cause::LinkCut,
                node: format!("{}-{}", a.name, b.name),
                summary,
                certainty: if is_mutual { Certainty::Certain } else { Certainty::Likely },
                impact:
                    "if one of them is the leader, the other falls behind and may start elections"
                        .into(),
                evidence: vec![describe(a, b, of_b), describe(b, a, of_a)],
                remedy: format!(
                    "check the route and the firewalls between {} and {}, in both directions",
                    a.name, b.name
                ),
                since_ms: None,
                context: Default::default(),
            });
        }
    }
    found
}

/// Reports links that are much slower than the others.
pub(crate) fn slow(nodes: &[Node]) -> Vec<Incident> {
    let reporters: Vec<(&Node, &Signals)> = reporting(nodes).collect();
    // Retransmissions add latency, so a lossy link is not also reported as slow.
    let lossy = losses(nodes);
    let is_lossy = |a: &Node, b: &Node| {
        let is_same_link = |(c, d, _): &(&Node, &Node, f64)| {
            (&c.id, &d.id) == (&a.id, &b.id) || (&c.id, &d.id) == (&b.id, &a.id)
        };
        lossy.iter().any(is_same_link)
    };
    let mut trips = Vec::new();
    for (a, a_signals) in &reporters {
        for (b, _) in reporters.iter().filter(|(b, _)| b.id != a.id) {
            let trip = peer_view(a_signals, b).map_or(0.0, |peer| peer.round_trip_ms);
            trips.extend((trip > 0.0).then_some((*a, *b, trip)));
        }
    }
    let mut found: Vec<Incident> = Vec::new();
    for (a, b, trip) in
        trips.iter().filter(|(a, b, trip)| *trip >= SLOW_MS && (&a.name, &a.id) < (&b.name, &b.id))
    {
        // If all of a node's links are slow, the node is the cause.
        let other_trips = trips.iter().filter(|(c, d, _)| {
            let endpoints = [&c.id, &d.id];
            !(endpoints.contains(&&a.id) && endpoints.contains(&&b.id))
        });
        let other_trips: Vec<f64> = other_trips.map(|(_, _, trip)| *trip).collect();
        let baseline = other_trips.iter().copied().fold(0.0, f64::max);
        if other_trips.is_empty()
            || baseline * SLOW_FACTOR > *trip
            || is_lossy(a, b)
            || is_mtu_black_hole(nodes, a, b)
        {
            continue;
        }
        found.push(Incident {
            cause: Cause::SlowLink,
            node: format!("{}-{}", a.name, b.name),
            summary: format!("The link between {} and {} is slow", a.name, b.name),
            certainty: Certainty::Certain,
            impact:
                "writes are delayed if one of them is the leader and the quorum needs the other"
                    .into(),
            evidence: vec![
                format!("a round trip takes {trip:.0} ms"),
                format!("on other links a round trip takes at most {baseline:.0} ms"),
            ],
            remedy: "check that route; if the latency is expected, raise election-ms on all nodes"
                .into(),
            since_ms: None,
            context: Default::default(),
        });
    }
    found
}

/// Returns the lossy links with their loss rates.
fn losses(nodes: &[Node]) -> Vec<(&Node, &Node, f64)> {
    let reporters: Vec<(&Node, &Signals)> = reporting(nodes).collect();
    let lost = |from: &Signals, to: &Node| {
        let is_significant = |peer: &&PeerView| {
            !is_silent(peer) && peer.loss_rate * peer.sent as f64 >= LOST_PACKETS_MIN
        };
        peer_view(from, to).filter(is_significant).map_or(0.0, |peer| peer.loss_rate)
    };
    let mut links = Vec::new();
    for (i, (a, a_signals)) in reporters.iter().enumerate() {
        for (b, b_signals) in &reporters[i + 1..] {
            // The kernel also retransmits when a CPU-starved process delays acknowledgements.
            if machine::is_starved(a_signals) || machine::is_starved(b_signals) {
                continue;
            }
            // A retransmission means that the segment or its acknowledgement was lost.
            let loss_rate = lost(a_signals, b).max(lost(b_signals, a));
            links.extend(
                (loss_rate >= LOSS_RATE && !is_mtu_black_hole(nodes, a, b))
                    .then_some((*a, *b, loss_rate)),
            );
        }
    }
    links
}

/// Reports lossy links, or the node's network if all of one node's links are lossy.
pub(crate) fn lossy(nodes: &[Node]) -> Vec<Incident> {
    let links = losses(nodes);
    let responding = reporting(nodes).count();
    let count =
        |node: &Node| links.iter().filter(|(a, b, _)| a.id == node.id || b.id == node.id).count();
    let has_only_lossy_links = |node: &&Node| {
        let count = count(node);
        count > 1 && count + 1 == responding && count == links.len()
    };
    let unhealthy = reporting(nodes).map(|(node, _)| node).find(has_only_lossy_links);
    let describe = |(a, b, part): &(&Node, &Node, f64)| {
        format!("{:.0} % of the packets between {} and {} are lost", part * 100.0, a.name, b.name)
    };
    let incident =
        |node: String, summary: String, evidence: Vec<String>, remedy: String| Incident {
            cause: Cause::PacketsLost,
            node,
            summary,
            certainty: Certainty::Likely,
            impact: "messages are delayed: writes take longer, and the leader may change".into(),
            evidence,
            remedy,
            since_ms: None,
            context: Default::default(),
        };
    if let Some(node) = unhealthy {
        let name = &node.name;
        let summary = format!("{name}'s network is losing packets");
        let remedy = format!("check the cable, the port and the packet size (MTU) of {name}");
        return vec![incident(name.clone(), summary, links.iter().map(describe).collect(), remedy)];
    }
    let describe_link = |link: &(&Node, &Node, f64)| {
        let a = &link.0.name;
        let b = &link.1.name;
        let summary = format!("The link between {a} and {b} is losing packets");
        let remedy = format!("check the route between {a} and {b}, and its packet size (MTU)");
        incident(format!("{a}-{b}"), summary, vec![describe(link)], remedy)
    };
    links.iter().map(describe_link).collect()
}
