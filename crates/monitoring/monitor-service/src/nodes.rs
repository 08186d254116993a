//! Asks the members what they have from their own files, and names the differences.

use crate::Service;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use synod_api_records::monitoring::{NODE_PATH, NodeConfig, NodeReport, Retention};
use synod_kv_state::MemberInfo;

impl Service {
    /// Returns `None` if this node has no monitor.
    pub(crate) fn node_config(&self) -> Option<NodeConfig> {
        let status = self.config.monitor.as_ref()?.config_status();
        let retention = |(time_ms, bytes)| Retention { time_ms, bytes };

        let digests = status.digests.into_iter();
        Some(NodeConfig {
            files: digests.map(|(name, digest)| (name, format!("{digest:016x}"))).collect(),
            own_retention: retention(status.own_retention),
            retention: retention(status.retention),
            failures: status.failures,
        })
    }

    async fn config_of(&self, member: &MemberInfo) -> Option<NodeConfig> {
        if member.id == self.store.0.handle().id() {
            return self.node_config();
        }

        let url = member.client_urls.first()?.trim_end_matches('/');
        let body = (self.config.fetch)(format!("{url}{NODE_PATH}")).await?;
        serde_json::from_slice(&body).ok()
    }

    pub(crate) async fn node_reports(&self) -> Vec<NodeReport> {
        let mut members =
            Vec::from_iter(self.store.0.handle().published().members().values().cloned());
        members.sort_by(|a, b| a.name.cmp(&b.name));

        let configs = join_all(Vec::from_iter(members.iter().map(|one| self.config_of(one)))).await;
        compare(members.into_iter().map(|member| member.name).zip(configs).collect())
    }
}

fn compare(nodes: Vec<(String, Option<NodeConfig>)>) -> Vec<NodeReport> {
    let known = || nodes.iter().filter_map(|(node, config)| Some((node, config.as_ref()?)));
    let names = BTreeSet::from_iter(known().flat_map(|(_, config)| config.files.keys()));

    let difference = |own: &NodeConfig, name: &String| {
        let digest = own.files.get(name);
        let unlike = Vec::from_iter(known().filter(|(_, other)| other.files.get(name) != digest));
        if unlike.len() * 2 < known().count() {
            return None;
        }

        let holders = unlike.iter().filter(|(_, other)| other.files.contains_key(name));
        let holders = Vec::from_iter(holders.map(|(node, _)| node.as_str())).join(", ");
        Some(match digest {
            None => format!("lacks the {name} of {holders}"),
            Some(_) if holders.is_empty() => format!("has a {name} that other nodes lack"),
            Some(_) => format!("has another {name} than {holders}"),
        })
    };

    let report = |(node, config): &(String, Option<NodeConfig>)| {
        let warnings = match config {
            None => vec!["does not answer, or has no monitor".to_owned()],
            Some(own) => {
                let failures =
                    own.failures.iter().map(|(name, why)| format!("cannot use {name}: {why}"));
                names.iter().filter_map(|name| difference(own, name)).chain(failures).collect()
            }
        };
        NodeReport { node: node.clone(), config: config.clone(), warnings }
    };
    nodes.iter().map(report).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares nodes with these digests of one file. An empty digest stands for a missing file.
    fn warnings(digests: &[&str]) -> Vec<String> {
        let node = |(digest, number): (&&str, u32)| {
            let file = (!digest.is_empty()).then(|| ("rule file a".to_owned(), digest.to_string()));
            let retention = Retention { time_ms: 1, bytes: 0 };

            let (files, failures) = (file.into_iter().collect(), Default::default());
            let config = NodeConfig { files, own_retention: retention, retention, failures };
            (format!("n{number}"), Some(config))
        };
        let reports = compare(digests.iter().zip(1..).map(node).collect());
        reports.into_iter().map(|report| report.warnings.concat()).collect()
    }

    #[test]
    fn nodes_that_differ_from_most_are_named() {
        assert_eq!(warnings(&["x", "x", "x"]), ["", "", ""]);
        assert_eq!(warnings(&["x", "x", "y"]), ["", "", "has another rule file a than n1, n2"]);
        assert_eq!(warnings(&["x", "", "x"]), ["", "lacks the rule file a of n1, n3", ""]);
        assert_eq!(warnings(&["", "", "x"]), ["", "", "has a rule file a that other nodes lack"]);
        assert!(warnings(&["x", "y"]).iter().all(|warning| !warning.is_empty()));
    }
}
