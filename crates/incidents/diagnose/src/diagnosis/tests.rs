//! Tests of the diagnosis as a whole, and the fixtures that other modules share.

use super::*;
use crate::signals::{NodeExit, PeerView};

pub fn cluster() -> Vec<Node> {
    let names = ["n1", "n2", "n3"];
    let node = |name: &&str| {
        let peer_names = names.iter().filter(|other| *other != name);
        let peer =
            |id: &&str| PeerView { id: (*id).into(), connected: true, ..PeerView::default() };
        let signals = Signals {
            leader: "n1".into(),
            is_voter: true,
            writes: 100,
            write_ms: 4.0,
            peers: peer_names.map(peer).collect(),
            leaders: vec![LeaderChange { to: "n1".into(), ago_ms: 60_000 }],
            ..Signals::default()
        };
        Node { id: (*name).into(), name: (*name).into(), signals: Some(signals), ..Node::default() }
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
    assert!(summary.starts_with("The service s0 has no healthy instance, and 299 more like it"));
}

#[test]
fn potential_problems_are_warnings() {
    let mut nodes = cluster();
    let signals = nodes[2].signals.as_mut().expect("the node has signals");
    (signals.disk, signals.version) = (Some((10 << 30, 100 << 30)), "0.2".into());
    (signals.previous_exit, signals.up_ms) = ("killed".into(), 300_000);
    let diagnosis = analyze(nodes, &[]);
    assert_eq!(diagnosis.incidents, []);
    let warnings: Vec<_> = diagnosis.warnings.into_iter().map(|w| w.summary).collect();
    assert!(warnings.len() == 3 && warnings[0].contains("versions"), "{warnings:?}");
    assert_eq!(
        warnings[1..],
        ["n3 started 5 min ago after an unexpected exit: killed", "n3's disk has 10 % free space"]
    );
}

#[test]
fn causes_that_block_writes_are_reported() {
    let mut nodes = cluster();
    for node in &mut nodes {
        node.signals.as_mut().expect("the node has signals").alarms = vec!["NOSPACE".into()];
    }
    let found = causes(nodes.clone());
    assert_eq!(found, [(Cause::QuotaUsedUp, String::new(), Certainty::Certain)]);
    let signals = nodes[2].signals.as_mut().expect("the node has signals");
    (signals.disk, signals.alarms) = (Some((1 << 30, 100 << 30)), vec!["CORRUPT".into()]);
    let found: Vec<_> = causes(nodes).into_iter().map(|(cause, ..)| cause).collect();
    assert_eq!(found, [Cause::DataDiffer, Cause::QuotaUsedUp, Cause::DiskNearlyFull]);
}

#[test]
fn file_descriptor_exhaustion_is_reported() {
    let mut nodes = cluster();
    let signals = nodes[1].signals.as_mut().expect("the node has signals");
    signals.files = Some((930, 1_024));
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
    let found = causes(nodes);
    assert!(found.len() == 3 && found.iter().all(|(_, _, sure)| *sure == Certainty::Possible));
}

#[test]
fn slow_disks_of_an_idle_cluster_are_warnings_until_they_hang() {
    let counts_with = |writing_ms| {
        let mut nodes = cluster();
        for signals in nodes.iter_mut().filter_map(|node| node.signals.as_mut()) {
            (signals.writes, signals.cpu_used, signals.pending_write_ms) =
                (2, Some(0.05), writing_ms);
        }
        let diagnosis = analyze(nodes, &[]);
        (diagnosis.incidents.len(), diagnosis.warnings.len())
    };
    assert_eq!([counts_with(1_000), counts_with(6_000)], [(0, 3), (3, 0)]);
}

#[test]
fn election_is_an_incident_only_if_prolonged() {
    let summary_with = |ago_ms| {
        let mut nodes = cluster();
        for signals in nodes.iter_mut().filter_map(|node| node.signals.as_mut()) {
            signals.leader.clear();
            signals.leaders.push(LeaderChange { to: String::new(), ago_ms });
        }
        analyze(nodes, &[]).summary
    };
    assert!(summary_with(800).starts_with("No fault is known yet"), "{}", summary_with(800));
    assert!(
        summary_with(4_000).starts_with("The cluster has no leader"),
        "{}",
        summary_with(4_000)
    );
}

/// Returns a cluster in which n2 does not respond and the other nodes see it as the given peer.
pub fn without_n2(peer: PeerView) -> Vec<Node> {
    let mut nodes = cluster();
    nodes[1].signals = None;
    for i in [0, 2] {
        let signals = nodes[i].signals.as_mut().expect("the node has signals");
        let of_n2 = signals.peers.iter_mut().find(|p| p.id == "n2").unwrap();
        *of_n2 = PeerView { id: "n2".into(), ..peer.clone() };
    }
    nodes
}

#[test]
fn unresponsive_node_is_classified_by_peer_signals() {
    let silent_peer = PeerView { suspected: true, silence_ms: 6_000, ..PeerView::default() };
    let cause = |peer| causes(without_n2(peer)).remove(0);
    let expected = |cause, certainty| (cause, "n2".to_owned(), certainty);
    let refused = PeerView { refused: true, ..silent_peer.clone() };
    assert_eq!(cause(refused), expected(Cause::NodeDown, Certainty::Certain));
    let stands = PeerView { connected: true, ..silent_peer.clone() };
    assert_eq!(cause(stands), expected(Cause::NodeStandsStill, Certainty::Likely));
    assert_eq!(cause(silent_peer), expected(Cause::NodeDown, Certainty::Likely));
    let healthy = PeerView { connected: true, ..PeerView::default() };
    assert_eq!(cause(healthy.clone()), expected(Cause::NodeCutOff, Certainty::Possible));
    let busy = PeerView { round_trip_ms: 300.0, wire_ms: 40.0, ..healthy };
    assert_eq!(cause(busy), expected(Cause::ShortOfCpu, Certainty::Likely));
}

#[test]
fn quorum_remedy_excludes_member_that_lost_its_data() {
    let mut nodes =
        without_n2(PeerView { suspected: true, rejoining: true, ..PeerView::default() });
    nodes[1].exit = Some(NodeExit { reason: GRACEFUL_STOP.into(), ago_ms: 5_000 });
    nodes[0].signals.as_mut().expect("the node has signals").leader.clear();
    nodes[2].signals = None;
    let found = analyze(nodes, &[]);
    let quorum = &found.incidents[0];
    assert_eq!((quorum.cause, quorum.remedy.contains("n2")), (Cause::NoQuorum, false));
    assert!(quorum.remedy.starts_with("start n3 again"), "{}", quorum.remedy);
    let of_n2 = found.incidents.iter().find(|i| i.node == "n2").unwrap();
    assert_eq!(of_n2.cause, Cause::MemberReturns);
    assert!(found.warnings.iter().all(|w| !w.summary.contains("n2")), "{:?}", found.warnings);
}

#[test]
fn reported_shutdown_reason_determines_the_cause() {
    let reported = |reason: &str, ago_ms| {
        let mut nodes = without_n2(PeerView { suspected: true, ..PeerView::default() });
        nodes[1].exit = Some(NodeExit { reason: reason.into(), ago_ms });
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
    let mut cut_link = |a: usize, b: &str| {
        let signals = nodes[a].signals.as_mut().expect("the node has signals");
        let peer = signals.peers.iter_mut().find(|p| p.id == b).unwrap();
        (peer.connected, peer.suspected, peer.silence_ms) = (false, true, 4_000);
    };
    cut_link(0, "n3");
    cut_link(2, "n1");
    assert_eq!(causes(nodes), [(Cause::LinkCut, "n1-n3".into(), Certainty::Certain)]);
}

#[test]
fn link_dropping_large_packets_yields_one_incident() {
    let mut nodes = cluster();
    let of_n3 = &mut nodes[0].signals.as_mut().expect("the node has signals").peers[1];
    (of_n3.large_lost, of_n3.sent, of_n3.loss_rate) = (true, 100, 0.2);
    nodes[2].signals.as_mut().expect("the node has signals").peers[0].suspected = true;
    assert_eq!(causes(nodes), [(Cause::LargePacketsLost, "n1-n3".into(), Certainty::Likely)]);
}

#[test]
fn slow_link_is_not_blamed_on_a_node() {
    let mut nodes = cluster();
    for node in &mut nodes {
        for peer in &mut node.signals.as_mut().expect("the node has signals").peers {
            let endpoints = [node.id.as_str(), &peer.id];
            peer.round_trip_ms =
                if endpoints.contains(&"n1") && endpoints.contains(&"n3") { 180.0 } else { 0.4 };
        }
    }
    assert_eq!(causes(nodes), [(Cause::SlowLink, "n1-n3".into(), Certainty::Certain)]);
}

#[test]
fn packet_loss_is_attributed_to_link_or_node() {
    let diagnose_links = |bad: &dyn Fn(&str, &str) -> bool| {
        let mut nodes = cluster();
        for node in &mut nodes {
            for peer in &mut node.signals.as_mut().expect("the node has signals").peers {
                (peer.sent, peer.loss_rate) =
                    (400, if bad(&node.id, &peer.id) { 0.08 } else { 0.0 });
            }
        }
        causes(nodes).into_iter().map(|(cause, node, _)| (cause, node)).collect::<Vec<_>>()
    };
    let one_link = diagnose_links(&|from, to| (from, to) == ("n1", "n3"));
    assert_eq!(one_link, [(Cause::PacketsLost, "n1-n3".into())]);
    let all_links = diagnose_links(&|from, to| [from, to].contains(&"n2"));
    assert_eq!(all_links, [(Cause::PacketsLost, "n2".into())]);
}

#[test]
fn host_resource_problems_are_reported_once() {
    let causes_with = |change: &dyn Fn(&mut Signals), indexes: &[usize]| {
        let mut nodes = cluster();
        indexes
            .iter()
            .for_each(|i| change(nodes[*i].signals.as_mut().expect("the node has signals")));
        causes(nodes).into_iter().map(|(cause, node, _)| (cause, node)).collect::<Vec<_>>()
    };
    let starved: &dyn Fn(&mut Signals) = &|s| (s.tick_lateness, s.cpu_wait) = (0.6, 0.7);
    assert_eq!(causes_with(starved, &[1]), [(Cause::ShortOfCpu, "n2".into())]);
    assert_eq!(causes_with(starved, &[0, 1, 2]), [(Cause::Overload, String::new())]);
    let swaps: &dyn Fn(&mut Signals) = &|s| (s.memory_wait, s.memory) = (0.5, Some((8, 100)));
    let memory_pressure: &dyn Fn(&mut Signals) =
        &|s| (s.memory_wait, s.memory) = (0.5, Some((81, 100)));
    assert_eq!(causes_with(memory_pressure, &[2]), []);
    let clock_set_back: &dyn Fn(&mut Signals) = &|s| s.clock_back_ms = 300_000;
    assert_eq!(causes_with(clock_set_back, &[0, 1, 2]), [(Cause::ClocksWentBack, String::new())]);
    assert_eq!(causes_with(clock_set_back, &[1]), [], "it was set right");
    let no_inodes: &dyn Fn(&mut Signals) = &|s| s.inodes = Some((3, 1_000_000));
    assert_eq!(causes_with(no_inodes, &[1]), [(Cause::InodesUsedUp, "n2".into())]);
    assert_eq!(causes_with(swaps, &[2]), [(Cause::ShortOfMemory, "n3".into())]);
    let stalled: &dyn Fn(&mut Signals) = &|s| s.stall_ms = 4_000;
    assert_eq!(causes_with(stalled, &[2]), [(Cause::NodeStoodStill, "n3".into())]);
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
    let found = causes(nodes);
    assert_eq!(found[0], (Cause::NoQuorum, String::new(), Certainty::Certain));
    assert_eq!(found.len(), 3);
}
