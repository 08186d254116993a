//! Detects when a different member answers at a member's address.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, reporting};
use crate::links::{is_rejoining, peer_view};
use crate::signals::Node;

/// Collects the evidence for one member.
fn evidence(node: &Node, nodes: &[Node]) -> Vec<String> {
    // A member that lost its data rejoins under a new ID at its old address.
    if is_rejoining(node, nodes) {
        return Vec::new();
    }
    let name = &node.name;
    let other = nodes.iter().find(|other| other.id == node.answered_by && other.name != *name);
    let at_client_url = other
        .map(|other| format!("{} answers at {}, which is {name}'s address", other.name, node.url));
    let at_peer_url = reporting(nodes)
        .filter(|(_, signals)| peer_view(signals, node).is_some_and(|peer| peer.wrong_member))
        .map(|(observer, _)| {
            format!("{} dials {name}'s peer address, but another member answers", observer.name)
        });
    at_client_url.into_iter().chain(at_peer_url).collect()
}

/// Returns whether another member answers at one of this member's addresses.
pub(crate) fn has_wrong_address(node: &Node, nodes: &[Node]) -> bool {
    !evidence(node, nodes).is_empty()
}

/// Reports all affected members as one incident, since usually two have swapped addresses.
pub(crate) fn incident(nodes: &[Node]) -> Option<Incident> {
    let misplaced: Vec<&Node> =
        nodes.iter().filter(|node| has_wrong_address(node, nodes)).collect();
    let names: Vec<&str> = misplaced.iter().map(|node| &*node.name).collect();
    let summary = match names[..] {
        [] => return None,
        [one] => format!("Another member answers at {one}'s address"),
        _ => format!("Other members respond at the addresses of {}", names.join(" and ")),
    };
    Some(Incident {
        cause: Cause::WrongAddress,
        node: names.join("-"),
        summary,
        certainty: Certainty::Certain,
        impact: "an affected member cannot be reached by the others, so it does not count toward the quorum".into(),
        evidence: misplaced.iter().flat_map(|node| evidence(node, nodes)).collect(),
        remedy: "start each node at the address that `synod admin member list` shows for it, and do not delete any data directory; with a quorum, you can change the address with `synod admin member update` instead"
            .into(),
        since_ms: None,
        context: Default::default(),
    })
}

#[cfg(test)]
mod tests {
    use crate::diagnosis::tests::{causes, without_n2};
    use crate::signals::PeerView;
    use crate::{Cause, Certainty};

    #[test]
    fn wrong_node_at_address_is_not_node_down() {
        let expected = [(Cause::WrongAddress, "n2".to_owned(), Certainty::Certain)];
        let silent_peer = PeerView { suspected: true, ..PeerView::default() };
        assert_eq!(
            causes(without_n2(PeerView { wrong_member: true, ..silent_peer.clone() })),
            expected
        );
        let causes_with = |answered_by: &str| {
            let mut nodes = without_n2(silent_peer.clone());
            nodes[1].answered_by = answered_by.into();
            causes(nodes)
        };
        assert_eq!(causes_with("n3"), expected);
        assert_eq!(causes_with("its successor")[0].0, Cause::NodeDown);
    }
}
