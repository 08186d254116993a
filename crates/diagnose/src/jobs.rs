//! What keeps the cluster's jobs from running.

use crate::judge::{Certainty, Incident, Warning};
use crate::signals::{Jobs, Node};

/// Who has waited for less was perhaps not looked at yet, s.
const PATIENCE_S: u64 = 15;
/// Whoever waits for so long is told of, s.
const LONG_S: u64 = 3_600;

/// What the leader tells of jobs: the others need not know the latest.
fn jobs(nodes: &[Node]) -> Option<&Jobs> {
    let leads = |node: &&Node| {
        let told = node.signals.as_ref();
        told.is_some_and(|signals| !signals.leader.is_empty() && signals.leader == node.id)
    };
    nodes.iter().find(leads)?.signals.as_ref().map(|signals| &signals.jobs)
}

fn tasks(count: u64) -> String {
    if count == 1 { "1 task waits".into() } else { format!("{count} tasks wait") }
}

/// What is wrong with them now.
pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    let Some(jobs) = jobs(nodes).filter(|jobs| jobs.waiting > 0 && jobs.waits_s >= PATIENCE_S)
    else {
        return Vec::new();
    };
    let incident = |cause, what: &str, evidence: String, remedy: &str| Incident {
        cause,
        node: String::new(),
        what: what.into(),
        certainty: Certainty::Certain,
        harm: "what is submitted does not begin".into(),
        evidence: vec![evidence],
        remedy: remedy.into(),
        since_ms: None,
        change: None,
    };
    if jobs.nodes == 0 {
        return vec![incident(
            "no workers",
            "Jobs wait, and no node takes any",
            tasks(jobs.waiting),
            "start `synod worker` on the machines that are to run them, or nodes with `--jobs`",
        )];
    }
    if !jobs.placed {
        return vec![incident(
            "no scheduler",
            "Jobs wait, and no node places them",
            format!("{}, and nobody holds the lock synod/job/office", tasks(jobs.waiting)),
            "look into the logs of the nodes that take jobs: each of them would place jobs if it could",
        )];
    }
    Vec::new()
}

/// What may become an incident.
pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let Some(jobs) = jobs(nodes).filter(|jobs| jobs.nodes > 0 && jobs.placed) else {
        return Vec::new();
    };
    let hopeless = jobs.hopeless.iter().map(|(job, lack)| Warning {
        what: format!("No node could ever run job {job}: {lack}"),
        remedy: format!("ask for less, or start a node that has it: `synod explain job {job}`"),
    });
    let long = (jobs.waits_s >= LONG_S && jobs.hopeless.is_empty()).then(|| Warning {
        what: format!("{} for room, the first for {} h", tasks(jobs.waiting), jobs.waits_s / 3_600),
        remedy: "`synod job list` shows which, and `synod explain job NAME` why".into(),
    });
    let crashing = jobs.crashing.iter().map(|(job, how)| Warning {
        what: format!("Service {job} has an instance that is not well: {how}"),
        remedy: format!("`synod job status {job}` shows its last words"),
    });
    hopeless.chain(long).chain(crashing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Signals;

    #[test]
    fn what_keeps_jobs_from_running_is_named() {
        let node = |jobs| {
            let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
            vec![Node { id: "a".into(), signals: Some(signals), ..Node::default() }]
        };
        let causes = |jobs: &Jobs| -> Vec<&str> {
            incidents(&node(jobs.clone())).iter().map(|incident| incident.cause).collect()
        };
        let mut jobs = Jobs { waiting: 2, waits_s: 60, ..Jobs::default() };
        assert_eq!(causes(&jobs), ["no workers"]);
        jobs.nodes = 3;
        assert_eq!(causes(&jobs), ["no scheduler"]);
        jobs.placed = true;
        assert!(causes(&jobs).is_empty() && warnings(&node(jobs.clone())).is_empty());
        jobs.hopeless = vec![("train".into(), "9 GPUs needed".into())];
        let told = warnings(&node(jobs.clone()));
        assert!(told[0].what.contains("ever run job train: 9 GPUs needed"), "{told:?}");
        (jobs.hopeless, jobs.waits_s) = (Vec::new(), 7_200);
        assert!(warnings(&node(jobs))[0].what.contains("2 tasks wait for room, the first for 2 h"));
        let crashing = vec![("web".into(), "web/0 at n1: failed with exit code 7".into())];
        let told = warnings(&node(Jobs { nodes: 3, placed: true, crashing, ..Jobs::default() }));
        assert!(
            told.len() == 1 && told[0].what.contains("Service web has an instance"),
            "{told:?}"
        );
        assert!(causes(&Jobs { waiting: 1, waits_s: 1, ..Jobs::default() }).is_empty());
    }
}
