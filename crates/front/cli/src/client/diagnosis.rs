//! Reads a diagnosis from a node, which may run another release. `--output json` prints the raw response.

use crate::CliResult;
use serde::Deserialize;
use serde_json::{Value, json};
use synod_diagnose::{Diagnosis, ReportedCause, Signals};

pub(super) fn parse(response: &Value) -> CliResult<Diagnosis<ReportedCause>> {
    let mut response = response.clone();

    // One odd measurement must not hide the incidents.
    for node in response.get_mut("nodes").and_then(Value::as_array_mut).into_iter().flatten() {
        if Option::<Signals>::deserialize(&node["signals"]).is_err() {
            node["signals"] = json!({});
        }
    }

    serde_json::from_value(response).map_err(|e| format!("cannot read the diagnosis: {e}"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use synod_diagnose::{
        Cause, Evidence, EvidenceKind, MonitorFindings, Node, ServiceVerdict, analyze_with,
    };

    /// Returns an incident as a node sends it.
    pub fn incident(cause: &str, node: &str, summary: &str) -> Value {
        json!({
            "cause": cause, "node": node, "what": summary, "certainty": "likely", "harm": "b",
            "evidence": ["c", "d"], "remedy": "e",
        })
    }

    #[test]
    fn verdict_is_stored_as_facts_and_sent_with_sentences() {
        let verdict = ServiceVerdict {
            origin: "db".into(),
            headline: "Requests to web fail".into(),
            facts: vec![Evidence::new(EvidenceKind::Failures, "web", "web fails")],
            ..ServiceVerdict::default()
        };
        let findings = MonitorFindings { verdicts: vec![verdict], ..MonitorFindings::default() };
        assert_eq!(json!(findings)["verdicts"][0].get("summary"), None);

        let node = |name: &str| Node { id: name.into(), name: name.into(), ..Node::default() };
        let mut nodes = vec![node("n1"), node("n2"), node("n3")];
        nodes[0].signals = Some(Signals::default());
        let sent = json!(analyze_with(nodes, &[], &findings));
        assert_eq!(sent["verdicts"][0]["harm"], "web fails");
        assert_eq!(sent["verdicts"][0]["runners_up"], json!([]));

        let read = parse(&sent).unwrap();
        assert_eq!(read.incidents[0].cause, ReportedCause::Known(Cause::NoQuorum));
        assert_eq!(json!(read), sent);
    }

    #[test]
    fn verdict_without_facts_keeps_its_sentences() {
        let stored = json!({ "origin": "db", "summary": "db is slow", "harm": "web waits" });
        let verdict = ServiceVerdict::deserialize(&stored).unwrap();

        assert_eq!(verdict.one_line(), "db is slow: web waits");
        assert_eq!(json!(verdict)["summary"], "db is slow");
    }

    #[test]
    fn parses_diagnosis_from_another_release() {
        let mut incident = incident("solar flare", "n1", "a");
        incident["change"] = json!({ "at_ms": 5, "kind": "orbit", "thing": "sun", "what": "b" });
        let node = json!({ "id": "1", "name": "n1", "url": "", "signals": { "term": "many" } });
        let sent = json!({ "summary": "", "incidents": [incident], "nodes": [node], "new": true });

        let read = parse(&sent).unwrap();
        assert_eq!(read.incidents[0].cause, ReportedCause::Unknown("solar flare".into()));
        assert!(read.incidents[0].context.change.is_some() && read.nodes[0].signals.is_some());
        assert!(parse(&json!({ "summary": "", "incidents": 5 })).is_err());
    }
}
