//! Finds the services and the processes that do not run, or that take no connections.

use crate::NEAR_MS;
use crate::case::Case;
use crate::digests::Digests;
use crate::jobs::restart_advice;
use crate::round::Scene;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_ranker::ROUND_MS;
use synod_formats::format_age;

/// Describes a process that a signal has stopped within the last `age_ms_max`.
pub(crate) fn stopped(digests: &Digests, service: &str, age_ms_max: u64) -> Option<Evidence> {
    // The copy of a volume pauses its program for up to a round.
    let ages = ROUND_MS + 1_000..=age_ms_max;
    let program = digests.programs(service).find(|one| ages.contains(&one.stopped_ms))?;

    let rest = format!("was stopped by a signal {} ago", format_age(program.stopped_ms));
    let fact = Evidence::quoting(EvidenceKind::Outage, "a process", service, &program.name, &rest);
    Some(fact.with_label("a stopped process"))
}

/// Describes the connections that a service has yet to accept. Its workers may wait for another.
pub(crate) fn accept_queue(digests: &Digests, service: &str) -> Option<Evidence> {
    let tasks = digests.tasks.iter().filter(|task| task.job == service);
    let length: u64 = tasks.map(|task| u64::from(task.backlog)).sum();

    (length > 1).then(|| {
        let line = format!("{length} connections wait in the accept queue of {service}, so none of its workers is free");
        Evidence::new(EvidenceKind::Context, service, line)
    })
}

fn stopped_service(scene: &Scene<'_>, service: &str, age_ms_max: u64) -> Option<Evidence> {
    let job = scene.jobs.get(service).filter(|job| job.is_service && job.is_stopped)?;
    scene.activity.absent_ms(service).filter(|absent_ms| *absent_ms <= age_ms_max)?;

    let command = synod_advice::start(synod_advice::service(&job.application, service));
    let fact = Evidence::new(EvidenceKind::Outage, service, format!("{service} was stopped"));
    Some(fact.with_label("a stopped service").with_remedy(format!("{command} starts it again")))
}

pub(crate) fn find(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Evidence> {
    let age_ms_max = scene.reader.now_ms.saturating_sub(*case.onset(NEAR_MS).start());
    let process = stopped(scene.digests, service, age_ms_max);

    let facts = [
        stopped_service(scene, service, age_ms_max),
        process.map(|fact| fact.with_remedy(restart_advice(scene.jobs, service))),
        accept_queue(scene.digests, service),
    ];
    facts.into_iter().flatten().collect()
}
