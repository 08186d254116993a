//! Turns a ranking into a verdict with its facts.

use crate::graph::CallGraph;
use crate::ranking::Candidate;
use crate::score::{Deviation, Series};
use crate::signal::{Kind, Signal};
use std::collections::BTreeMap;
use synod_diagnose::{Evidence, EvidenceKind, RUNNERS_UP_MAX, ServiceVerdict};

/// The origin is probable if its score is this many times the next one's.
const PROBABLE_RATIO: f64 = 1.5;
/// Requests that take less than this multiple of their usual time are only mildly slow.
const MILD_FACTOR: f64 = 3.0;
/// Deviations with fewer points are not worth showing.
const SHOWN_POINTS_MIN: f64 = 1.5;
/// Minimum relative difference at which an instance is contrasted with its siblings.
const SIBLING_GAP_MIN: f64 = 0.25;
/// Maximum deviations, and maximum services, in each part of a verdict.
const SHOWN_MAX: usize = 3;
/// Maximum deviations listed for the origin.
const EVIDENCE_MAX: usize = 9;
/// Maximum deviations of each candidate in a fingerprint.
const FINGERPRINT_MAX: usize = 5;
/// Maximum services that a verdict describes one by one.
const SUSPECTS_MAX: usize = 50;

/// The inputs of a ranking.
pub(crate) struct Context<'a> {
    pub series: &'a [Series<'a>],
    /// The signal of each series.
    pub signals: &'a [&'a Signal],
    pub graph: &'a CallGraph<'a>,
}

impl Context<'_> {
    /// Describes a deviation, with the values that it was compared with.
    pub fn describe(&self, deviation: &Deviation) -> Evidence {
        let series = &self.series[deviation.series];
        let signal = self.signals[deviation.series];
        let format = |value| signal.unit.format(value);
        let current = format(deviation.now);
        let baseline_note = match deviation.baseline {
            Some(usual) => format!(", usually {}", format(usual)),
            None if series.kind.is_heterogeneous() => ", usually absent".into(),
            None => String::new(),
        };
        // A similar value would read as evidence that the instance is healthy.
        let is_different = |typical: &f64| {
            (typical - deviation.now).abs()
                > SIBLING_GAP_MIN * typical.abs().max(deviation.now.abs())
        };
        let siblings = deviation.siblings.filter(is_different).map(format);
        let siblings = siblings.map_or(String::new(), |s| format!("; a typical instance has {s}"));
        let predicate = format!("is {current}{baseline_note}{siblings}");
        signal.describe(series.owner, series.instance, &predicate).with_surprise(deviation.points)
    }

    /// Describes a deviation that affects clients.
    fn describe_harm(&self, deviation: &Deviation) -> Evidence {
        Evidence { kind: self.signals[deviation.series].evidence, ..self.describe(deviation) }
    }

    /// Describes a candidate's strongest deviations. Each kind has its own quota, so that symptoms
    /// do not crowd out what explains them.
    pub fn describe_strongest(&self, candidate: &Candidate<'_>) -> Vec<Evidence> {
        let mut shown_counts = BTreeMap::<Kind, usize>::new();
        // A new error message says more than the routine one that it displaces.
        let statements = candidate
            .new_statements
            .iter()
            .filter(|deviation| deviation.points >= SHOWN_POINTS_MIN);
        let is_kept = |deviation: &&Deviation| {
            self.series[deviation.series].kind != Kind::Log || statements.clone().next().is_none()
        };
        let mut deviations: Vec<&Deviation> =
            candidate.evidence.iter().filter(is_kept).chain(statements.clone()).collect();
        deviations.sort_by(|a, b| b.points.total_cmp(&a.points));
        let strong = deviations.into_iter().filter(|deviation| {
            let kind = self.series[deviation.series].kind;
            let count = shown_counts.entry(kind).or_default();
            *count += 1;
            deviation.points >= SHOWN_POINTS_MIN
                && *count <= if kind == Kind::Detail { SHOWN_MAX } else { 2 }
        });
        strong.take(EVIDENCE_MAX).map(|deviation| self.describe(deviation)).collect()
    }

    /// Describes the incident of `candidates`, which are in rank order. Returns `None` if no
    /// clients are affected.
    pub fn verdict(&self, candidates: &[&Candidate<'_>], since_ms: u64) -> Option<ServiceVerdict> {
        let (first, others) = candidates.split_first()?;
        let origin = first.owner;
        let mut affected: Vec<(&str, Deviation)> = candidates
            .iter()
            .filter_map(|candidate| Some((candidate.owner, candidate.impact?)))
            .collect();
        affected.sort_by_cached_key(|(owner, _)| (self.graph.upstream(owner).len(), *owner));
        let (outermost, worst) = affected.first()?;
        let above = self.graph.upstream(origin);
        let below = self.graph.downstream(origin);
        let victims = || affected.iter().map(|(owner, _)| *owner).filter(|owner| *owner != origin);
        let is_unlinked = victims().any(|owner| !above.contains(owner) && !below.contains(owner));
        let is_probable = first.impact.is_some()
            && !is_unlinked
            && others.first().is_none_or(|next| first.score >= PROBABLE_RATIO * next.score);
        let is_slow = self.series[worst.series].kind == Kind::Latency;
        let symptom = if is_slow { "are slow" } else { "fail" };

        // If many parts are affected, none of them is a clue.
        let parts = candidates.iter().map(|one| &one.parts).filter(|parts| parts.len() < SHOWN_MAX);
        let mut harms = Vec::from_iter(affected.iter().take(SUSPECTS_MAX).map(|(_, harm)| harm));
        let shown = harms.len().min(SHOWN_MAX);
        harms.splice(shown..shown, parts.flatten().take(SHOWN_MAX));
        let is_mild = harms.iter().all(|harm| {
            self.series[harm.series].kind == Kind::Latency
                && harm.baseline.is_some_and(|usual| harm.now < MILD_FACTOR * usual)
        });
        let harms = harms.into_iter().map(|harm| self.describe_harm(harm).since(since_ms));
        let mut facts = Vec::from_iter(harms);

        let ranked = candidates.iter().enumerate();
        let named = ranked.filter(|(rank, one)| *rank <= RUNNERS_UP_MAX || one.impact.is_some());
        let mut names = Vec::new();
        for (rank, candidate) in named.take(SUSPECTS_MAX) {
            let count = if rank == 0 { EVIDENCE_MAX } else { SHOWN_MAX };
            facts.extend(self.describe_strongest(candidate).into_iter().take(count));
            names.push(candidate.owner.to_owned());
        }

        let callers = victims().filter(|owner| above.contains(owner)).take(SHOWN_MAX);
        facts.extend(describe_dependents(origin, callers.map(String::from).collect()));
        facts.extend(self.blind_spots(origin, is_unlinked));

        Some(ServiceVerdict {
            origin: origin.into(),
            is_probable,
            is_slow,
            is_mild,
            affected: affected.iter().map(|(owner, _)| (*owner).into()).collect(),
            candidates: names,
            since_ms,
            headline: format!("Requests to {outermost} {symptom}"),
            facts,
            fingerprint: self.fingerprint(candidates),
            ..ServiceVerdict::default()
        })
    }

    fn fingerprint(&self, candidates: &[&Candidate<'_>]) -> BTreeMap<String, i32> {
        let mut fingerprint = BTreeMap::new();
        for candidate in candidates.iter().take(1 + RUNNERS_UP_MAX) {
            let strong =
                candidate.evidence.iter().filter(|deviation| deviation.points >= SHOWN_POINTS_MIN);
            for deviation in strong.take(FINGERPRINT_MAX) {
                let sign = if deviation.baseline.is_some_and(|usual| deviation.now < usual) {
                    -1.0
                } else {
                    1.0
                };
                let name =
                    format!("{} of {}", self.signals[deviation.series].name, candidate.owner);
                fingerprint.insert(name, (sign * deviation.points * 100.0) as i32);
            }
        }
        fingerprint
    }

    fn blind_spots(&self, origin: &str, is_unlinked: bool) -> Vec<Evidence> {
        let origin_series = || self.series.iter().filter(|series| series.owner == origin);
        let gaps = [
            (self.graph.callees(origin).is_empty(), format!("any calls that {origin} makes")),
            (
                origin_series().all(|candidate| candidate.past.is_empty()),
                format!("how {origin} behaves when healthy"),
            ),
            (
                origin_series().all(|candidate| candidate.kind != Kind::Other),
                format!("the resources that {origin} uses"),
            ),
            (
                origin_series().all(|candidate| candidate.kind != Kind::Log),
                format!("the logs of {origin}"),
            ),
        ];
        let gaps = gaps.into_iter().filter(|(applies, _)| *applies).map(|(_, gap)| gap);
        let describe = |gap: String| Evidence::new(EvidenceKind::BlindSpot, origin, gap);

        // This one remains if the origin moves.
        let link = describe("whether the affected services call each other".into()).pointing_to("");
        is_unlinked.then_some(link).into_iter().chain(gaps.map(describe)).collect()
    }
}

fn describe_dependents(origin: &str, callers: Vec<String>) -> Option<Evidence> {
    let words = match &callers[..] {
        [] => return None,
        [one] => format!("{one} depends on {origin}, and is affected"),
        all => format!("{} depend on {origin}, and are affected", all.join(", ")),
    };

    let fact = Evidence::new(EvidenceKind::Symptom, origin, words).with_surprise(SHOWN_POINTS_MIN);
    Some(Evidence { peers: callers, ..fact })
}
