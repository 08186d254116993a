//! Detects problems that keep jobs from running.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, Warning};
use crate::signals::{FailingInstance, JobSignals, Node, ServiceSummary, UnfinishedRelease};
use crate::volumes;

/// The grace period for the scheduler to reach a pending task, s.
const GRACE_S: u64 = 15;
/// The pending time that triggers a warning, s.
const LONG_PENDING_S: u64 = 3_600;

/// The remedy for a job whose volume is on a node that is down, if the leader does not list the volume.
const RECOVER_VOLUME: &str = "start that node, unless it belongs to a cluster that this one was \
    restored from. In that case, or if its disk is lost, `synod backup recover --volumes` \
    restores the volume on another node, without what was written since the last backup";

/// Returns the leader's job signals, since followers may lag.
pub(crate) fn leader_jobs(nodes: &[Node]) -> Option<&JobSignals> {
    let is_leader = |node: &&Node| {
        let reports = node.signals.as_ref();
        reports.is_some_and(|signals| !signals.leader.is_empty() && signals.leader == node.id)
    };
    nodes.iter().find(is_leader)?.signals.as_ref().map(|signals| &signals.jobs)
}

fn tasks_waiting(count: u64) -> String {
    if count == 1 { "1 task waits".into() } else { format!("{count} tasks wait") }
}

/// Reports tasks that are pending because there are no workers or no scheduler.
pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    let Some(jobs) =
        leader_jobs(nodes).filter(|jobs| jobs.waiting > 0 && jobs.oldest_wait_s >= GRACE_S)
    else {
        return Vec::new();
    };
    let incident = |cause, summary: &str, evidence: String, remedy: &str| Incident {
        cause,
        node: String::new(),
        summary: summary.into(),
        certainty: Certainty::Certain,
        impact: "submitted jobs do not start".into(),
        evidence: vec![evidence],
        remedy: remedy.into(),
        since_ms: None,
        context: Default::default(),
    };
    if jobs.nodes == 0 {
        return vec![incident(
            Cause::NoWorkers,
            "Jobs are pending, but no node accepts jobs",
            tasks_waiting(jobs.waiting),
            "start `synod worker` on the machines that should run the jobs, or start the nodes with `--jobs`",
        )];
    }
    if !jobs.has_scheduler {
        return vec![incident(
            Cause::NoScheduler,
            "Jobs are pending, but no scheduler is active",
            format!(
                "{}, and no node holds the scheduler lock synod/job/office",
                tasks_waiting(jobs.waiting)
            ),
            "check the logs of the nodes that accept jobs; any of them can become the scheduler",
        )];
    }
    Vec::new()
}

/// The status has only stderr, and programs such as Redis print their fatal errors to stdout.
fn where_to_look(job: &str) -> String {
    let status = synod_advice::job_status(job);
    let logs = synod_advice::logs(job);
    format!("{status} shows its state, and {logs} its output")
}

/// Reports service problems that the registry does not show: services that never start, and
/// instances that pass health checks but fail requests.
pub(crate) fn service_incidents(nodes: &[Node], registered: &[ServiceSummary]) -> Vec<Incident> {
    let Some(jobs) = leader_jobs(nodes) else { return Vec::new() };
    let find_service = |name: &str| registered.iter().find(|service| service.name == name);
    let reasons = jobs.crashing.iter().chain(&jobs.unschedulable);
    // If its instance cannot even run, another restore would not help.
    let unloaded = jobs
        .unloaded
        .iter()
        .filter(|(name, _)| jobs.unschedulable.iter().all(|(job, _)| job != name));
    let is_unexplained = |name: &&String| {
        find_service(name).is_none() && unloaded.clone().all(|(job, _)| job != *name)
    };
    let down = jobs.down.iter().filter(is_unexplained).map(|name| {
        let (why, remedy) = match jobs.without_volume.contains(name) {
            true => (
                volumes::reason_for(jobs, name),
                volumes::remedy_for(jobs, name).unwrap_or_else(|| RECOVER_VOLUME.into()),
            ),
            false
                if jobs.unschedulable.iter().any(|(job, _)| job == name)
                    && !jobs.absent_nodes.is_empty() =>
            {
                ("no node that is up can run it", placement_remedy(jobs, name))
            }
            false => {
                ("none can start", format!("{}; fix the cause, or stop it", where_to_look(name)))
            }
        };
        let evidence = reasons.clone().filter(|entry| entry.0 == *name);
        Incident {
            cause: Cause::ServiceDown,
            node: name.clone(),
            summary: format!("The service {name} has no instance, because {why}"),
            certainty: Certainty::Certain,
            impact: "the service does no work, and answers no requests".into(),
            evidence: evidence.map(|entry| entry.1.clone()).collect(),
            remedy,
            since_ms: None,
            context: Default::default(),
        }
    });
    let passes_checks = |entry: &&FailingInstance| {
        find_service(&entry.service).is_some_and(|service| service.healthy > 0)
    };
    let failing = jobs.failing.iter().filter(passes_checks).map(|entry| {
        let FailingInstance { service, instance, requests, failed } = entry;
        Incident {
            cause: Cause::InstanceFailsRequests,
            node: service.clone(),
            summary: format!("The instance {instance} of {service} answers requests with errors"),
            // The instance may only be propagating the errors of a service that it calls.
            certainty: Certainty::Possible,
            impact: match find_service(service).is_some_and(|service| service.healthy > 1) {
                true => "some clients get these errors, although load balancers temporarily avoid the instance".into(),
                false => "clients get these errors, because the service has no other healthy instance".into(),
            },
            evidence: vec![format!(
                "{failed} of {requests} requests got a 5xx status in the last 30 s"
            )],
            remedy: format!(
                "check the log of {instance} to see whether it or one of its dependencies fails"
            ),
            since_ms: None,
            context: Default::default(),
        }
    });
    let restores = unloaded.clone().map(|(name, volume)| Incident {
        evidence: reasons
            .clone()
            .filter(|entry| entry.0 == *name)
            .map(|entry| entry.1.clone())
            .collect(),
        ..volumes::unfinished_restore(name, volume)
    });
    let releases = jobs.unfinished_releases.iter().cloned().map(unfinished_release);
    let recovering = jobs.recovering.iter().filter(|(name, _)| !jobs.down.contains(name));
    let recovering = recovering.filter(|(name, _)| is_unexplained(&name)).map(slow_recovery);
    restores.chain(down).chain(recovering).chain(failing).chain(releases).collect()
}

/// It has the cause of the outage before it, so that both count as one incident.
fn slow_recovery((name, detail): &(String, String)) -> Incident {
    Incident {
        cause: Cause::ServiceDown,
        node: name.clone(),
        summary: format!("The service {name} is down, because it is still starting again"),
        certainty: Certainty::Certain,
        impact: "the service gets no requests until its health check passes".into(),
        evidence: vec![detail.clone()],
        remedy: format!("wait for it; {} shows its progress", synod_advice::job_logs(name)),
        since_ms: None,
        context: Default::default(),
    }
}

fn unfinished_release(
    UnfinishedRelease { job, summary, evidence, remedy }: UnfinishedRelease,
) -> Incident {
    Incident {
        cause: Cause::ReleaseUnfinished,
        node: job,
        summary,
        certainty: Certainty::Certain,
        impact: "what runs is no release that has succeeded, and its parts may not fit each other"
            .into(),
        evidence,
        remedy,
        since_ms: None,
        context: Default::default(),
    }
}

/// Returns the remedy for a job that no node can run. A node that is down may be the one that could.
fn placement_remedy(jobs: &JobSignals, job: &str) -> String {
    let first = match &jobs.absent_nodes[..] {
        [] => "request fewer resources, or add a node that has them".into(),
        [node] => format!("start {node}, which is down, or add a node that can run it"),
        [node, rest @ ..] => format!(
            "start the nodes that are down ({node} and {} more), or add one that can run it",
            rest.len()
        ),
    };
    format!("{first}; see {}", synod_advice::explain_job(job))
}

/// Names a service that keeps all from being well, although no fault is known.
pub(crate) fn caveat(nodes: &[Node]) -> Option<String> {
    let jobs = leader_jobs(nodes)?;
    Some(match jobs.incomplete.first() {
        Some(service) => format!("an instance of service {service} is not running"),
        None if jobs.crashing.is_empty() => {
            let Some(release) = jobs.worse_releases.iter().find(|release| release.is_news) else {
                let crowding = || jobs.crowded.first().map(crate::CrowdedService::caveat);
                return jobs.outlook.caveat().or_else(crowding);
            };
            format!("service {} is worse since the last release", release.job)
        }
        None => format!("an instance of service {} is unhealthy", jobs.crashing.first()?.0),
    })
}

/// Names data that is in no backup. It can last for a day, so any other caveat comes first.
pub(crate) fn backup_caveat(nodes: &[Node]) -> Option<String> {
    leader_jobs(nodes)?.unbacked.first().map(crate::UnbackedData::caveat)
}

/// Warns about data that is in no backup.
pub(crate) fn backup_warnings(nodes: &[Node]) -> impl Iterator<Item = Warning> {
    let all = leader_jobs(nodes).into_iter();
    all.flat_map(|jobs| crate::unbacked::warnings(&jobs.unbacked).into_values())
}

/// Warns about volumes that are out of reach or nearly full, and about whatever else is running out.
pub(crate) fn volume_warnings(nodes: &[Node]) -> Vec<Warning> {
    let Some(jobs) = leader_jobs(nodes) else { return Vec::new() };
    [volumes::warnings(jobs), jobs.outlook.warnings()].concat()
}

/// Warns about unschedulable, long-pending and crashing jobs.
pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let Some(jobs) = leader_jobs(nodes).filter(|jobs| jobs.nodes > 0 && jobs.has_scheduler) else {
        return Vec::new();
    };
    let has_more = jobs.lost_volumes.is_empty()
        && jobs.unschedulable.len() > 1
        && jobs.unschedulable_tasks > jobs.unschedulable.len() as u64;
    let overflow = has_more.then(|| Warning {
        summary: format!(
            "{} for resources that no node has",
            tasks_waiting(jobs.unschedulable_tasks)
        ),
        remedy: "`synod job list` shows the affected jobs".into(),
        services: Vec::new(),
    });
    let unexplained = jobs.unschedulable.iter().filter(|(job, _)| {
        volumes::remedy_for(jobs, job).is_none() && jobs.operation_holding(job).is_none()
    });
    let unschedulable = unexplained.map(|(job, shortfall)| Warning {
        summary: format!("No node is able to run job {job}: {shortfall}"),
        remedy: match jobs.without_volume.contains(job) {
            true => RECOVER_VOLUME.into(),
            false => placement_remedy(jobs, job),
        },
        services: vec![job.clone()],
    });
    let long_pending = (jobs.oldest_wait_s >= LONG_PENDING_S && jobs.unschedulable.is_empty())
        .then(|| Warning {
            summary: format!(
                "{} for free resources, the oldest for {} h",
                tasks_waiting(jobs.waiting),
                jobs.oldest_wait_s / 3_600
            ),
            remedy: "`synod job list` shows the jobs, and `synod explain job NAME` shows why one is waiting"
                .into(), services: Vec::new() });
    let crashing = jobs.crashing.iter().filter(|(job, _)| !jobs.down.contains(job));
    let crashing = crashing.map(|(job, detail)| Warning {
        summary: format!("Service {job} has an unhealthy instance: {detail}"),
        remedy: where_to_look(job),
        services: vec![job.clone()],
    });
    let schedules = jobs.failed_schedules.iter().map(|job| Warning {
        summary: format!("The last scheduled run of {job} has failed"),
        remedy: format!(
            "{} shows its output, and {} runs it again",
            synod_advice::job_logs(job),
            synod_advice::job_trigger(job)
        ),
        services: vec![job.clone()],
    });
    let worse = jobs.worse_releases.iter().map(|release| Warning {
        summary: release.summary.clone(),
        remedy: release.remedy.clone(),
        services: vec![release.job.clone()],
    });
    let retried = jobs.retried.iter().map(|job| Warning {
        summary: format!("A task of job {job} fails and is retried again and again"),
        remedy: format!("{} shows how its runs have ended", synod_advice::job_status(job)),
        services: vec![job.clone()],
    });
    let waiting = overflow.into_iter().chain(unschedulable).chain(long_pending);
    let waiting = waiting.chain(jobs.crowded.iter().filter_map(crate::CrowdedService::warning));
    let network = jobs.network_problems.iter().cloned();
    let network =
        network.map(|(summary, remedy)| Warning { summary, remedy, services: Vec::new() });
    network.chain(waiting).chain(crashing).chain(worse).chain(schedules).chain(retried).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Signals;

    #[test]
    fn unschedulable_or_failing_service_is_reported_once() {
        let failing = FailingInstance { service: "web".into(), ..FailingInstance::default() };
        let jobs = JobSignals {
            unschedulable: vec![("db".into(), "no node has role=master".into())],
            down: vec!["db".into()],
            failing: vec![failing],
            ..JobSignals::default()
        };
        let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
        let nodes = [Node { id: "a".into(), signals: Some(signals), ..Node::default() }];
        let service = |name: &str, healthy| ServiceSummary {
            name: name.into(),
            healthy,
            ..ServiceSummary::default()
        };
        let found = service_incidents(&nodes, &[service("web", 2)]);
        let causes: Vec<_> =
            found.iter().map(|incident| (incident.cause, &*incident.node)).collect();
        assert_eq!(causes, [(Cause::ServiceDown, "db"), (Cause::InstanceFailsRequests, "web")]);
        assert_eq!(found[0].evidence, ["no node has role=master"]);
        // The registry already reports these services as down.
        assert_eq!(service_incidents(&nodes, &[service("web", 0), service("db", 0)]), []);
    }

    #[test]
    fn recovering_service_is_reported_once() {
        let found = |down: Vec<String>, registered: &[ServiceSummary]| {
            let recovering = vec![("db".into(), "its node was lost".into())];
            let jobs = JobSignals { down, recovering, ..JobSignals::default() };
            let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
            let nodes = [Node { id: "a".into(), signals: Some(signals), ..Node::default() }];
            service_incidents(&nodes, registered)
        };
        let incidents = found(Vec::new(), &[]);
        assert_eq!((incidents[0].cause, &*incidents[0].node), (Cause::ServiceDown, "db"));
        assert_eq!(incidents[0].evidence, ["its node was lost"]);
        assert_eq!(found(vec!["db".into()], &[]).len(), 1);
        // The registry reports a service whose check has given a result.
        let db = ServiceSummary { name: "db".into(), ..ServiceSummary::default() };
        assert_eq!(found(Vec::new(), &[db]), []);
    }

    #[test]
    fn reasons_that_block_jobs_are_reported() {
        let node = |jobs| {
            let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
            vec![Node { id: "a".into(), signals: Some(signals), ..Node::default() }]
        };
        let causes = |jobs: &JobSignals| -> Vec<Cause> {
            incidents(&node(jobs.clone())).iter().map(|incident| incident.cause).collect()
        };
        let mut jobs = JobSignals { waiting: 2, oldest_wait_s: 60, ..JobSignals::default() };
        assert_eq!(causes(&jobs), [Cause::NoWorkers]);
        jobs.nodes = 3;
        assert_eq!(causes(&jobs), [Cause::NoScheduler]);
        jobs.has_scheduler = true;
        assert!(causes(&jobs).is_empty() && warnings(&node(jobs.clone())).is_empty());
        jobs.unschedulable = vec![("train".into(), "9 GPUs needed".into())];
        let reports = warnings(&node(jobs.clone()));
        assert!(reports[0].summary.contains("able to run job train: 9 GPUs needed"), "{reports:?}");
        assert!(reports[0].remedy.starts_with("request fewer"), "{reports:?}");
        (jobs.absent_nodes, jobs.incomplete) = (vec!["n2".into()], vec!["train".into()]);
        assert!(warnings(&node(jobs.clone()))[0].remedy.starts_with("start n2, which is down"));
        let summary = crate::analyze(node(JobSignals { waiting: 0, ..jobs.clone() }), &[]).summary;
        assert!(summary.contains("an instance of service train is not running"), "{summary}");
        (jobs.unschedulable, jobs.oldest_wait_s) = (Vec::new(), 7_200);
        assert!(
            warnings(&node(jobs))[0]
                .summary
                .contains("2 tasks wait for free resources, the oldest for 2 h")
        );
        let crashing = vec![("web".into(), "web/0 on n1: failed with exit code 7".into())];
        let reports = warnings(&node(JobSignals {
            nodes: 3,
            has_scheduler: true,
            crashing,
            ..JobSignals::default()
        }));
        assert!(
            reports.len() == 1
                && reports[0].summary.contains("Service web has an unhealthy instance"),
            "{reports:?}"
        );
        assert!(reports[0].remedy.contains("`synod logs web`"), "{reports:?}");
        assert!(
            causes(&JobSignals { waiting: 1, oldest_wait_s: 1, ..JobSignals::default() })
                .is_empty()
        );
    }
}
