use super::*;
use serde_json::json;
use synod_diagnose::Certainty;
use synod_jobs::{Rollout, RolloutFailure, Stored};
use synod_notify::Format;

const OOM: RunEnd = RunEnd::OutOfMemory { limit: 1 << 20 };
const EXIT: RunEnd = RunEnd::Exited { code: 7 };

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

fn add_service(jobs: &mut JobSnapshot, application: &str, rollout: Rollout) {
    let mut job = Job::service("web");
    job.set_application(application);
    let record = JobRecord { job, rollout, submitted_ms: 2_000, ..JobRecord::default() };
    jobs.jobs.insert(record.job.name.clone(), stored(record));
}

/// Adds the service `web` of an application, whose instance has exited at these seconds.
fn add_exits(jobs: &mut JobSnapshot, application: &str, end: &RunEnd, seconds: &[u64]) {
    add_service(jobs, application, Rollout { version: 1, ..Rollout::default() });
    let mut task = TaskRecord::transition(None, TaskState::Waiting);
    task.attempts =
        seconds.iter().map(|second| Attempt::new("n1", end.clone(), second * 1_000)).collect();
    let (exits, stderr) = (seconds.len() as u32, format!("{application}'s error"));
    task.backoff = Some(RestartBackoff { version: 1, exits, stderr, ..RestartBackoff::default() });
    jobs.tasks.insert((format!("{application}-web"), 0), stored(task));
}

fn receiver(application: Option<&str>, added_ms: u64) -> Receiver {
    let application = application.map(str::to_owned);
    Receiver { url: String::new(), format: Format::Webhook, application, added_ms }
}

fn causes(jobs: &JobSnapshot, now_s: u64, added_ms: u64) -> Vec<String> {
    let observation = Observation {
        jobs: Arc::new(jobs.clone()),
        now_ms: now_s * 1_000,
        ..Observation::default()
    };
    observation
        .findings(&receiver(None, added_ms))
        .into_iter()
        .map(|finding| finding.cause)
        .collect()
}

#[test]
fn slow_crash_loop_lasts_between_its_crashes() {
    let mut jobs = JobSnapshot::default();
    add_exits(&mut jobs, "shop", &EXIT, &[50, 100]);
    assert_eq!(causes(&jobs, 101, 0), [""; 0]);
    add_exits(&mut jobs, "shop", &EXIT, &[50, 100, 150]);
    assert_eq!(causes(&jobs, 249, 0), ["crash loop"]);
    assert_eq!(causes(&jobs, 250, 0), [""; 0]);
}

#[test]
fn restart_does_not_end_a_crash_loop() {
    let mut jobs = JobSnapshot::default();
    add_exits(&mut jobs, "shop", &EXIT, &[14, 28, 42, 50, 64]);
    let task = &mut jobs.tasks.get_mut(&("shop-web".into(), 0)).unwrap().record;
    (task.attempts[3].end, task.backoff.as_mut().unwrap().exits) = (RunEnd::Stopped, 1);
    assert_eq!(causes(&jobs, 70, 0), ["crash loop"]);
}

#[test]
fn oom_kill_is_an_event_unless_it_is_part_of_a_loop() {
    let mut jobs = JobSnapshot::default();
    add_exits(&mut jobs, "shop", &OOM, &[50]);
    assert_eq!(causes(&jobs, 60, 0), ["out of memory"]);
    assert_eq!(causes(&jobs, 60, 55_000), [""; 0]);
    add_exits(&mut jobs, "shop", &OOM, &[50, 51, 52]);
    assert_eq!(causes(&jobs, 60, 0), ["crash loop"]);
    assert_eq!(causes(&jobs, 600, 0), [""; 0]);
}

#[test]
fn rollback_is_reported_only_to_receivers_that_existed() {
    let mut jobs = JobSnapshot::default();
    let failed = Some(RolloutFailure { version: 2, ..RolloutFailure::default() });
    add_service(
        &mut jobs,
        "shop",
        Rollout { version: 1, failed: failed.clone(), ..Rollout::default() },
    );
    assert_eq!(causes(&jobs, 60, 1_000), ["failed release"]);
    assert_eq!(causes(&jobs, 60, 3_000), [""; 0]);
    add_service(&mut jobs, "shop", Rollout { version: 3, failed, ..Rollout::default() });
    assert_eq!(causes(&jobs, 60, 1_000), [""; 0]);
}

#[test]
fn team_hears_nothing_of_the_cluster_or_its_neighbours() {
    let mut jobs = JobSnapshot::default();
    add_exits(&mut jobs, "shop", &EXIT, &[1, 2, 3]);
    add_exits(&mut jobs, "shop-eu", &EXIT, &[1, 2, 3]);
    let incident = |cause, node: &str| Incident {
        cause,
        node: node.into(),
        summary: "shop-eu-web is affected".into(),
        certainty: Certainty::Possible,
        impact: "shop-eu-web fails".into(),
        evidence: vec!["shop-eu's error".into()],
        remedy: "see shop-eu-web".into(),
        since_ms: None,
        context: Default::default(),
    };
    let alert = |name, service| json!({ "labels": { "alertname": name, "service": service }, "state": "firing" });
    let observation = Observation {
        jobs: Arc::new(jobs),
        incidents: vec![
            incident(Cause::ClientsSuffer, "shop-web"),
            incident(Cause::ServiceDown, "shop-eu-web"),
            incident(Cause::NodeDown, "shop-web"),
        ],
        alerts: Arc::new(vec![
            alert("Slow", "shop-web"),
            alert("Slow", "shop-eu-web"),
            alert("SynodServiceShort", "shop-web"),
        ]),
        now_ms: 5_000,
    };
    assert_eq!(observation.findings(&receiver(None, 0)).len(), 7);
    let own = observation.findings(&receiver(Some("shop"), 0));
    let causes: Vec<&str> = own.iter().map(|finding| &*finding.cause).collect();
    assert_eq!(causes, ["crash loop", "clients suffer", "Slow"]);
    assert_eq!((&*own[0].output, &own[0].key), ("shop's error", &own[1].key));
    assert!(!format!("{own:?}").contains("shop-eu"), "{own:?}");
}
