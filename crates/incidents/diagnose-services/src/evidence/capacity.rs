//! Recognises an origin that hangs, or that has more work than it can do. Neither logs a cause, and
//! Synod has a command for both.

use super::{comparison, processes};
use crate::activity::Measure;
use crate::case::Case;
use crate::detect::HarmKind;
use crate::jobs::restart_advice;
use crate::round::Scene;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_comparison::Sink;

/// Without a past to compare with, requests that take this long are not answered.
const TIMEOUT_SECONDS_MIN: f64 = 2.0;

/// Returns whether an origin takes requests, and answers none.
fn is_mute(case: &Case, scene: &Scene<'_>, origin: &str, facts: &[Evidence]) -> bool {
    let Scene { activity, graph, digests, .. } = scene;
    let latest = |measure| activity.latest(origin, measure);

    // A service that fails at once does answer. The balancer counts an abandoned request as a 4xx.
    let is_slow = case.is_slow()
        || latest(Measure::RequestSeconds) > TIMEOUT_SECONDS_MIN * latest(Measure::Requests);
    let has_timeouts = is_slow && latest(Measure::Failures) > 0.0;

    // A proxy in front of it keeps the requests open, so none is counted. A service that still sends
    // unusual statements is at work.
    let waits = |caller: &&str| activity.latest(caller, Measure::WaitingFor(origin.into())) > 1.0;
    let is_at_work =
        facts.iter().any(|fact| fact.kind == EvidenceKind::Behaviour && fact.is_owned_by(origin));
    let has_waiters = case.is_slow()
        && activity.compare(origin, Measure::Successes).is_some_and(|(usual, _)| usual > 0.0)
        && !is_at_work
        && graph.callers(origin).iter().any(waits);

    let has_queue = processes::accept_queue(digests, origin).is_some();
    latest(Measure::Successes) == 0.0 && (has_queue || has_timeouts || has_waiters)
}

/// Advises twice as many instances, if the service can be scaled.
fn more_instances(scene: &Scene<'_>, service: &str) -> Option<String> {
    let job = scene.jobs.get(service)?;
    let target = synod_advice::service(&job.application, service);
    let command = synod_advice::scale(target, 2 * job.scalable_count?);
    Some(format!("{command} spreads the load over more instances"))
}

/// Returns what the origin's use of its time shows, beyond the other `facts`.
pub(crate) fn examine(
    case: &Case,
    scene: &Scene<'_>,
    origin: &str,
    facts: &[Evidence],
) -> Option<Evidence> {
    let advice =
        |remedy: String| Evidence::new(EvidenceKind::Context, origin, "").with_remedy(remedy);
    if case.has(HarmKind::Backlog, origin) {
        return more_instances(scene, origin).map(advice);
    }

    let is_costlier = scene.usage(origin)?.is_costlier();
    let is_blocked = facts.iter().any(|fact| {
        matches!(fact.kind, EvidenceKind::Outage | EvidenceKind::Obstacle) && fact.is_about(origin)
    });
    let is_stuck = !is_blocked && is_mute(case, scene, origin, facts);

    match comparison::sink(case, scene, origin) {
        Some(Sink::Peer(_)) => None,
        // Other facts name the process that spins.
        Some(Sink::Cpu) if is_costlier => {
            is_stuck.then(|| advice(restart_advice(scene.jobs, origin)))
        }
        Some(Sink::Cpu) => more_instances(scene, origin).filter(|_| case.is_slow()).map(advice),
        _ => is_stuck.then(|| {
            let words =
                format!("{origin} takes requests, answers none, and waits for no dependency");
            let fact = Evidence::new(EvidenceKind::Hang, origin, words).with_label("a hang");
            fact.with_remedy(restart_advice(scene.jobs, origin))
        }),
    }
}
