//! Groups the harms that may have one cause. Without something in common, harm at the same time is
//! a coincidence.

use crate::detect::{Harm, HarmKind};
use crate::round::Scene;
use crate::service_signals::{SERVICE, THREADS};
use crate::{EXAMINED_MAX, GRADUAL_MS, NEAR_MS, WINDOW};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use synod_diagnose_comparison::{LEAD_MS, Periods};
use synod_diagnose_ranker::ROUND_MS;
use synod_jobs::DEFAULT_APPLICATION;

/// The harms of one incident.
pub(crate) struct Case {
    /// The first one describes the incident.
    pub harms: Vec<Harm>,
    /// The harmed services, the outermost first.
    pub affected: Vec<String>,
    /// The service that the ranker finds likeliest, if it sees the harm.
    pub ranked: Option<String>,
    /// Those two, and what they depend on.
    pub related: BTreeSet<String>,
    pub since_ms: u64,
    calm_ms: u64,
    /// The times in which its counters are compared.
    pub periods: Periods,
    pub lost_machine: Option<String>,
}

impl Case {
    fn new(mut harms: Vec<Harm>, scene: &Scene<'_>, lost: &LostMachines) -> Option<Case> {
        let graph = scene.graph;
        harms.sort_by_cached_key(|harm| {
            let callers = graph.upstream(&harm.service).len();
            (
                !harm.kind.is_of_requests(),
                callers * usize::from(harm.kind.is_of_requests()),
                harm.kind,
            )
        });

        let mut affected = Vec::from_iter(harms.iter().map(|harm| harm.service.clone()));
        let mut seen = BTreeSet::new();
        affected.retain(|service| seen.insert(service.clone()));

        let below = |name: &String| graph.downstream(name).into_iter().map(String::from);
        let is_linked = |name: &String| {
            let above = graph.upstream(name);
            affected.iter().any(|one| {
                one == name || above.contains(&**one) || below(name).any(|peer| peer == *one)
            })
        };
        let is_seen =
            scene.suspects.iter().any(|one| one.has_symptom && affected.contains(&one.service));
        let ranked =
            scene.suspects.iter().find(|one| is_seen && one.stands_out && is_linked(&one.service));
        let ranked = ranked.map(|suspect| suspect.service.clone());

        let named = affected.iter().chain(&ranked);
        let related =
            named.clone().cloned().chain(named.flat_map(below)).take(EXAMINED_MAX).collect();

        // An earlier loss counts for as long as it keeps several applications together.
        let applications = BTreeSet::from_iter(affected.iter().map(|name| scene.application(name)));
        let machines = if applications.len() > 1 { &lost.lasting } else { &lost.current };
        let lost_machine = affected.iter().find_map(|name| machines.get(name)).cloned();

        let first = harms.iter().min_by_key(|harm| harm.since_ms)?;
        let (since_ms, calm_ms) = (first.since_ms, first.calm_ms);
        let earlier = affected.iter().filter_map(|name| scene.episodes.get(name)).flatten();
        let periods = Periods::new(since_ms, scene.reader.now_ms, earlier.cloned().collect());

        Some(Case { harms, affected, ranked, related, since_ms, calm_ms, periods, lost_machine })
    }

    pub fn kind(&self) -> HarmKind {
        self.harms[0].kind
    }

    /// Returns the service that the headline is about.
    pub fn entry(&self) -> &str {
        &self.harms[0].service
    }

    pub fn is_slow(&self) -> bool {
        self.kind() == HarmKind::Slowness
    }

    pub fn affects(&self, service: &str) -> bool {
        self.affected.iter().any(|name| name == service)
    }

    pub fn has(&self, kind: HarmKind, service: &str) -> bool {
        self.harms.iter().any(|harm| harm.kind == kind && harm.service == service)
    }

    /// Returns the times of the changes that the harm has followed within `lead_ms`. The time
    /// without requests before it does not count.
    pub fn onset(&self, lead_ms: u64) -> RangeInclusive<u64> {
        let calm_ms = self.calm_ms.max(self.since_ms.saturating_sub(GRADUAL_MS));
        calm_ms.saturating_sub(lead_ms)..=self.since_ms + ROUND_MS
    }
}

/// For each service, a machine that has stopped reporting, and ran it or a dependency of it.
#[derive(Default)]
pub(crate) struct LostMachines {
    current: BTreeMap<String, String>,
    /// These last as long as the service's harm, so that one incident does not fall apart.
    lasting: BTreeMap<String, String>,
}

impl LostMachines {
    pub fn observe(&mut self, harms: &[Harm], scene: &Scene<'_>) {
        let [earlier, now] = [&format!("{NEAR_MS}ms"), WINDOW].map(|window| {
            format!("sum by ({SERVICE}, node) (count_over_time({THREADS}[{window}]))")
        });
        // A machine whose last task has ended still reports about itself.
        let alive = format!("{now} or count_over_time(synod_worker_cpus[{WINDOW}])");

        self.current.clear();
        for (labels, _) in scene.reader.query(&format!("({earlier}) unless on (node) ({alive})")) {
            let [service, node] = [SERVICE, "node"].map(|name| labels.get(name));
            let from_ms = scene.reader.now_ms.saturating_sub(NEAR_MS);
            let reports =
                scene.reader.select(THREADS, &[(SERVICE, service), ("node", node)], from_ms);
            let last = reports.iter().filter_map(|series| series.samples.last());
            let lost_ms = last.map(|sample| sample.timestamp_ms as u64).max().unwrap_or(0);

            // A cause precedes its harm.
            let is_earlier = |name: &str| {
                harms.iter().any(|harm| harm.service == name && harm.since_ms + LEAD_MS < lost_ms)
            };
            let names = scene.graph.upstream(service).into_iter().chain([service]);
            for name in names.filter(|name| !is_earlier(name)) {
                self.current.insert(name.into(), node.into());
            }
        }

        self.lasting.extend(self.current.clone());
        self.lasting.retain(|service, _| harms.iter().any(|harm| harm.service == *service));
    }
}

/// What a harmed service can share a fault through. A saturated machine is none of it: all its
/// services wait for a CPU, and one application would be blamed for the harm of the others.
struct Ties<'a> {
    harm: Harm,
    application: Option<&'a str>,
    below: BTreeSet<&'a str>,
    linked: BTreeSet<&'a str>,
    /// The dependencies that stand out or are stopped.
    faulty: BTreeSet<&'a str>,
    lost_machine: Option<&'a String>,
}

impl Ties<'_> {
    fn joins(&self, other: &Ties<'_>) -> bool {
        let [own, theirs] = [self, other].map(|ties| ties.harm.service.as_str());
        let is_linked = self.linked.contains(theirs);
        let is_coincident = self.harm.since_ms.abs_diff(other.harm.since_ms) <= LEAD_MS;

        let shares_application = match self.application.zip(other.application) {
            Some((own, theirs)) => own == theirs && (is_linked || is_coincident),
            None => is_linked,
        };
        let shares_fault = !self.faulty.is_disjoint(&other.faulty)
            || self.lost_machine.is_some() && self.lost_machine == other.lost_machine;

        own == theirs
            || self.below.contains(theirs)
            || other.below.contains(own)
            || shares_application
            || shares_fault && is_coincident
    }
}

/// Returns the cases of some harms. An inquiry that belongs to an incident is left out.
pub(crate) fn group(harms: Vec<Harm>, scene: &Scene<'_>, lost: &LostMachines) -> Vec<Case> {
    let is_faulty = |peer: &&str| {
        scene.suspect(peer).is_some_and(|suspect| suspect.stands_out)
            || scene.jobs.get(*peer).is_some_and(|job| job.is_stopped)
    };

    let mut groups = Vec::<Vec<Ties<'_>>>::new();
    for harm in harms {
        let below = scene.graph.downstream(&harm.service);
        // The calls of a registered program may be unknown, whereas a traced one shows them all.
        let unnamed = scene.registered.contains(&*harm.service).then_some(DEFAULT_APPLICATION);
        let ties = Ties {
            application: scene.application(&harm.service).or(unnamed),
            linked: scene.graph.linked(&harm.service),
            faulty: below.iter().copied().filter(is_faulty).collect(),
            lost_machine: lost.lasting.get(&harm.service),
            below,
            harm,
        };

        let joined = groups.extract_if(.., |group| group.iter().any(|other| ties.joins(other)));
        let mut group = Vec::from_iter(joined.flatten());
        group.push(ties);
        groups.push(group);
    }

    let case = |group: Vec<Ties<'_>>| {
        let harms = group.into_iter().map(|ties| ties.harm);
        let (inquiries, harms): (Vec<_>, _) =
            harms.partition(|harm| harm.kind == HarmKind::Inquiry);
        Case::new(if harms.is_empty() { inquiries } else { harms }, scene, lost)
    };
    let mut cases = Vec::from_iter(groups.into_iter().filter_map(case));
    cases.sort_by_key(|case| (case.kind(), case.since_ms));
    cases
}
