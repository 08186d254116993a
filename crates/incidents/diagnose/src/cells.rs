//! Detects leaderless cells and alarms that make a cell reject requests.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, reporting};
use crate::signals::{CellSignals, Node, Signals};
use std::collections::BTreeSet;

/// Longer than an election takes.
const LEADERLESS_MS: u64 = 5_000;

/// Returns the incidents of the first cell, then those of the others.
pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    let mut found = alarms(nodes, None);
    let names =
        reporting(nodes).flat_map(|(_, signals)| signals.cells.iter().map(|cell| &cell.name[..]));
    for name in names.collect::<BTreeSet<_>>() {
        found.extend(alarms(nodes, Some(name)));
        found.extend(leaderless(nodes, name));
    }
    found
}

fn find_cell<'a>(signals: &'a Signals, name: &str) -> Option<&'a CellSignals> {
    signals.cells.iter().find(|cell| cell.name == name)
}

/// Reports the alarms of `cell`, or of the first cell if `None`.
fn alarms(nodes: &[Node], cell: Option<&str>) -> Vec<Incident> {
    let alarm_evidence = |alarm: &str| {
        let has_alarm = |signals: &Signals| {
            let alarms = match cell {
                None => Some(&signals.alarms),
                Some(name) => find_cell(signals, name).map(|cell| &cell.alarms),
            };
            alarms.is_some_and(|alarms| alarms.iter().any(|raised| raised == alarm))
        };
        let alarmed = reporting(nodes).filter(|(_, signals)| has_alarm(signals));
        alarmed.map(|(node, _)| format!("{} has the alarm {alarm}", node.name)).collect::<Vec<_>>()
    };
    let incident = |cause, summary: String, harm: &str, evidence: Vec<String>, remedy: String| {
        (!evidence.is_empty()).then(|| Incident {
            cause,
            node: String::new(),
            summary,
            certainty: Certainty::Certain,
            impact: harm.into(),
            evidence,
            remedy,
            since_ms: None,
            context: Default::default(),
        })
    };
    let cell_suffix = cell.map_or(String::new(), |name| format!(" of cell {name}"));
    let [compact, list, disarm] = [
        synod_advice::compact("REVISION"),
        synod_advice::alarm_list(),
        synod_advice::alarm_disarm(),
    ]
    .map(|command| command.option("--cell", cell));
    let quota_advice = match cell {
        None => "start the nodes with a higher quota-bytes".to_owned(),
        Some(name) => format!("raise it with {}", synod_advice::cell_change_quota(name, "BYTES")),
    };
    let quota_incident = incident(
        Cause::QuotaUsedUp,
        format!("The keyspace{cell_suffix} has reached its quota"),
        "writes that need space are refused, including service health updates; reads and deletes still work",
        alarm_evidence("NOSPACE"),
        format!(
            "{compact} with the current revision removes old versions and keeps all current values; if that is not enough, delete keys and compact again; or {quota_advice}"
        ),
    );
    let mismatch_incident = incident(
        Cause::DataDiffer,
        format!("A member's data{cell_suffix} differs from that of the other members"),
        "all writes and linearizable reads are refused",
        alarm_evidence("CORRUPT"),
        format!(
            "see {list} for the member, stop it, and start it again with --rebuild; \
             then {disarm}"
        ),
    );
    mismatch_incident.into_iter().chain(quota_incident).collect()
}

/// Reports a leaderless cell, unless the first cell has no leader either, which is reported
/// separately.
fn leaderless(nodes: &[Node], name: &str) -> Option<Incident> {
    let members = || {
        reporting(nodes)
            .filter_map(|(node, signals)| Some((node, signals, find_cell(signals, name)?)))
    };
    let is_only_leaderless = |(_, signals, cell): (&Node, &Signals, &CellSignals)| {
        cell.leaderless_ms >= LEADERLESS_MS && !signals.leader.is_empty()
    };
    if !members().all(is_only_leaderless) {
        return None;
    }
    let seconds = members().map(|(.., cell)| cell.leaderless_ms / 1_000).min()?;
    Some(Incident {
        cause: Cause::NoLeader,
        node: String::new(),
        summary: format!("Cell {name} has no leader"),
        certainty: Certainty::Certain,
        impact: "its keys cannot be written, and only serializable reads of them are answered".into(),
        evidence: vec![format!(
            "{} of {} nodes have a replica of it, and none has seen a leader for {seconds} s",
            members().count(),
            nodes.len()
        )],
        remedy: "search each node's log for the cell's number (see `synod keyspace cell list --output json`); a majority of its replicas must be running"
            .into(),
        since_ms: None,
        context: Default::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(cell: &CellSignals) -> Vec<Node> {
        let signals =
            Signals { leader: "1".into(), cells: vec![cell.clone()], ..Signals::default() };
        let node = |name: &str| Node {
            name: name.into(),
            signals: Some(signals.clone()),
            ..Node::default()
        };
        ["n1", "n2", "n3"].map(node).into()
    }

    #[test]
    fn cell_incidents_name_the_cell() {
        let mut cell = CellSignals { name: "orders".into(), ..CellSignals::default() };
        assert_eq!(incidents(&nodes(&cell)), []);
        cell.alarms = vec!["NOSPACE".into()];
        cell.leaderless_ms = LEADERLESS_MS;
        let found = incidents(&nodes(&cell));
        let causes: Vec<_> = found.iter().map(|incident| incident.cause).collect();
        assert_eq!(causes, [Cause::QuotaUsedUp, Cause::NoLeader]);
        assert!(found[0].summary.contains("of cell orders"), "{}", found[0].summary);
        assert!(found[0].remedy.contains("REVISION --cell orders"), "{}", found[0].remedy);
        // One replica that knows a leader is enough.
        let mut members = nodes(&cell);
        members[1].signals.as_mut().expect("the node has signals").cells[0].leaderless_ms = 0;
        assert_eq!(incidents(&members).len(), 1);
    }
}
