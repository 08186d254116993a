//! Adds up the deviations by service, and follows the call graph.

use crate::graph::CallGraph;
use crate::score::{Deviation, Series, deviations};
use crate::signal::Kind;
use std::collections::{BTreeMap, BTreeSet};

/// The score above which a service is worth reporting.
pub(crate) const ALARM_POINTS: f64 = 3.0;
/// The weights of a service's strongest pieces of evidence.
const EVIDENCE_WEIGHTS: [f64; 3] = [1.0, 0.25, 0.0625];
/// The fraction of a symptom that is discounted if a downstream service shows it too.
const VICTIM_DISCOUNT: f64 = 0.75;
/// The share of its callers' unexplained symptoms that counts against a service. A fault on the way
/// to a service shows only in its callers.
const CALLEE_SHARE: f64 = 0.75;
/// Callers drive a service's traffic. A change in that traffic counts against the callers with
/// `DEMAND_WEIGHT`, and is discounted for the service by `TRAFFIC_DISCOUNT` if the callers' own
/// traffic changed too.
const DEMAND_WEIGHT: f64 = 1.25;
const TRAFFIC_DISCOUNT: f64 = 0.5;
/// The weight of a service's `Detail` signals. It falls to zero as downstream services explain the
/// service's symptoms.
const DETAIL_WEIGHT: f64 = 0.5;
/// The weight of a service that the entry service is not known to depend on.
const UNREACHED_WEIGHT: f64 = 0.5;

/// The severity of a ranking.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Nothing stands out.
    Quiet,
    /// Something stands out, but clients are not affected.
    Unusual,
    /// Clients are affected.
    Incident,
}

/// A service at which the incident may have begun.
#[derive(Clone, Debug)]
pub struct Candidate<'a> {
    /// The service.
    pub owner: &'a str,
    /// The weight of the evidence against it.
    pub score: f64,
    /// The strongest deviation of each family, strongest first.
    pub evidence: Vec<Deviation>,
    /// The strongest deviation that affects the service's clients.
    pub impact: Option<Deviation>,
}

/// The result of [`rank`].
#[derive(Clone, Debug)]
pub struct Ranking<'a> {
    /// The severity.
    pub level: Level,
    /// The candidates, likeliest origin first.
    pub candidates: Vec<Candidate<'a>>,
}

/// The highest points for each service and signal kind.
#[derive(Default)]
struct Points<'a>(BTreeMap<(&'a str, Kind), f64>);

impl<'a> Points<'a> {
    fn get(&self, owner: &'a str, kind: Kind) -> f64 {
        self.0.get(&(owner, kind)).copied().unwrap_or(0.0)
    }

    fn max(&self, owners: impl IntoIterator<Item = &'a str>, kind: Kind) -> f64 {
        owners.into_iter().map(|owner| self.get(owner, kind)).fold(0.0, f64::max)
    }

    /// Returns the points of the strongest symptom that `owner` shares with one of `others`.
    fn shared_symptom(&self, owner: &'a str, others: &BTreeSet<&'a str>) -> f64 {
        let shared = |kind| self.get(owner, kind).min(self.max(others.iter().copied(), kind));
        shared(Kind::Latency).max(shared(Kind::Errors))
    }
}

/// Groups the deviations by service. Every service that has a series gets an entry.
fn candidates<'a>(series: &[Series<'a>]) -> (BTreeMap<&'a str, Candidate<'a>>, Points<'a>) {
    let mut candidates = BTreeMap::new();
    for &Series { owner, .. } in series {
        candidates.entry(owner).or_insert(Candidate {
            owner,
            score: 0.0,
            evidence: vec![],
            impact: None,
        });
    }
    let mut found = deviations(series);
    found.sort_by(|a, b| b.points.total_cmp(&a.points));
    let mut points = Points::default();
    let mut families = BTreeSet::new();
    for deviation in found {
        let Series { owner, family, kind, .. } = series[deviation.series];
        let Some(candidate) = candidates.get_mut(owner) else { continue };
        points.0.entry((owner, kind)).or_insert(deviation.points);
        if families.insert((owner, family)) {
            candidate.evidence.push(deviation);
        }
        if deviation.affects_clients {
            candidate.impact.get_or_insert(deviation);
        }
    }
    (candidates, points)
}

/// Ranks the owners of `series`. `entry` is the service that clients call; with `None`, the clients
/// of every service count.
pub fn rank<'a>(series: &[Series<'a>], graph: &CallGraph<'a>, entry: Option<&str>) -> Ranking<'a> {
    let (by_owner, points) = candidates(series);
    let has_client_impact =
        |item: &Candidate<'_>| item.impact.is_some() && entry.is_none_or(|e| e == item.owner);
    let clients_affected = by_owner.values().any(has_client_impact);
    let mut unexplained = Points::default();
    let mut explained = BTreeMap::new();
    for &owner in by_owner.keys() {
        let downstream = graph.downstream(owner);
        for kind in [Kind::Latency, Kind::Errors] {
            let excess = points.get(owner, kind) - points.max(downstream.iter().copied(), kind);
            unexplained.0.insert((owner, kind), excess.max(0.0));
        }
        explained.insert(owner, VICTIM_DISCOUNT * points.shared_symptom(owner, &downstream));
    }
    let score = |candidate: &Candidate<'a>| {
        let owner = candidate.owner;
        let mut callers = graph.callers(owner);
        let above = graph.upstream(owner);
        callers.retain(|caller| by_owner.contains_key(caller));
        let callers_traffic = points.max(callers.iter().copied(), Kind::Traffic);
        let symptom = points.get(owner, Kind::Latency).max(points.get(owner, Kind::Errors));
        let victim_share =
            (explained[owner] / VICTIM_DISCOUNT / symptom.max(ALARM_POINTS)).min(1.0);
        let own_points = candidate.evidence.iter().map(|item| match series[item.series].kind {
            Kind::Traffic => item.points - TRAFFIC_DISCOUNT * item.points.min(callers_traffic),
            Kind::Detail => item.points * DETAIL_WEIGHT * (1.0 - victim_share),
            _ => item.points,
        });
        let inherited = |kind| {
            let sum: f64 = callers.iter().map(|caller| unexplained.get(caller, kind)).sum();
            CALLEE_SHARE * sum / callers.len().max(1) as f64
        };
        let demand = DEMAND_WEIGHT * points.max(graph.callees(owner), Kind::Traffic);
        let inherited = inherited(Kind::Latency).max(inherited(Kind::Errors));
        let mut parts: Vec<f64> = own_points.chain([demand, inherited]).collect();
        parts.sort_unstable_by(|a, b| b.total_cmp(a));
        let sum: f64 = parts.iter().zip(EVIDENCE_WEIGHTS).map(|(part, w)| part * w).sum();
        let score = sum - explained[owner] + points.shared_symptom(owner, &above);
        let is_reached = entry.is_none_or(|entry| entry == owner || above.contains(entry));
        if is_reached { score } else { score * UNREACHED_WEIGHT }
    };
    let scores: BTreeMap<&str, f64> =
        by_owner.values().map(|item| (item.owner, score(item))).collect();
    // A service whose demand on its dependencies has risen sharply ranks above the services that it
    // overloads.
    let with_demand = |owner: &'a str| {
        let demand = points.get(owner, Kind::Demand);
        if demand <= ALARM_POINTS {
            return scores[owner];
        }
        let downstream =
            graph.downstream(owner).into_iter().filter_map(|other| scores.get(other).copied());
        downstream.fold(scores[owner], f64::max) + demand
    };
    let scored =
        by_owner.values().map(|item| Candidate { score: with_demand(item.owner), ..item.clone() });
    let mut candidates: Vec<Candidate<'a>> = scored.filter(|item| item.score > 0.0).collect();
    candidates.sort_by(|a, b| b.score.total_cmp(&a.score));
    let level = match candidates.first().is_some_and(|first| first.score > ALARM_POINTS) {
        true if clients_affected => Level::Incident,
        true => Level::Unusual,
        false => Level::Quiet,
    };
    Ranking { level, candidates }
}
