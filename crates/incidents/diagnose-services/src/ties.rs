//! Finds what services have in common. Without that, harm at the same time is a coincidence.

use crate::causes::Jobs;
use crate::ranking::Reader;
use crate::service_signals::SERVICE;
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_ranker::{CallGraph, Ties, Tracker};

const LOST: &str = "lost ";

/// Returns each service's application, its deviating or stopped dependencies, and its lost machines.
/// A saturated machine is no tie: all its services wait for a CPU, and the strongest deviation of one
/// application would be blamed for the harm of the others.
pub(crate) fn read(
    reader: &mut Reader<'_>,
    jobs: &Jobs,
    graph: &CallGraph<'_>,
    tracker: &Tracker,
) -> Ties {
    let mut ties = Ties::new();
    for (name, job) in jobs.iter().filter(|(_, job)| job.is_service) {
        let mut below = graph.downstream(name);
        below.retain(|peer| {
            tracker.deviations().contains_key(*peer)
                || jobs.get(*peer).is_some_and(|one| one.is_stopped)
        });
        let mut own: BTreeSet<String> = below.into_iter().map(String::from).collect();
        own.insert(format!("application {}", job.application));
        ties.insert(name.clone(), own);
    }

    let [earlier, now] = ["2m", "20s"].map(|window| {
        format!("sum by ({SERVICE}, node) (count_over_time(synod_task_threads[{window}]))")
    });
    // A machine whose last task has ended still reports about itself.
    let alive = format!("{now} or count_over_time(synod_worker_cpus[20s])");
    for (labels, _) in reader.query(&format!("({earlier}) unless on (node) ({alive})")) {
        let service = labels.get(SERVICE);
        for name in graph.upstream(service).into_iter().chain([service]) {
            if let Some(own) = ties.get_mut(name) {
                own.insert(format!("{LOST}{}", labels.get("node")));
            }
        }
    }
    ties
}

/// Blames the lost machine of a verdict's origin. All services that needed it are victims, whatever
/// their rank. An earlier loss counts for as long as it keeps several applications in one verdict.
pub(crate) fn name_lost_machine(
    verdict: &mut ServiceVerdict,
    jobs: &Jobs,
    current: &Ties,
    lasting: &Ties,
) {
    let application = |name: &String| jobs.get(name).map(|job| &job.application);
    let is_shared =
        verdict.affected.iter().any(|name| application(name) != application(&verdict.origin));
    let ties = if is_shared { lasting } else { current };
    let mut own = ties.get(&verdict.origin).into_iter().flatten();
    let Some(machine) = own.find_map(|tie| tie.strip_prefix(LOST)) else { return };

    let words = format!("the machine {machine} stopped reporting around the time of this incident");
    verdict.add([Evidence::new(EvidenceKind::Outage, &verdict.origin, words)]);
    verdict.is_probable = false;
    verdict.lost_machine = machine.into();
}
