//! Detects expiry and exhaustion: certificates, inodes, quota taken by old versions, and object
//! replicas.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, Warning, full_disk, reporting};
use crate::signals::{Node, Signals};

/// The fraction of the quota that counts as nearly full.
const USED_RATIO: f64 = 0.8;
/// The fraction of usage in old versions that makes compaction worthwhile.
const OLD_RATIO: f64 = 0.3;
/// Inodes are exhausted when the free count is below both this number and this fraction.
const INODES_MIN: u64 = 1_000;
const INODES_RATIO: f64 = 0.02;
/// The suffix of a node's exit reason when it ran out of inodes.
pub const NO_INODES: &str = synod_facts::previous::NO_INODES;

/// Reports inode exhaustion, which prevents new files even if space is free.
pub(crate) fn inodes(node: &Node) -> Option<Incident> {
    let ((free, total), name) = (node.signals.as_ref()?.inodes?, &node.name);
    (free < INODES_MIN && (free as f64) < total as f64 * INODES_RATIO).then(|| {
        let summary = format!("{name}'s disk is almost out of inodes");
        inode_incident(name, summary, format!("{free} of {total} inodes are free"))
    })
}

pub(crate) fn inode_incident(name: &str, summary: String, evidence: String) -> Incident {
    Incident {
        cause: Cause::InodesUsedUp,
        node: name.into(),
        summary,
        certainty: Certainty::Certain,
        impact: format!("{name} cannot create files, even if there is free space"),
        evidence: vec![evidence],
        remedy: format!(
            "find the many small files on that disk (`du --inodes -x`), and move those that are not in \
             {name}'s data directory; start {name} again if it has exited"
        ),
        since_ms: None,
        context: Default::default(),
    }
}

/// Reports expired certificates, which both clients and peers reject.
pub(crate) fn certificates(nodes: &[Node]) -> Option<Incident> {
    let has_expired = |(_, signals): &(&Node, &Signals)| {
        let now_s = (signals.clock_ms / 1_000) as i64;
        signals.certificate_expiry_s > 0 && now_s > 0 && signals.certificate_expiry_s <= now_s
    };
    let expired: Vec<&str> =
        reporting(nodes).filter(has_expired).map(|(node, _)| &*node.name).collect();
    (!expired.is_empty()).then(|| Incident {
        cause: Cause::CertificateEnded,
        node: if expired.len() == 1 { expired[0].to_owned() } else { String::new() },
        summary: format!("The certificate of {} has expired", expired.join(", ")),
        certainty: Certainty::Certain,
        impact: "clients and other members reject it; writes stop if a majority is affected"
            .into(),
        evidence: expired.iter().map(|name| format!("{name} presents an expired certificate")).collect(),
        remedy: "replace the files named by cert-file and peer-cert-file; nodes reload them automatically. With a cluster file, restart the node"
            .into(),
        since_ms: None,
        context: Default::default(),
    })
}

/// Reports objects whose replica a node could not repair, and which may be lost.
pub(crate) fn lost_objects(nodes: &[Node]) -> Vec<Incident> {
    // A node without room cannot store the copies that others have.
    let has_room = |node| full_disk(node).is_none() && inodes(node).is_none();
    let lost = reporting(nodes).filter(|(node, signals)| signals.lost_copies > 0 && has_room(node));
    let to_incident = |(node, signals): (&Node, &Signals)| {
        let objects = match signals.lost_copies {
            1 => "an object".to_owned(),
            many => format!("{many} objects"),
        };
        Incident {
            cause: Cause::ObjectsLost,
            node: node.name.clone(),
            summary: format!("{} could not restore its copy of {objects}", node.name),
            certainty: Certainty::Likely,
            impact: "reads of these objects may fail".into(),
            evidence: vec!["no other node has provided an intact copy".into()],
            remedy: "`synod object scrub` lists the objects and the reasons; start the nodes that have other copies, or upload the objects again"
                .into(),
            since_ms: None,
            context: Default::default(),
        }
    };
    lost.map(to_incident).collect()
}

/// Warns when old versions fill the quota. Compaction removes them without data loss.
pub(crate) fn old_versions(nodes: &[Node]) -> Option<Warning> {
    let (_, signals) = reporting(nodes).max_by_key(|(_, signals)| signals.applied)?;
    let used = signals.used_bytes;
    let quota = signals.quota_bytes;
    let old = signals.old_bytes;
    let ratio = |part: u64, total: u64| part as f64 / total.max(1) as f64;
    if quota == 0 || ratio(used, quota) < USED_RATIO || ratio(old, used) < OLD_RATIO {
        return None;
    }
    Some(Warning {
        summary: format!(
            "The keyspace uses {:.0} % of its quota, and {:.0} % of that is old versions",
            ratio(used, quota) * 100.0,
            ratio(old, used) * 100.0
        ),
        remedy: "`synod keyspace compact REVISION` with the current revision removes old versions and keeps all current values; set auto-compaction-s to compact automatically"
            .into(), services: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::analyze;

    fn node(signals: Signals) -> Node {
        let name = String::from("n1");
        Node { id: name.clone(), name, signals: Some(signals), ..Node::default() }
    }

    #[test]
    fn expired_certificate_or_lost_replica_leads_the_summary() {
        let ended = |ends_s| Signals {
            clock_ms: 2_000_000,
            certificate_expiry_s: ends_s,
            leader: "n1".into(),
            ..Signals::default()
        };
        let diagnosis = analyze(vec![node(ended(1_999))], &[]);
        assert!(
            diagnosis.summary.starts_with("The certificate of n1 has expired"),
            "{}",
            diagnosis.summary
        );
        assert_eq!(certificates(&[node(ended(2_001))]), None);
        assert_eq!(certificates(&[node(ended(0))]), None);
        let lost = Signals { lost_copies: 1, leader: "n1".into(), ..Signals::default() };
        let diagnosis = analyze(vec![node(lost)], &[]);
        assert!(diagnosis.summary.starts_with("n1 could not restore its copy of an object"));
    }

    #[test]
    fn old_versions_cause_warning_before_quota_is_exhausted() {
        let warning_for = |used_bytes, old_bytes| {
            old_versions(&[node(Signals {
                used_bytes,
                old_bytes,
                quota_bytes: 100,
                ..Signals::default()
            })])
        };
        let reports = warning_for(93, 80).unwrap();
        assert_eq!(
            reports.summary,
            "The keyspace uses 93 % of its quota, and 86 % of that is old versions"
        );
        assert_eq!((warning_for(93, 10), warning_for(50, 49)), (None, None));
        assert_eq!(
            old_versions(&[node(Signals { used_bytes: 9, old_bytes: 9, ..Signals::default() })]),
            None
        );
    }
}
