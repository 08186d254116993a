//! Formats a ranking as a human-readable verdict.

use crate::graph::CallGraph;
use crate::ranking::Candidate;
use crate::score::{Deviation, Series};
use crate::signal::{Kind, Signal};
use std::collections::BTreeMap;

/// The origin is probable if its score is this many times the next one's.
const PROBABLE_RATIO: f64 = 1.5;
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
/// Maximum other candidates in a verdict.
pub(crate) const RUNNERS_UP_MAX: usize = 2;

/// An incident with its likeliest origin. A ranking is never certain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The service at which it most likely began.
    pub origin: String,
    /// Whether the origin is well ahead of the other candidates.
    pub is_probable: bool,
    /// Whether the outermost service's requests are slow. Otherwise, they fail.
    pub is_slow: bool,
    /// The services whose clients are affected, outermost first.
    pub affected: Vec<String>,
    /// The time at which the impact was first seen; Unix time, ms.
    pub since_ms: u64,
    /// One sentence that names the impact and the origin.
    pub summary: String,
    /// The symptoms that clients see, with their baselines.
    pub impact: String,
    /// The observations that point to the origin.
    pub evidence: Vec<String>,
    /// The next candidates that deviate, each with its strongest deviation.
    pub runners_up: Vec<String>,
    /// The blind spots of the ranking.
    pub blind_spots: Vec<String>,
    /// The leading candidates' deviations by service and signal, in hundredths of a point. A fall
    /// is negative.
    pub fingerprint: BTreeMap<String, i32>,
    /// The origin, the runners-up and the affected services, in rank order.
    pub suspects: Vec<Suspect>,
}

/// The observations about one service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspect {
    pub service: String,
    /// The symptom that its clients see, if any.
    pub impact: Option<String>,
    /// Its strongest deviations.
    pub evidence: Vec<String>,
}

/// The inputs of a ranking.
pub(crate) struct Context<'a> {
    pub series: &'a [Series<'a>],
    /// The signal of each series.
    pub signals: &'a [&'a Signal],
    pub graph: &'a CallGraph<'a>,
}

impl Context<'_> {
    /// Describes a deviation, with the values that it was compared with.
    pub fn describe(&self, deviation: &Deviation) -> String {
        let (series, signal) = (&self.series[deviation.series], self.signals[deviation.series]);
        let format = |value| signal.unit.format(value);
        let (subject, current) =
            (signal.subject(series.owner, series.instance), format(deviation.now));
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
        format!("{subject} is {current}{baseline_note}{siblings}")
    }

    /// Describes a candidate's strongest deviations. Each kind has its own quota, so that symptoms
    /// do not crowd out what explains them.
    pub fn describe_strongest(&self, candidate: &Candidate<'_>) -> Vec<String> {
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
    pub fn verdict(&self, candidates: &[&Candidate<'_>], since_ms: u64) -> Option<Verdict> {
        let (first, others) = candidates.split_first()?;
        let origin = first.owner;
        let mut affected: Vec<(&str, Deviation)> = candidates
            .iter()
            .filter_map(|candidate| Some((candidate.owner, candidate.impact?)))
            .collect();
        affected.sort_by_cached_key(|(owner, _)| (self.graph.upstream(owner).len(), *owner));
        let (outermost, worst) = affected.first()?;
        let (above, below) = (self.graph.upstream(origin), self.graph.downstream(origin));
        let victims = || affected.iter().map(|(owner, _)| *owner).filter(|owner| *owner != origin);
        let is_unlinked = victims().any(|owner| !above.contains(owner) && !below.contains(owner));
        let is_probable = first.impact.is_some()
            && !is_unlinked
            && others.first().is_none_or(|next| first.score >= PROBABLE_RATIO * next.score);
        let is_slow = self.series[worst.series].kind == Kind::Latency;
        let symptom = if is_slow { "are slow" } else { "fail" };
        let verb = if is_probable { "probably begins" } else { "may begin" };
        let mut evidence = self.describe_strongest(first);
        let callers: Vec<&str> = victims().filter(|owner| above.contains(owner)).collect();
        match &callers[..callers.len().min(SHOWN_MAX)] {
            [] => {}
            [one] => evidence.push(format!("{one} depends on {origin}, and is affected")),
            all => {
                evidence.push(format!("{} depend on {origin}, and are affected", all.join(", ")))
            }
        }
        let symptoms = affected.iter().take(SHOWN_MAX).map(|(_, harm)| self.describe(harm));
        let mut impact: Vec<String> = symptoms.collect();
        if affected.len() > SHOWN_MAX {
            impact.push(format!("and {} more", affected.len() - SHOWN_MAX));
        }
        // If many parts are affected, none of them is a clue.
        let parts = candidates.iter().map(|one| &one.parts).filter(|parts| parts.len() < SHOWN_MAX);
        for part in parts.flatten().take(SHOWN_MAX).map(|part| self.describe(part)) {
            if !impact.contains(&part) {
                impact.push(part);
            }
        }
        let runner_up = |candidate: &&Candidate<'_>| {
            Some(format!("{}: {}", candidate.owner, self.describe_strongest(candidate).first()?))
        };
        Some(Verdict {
            origin: origin.into(),
            is_probable,
            is_slow,
            affected: affected.iter().map(|(owner, _)| (*owner).into()).collect(),
            since_ms,
            summary: format!("Requests to {outermost} {symptom}. The problem {verb} at {origin}"),
            impact: impact.join("; "),
            evidence,
            runners_up: others.iter().take(RUNNERS_UP_MAX).filter_map(runner_up).collect(),
            blind_spots: self.blind_spots(origin, is_unlinked),
            fingerprint: self.fingerprint(candidates),
            suspects: self.suspects(candidates),
        })
    }

    fn suspects(&self, candidates: &[&Candidate<'_>]) -> Vec<Suspect> {
        let ranked = candidates.iter().enumerate();
        let named = ranked.filter(|(rank, one)| *rank <= RUNNERS_UP_MAX || one.impact.is_some());
        let describe = |(_, candidate): (usize, &&Candidate<'_>)| Suspect {
            service: candidate.owner.into(),
            impact: candidate.impact.map(|symptom| self.describe(&symptom)),
            evidence: self.describe_strongest(candidate).into_iter().take(SHOWN_MAX).collect(),
        };
        named.take(SUSPECTS_MAX).map(describe).collect()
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

    fn blind_spots(&self, origin: &str, is_unlinked: bool) -> Vec<String> {
        let origin_series = || self.series.iter().filter(|series| series.owner == origin);
        let gaps = [
            (is_unlinked, "whether the affected services call each other".into()),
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
        gaps.into_iter().filter(|(applies, _)| *applies).map(|(_, gap)| gap).collect()
    }
}
