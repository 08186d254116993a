//! Finds what services have in common. Without that, harm at the same time is a coincidence.

use crate::causes::Jobs;
use crate::ranking::Reader;
use crate::service_signals::SERVICE;
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_ranker::{CallGraph, Ties, Tracker};
use synod_jobs::DEFAULT_APPLICATION;

const LOST: &str = "lost ";

/// Returns each service's application, its deviating or stopped dependencies, and its lost machines.
/// A saturated machine is no tie: all its services wait for a CPU, and the strongest deviation of one
/// application would be blamed for the harm of the others.
pub(crate) fn read(
    reader: &mut Reader<'_>,
    jobs: &Jobs,
    registered: &BTreeSet<&str>,
    graph: &CallGraph<'_>,
    tracker: &Tracker,
) -> Ties {
    let mut ties = Ties::new();
    let deployed = jobs.iter().filter(|(_, job)| job.is_service).map(|(name, _)| name);
    for name in deployed.chain(tracker.harmed()) {
        let mut below = graph.downstream(name);
        below.retain(|peer| {
            tracker.deviations().contains_key(*peer)
                || jobs.get(*peer).is_some_and(|one| one.is_stopped)
        });
        let mut own: BTreeSet<String> = below.into_iter().map(String::from).collect();

        // The calls of a registered program may be unknown, whereas a traced one shows them all.
        let unnamed = registered.contains(name.as_str()).then_some(DEFAULT_APPLICATION);
        let application = jobs.get(name).map(|job| job.application.as_str()).or(unnamed);
        own.extend(application.map(|name| format!("application {name}")));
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

fn lost_machines<'a, 'b>(
    ties: &'a Ties,
    services: impl IntoIterator<Item = &'b String>,
) -> BTreeSet<&'a str> {
    let all = services.into_iter().filter_map(|service| ties.get(service)).flatten();
    all.filter_map(|tie| tie.strip_prefix(LOST)).collect()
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
    let is_sibling = |name: &&String| application(name) == application(&verdict.origin);
    let strangers = Vec::from_iter(verdict.affected.iter().filter(|name| !is_sibling(name)));
    let ties = if strangers.is_empty() { current } else { lasting };

    // The origin need not call the lost machine itself: its application may be the link.
    let own = lost_machines(ties, [&verdict.origin]);
    let of_siblings = lost_machines(ties, jobs.keys().filter(is_sibling));
    let of_strangers = lost_machines(ties, strangers);
    let shared = of_siblings.intersection(&of_strangers).next();
    let Some(&machine) = own.first().or(shared) else { return };

    let words = format!("the machine {machine} stopped reporting around the time of this incident");
    verdict.add([Evidence::new(EvidenceKind::Outage, &verdict.origin, words)]);
    verdict.is_probable = false;
    verdict.lost_machine = machine.into();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobFacts;

    /// Returns the machine that is blamed if `replica` ranks first, and only its sibling has lost one.
    fn blamed(affected: &str, its_tie: &str) -> String {
        let services = [("primary", "cache"), ("replica", "cache"), ("server", "hub")];
        let jobs = Jobs::from(services.map(|(name, application)| {
            (name.to_owned(), JobFacts { application: application.into(), ..JobFacts::default() })
        }));
        let ties = Ties::from([
            ("primary".into(), ["lost a".into()].into()),
            ("server".into(), [its_tie.into()].into()),
        ]);
        let mut verdict = ServiceVerdict {
            origin: "replica".into(),
            affected: vec![affected.into()],
            ..ServiceVerdict::default()
        };

        name_lost_machine(&mut verdict, &jobs, &ties, &ties);
        verdict.lost_machine
    }

    #[test]
    fn machine_that_links_two_applications_is_blamed_whichever_service_ranks_first() {
        assert_eq!(blamed("server", "lost a"), "a");
        assert_eq!(blamed("server", "application hub"), "");
        assert_eq!(blamed("primary", "lost a"), "");
    }
}
