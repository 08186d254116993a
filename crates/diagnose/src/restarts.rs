//! Suppresses incidents for members that are being stopped or started on purpose.
//!
//! **Invariant**: every grace period expires, so a failed restart becomes an incident.

use crate::judge::{ASKED_TO, Warning, told};
use crate::links::{heard, returns};
use crate::signals::{Node, Signals};

/// The grace period for a member that was stopped gracefully or is starting, ms.
const AWAY_MS: u64 = 60_000;
/// The shorter grace period that applies without a quorum, when writes are blocked, ms.
const ALL_AWAY_MS: u64 = 15_000;
/// The time a node needs to connect to its peers and find a leader, ms.
const SETTLES_MS: u64 = 5_000;
/// The maximum age of a node's peer information, ms.
const STALE_MS: u64 = 500;

/// Returns whether a node may not have connected to its peers yet.
pub(crate) fn has_just_started(signals: &Signals) -> bool {
    (1..SETTLES_MS).contains(&signals.up_ms)
}

/// Returns the reason for a member's planned absence, and its duration in ms.
fn excuse(node: &Node, nodes: &[Node]) -> Option<(&'static str, u64)> {
    if node.signals.is_some() || returns(node, nodes) {
        return None;
    }
    if let Some(starts_ms) = node.starts_ms {
        return Some(("is starting", starts_ms));
    }
    if let Some(end) = &node.ended {
        return (end.why == ASKED_TO).then_some(("was told to stop a moment ago", end.ago_ms));
    }
    // After a full shutdown, the first nodes to return know nothing about the others.
    let waits = |(_, signals): (&Node, &Signals)| {
        let never =
            heard(signals, node).is_none_or(|peer| peer.silence_ms + STALE_MS >= signals.up_ms);
        (signals.before == ASKED_TO && never).then_some(signals.up_ms)
    };
    let all: Option<Vec<u64>> = told(nodes).map(waits).collect();
    let longest = all?.into_iter().max()?;
    (longest < ALL_AWAY_MS).then_some(("has not started yet", longest))
}

/// Returns whether a member's absence is planned and within the grace period.
pub(crate) fn is_away(node: &Node, nodes: &[Node]) -> bool {
    excuse(node, nodes).is_some_and(|(_, ms)| ms < AWAY_MS)
}

/// Returns whether a shutdown or startup in progress explains the lack of a leader.
pub(crate) fn explain_no_leader(nodes: &[Node]) -> bool {
    let missing: Vec<&Node> = nodes.iter().filter(|node| node.signals.is_none()).collect();
    let is_recent = |node: &&Node| excuse(node, nodes).is_some_and(|(_, ms)| ms < ALL_AWAY_MS);
    let elect = missing.len() * 2 < nodes.len() && told(nodes).any(|(_, s)| has_just_started(s));
    let stops = told(nodes).any(|(_, signals)| signals.ends == ASKED_TO);
    let all_away = missing.iter().all(|node| is_away(node, nodes));
    elect || all_away && (stops || missing.iter().any(is_recent))
}

pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let one = |node: &Node| {
        let (why, _) = excuse(node, nodes).filter(|(_, ms)| *ms < AWAY_MS)?;
        let first = if node.starts_ms.is_some() { "wait for it" } else { "start it again" };
        Some(Warning {
            what: format!("{} {why}", node.name),
            remedy: format!("{first}; if it does not stay up, its log says why"),
        })
    };
    nodes.iter().filter_map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::tests::{causes, cluster, without_n2};
    use crate::signals::{End, Peer};

    fn first(nodes: Vec<Node>) -> &'static str {
        causes(nodes).first().map_or("", |(cause, ..)| cause.as_str())
    }

    #[test]
    fn a_node_that_starts_does_not_stand_still() {
        let with = |starts_ms| {
            let mut nodes = without_n2(Peer { mute: true, ..Peer::default() });
            nodes[1].starts_ms = starts_ms;
            first(nodes)
        };
        let all = [None, Some(4_000), Some(AWAY_MS)].map(with);
        assert_eq!(all, ["node stands still", "", "node starts slowly"]);
    }

    /// n1 alone, which has heard nobody for so long.
    fn alone(silence_ms: u64, change: impl Fn(&mut Signals), ended: Option<End>) -> &'static str {
        let mut nodes = cluster();
        let own = nodes[0].signals.as_mut().expect("it answers");
        own.leader.clear();
        own.peers
            .iter_mut()
            .for_each(|peer| (peer.connected, peer.silence_ms) = (false, silence_ms));
        change(own);
        nodes[1..].iter_mut().for_each(|node| (node.signals, node.ended) = (None, ended.clone()));
        first(nodes)
    }

    #[test]
    fn a_stop_and_a_start_of_all_are_no_incident_until_they_last() {
        let stopped = |ago_ms| alone(ago_ms, |_| (), Some(End { why: ASKED_TO.into(), ago_ms }));
        assert_eq!([stopped(4_000), stopped(ALL_AWAY_MS)], ["", "no quorum"]);
        let started = |silence_ms, up_ms, before: &str| {
            alone(silence_ms, |own| (own.up_ms, own.before) = (up_ms, before.into()), None)
        };
        assert_eq!(started(8_000, 8_000, ASKED_TO), "");
        assert_eq!(started(ALL_AWAY_MS, ALL_AWAY_MS, ASKED_TO), "no quorum");
        assert_eq!(started(8_000, 8_000, "it was killed"), "no quorum");
        assert_eq!(started(2_000, 8_000, ASKED_TO), "no quorum", "they were there");
    }
}
