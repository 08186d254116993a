//! Detects background loops that have stopped, and applications that exhaust their machines.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident};
use crate::jobs::leader_jobs;
use crate::signals::Node;

fn stalled(node: &str, summary: String, evidence: String, remedy: String) -> Incident {
    Incident {
        cause: Cause::LoopStalled,
        node: node.into(),
        summary,
        certainty: Certainty::Certain,
        impact: "that work is not done".into(),
        evidence: vec![evidence],
        remedy,
        since_ms: None,
        context: Default::default(),
    }
}

pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    // Without a leader, loops wait for one, and that is the incident.
    let Some(jobs) = leader_jobs(nodes) else { return Vec::new() };
    let scheduler = jobs.overdue_write.iter().filter(|_| jobs.has_scheduler).map(|(subject, seconds)| {
        stalled(
            "",
            format!("The scheduler makes no progress with {subject}"),
            format!("a change has been due for {seconds} s"),
            "the scheduler's log has the error; stop that job, or restart the node that holds the lock synod/job/office".into(),
        )
    });
    let loops = nodes.iter().flat_map(|node| {
        node.signals.iter().flat_map(|signals| &signals.stalled_loops).map(|(work, seconds)| {
            let name = &node.name;
            stalled(
                name,
                format!("On {name}, {work} has stopped"),
                format!("its last progress was {seconds} s ago"),
                format!("save {name}'s log, and restart {name}"),
            )
        })
    });
    let noisy = jobs.noisy_applications.iter().map(|(application, evidence)| Incident {
        cause: Cause::NoisyNeighbour,
        node: application.clone(),
        summary: format!("Application {application} takes more than its machines can spare"),
        // A process that Synod does not manage may have taken the rest.
        certainty: Certainty::Possible,
        impact: "its tasks are stopped to protect the others".into(),
        evidence: vec![evidence.clone()],
        remedy: format!(
            "have its team reserve what it uses, or limit it; {} lists its owners and quotas",
            synod_advice::application_show(application)
        ),
        since_ms: None,
        context: Default::default(),
    });
    let unreadable = jobs.unreadable.first().map(|first| Incident {
        impact: "what depends on it cannot be changed or started again, and an unreadable route serves nobody".into(),
        ..stalled(
            "",
            format!("The leader cannot read the record {first}"),
            format!("unreadable records: {}", jobs.unreadable.join(", ")),
            "if a newer version wrote it, upgrade all nodes; if it is damaged, `synod application discard KEY` deletes it".into(),
        )
    });
    scheduler.chain(unreadable).chain(loops).chain(noisy).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{JobSignals, Signals};

    #[test]
    fn stalled_loops_are_incidents_while_there_is_a_leader() {
        let summaries = |leader: &str| {
            let unreadable = vec!["synod/job/job/b".into()];
            let overdue_write = Some(("job a".into(), 31));
            let jobs = JobSignals {
                has_scheduler: true,
                overdue_write,
                unreadable,
                ..JobSignals::default()
            };
            let stalled_loops = [("scraping".into(), 400)].into();
            let signals =
                Some(Signals { leader: leader.into(), jobs, stalled_loops, ..Signals::default() });
            let node = Node { id: "1".into(), name: "n1".into(), signals, ..Node::default() };
            Vec::from_iter(incidents(&[node]).into_iter().map(|incident| incident.summary))
        };
        assert_eq!(
            summaries("1"),
            [
                "The scheduler makes no progress with job a",
                "The leader cannot read the record synod/job/job/b",
                "On n1, scraping has stopped"
            ]
        );
        assert!(summaries("").is_empty());
    }
}
