//! One round of the diagnosis: observes, detects, and makes a verdict on each case.

use crate::activity::{self, Activity};
use crate::case::{self, Case, LostMachines};
use crate::detect::{Detected, Detector, Episodes, Harm, HarmKind};
use crate::digests::Digests;
use crate::evidence::databases;
use crate::jobs::Jobs;
use crate::peers::{self, Addresses, PeerUsage};
use crate::periods::Periods;
use crate::reader::Reader;
use crate::service_signals::{self, CALLER, SERVICE};
use crate::{GRADUAL_MS, anomalies, program_signals, recovery, verdict};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use synod_diagnose::{
    Criterion, Evidence, EvidenceKind, MonitorFindings, ONSET_ERROR_MS, Recovery, ServiceVerdict,
};
use synod_diagnose_comparison::LEAD_MS;
use synod_diagnose_ranker::{
    CallGraph, Observation, PAST_ROUNDS, ROUND_MS, Report, SERIES_MAX, Signal, Suspect, Tracker,
};
use synod_jobs::DEFAULT_APPLICATION;
use synod_jobs::logs::ErrorExample;
use synod_promql::SeriesSource;

/// The alerts that call the cluster's health into question.
const FIRING_ALERTS: &str =
    r#"count by (alertname) (ALERTS{alertstate="firing", severity!="info"})"#;
/// Maximum verdicts of a round, and maximum inquiries.
pub(crate) const CASES_MAX: usize = 50;

/// Pairs of caller and callee.
pub(crate) type Calls = Vec<(String, String)>;

/// What every round needs besides the series.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Inputs {
    pub now_ms: u64,
    /// Each with whether a user ignores it.
    pub examples: Vec<(bool, ErrorExample)>,
    pub failing_sites: BTreeSet<String>,
    pub criteria: Vec<Criterion>,
    pub traffic_digests: Vec<String>,
    pub task_digests: Vec<String>,
    pub periods: Periods,
}

/// The cluster's records, which a round reads only if it needs them.
pub(crate) trait Registry {
    /// Returns the dependencies that registered instances declare.
    fn declared_calls(&self) -> Calls;
    fn addresses(&self) -> Addresses;
    fn jobs(&self) -> Jobs;
    /// Describes the settings of a service that were changed shortly before a time.
    fn changed_settings(&self, service: &str, since_ms: u64) -> Vec<Evidence>;
}

/// All that a round has observed.
pub(crate) struct Scene<'a> {
    pub reader: &'a Reader<'a>,
    pub registry: &'a dyn Registry,
    pub inputs: &'a Inputs,
    pub digests: &'a Digests,
    pub graph: &'a CallGraph<'a>,
    pub connections: &'a [PeerUsage],
    pub activity: &'a Activity,
    /// The services that deviate, in the ranker's order.
    pub suspects: &'a [Suspect],
    pub episodes: &'a Episodes,
    pub jobs: &'a Jobs,
    /// The services that have a registered instance.
    pub registered: BTreeSet<&'a str>,
}

impl<'a> Scene<'a> {
    pub fn suspect(&self, service: &str) -> Option<&'a Suspect> {
        self.suspects.iter().find(|suspect| suspect.service == service)
    }

    pub fn deviations(&self, service: &str) -> &'a [Evidence] {
        self.suspect(service).map_or(&[], |suspect| &suspect.facts)
    }

    pub fn application(&self, job: &str) -> Option<&'a str> {
        Some(&self.jobs.get(job)?.application)
    }

    /// Returns the origin's application, or for an outside host that of its victims.
    pub fn application_of(&self, case: &Case, origin: &str) -> Option<&'a str> {
        self.application(origin)
            .or_else(|| case.affected.iter().find_map(|name| self.application(name)))
    }

    /// The jobs without an application have nothing to do with each other.
    pub fn are_siblings(&self, one: &str, other: &str) -> bool {
        let own = self.application(one).filter(|name| *name != DEFAULT_APPLICATION);
        one == other || own.is_some() && own == self.application(other)
    }

    /// Returns whether a harm is of a service that is meant to work.
    fn heeds(&self, harm: &Harm) -> bool {
        let Some(job) = self.jobs.get(&harm.service) else {
            // Only jobs have their exits counted, so this one has been removed.
            return !matches!(harm.kind, HarmKind::Restarts | HarmKind::Kills);
        };

        let is_over = harm.kind == HarmKind::Restarts && job.is_repaired;
        job.is_service && !job.is_stopped && !is_over
    }

    /// Describes a harm as the interruption of a release, if it may be no more than that.
    fn as_interruption(&self, harm: &Harm) -> Option<Evidence> {
        let may_pass = harm.kind < HarmKind::Down
            || matches!(harm.kind, HarmKind::Errors | HarmKind::FewFailures);
        if !may_pass || self.activity.held.contains(&harm.service) {
            return None;
        }

        let is_fresh = |began_ms: u64| {
            began_ms <= harm.since_ms + ONSET_ERROR_MS && self.reader.now_ms < began_ms + LEAD_MS
        };
        let mut linked = self.graph.linked(&harm.service).into_iter().chain([&*harm.service]);
        let name = linked.find(|name| {
            let job = self.jobs.get(*name).filter(|job| job.is_service);
            job.and_then(|job| job.began_ms).is_some_and(is_fresh)
        })?;

        let fact = harm.facts.first()?.clone().naming(name);
        let words = format!("while {name} was being released, {}", fact.words);
        Some(Evidence { kind: EvidenceKind::Context, words, since_ms: None, ..fact })
    }
}

/// The state between rounds.
pub(crate) struct State {
    tracker: Tracker,
    activity: Activity,
    detector: Detector,
    lost_machines: LostMachines,
    /// The period of each service's latest incident.
    incidents_ms: BTreeMap<String, RangeInclusive<u64>>,
}

fn read_signals(reader: &Reader<'_>, signals: &[Signal]) -> Vec<Observation> {
    let exported = program_signals::read(reader.source, reader.now_ms as i64);
    let exported = reader.or_report(exported, "the metrics that the services export");
    let mut values =
        Vec::from_iter(exported.into_iter().map(|((derived, (owner, metric)), value)| {
            Observation { signal: derived as usize, owner, instance: Some(metric), value }
        }));

    for (index, signal) in signals.iter().enumerate().filter(|(_, one)| !one.query.is_empty()) {
        values.extend(reader.query(&signal.query).into_iter().map(|(labels, value)| Observation {
            signal: index,
            owner: labels.get(SERVICE).to_owned(),
            instance: signal.instance_label.map(|label| labels.get(label).to_owned()),
            value,
        }));
    }
    values.retain(|value| !value.owner.is_empty());
    values
}

impl State {
    /// Returns a state that has seen the stored series, so that a restart does not lose their history.
    /// The baselines of the open incidents' services come from before their harm.
    pub fn new(source: &dyn SeriesSource, registry: &dyn Registry, inputs: &Inputs) -> State {
        let mut state = State {
            tracker: Tracker::new(service_signals::all()),
            activity: Activity::default(),
            detector: Detector::default(),
            lost_machines: LostMachines::default(),
            incidents_ms: BTreeMap::new(),
        };

        let Inputs { now_ms, criteria, .. } = inputs;
        if read_signals(&Reader::new(source, *now_ms), state.tracker.signals()).is_empty() {
            return state;
        }

        let oldest =
            criteria.iter().map(|one| now_ms.saturating_sub(one.since_ms) / ROUND_MS).max();
        let ages = oldest.into_iter().chain([0]).flat_map(|end| end + 1..=end + PAST_ROUNDS as u64);
        for age in BTreeSet::from_iter(ages).into_iter().rev() {
            let Some(at_ms) = now_ms.checked_sub(age * ROUND_MS) else { continue };
            let harmed = criteria.iter().filter(|criterion| criterion.since_ms <= at_ms);
            state.hold(harmed.map(|criterion| criterion.service.clone()).collect(), at_ms);
            state.observe(&Reader::new(source, at_ms), registry);
        }
        state
    }

    /// Keeps the present values of these services out of their baselines.
    fn hold(&mut self, services: BTreeSet<String>, now_ms: u64) {
        services.iter().for_each(|service| self.tracker.hold(service, now_ms));

        self.incidents_ms.retain(|_, period| now_ms < period.end() + GRADUAL_MS);
        for service in &services {
            let since_ms = self.incidents_ms.get(service).map_or(now_ms, |period| *period.start());
            self.incidents_ms.insert(service.clone(), since_ms..=now_ms);
        }
        self.activity.held = services;
    }

    /// Leaves out the commands that people have run during an incident, so that the next is not blamed
    /// on them.
    fn read_digests(&self, inputs: &Inputs) -> Digests {
        let mut digests = Digests::parse(&inputs.traffic_digests, &inputs.task_digests);
        digests.commands.retain(|run| {
            let is_within =
                |ms| self.incidents_ms.get(&run.job).is_some_and(|period| period.contains(&ms));
            !(is_within(run.began_ms) && run.ended_ms.is_some_and(is_within))
        });
        digests
    }

    fn observe(
        &mut self,
        reader: &Reader<'_>,
        registry: &dyn Registry,
    ) -> (Report, Vec<PeerUsage>) {
        let mut values = read_signals(reader, self.tracker.signals());
        let mut calls = if values.is_empty() { Calls::new() } else { registry.declared_calls() };

        let connections = peers::read(reader, || registry.addresses());
        values.extend(peers::observations(self.tracker.signals(), &connections));
        calls.extend(connections.iter().map(|row| (row.caller.clone(), row.peer.clone())));
        for (labels, _) in reader.query(&service_signals::calls()) {
            calls.push((labels.get(CALLER).to_owned(), labels.get(SERVICE).to_owned()));
        }

        self.activity.observe(&activity::read(reader, &connections));
        (self.tracker.observe(reader.now_ms, values, calls), connections)
    }

    /// Runs a round on its inputs, which are live or recorded.
    pub fn judge(
        &mut self,
        source: &dyn SeriesSource,
        registry: &dyn Registry,
        inputs: &Inputs,
    ) -> MonitorFindings {
        let reader = &Reader::new(source, inputs.now_ms);
        let digests = &self.read_digests(inputs);
        let (report, connections) = self.observe(reader, registry);
        let calls = Calls::from_iter(self.tracker.calls().cloned());
        let graph = &CallGraph::new(calls.iter().map(|(from, to)| (&from[..], &to[..])));
        let activity = &self.activity;

        let measure = |one: &Criterion| (one.clone(), recovery::judge(reader, one, digests));
        let stored = Vec::from_iter(inputs.criteria.iter().map(measure));
        let Detected { mut harms, regressions, lost_pages, mut idle } =
            self.detector.observe(reader, (graph, activity), (inputs, digests), &stored);
        let inside = anomalies::find(reader, digests, activity);
        let mut unusual = [lost_pages.clone(), regressions, report.anomalies, inside].concat();

        let is_calm = harms.is_empty() && idle.is_empty() && unusual.is_empty();
        let (jobs, addresses) =
            if is_calm { Default::default() } else { (registry.jobs(), registry.addresses()) };
        let scene = &Scene {
            reader,
            registry,
            inputs,
            digests,
            graph,
            connections: &connections,
            activity,
            suspects: &report.suspects,
            episodes: self.detector.episodes(),
            jobs: &jobs,
            registered: addresses.registered(),
        };

        idle.retain(|name, _| jobs.get(name).is_none_or(|job| job.is_service && !job.is_stopped));
        harms.retain(|harm| {
            let interruption = scene.as_interruption(harm);
            unusual.extend(interruption.clone());
            interruption.is_none() && scene.heeds(harm)
        });

        self.lost_machines.observe(&harms, scene);
        let cases = case::group(harms, scene, &self.lost_machines);
        let [verdicts, inquiries] = [false, true].map(|are_inquiries| {
            let own =
                cases.iter().filter(|case| (case.kind() == HarmKind::Inquiry) == are_inquiries);
            Vec::from_iter(own.take(CASES_MAX).map(|case| verdict::make(case, scene)))
        });

        let harms = cases.iter().flat_map(|case| &case.harms);
        let unrecovered = stored.iter().filter(|(_, recovery)| *recovery != Recovery::Observed);
        let lost_pages = lost_pages.into_iter().map(|fact| fact.subject);
        let alerts = reader.query(FIRING_ALERTS);
        let over_limit = format!(
            "{} series were ignored because the limit of {SERIES_MAX} series is reached",
            report.dropped
        );

        let findings = MonitorFindings {
            anomalies: anomalies::list(unusual, &verdicts, scene),
            lost_pages: lost_pages
                .filter(|name| !verdicts.iter().any(|one| one.involves(name)))
                .collect(),
            unrecovered: unrecovered.map(|(criterion, _)| criterion.service.clone()).collect(),
            criteria: recovery::complete(stored, harms, &idle),
            surveyed: databases::surveyed(verdicts.iter().chain(&inquiries), &jobs),
            calls: calls_around(&verdicts, graph, &calls),
            alerts: alerts.iter().map(|(labels, _)| labels.get("alertname").into()).collect(),
            problem: reader.take_problem().or((report.dropped > 0).then_some(over_limit)),
            idle,
            verdicts,
            inquiries,
            ..MonitorFindings::default()
        };

        // A broken site may answer very fast, and would seem slow once it works again.
        let mut held = &inputs.failing_sites | &findings.unrecovered;
        held.extend(findings.idle.keys().cloned());
        for verdict in &findings.verdicts {
            held.extend(verdict.candidates.iter().cloned());
            held.extend(graph.linked(&verdict.origin).into_iter().map(String::from));
        }
        self.hold(held, inputs.now_ms);
        findings
    }
}

/// Returns the calls of the verdicts' services, of their dependencies, and of the origins' callers.
fn calls_around(verdicts: &[ServiceVerdict], graph: &CallGraph<'_>, calls: &Calls) -> Calls {
    let mut callers = BTreeSet::new();
    for verdict in verdicts {
        callers.extend(graph.upstream(&verdict.origin));
        for name in [&verdict.origin].into_iter().chain(&verdict.affected) {
            callers.extend(graph.downstream(name));
            callers.insert(name);
        }
    }
    calls.iter().filter(|(caller, _)| callers.contains(caller.as_str())).cloned().collect()
}
