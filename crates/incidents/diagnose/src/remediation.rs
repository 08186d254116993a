//! Automatic remediation of incidents.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Diagnosis, Incident, reporting};
use crate::signals::Node;

/// Returns whether `cause` slows down all writes only if the affected node is the leader.
fn slows_leader(cause: Cause) -> bool {
    match cause {
        Cause::SlowDisk | Cause::ShortOfCpu | Cause::ShortOfMemory => true,
        Cause::NoQuorum
        | Cause::NoLeader
        | Cause::NodeDown
        | Cause::LeaderDown
        | Cause::NodeEnded
        | Cause::NodeStartsSlowly
        | Cause::NodeStandsStill
        | Cause::NodeStoodStill
        | Cause::NodeCutOff
        | Cause::MemberReturns
        | Cause::PromisesForgotten
        | Cause::WrongAddress
        | Cause::LinkCut
        | Cause::SlowLink
        | Cause::PacketsLost
        | Cause::LargePacketsLost
        | Cause::DiskNearlyFull
        | Cause::InodesUsedUp
        | Cause::OpenFiles
        | Cause::Overload
        | Cause::ClockDiffers
        | Cause::ClocksWentBack
        | Cause::CertificateEnded
        | Cause::QuotaUsedUp
        | Cause::DataDiffer
        | Cause::ObjectsLost
        | Cause::LeasesRenewedLate
        | Cause::LeasesEnded
        | Cause::WritesCollide
        | Cause::Deadlock
        | Cause::ClientDoesNotRead
        | Cause::LargeReads
        | Cause::BadCredentials
        | Cause::WatchIsCompacted
        | Cause::TooManyConnections
        | Cause::TooManySeries
        | Cause::ZookeeperRefuses
        | Cause::ZookeeperSessionsLost
        | Cause::ServiceDown
        | Cause::BadVersion
        | Cause::ReleaseUnfinished
        | Cause::CheckFlaps
        | Cause::ClientsSuffer
        | Cause::InstanceFailsRequests
        | Cause::WorkerLost
        | Cause::VolumeDiskFull
        | Cause::WorkerDiskFull
        | Cause::NoWorkers
        | Cause::LoopStalled
        | Cause::NoisyNeighbour
        | Cause::SiteFails
        | Cause::BalancerDown
        | Cause::NoScheduler => false,
    }
}

/// Returns the incident for which node `own_name` should transfer leadership, and the successor.
/// Returns `None` if it is not the leader, is healthy, or has no better successor.
pub fn pick_successor<'a>(
    diagnosis: &'a Diagnosis,
    own_name: &str,
) -> Option<(&'a Incident, &'a Node)> {
    let unhealthy =
        |name: &str| diagnosis.incidents.iter().find(|i| i.node == name && slows_leader(i.cause));
    let (node, signals) = reporting(&diagnosis.nodes).find(|(node, _)| node.name == own_name)?;
    let incident = unhealthy(own_name).filter(|i| i.certainty == Certainty::Certain)?;
    if signals.leader != node.id {
        return None;
    }
    let is_reachable = |other: &Node| {
        let peer = signals.peers.iter().find(|peer| peer.id == other.id);
        peer.is_some_and(|peer| peer.connected && !peer.suspected)
    };
    let candidates = reporting(&diagnosis.nodes).filter(|(other, other_signals)| {
        other_signals.is_voter && unhealthy(&other.name).is_none() && is_reachable(other)
    });
    candidates
        .max_by_key(|(_, other_signals)| other_signals.applied)
        .map(|(other, _)| (incident, other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::analyze;
    use crate::signals::{PeerView, Signals};

    fn node(n: u64, leader: u64, write_ms: f64) -> Node {
        let peer =
            |id: u64| PeerView { id: id.to_string(), connected: true, ..PeerView::default() };
        let peers = (1..=3).filter(|id| *id != n).map(peer).collect();
        let signals = Signals {
            leader: leader.to_string(),
            is_voter: true,
            writes: 100,
            write_ms,
            applied: n,
            peers,
            ..Signals::default()
        };
        let id = n.to_string();
        let name = format!("n{n}");
        Node { id, name, signals: Some(signals), ..Node::default() }
    }

    #[test]
    fn leader_with_slow_disk_gets_healthy_successor() {
        let to = |nodes: Vec<Node>, local_name: &str| {
            let diagnosis = analyze(nodes, &[]);
            pick_successor(&diagnosis, local_name)
                .map(|(incident, to)| (incident.cause, to.name.clone()))
        };
        let unhealthy = || vec![node(1, 1, 400.0), node(2, 1, 1.0), node(3, 1, 1.0)];
        assert_eq!(to(unhealthy(), "n1"), Some((Cause::SlowDisk, "n3".into())));
        assert_eq!(to(unhealthy(), "n2"), None, "it does not lead");
        let healthy = vec![node(1, 1, 1.0), node(2, 1, 1.0), node(3, 1, 1.0)];
        assert_eq!(to(healthy, "n1"), None);
        let mut partitioned = unhealthy();
        if let Some(signals) = &mut partitioned[0].signals {
            signals.peers.iter_mut().for_each(|peer| peer.connected = false);
        }
        assert_eq!(to(partitioned, "n1"), None, "no peer is connected");
    }
}
