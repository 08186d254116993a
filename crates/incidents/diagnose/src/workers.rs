//! Detects workers that are lost or have a full disk.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident};
use crate::jobs::leader_jobs;
use crate::signals::Node;
use serde::{Deserialize, Serialize};
use synod_formats::format_age;

/// The grace period for a responsive member to register for jobs again, s.
const MEMBER_GRACE_S: u64 = 30;
/// A disk with this much free space is not full, even with the largest reserve.
const FULL_FREE_BYTES_MAX: u64 = 2 << 30;

/// The workers that share one fault.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultyWorkers {
    /// Their number.
    pub count: u64,
    /// The most recent ones, each with the duration of its fault, s; 0 if unknown.
    #[serde(rename = "named")]
    pub recent: Vec<(String, u64)>,
}

impl FaultyWorkers {
    /// Returns whether no worker has the fault.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// Reports lost and full workers, except members whose fault is already among the `known` incidents.
pub(crate) fn incidents(nodes: &[Node], known: &[Incident]) -> Vec<Incident> {
    let Some(jobs) = leader_jobs(nodes) else { return Vec::new() };
    let member = |name: &str| nodes.iter().find(|node| node.name == name);
    let mut incidents = Vec::new();
    for (name, for_s) in &jobs.lost_workers.recent {
        // The member rules give a better diagnosis for a member that is silent, restarting or cut
        // off.
        let is_unexplained = |node: &Node| {
            let up_s = node.signals.as_ref().map_or(0, |signals| signals.up_ms / 1_000);
            up_s.min(*for_s) >= MEMBER_GRACE_S
                && !known.iter().any(|incident| involves_member(incident, name, nodes))
        };
        if member(name).is_none() && jobs.original_nodes.contains(name) {
            incidents.push(original_worker_incident(name));
        } else if member(name).is_none_or(is_unexplained) {
            incidents.push(lost_worker_incident(name, *for_s, jobs.lost_workers.count));
        }
    }
    for (name, for_s) in &jobs.full_workers.recent {
        let is_same =
            |incident: &Incident| incident.node == *name && incident.cause == Cause::DiskNearlyFull;
        // A member's own measurement is more recent than the leader's view.
        let is_low_on_space = |node: &Node| {
            let disk = node.signals.as_ref().and_then(|signals| signals.disk);
            disk.is_some_and(|(free, _)| free < FULL_FREE_BYTES_MAX)
        };
        if member(name).is_none_or(is_low_on_space) && !known.iter().any(is_same) {
            incidents.push(disk_full_incident(name, *for_s, jobs.full_workers.count));
        }
    }
    incidents
}

/// Returns whether the incident is about this member or one of its links.
fn involves_member(incident: &Incident, member: &str, nodes: &[Node]) -> bool {
    let links = nodes
        .iter()
        .flat_map(|peer| [format!("{member}-{}", peer.name), format!("{}-{member}", peer.name)]);
    let mut places = links.chain([member.to_owned()]);
    !incident.cause.is_about_service() && places.any(|place| place == incident.node)
}

fn lost_worker_incident(name: &str, duration_s: u64, count: u64) -> Incident {
    let mut evidence =
        vec![format!("its session ended{} without a clean stop", format_since(duration_s))];
    if count > 1 {
        evidence.push(format!(
            "{count} workers are lost: check whether they share a rack or a network link"
        ));
    }
    let forget = synod_advice::job_forget_node(name);
    Incident {
        cause: Cause::WorkerLost,
        node: name.to_owned(),
        summary: format!("The worker {name} is lost: it is dead or cut off"),
        certainty: Certainty::Certain,
        impact: "the worker gets no new tasks, and its tasks must be rescheduled on other nodes"
            .into(),
        evidence,
        remedy: format!(
            "check {name}'s machine, its log and its network, and start it again; if its address has changed \
             or its certificates have expired, run `synod machine add USER@HOST`; if it is retired, run \
             {forget}"
        ),
        since_ms: None,
        context: Default::default(),
    }
}

fn original_worker_incident(name: &str) -> Incident {
    Incident {
        summary: format!("The worker {name} has not joined since the cluster was restored"),
        evidence: vec!["it is known only from the original cluster".into()],
        remedy: format!(
            "unless it is meant to join the restored cluster, run {}",
            synod_advice::job_forget_node(name)
        ),
        ..lost_worker_incident(name, 0, 1)
    }
}

fn disk_full_incident(name: &str, duration_s: u64, count: u64) -> Incident {
    let mut evidence = vec![format!(
        "its free space fell to the reserved minimum{}, and it has no old job output or unused images left to delete",
        format_since(duration_s)
    )];
    if count > 1 {
        evidence.push(format!("{count} workers have a full disk"));
    }
    Incident {
        cause: Cause::WorkerDiskFull,
        node: name.to_owned(),
        summary: format!("The worker {name} has a full disk"),
        certainty: Certainty::Certain,
        impact: "the worker gets no new tasks, and the output of its running tasks is lost".into(),
        evidence,
        remedy: format!(
            "free space on the disk that holds {name}'s data directory; the worker then accepts tasks again automatically. {}",
            crate::volumes::move_advice()
        ),
        since_ms: None,
        context: Default::default(),
    }
}

pub(crate) fn format_since(seconds: u64) -> String {
    match seconds {
        0 => String::new(),
        _ => format!(" {} ago", format_age(seconds.saturating_mul(1_000))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{JobSignals, Signals, analyze};

    fn faulty(names: &[&str], for_s: u64) -> FaultyWorkers {
        let recent = names.iter().map(|name| ((*name).to_owned(), for_s)).collect();
        FaultyWorkers { count: names.len() as u64, recent }
    }

    /// Returns the member `n1`, which leads and has run for an hour.
    fn leader(lost_workers: FaultyWorkers, full_workers: FaultyWorkers) -> Node {
        let jobs = JobSignals { lost_workers, full_workers, ..JobSignals::default() };
        let disk = Some((1 << 30, 10 << 30));
        let signals =
            Signals { leader: "1".into(), up_ms: 3_600_000, disk, jobs, ..Signals::default() };
        Node { id: "1".into(), name: "n1".into(), signals: Some(signals), ..Node::default() }
    }

    #[test]
    fn member_is_not_confused_with_one_whose_name_begins_alike() {
        let nodes =
            ["web", "web-2", "db"].map(|name| Node { name: name.into(), ..Node::default() });
        let involves = |place| involves_member(&lost_worker_incident(place, 0, 1), "web", &nodes);

        assert!(involves("web") && involves("db-web") && involves("web-web-2"));
        assert!(!involves("web-2") && !involves("db-web-2"));
    }

    #[test]
    fn lost_and_full_workers_are_named_with_a_remedy() {
        let diagnosis = analyze(vec![leader(faulty(&["w1"], 300), faulty(&["w2"], 0))], &[]);
        let found: Vec<_> =
            diagnosis.incidents.iter().map(|entry| (entry.cause, &*entry.node)).collect();
        assert_eq!(found, [(Cause::WorkerLost, "w1"), (Cause::WorkerDiskFull, "w2")]);
        assert!(diagnosis.summary.starts_with("The worker w1 is lost"), "{}", diagnosis.summary);
        let incident = &diagnosis.incidents[0];
        assert_eq!(incident.evidence, ["its session ended 5 min ago without a clean stop"]);
        assert!(incident.remedy.contains("`synod job forget-node w1`"), "{}", incident.remedy);
        assert!(lost_worker_incident("a;b", 0, 1).remedy.contains("`synod job forget-node 'a;b'`"));
    }

    #[test]
    fn member_that_runs_jobs_is_reported_once() {
        let silent_node = Node { id: "2".into(), name: "n2".into(), ..Node::default() };
        let nodes = [leader(faulty(&["n2"], 300), faulty(&["n1"], 300)), silent_node];
        let known = [Incident { cause: Cause::DiskNearlyFull, ..disk_full_incident("n1", 0, 1) }];
        assert!(incidents(&nodes, &known).is_empty());
        assert_eq!(incidents(&nodes, &[]), [disk_full_incident("n1", 300, 1)]);
    }

    #[test]
    fn healthy_member_without_its_agent_is_reported_after_a_grace_period() {
        let count = |for_s, known: &[Incident]| {
            let peer = Node { name: "n2".into(), ..Node::default() };
            incidents(&[leader(faulty(&["n1"], for_s), FaultyWorkers::default()), peer], known)
                .len()
        };
        assert_eq!([count(5, &[]), count(MEMBER_GRACE_S, &[])], [0, 1]);
        assert_eq!(
            count(
                300,
                &[Incident { cause: Cause::LinkCut, ..lost_worker_incident("n1-n2", 0, 1) }]
            ),
            0
        );
    }

    #[test]
    fn worker_of_the_original_cluster_is_not_advised_to_start() {
        let mut node = leader(faulty(&["w1", "w2"], 300), FaultyWorkers::default());
        node.signals.as_mut().unwrap().jobs.original_nodes = vec!["w1".into()];
        let found = incidents(&[node], &[]);
        assert!(!found[0].remedy.contains("start") && found[1].remedy.contains("start"));
    }
}
