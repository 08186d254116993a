//! Completes the ranker's verdicts: adds the harm that it cannot see, leaves out the interruption of a
//! release, and then finds each verdict's origin and cause.

use crate::causes::{self, GRADUAL_MS, Onset, PROMPT_MS};
use crate::inspection::Inspector;
use crate::peers::PeerUsage;
use crate::placement::Facts;
use crate::ranking::Reader;
use crate::service_signals::{REQUESTS, SERVICE};
use crate::{errors, noise, statements};
use std::collections::BTreeSet;
use synod_diagnose::{Aspect, Evidence, EvidenceKind, MonitorFindings, ServiceVerdict};
use synod_jobs::DEFAULT_APPLICATION;
use synod_jobs::logs::ErrorExample;

/// The ranker notices harm at least this long after it has begun, ms.
const RANKER_LAG_MS: u64 = 5_000;
/// A release may interrupt a service for this long, and the interruption stays in the ranker's windows
/// for this long, ms.
const INTERRUPTION_MS: u64 = 30_000;
const AFTERMATH_MS: u64 = 90_000;
/// Harm goes on if its last seconds have this share of its recent level. Latency never falls to zero.
const ONGOING_LATENCY_SHARE: f64 = 0.7;
const ONGOING_FAILURE_SHARE: f64 = 0.3;
/// Maximum jobs of the origin's application whose changes a verdict lists.
const APPLICATION_JOBS_MAX: usize = 100;
/// Maximum services of one verdict that harms are added for.
const AFFECTED_MAX: usize = 6;

/// The earlier kinds say more about the cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum HarmKind {
    /// A program that runs elsewhere answers no scrape.
    Down,
    Kills,
    Errors,
    Restarts,
    Failures,
    LostPages,
    Slowness,
    Silence,
    Backlog,
    /// It is no incident. It comes last, so that no other harm joins its verdict.
    Inquiry,
}

/// Harm that needs no ranking to be an incident.
#[derive(Clone, Debug)]
pub(crate) struct Harm {
    pub kind: HarmKind,
    pub service: String,
    pub since_ms: u64,
    pub description: String,
}

impl Harm {
    fn verdict(&self, facts: &Facts<'_>) -> ServiceVerdict {
        let service = &self.service;
        let headline = match self.kind {
            HarmKind::Down => format!("The service {service} does not answer"),
            HarmKind::Kills => format!("Processes of {service} keep running out of memory"),
            HarmKind::Errors => format!("The service {service} keeps logging a new error"),
            HarmKind::Restarts => format!("The service {service} keeps exiting"),
            HarmKind::Failures | HarmKind::Inquiry => format!("Some requests to {service} fail"),
            HarmKind::LostPages => format!("Pages of {service} have lost their content"),
            HarmKind::Slowness => format!("Requests to {service} are slow"),
            HarmKind::Silence => format!("The service {service} has almost stopped working"),
            HarmKind::Backlog => format!("The work of {service} is delayed"),
        };
        let has_no_callers = facts.graph.callers(service).is_empty()
            && !matches!(self.kind, HarmKind::Failures | HarmKind::LostPages | HarmKind::Slowness);
        let blind_spot = has_no_callers.then(|| {
            Evidence::new(EvidenceKind::BlindSpot, service, "how much work is delayed or lost")
        });
        let deviations = facts.deviations_of(service).iter().cloned();
        ServiceVerdict {
            origin: service.clone(),
            since_ms: self.since_ms,
            is_slow: self.kind == HarmKind::Slowness,
            is_inquiry: self.kind == HarmKind::Inquiry,
            facts: deviations.chain(blind_spot).collect(),
            fingerprint: [(headline.clone(), 100)].into(),
            headline,
            ..ServiceVerdict::default()
        }
    }

    fn add_to(&self, verdict: &mut ServiceVerdict) {
        let Harm { kind, service, since_ms, description } = self;
        let harm = Evidence::new(EvidenceKind::OtherHarm, service, description).since(*since_ms);
        verdict.facts.push(match kind {
            HarmKind::Kills => {
                let remedy = format!("raise the memory limit of {service}, and deploy it again");
                Evidence { kind: EvidenceKind::MemoryKills, ..harm.with_remedy(remedy) }
            }
            _ => harm,
        });

        verdict.is_mild &= *kind == HarmKind::Slowness;
        verdict.add_candidate(service);
        verdict.also_harmed.remove(service);
        if !verdict.affected.contains(service) {
            verdict.affected.push(service.clone());
        }
    }
}

/// Returns the service whose release explains a verdict as a passing interruption.
fn interrupting_release<'a>(
    verdict: &ServiceVerdict,
    facts: &Facts<'a>,
    is_ongoing: impl FnOnce() -> bool,
) -> Option<&'a String> {
    // Harm that has outlasted the interruption is real, even if its last seconds were better.
    if facts.activity.held.contains(&verdict.origin) {
        return None;
    }
    let linked = facts.graph.linked(&verdict.origin);
    let releases = facts.jobs.iter().filter(|(name, job)| {
        job.is_service && (verdict.involves(name) || linked.contains(name.as_str()))
    });
    let releases = releases.filter_map(|(name, job)| Some((job.began_ms?, name)));
    let (began_ms, name) = releases.filter(|(ms, _)| *ms <= verdict.since_ms).max()?;
    let age_ms = facts.now_ms.saturating_sub(began_ms);
    (age_ms < INTERRUPTION_MS || age_ms < AFTERMATH_MS && !is_ongoing()).then_some(name)
}

/// Returns whether the requests of the last seconds are about as slow, or fail about as often, as those
/// that the ranker has seen.
fn is_ongoing(verdict: &ServiceVerdict, reader: &mut Reader<'_>) -> bool {
    let is_slow = verdict.is_slow;
    let share = if is_slow { ONGOING_LATENCY_SHARE } else { ONGOING_FAILURE_SHARE };
    let (harm, total) = match is_slow {
        true => {
            ("synod_service_request_seconds_sum".to_owned(), "synod_service_request_seconds_count")
        }
        false => (format!(r#"{REQUESTS}{{code_class=~"4xx|5xx"}}"#), REQUESTS),
    };
    let [now, recent] = ["13s", "45s"].map(|window| {
        let sum = |counter: &str| format!("sum by ({SERVICE}) (rate({counter}[{window}]))");
        format!("({} / {})", sum(&harm), sum(total))
    });
    let over = reader.query(&format!("{now} <= {share} * {recent}"));
    !verdict.affected.iter().all(|name| over.iter().any(|(labels, _)| labels.get(SERVICE) == name))
}

/// Adds each harm to the verdict on the services that it is linked to, or else to a new verdict.
fn add_harms(verdicts: &mut Vec<ServiceVerdict>, harms: &mut [Harm], facts: &Facts<'_>) {
    // Harm travels up the calls, so the lowest service comes first.
    harms.sort_by_cached_key(|harm| (harm.kind, facts.graph.downstream(&harm.service).len()));
    for harm in harms {
        let service = &harm.service;
        let linked = facts.graph.linked(&harm.service);
        let is_linked = |one: &ServiceVerdict| {
            one.involves(service)
                || linked.contains(&*one.origin) && !facts.are_strangers(service, &one.origin)
        };
        let Some(verdict) = verdicts.iter_mut().find(|one| is_linked(one)) else {
            let mut verdict = harm.verdict(facts);
            harm.add_to(&mut verdict);
            verdicts.push(verdict);
            continue;
        };
        let is_called = |caller: &String| facts.graph.downstream(caller).contains(&**service);
        let is_told = match harm.kind {
            HarmKind::Errors => verdict.involves(service) || verdict.affected.iter().any(is_called),
            HarmKind::Failures | HarmKind::LostPages | HarmKind::Slowness | HarmKind::Silence => {
                verdict.affected.contains(service)
            }
            HarmKind::Inquiry if !verdict.is_inquiry => continue,
            HarmKind::Down
            | HarmKind::Kills
            | HarmKind::Restarts
            | HarmKind::Backlog
            | HarmKind::Inquiry => false,
        };
        if !is_told && verdict.affected.len() < AFFECTED_MAX {
            harm.add_to(verdict);
        } else if !verdict.affected.contains(service) {
            verdict.also_harmed.insert(service.clone());
        }
    }
}

/// Completes the findings of a round. Returns the origins that a clue, a release or OOM kills speak against.
pub(crate) fn conclude(
    found: &mut MonitorFindings,
    mut harms: Vec<Harm>,
    facts: &Facts<'_>,
    inspector: &Inspector,
    (examples, connections): (&[ErrorExample], &[PeerUsage]),
    reader: &mut Reader<'_>,
) -> BTreeSet<String> {
    let source = reader.source;
    let now_ms = facts.now_ms as i64;
    let mut implicated = BTreeSet::new();
    found.verdicts.retain(|verdict| {
        let release = interrupting_release(verdict, facts, || is_ongoing(verdict, reader));
        let harm = verdict.facts.iter().find(|fact| fact.kind.is_harm());
        found.anomalies.extend(release.zip(harm).map(|(name, harm)| {
            let words = format!("while {name} was being released, {}", harm.words);
            Evidence { kind: EvidenceKind::Context, words, ..harm.clone().naming(name) }
        }));
        release.is_none()
    });
    let ranked = found.verdicts.len();
    harms.retain(|harm| {
        facts.jobs.get(&harm.service).is_none_or(|job| {
            let is_over = harm.kind == HarmKind::Restarts && job.is_repaired;
            job.is_service && !job.is_stopped && !is_over
        })
    });
    add_harms(&mut found.verdicts, &mut harms, facts);
    for (index, verdict) in found.verdicts.iter_mut().enumerate() {
        facts.drop_usual_failures(verdict);
        let lag_ms = if index < ranked { RANKER_LAG_MS } else { 0 };
        let onset = Onset {
            noticed_ms: verdict.since_ms,
            began_ms: verdict.since_ms.saturating_sub(lag_ms),
        };
        let involved = || [&verdict.origin].into_iter().chain(&verdict.affected);
        let below = involved().flat_map(|name| facts.graph.downstream(name)).map(String::from);
        verdict.related = below.chain(verdict.candidates.iter().cloned()).collect();
        // A host outside the cluster has no application.
        let application =
            involved().find_map(|name| facts.jobs.get(name)).map(|job| &job.application);
        let siblings = facts.jobs.iter().filter(|(_, job)| Some(&job.application) == application);
        let siblings: BTreeSet<String> = siblings.map(|(name, _)| name.clone()).collect();
        let is_refusing = verdict.has_fact(EvidenceKind::Refusals)
            || found.criteria.iter().any(|(criterion, _)| {
                criterion.aspect == Aspect::Refusals && verdict.harms(&criterion.service)
            });
        let is_telling = |error: &&ErrorExample| is_refusing || !noise::is_refusal(&error.message);
        let examples: Vec<ErrorExample> = examples.iter().filter(is_telling).cloned().collect();
        match errors::quote(source, &examples, verdict, &siblings, now_ms) {
            Ok(quotes) => {
                let errors: Vec<Evidence>;
                (verdict.errors, errors) = quotes.into_iter().unzip();
                verdict.add(errors);
            }
            Err(e) => found.problem = Some(format!("cannot read the logged errors: {e}")),
        }
        let clues = crate::wire::Clues::read(reader, verdict, facts);
        let frozen = inspector.frozen(verdict, facts);
        facts.place(verdict, onset, clues.accused(facts), frozen);
        let has_clue = clues.accuse(&verdict.origin);
        clues.add_to(verdict, facts, connections);
        let mut own = verdict.errors.iter().filter(|error| error.service == verdict.origin);
        if own.all(|error| errors::repeats_status(&error.message)) {
            match errors::new_lines(source, verdict, now_ms) {
                Ok(lines) => verdict.add(lines),
                Err(e) => found.problem = Some(format!("cannot read the logged lines: {e}")),
            }
        }
        if let Err(e) = statements::quote(source, verdict, now_ms) {
            found.problem = Some(format!("cannot read the databases' statements: {e}"));
        }
        let is_leak = |harm: &Harm| harm.kind == HarmKind::Kills && harm.service == verdict.origin;
        let window_ms = if harms.iter().any(is_leak) { GRADUAL_MS } else { PROMPT_MS };
        let service = facts.jobs.get(&verdict.origin).filter(|job| job.is_service);
        let is_changed = service.is_some_and(|job| job.is_stopped || onset.follows(job, PROMPT_MS));
        if has_clue || is_changed || harms.iter().any(is_leak) {
            implicated.insert(verdict.origin.clone());
        }
        causes::explain(verdict, facts.jobs, connections, onset, (window_ms, facts.now_ms));
        // The jobs without an application have nothing to do with each other.
        if application.is_some_and(|name| name != DEFAULT_APPLICATION) {
            verdict.related.extend(siblings.into_iter().take(APPLICATION_JOBS_MAX));
        }
    }
    let is_told = |anomaly: &Evidence| {
        let mut verdicts = found.verdicts.iter().filter(|verdict| !verdict.is_inquiry);
        verdicts.any(|verdict| verdict.facts.contains(anomaly))
    };
    found.anomalies.retain(|anomaly| !is_told(anomaly));
    implicated
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causes::JobFacts;
    use synod_diagnose_ranker::CallGraph;

    /// Calls `test` with a shop whose web was released at 100 s.
    fn at<T>(now_s: u64, test: impl FnOnce(&Facts<'_>) -> T) -> T {
        let graph = CallGraph::new([("nginx", "web"), ("web", "db"), ("worker", "db")]);
        let web = JobFacts { is_service: true, began_ms: Some(100_000), ..JobFacts::default() };
        let (jobs, (activity, deviations)) = ([("web".to_owned(), web)].into(), Default::default());
        test(&Facts {
            graph: &graph,
            jobs: &jobs,
            activity: &activity,
            deviations: &deviations,
            periods: &Default::default(),
            now_ms: now_s * 1_000,
        })
    }

    #[test]
    fn release_excuses_only_harm_that_follows_it_and_passes() {
        let is_excused = |origin: &str, since_s: u64, now_s, is_ongoing| {
            let verdict = ServiceVerdict {
                origin: origin.into(),
                since_ms: since_s * 1_000,
                ..Default::default()
            };
            at(now_s, |facts| interrupting_release(&verdict, facts, || is_ongoing).is_some())
        };
        assert!(is_excused("nginx", 115, 120, true) && is_excused("nginx", 115, 140, false));
        assert!(!is_excused("nginx", 115, 140, true) && !is_excused("nginx", 115, 200, false));
        assert!(!is_excused("nginx", 90, 120, true) && !is_excused("blog", 115, 120, true));
    }

    #[test]
    fn release_does_not_excuse_an_incident_that_was_reported() {
        let verdict =
            ServiceVerdict { origin: "web".into(), since_ms: 115_000, ..Default::default() };
        let mut activity = crate::activity::Activity::default();
        activity.held.insert("web".into());
        at(170, |facts| {
            assert!(interrupting_release(&verdict, facts, || false).is_some());
            let facts = Facts { activity: &activity, ..*facts };
            assert!(interrupting_release(&verdict, &facts, || false).is_none());
        });
    }

    #[test]
    fn harm_that_a_verdict_does_not_describe_still_counts() {
        let origin = "worker".to_owned();
        let affected = vec!["web".to_owned()];
        let mut verdicts = vec![ServiceVerdict { origin, affected, ..Default::default() }];
        let kind = HarmKind::Errors;
        let service = "worker".to_owned();
        let mut harms = [Harm { kind, service, since_ms: 0, description: String::new() }];
        at(500, |facts| add_harms(&mut verdicts, &mut harms, facts));
        assert_eq!(verdicts[0].also_harmed, ["worker".to_owned()].into());
    }

    #[test]
    fn harms_of_linked_services_share_a_verdict() {
        let harm = |kind, service: &str| Harm {
            kind,
            service: service.into(),
            since_ms: 0,
            description: service.into(),
        };
        let mut harms = [
            harm(HarmKind::Silence, "worker"),
            harm(HarmKind::Errors, "blog"),
            harm(HarmKind::Errors, "web"),
            harm(HarmKind::Kills, "web"),
        ];
        let mut verdicts = Vec::new();
        at(500, |facts| add_harms(&mut verdicts, &mut harms, facts));
        let impacts = Vec::from_iter(verdicts.iter().map(|verdict| verdict.sentences().impact));
        let origins = verdicts.iter().map(|verdict| verdict.origin.as_str());
        let found = Vec::from_iter(origins.zip(impacts.iter().map(String::as_str)));
        assert_eq!(found, [("web", "web; worker"), ("blog", "blog")]);
        assert!(
            verdicts[0]
                .sentences()
                .summary
                .starts_with("Processes of web keep running out of memory.")
        );
    }
}
