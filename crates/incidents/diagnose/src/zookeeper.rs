//! Detects problems of ZooKeeper clients.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, Warning, reporting};
use crate::signals::Node;
use std::collections::{BTreeMap, BTreeSet};

/// The number of session expirations, at most a minute apart, that counts as a recurring problem.
const EXPIRIES_MIN: u64 = 3;

/// Counts reconnections to expired sessions by client, over all nodes.
fn count_expiries(nodes: &[Node]) -> BTreeMap<&str, u64> {
    let mut counts = BTreeMap::new();
    for (client, count) in reporting(nodes).flat_map(|(_, signals)| &signals.zookeeper.expired) {
        *counts.entry(&client[..]).or_default() += count;
    }
    counts
}

fn session_remedy(client: &str) -> String {
    format!(
        "check whether the program at {client} pauses (for example for garbage collection) or loses its network; or give it a longer session timeout, up to 40 s"
    )
}

pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    let refusing =
        reporting(nodes).filter(|(_, signals)| !signals.zookeeper.refusal_reason.is_empty());
    let refused = refusing.map(|(node, signals)| Incident {
        cause: Cause::ZookeeperRefuses,
        node: node.name.clone(),
        summary: format!("ZooKeeper clients cannot open sessions on {}", node.name),
        certainty: Certainty::Certain,
        impact: "clients that need a new session cannot work".into(),
        evidence: vec![signals.zookeeper.refusal_reason.clone()],
        remedy: "fix the reported error; the clients retry automatically".into(),
        since_ms: None,
        context: Default::default(),
    });
    let losing = count_expiries(nodes).into_iter().filter(|(_, count)| *count >= EXPIRIES_MIN);
    let lost = losing.map(|(client, count)| Incident {
        cause: Cause::ZookeeperSessionsLost,
        node: client.into(),
        summary: format!("{client} repeatedly loses its ZooKeeper session"),
        certainty: Certainty::Certain,
        impact:
            "its ephemeral znodes are deleted each time, so it loses its locks and any leader role"
                .into(),
        evidence: vec![format!("it reconnected {count} times after its session had expired")],
        remedy: session_remedy(client),
        since_ms: None,
        context: Default::default(),
    });
    refused.chain(lost).collect()
}

pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let reports = || reporting(nodes).map(|(_, signals)| &signals.zookeeper);
    let isolated = count_expiries(nodes).into_iter().filter(|(_, count)| *count < EXPIRIES_MIN);
    let isolated = isolated.map(|(client, _)| Warning {
        summary: format!("{client} has lost a ZooKeeper session"),
        remedy: session_remedy(client),
        services: Vec::new(),
    });
    let unsupported: BTreeSet<_> = reports().flat_map(|report| &report.unsupported).collect();
    let unsupported = unsupported.into_iter().map(|(client, feature)| Warning {
        summary: format!(
            "The ZooKeeper client at {client} requests an unsupported feature: {feature}"
        ),
        remedy:
            "disable that feature in the client; \"ZooKeeper\" in the manual lists the supported \
             features"
                .into(),
        services: Vec::new(),
    });
    let unknown: BTreeSet<_> = reports().flat_map(|report| &report.unauthenticated).collect();
    let unknown = unknown.into_iter().map(|client| Warning {
        summary: format!(
            "The ZooKeeper client at {client} is refused: it presents no user certificate"
        ),
        remedy: "create one with `synod admin certificate`, and configure the client for TLS"
            .into(),
        services: Vec::new(),
    });
    isolated.chain(unsupported).chain(unknown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signals::{Signals, ZooKeeperSignals};

    fn node(name: &str, zookeeper: ZooKeeperSignals) -> Node {
        let signals = Some(Signals { zookeeper, ..Signals::default() });
        Node { id: name.into(), name: name.into(), signals, ..Node::default() }
    }

    #[test]
    fn client_session_expiries_are_summed_across_nodes() {
        let node_named = |name| {
            let expired = vec![("10.0.0.7".into(), 2)];
            let unsupported = vec![("10.0.0.8".into(), "sasl".into())];
            node(name, ZooKeeperSignals { expired, unsupported, ..ZooKeeperSignals::default() })
        };
        let one_node = [node_named("n1")];
        let two_nodes = [node_named("n1"), node_named("n2")];
        assert_eq!((incidents(&one_node).len(), warnings(&one_node).len()), (0, 2));
        let found: Vec<_> = incidents(&two_nodes).into_iter().map(|i| (i.cause, i.node)).collect();
        assert_eq!(found, [(Cause::ZookeeperSessionsLost, "10.0.0.7".into())]);
        assert_eq!(warnings(&two_nodes).len(), 1);
    }
}
