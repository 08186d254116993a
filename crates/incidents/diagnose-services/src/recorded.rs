//! Replays the facts of recorded incidents, so that a change of the ranking is judged on all of them.
//!
//! Each file in `recorded/` has a `verdict` of `synod explain --output json`, and what a reader needs:
//! the end of the `title`, and a part of the `cause` and of the `action`.

use serde::Deserialize;
use std::path::Path;
use synod_diagnose::{Cause, MonitorFindings, ServiceVerdict, analyze_with};

#[derive(Deserialize)]
struct Recording {
    title: String,
    cause: String,
    action: String,
    verdict: ServiceVerdict,
}

#[test]
fn recorded_incidents_begin_with_their_cause() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded");
    let files = Vec::from_iter(directory.read_dir().unwrap().map(|entry| entry.unwrap().path()));
    assert!(!files.is_empty());

    for file in files {
        let Recording { title, cause, action, mut verdict } =
            serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();

        // The order in which the sources ran must not decide.
        for _ in 0..2 {
            verdict.facts.reverse();
            let verdicts = vec![verdict.clone()];
            let mut findings = MonitorFindings { verdicts, ..MonitorFindings::default() };
            findings.write();

            let incidents = analyze_with(Vec::new(), &[], &findings).incidents;
            let incident =
                incidents.iter().find(|incident| incident.cause == Cause::ClientsSuffer).unwrap();
            assert!(incident.summary.ends_with(&title), "{file:?}: {}", incident.summary);
            assert!(
                incident.context.top_facts[0].contains(&cause),
                "{file:?}: {:?}",
                incident.context.top_facts
            );
            assert!(incident.remedy.contains(&action), "{file:?}: {}", incident.remedy);
        }
    }
}
