//! Recognises an origin that hangs, or that has more work than it can do. Neither logs a cause, and
//! Synod has a command for both.

use crate::activity::Measure;
use crate::placement::Facts;
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_comparison::Sink;

/// Without a past to compare with, requests that take this long are not answered.
const TIMEOUT_SECONDS_MIN: f64 = 2.0;

/// Describes an origin that takes requests, answers none, and waits for no dependency. `has_queue` says
/// whether connections wait to be accepted.
fn hang(verdict: &ServiceVerdict, facts: &Facts<'_>, has_queue: bool) -> Option<Evidence> {
    let origin = &verdict.origin;
    let successes = facts.activity.latest(origin, Measure::Successes(String::new()));

    // A service that fails at once does answer. The balancer counts an abandoned request as a 4xx.
    let unanswered = [Measure::Refusals, Measure::Failures];
    let [requests, seconds] = [Measure::Requests, Measure::RequestSeconds]
        .map(|measure| facts.activity.latest(origin, measure));
    let is_slow = verdict.is_slow || seconds > TIMEOUT_SECONDS_MIN * requests;
    let has_timeouts = is_slow
        && unanswered.into_iter().any(|measure| facts.activity.latest(origin, measure) > 0.0);

    // A proxy in front of it keeps the requests open, so none is counted. A service that still sends
    // unusual statements is at work.
    let waits =
        |caller: &&str| facts.activity.latest(caller, Measure::WaitingFor(origin.clone())) > 1.0;
    let is_at_work = verdict
        .facts
        .iter()
        .any(|fact| fact.kind == EvidenceKind::Behaviour && fact.is_owned_by(origin));
    let usual = facts.activity.compare(origin, Measure::Successes(String::new()));
    let has_waiters = verdict.is_slow
        && usual.is_some_and(|(usual, _)| usual > 0.0)
        && !is_at_work
        && facts.graph.callers(origin).iter().any(waits);

    let is_measured = facts.usage(origin).is_some();
    if !is_measured || successes > 0.0 || !has_queue && !has_timeouts && !has_waiters {
        return None;
    }

    let sink = facts.sink(verdict);
    let is_blocked = verdict.facts.iter().any(|fact| {
        matches!(fact.kind, EvidenceKind::Outage | EvidenceKind::Obstacle) && fact.is_about(origin)
    });
    if is_blocked || matches!(sink, Some(Sink::Peer(_))) {
        return None;
    }

    // Other facts name the process that spins.
    if facts.is_busy(verdict) {
        let advice = Evidence::new(EvidenceKind::Context, origin, "");
        return Some(advice.with_remedy(facts.restart_advice(origin)));
    }
    if sink == Some(Sink::Cpu) {
        return None;
    }

    let words = format!("{origin} takes requests, answers none, and waits for no dependency");
    let fact = Evidence::new(EvidenceKind::Hang, origin, words).with_label("a hang");
    Some(fact.with_remedy(facts.restart_advice(origin)))
}

/// Advises more instances for a slow origin whose work has grown only as its traffic has.
fn overload(verdict: &ServiceVerdict, facts: &Facts<'_>) -> Option<Evidence> {
    if !verdict.is_slow || facts.sink(verdict) != Some(Sink::Cpu) || facts.is_busy(verdict) {
        return None;
    }

    more_instances(&verdict.origin, facts)
}

/// Advises twice as many instances, if the service can be scaled.
pub(crate) fn more_instances(service: &str, facts: &Facts<'_>) -> Option<Evidence> {
    let job = facts.jobs.get(service)?;
    let target = synod_advice::service(&job.application, service);
    let command = synod_advice::scale(target, 2 * job.scalable_count?);

    let fact = Evidence::new(EvidenceKind::Context, service, "");
    Some(fact.with_remedy(format!("{command} spreads the load over more instances")))
}

/// Returns what the origin's use of its time shows.
pub(crate) fn examine(
    verdict: &ServiceVerdict,
    facts: &Facts<'_>,
    has_queue: bool,
) -> Option<Evidence> {
    hang(verdict, facts, has_queue).or_else(|| overload(verdict, facts))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activity::Activity;
    use crate::causes::JobFacts;
    use synod_diagnose_ranker::CallGraph;

    /// The latest values of a service that usually answers 10 requests a second with 0.05 cores.
    #[derive(Clone, Copy)]
    struct Web {
        requests: f64,
        successes: f64,
        cores: f64,
        waiting: f64,
        is_slow: bool,
        scalable_count: Option<u32>,
    }

    const USUAL: Web = Web {
        requests: 10.0,
        successes: 10.0,
        cores: 0.05,
        waiting: 0.0,
        is_slow: true,
        scalable_count: Some(2),
    };

    fn action(web: Web, known: &[Evidence]) -> Option<String> {
        let mut activity = Activity::default();
        for round in std::iter::repeat_n(USUAL, 20).chain([web]) {
            let values = [
                (Measure::Requests, round.requests),
                (Measure::Successes(String::new()), round.successes),
                (Measure::Refusals, 60.0 * (round.requests - round.successes)),
                (Measure::Cores, round.cores),
                (Measure::WaitingFor("shop-db".into()), round.waiting),
            ];
            activity.observe(
                &values.map(|(measure, value)| (("shop-web".to_owned(), measure), value)).into(),
            );
        }

        let job = JobFacts {
            application: "shop".into(),
            scalable_count: web.scalable_count,
            ..JobFacts::default()
        };
        let facts = Facts {
            graph: &CallGraph::new([("shop-web", "shop-db")]),
            jobs: &[("shop-web".to_owned(), job)].into(),
            activity: &activity,
            deviations: &Default::default(),
            periods: &Default::default(),
            now_ms: 0,
        };
        let verdict = ServiceVerdict {
            origin: "shop-web".into(),
            is_slow: web.is_slow,
            facts: known.to_vec(),
            ..ServiceVerdict::default()
        };
        examine(&verdict, &facts, false).map(|fact| fact.remedy)
    }

    #[test]
    fn service_hangs_only_if_it_answers_nothing_and_waits_for_nothing() {
        let hung = Web { successes: 0.0, cores: 0.0, ..USUAL };
        assert_eq!(action(hung, &[]).unwrap(), "`synod restart shop/web` replaces its instances");

        assert_eq!(action(Web { successes: 0.5, ..hung }, &[]), None, "it answers some");
        assert_eq!(action(Web { is_slow: false, ..hung }, &[]), None, "it refuses at once");
        assert_eq!(action(Web { waiting: 8.0, ..hung }, &[]), None, "it waits for its database");
        assert_eq!(action(Web { requests: 0.0, ..hung }, &[]), None, "it gets no requests");

        let lock = Evidence::new(EvidenceKind::Obstacle, "shop-web", "a file is locked");
        assert_eq!(action(hung, &[lock]), None);
    }

    #[test]
    fn only_load_that_the_traffic_explains_is_spread() {
        let flooded = Web { requests: 200.0, successes: 200.0, cores: 1.0, ..USUAL };
        assert!(action(flooded, &[]).unwrap().starts_with("`synod scale shop/web 4`"));

        assert_eq!(action(Web { scalable_count: None, ..flooded }, &[]), None);
        assert_eq!(action(Web { cores: 1.0, ..USUAL }, &[]), None, "each request costs more");
    }
}
