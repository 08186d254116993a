//! Node ranking: the order in which feasible nodes are tried.

use crate::explain::CONTAINER_ERROR_ATTRIBUTE;
use crate::{ClusterState, Constraint, Offer, PlacementRequest, validate_name};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::rc::Rc;

/// A node with this many tenths of the top speed ranks equal to the fastest.
const FAST_TENTHS: u64 = 9;
/// The default node speed, in thousandths.
const DEFAULT_SPEED: u64 = 1_000;
/// The default node bandwidth, bits per second.
const DEFAULT_BANDWIDTH: u64 = 1_000_000_000;

/// The goal of a placement.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// Bin packing: fill one node before the next, and save rare capabilities for the tasks that
    /// need them.
    #[default]
    Dense,
    /// Finish this task soonest, even if that means waiting for a faster node.
    Fast,
}

/// A soft preference for or against some nodes.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Affinity {
    /// The nodes it applies to.
    pub to: Constraint,
    /// The relative weight, -100 to 100.
    pub weight: i32,
}

/// Data that a task reads.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Input {
    /// The size in bytes.
    pub bytes: u64,
    /// The nodes that hold the data. Others must fetch it first.
    #[serde(rename = "at")]
    pub location: Constraint,
}

/// A request's placement preferences, as opposed to its constraints.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Preferences {
    /// The placement goal.
    pub strategy: Strategy,
    /// Node affinities.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub affinities: Vec<Affinity>,
    /// The kind of work, which selects the node attribute `speed.KIND`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The run time at speed 1, ms; 0 if unknown.
    pub work_ms: u64,
    /// The task's inputs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<Input>,
}

/// Maximum affinities, and maximum inputs, per request.
const PREFERENCES_MAX: usize = 16;
/// The maximum absolute weight of an affinity.
const WEIGHT_MAX: u32 = 100;

impl Preferences {
    /// Validates the preferences. Errors are user-facing messages.
    pub fn validate(&self) -> Result<(), String> {
        if !self.kind.is_empty() {
            validate_name("kind", &self.kind)?;
        }
        for (field, count) in [("affinities", self.affinities.len()), ("inputs", self.inputs.len())]
        {
            if count > PREFERENCES_MAX {
                return Err(format!("too many {field} ({count}): the limit is {PREFERENCES_MAX}"));
            }
        }
        let is_out_of_range = |affinity: &&Affinity| affinity.weight.unsigned_abs() > WEIGHT_MAX;
        match self.affinities.iter().find(is_out_of_range) {
            Some(is_out_of_range) => {
                Err(format!("affinity weight {}: must be -100 to 100", is_out_of_range.weight))
            }
            None => Ok(()),
        }
    }
}

impl Offer {
    /// Returns the node's speed for a kind of work in thousandths, from the attribute `speed.KIND`
    /// or `speed`.
    fn speed(&self, kind: &str) -> u64 {
        let attribute = |name: &str| {
            let speed: f64 = self.attributes.get(name)?.parse().ok()?;
            (speed > 0.0).then(|| ((speed * 1_000.0) as u64).max(1))
        };
        let kind_speed = (!kind.is_empty()).then(|| attribute(&format!("speed.{kind}"))).flatten();
        kind_speed.or_else(|| attribute("speed")).unwrap_or(DEFAULT_SPEED)
    }
}

/// Estimates a task's duration on a node, including the fetch of remote inputs, ms.
pub(crate) fn estimate_run_ms(offer: &Offer, prefs: &Preferences) -> u64 {
    let missing = prefs.inputs.iter().filter(|input| !input.location.matches(&offer.attributes));
    let bytes = missing.fold(0_u128, |sum, input| sum + u128::from(input.bytes));
    let bandwidth =
        if offer.total.bandwidth == 0 { DEFAULT_BANDWIDTH } else { offer.total.bandwidth };
    let fetch_ms = bytes * 8_000 / u128::from(bandwidth);
    let compute_ms = u128::from(prefs.work_ms) * 1_000 / u128::from(offer.speed(&prefs.kind));
    u64::try_from(fetch_ms + compute_ms).unwrap_or(u64::MAX)
}

fn affinity_score(offer: &Offer, prefs: &Preferences) -> i64 {
    let is_satisfied = |affinity: &&Affinity| affinity.to.matches(&offer.attributes);
    prefs.affinities.iter().filter(is_satisfied).map(|affinity| i64::from(affinity.weight)).sum()
}

/// Counts the node's capabilities that the request does not use.
fn unused_capabilities(offer: &Offer, request: &PlacementRequest) -> usize {
    let is_used = |name: &String| {
        request.constraints.iter().any(|c| c.attribute == *name)
            || request.preferences.affinities.iter().any(|a| a.to.attribute == *name)
    };
    let capabilities = offer.attributes.keys().filter(|name| *name != CONTAINER_ERROR_ATTRIBUTE);
    let attributes = capabilities.filter(|name| !is_used(name)).count();
    attributes + usize::from(request.requirements.gpus.is_none() && !offer.gpus.is_empty())
}

/// How well a node suits a request, regardless of its current load. Lower is better.
#[derive(Clone, Copy)]
pub(crate) struct Rank {
    /// Whether it is recovering, the run time of a `Fast` task, and the affinity score.
    pub preference: (bool, u64, Reverse<i64>),
    pub is_slow: bool,
    pub wastes_gpus: bool,
    unused_capabilities: usize,
}

/// The nodes that satisfy a request's constraints, best first.
#[derive(Clone)]
pub(crate) struct Ranking {
    /// Their indexes.
    pub nodes: Rc<[usize]>,
    /// Their ranks, in the same order.
    pub ranks: Rc<[Rank]>,
}

pub(crate) fn rank_nodes(state: &ClusterState, request: &PlacementRequest) -> Ranking {
    let allowed = state.offers.iter().enumerate().filter(|(_, offer)| {
        request.constraints.iter().all(|constraint| constraint.matches(&offer.attributes))
    });
    let allowed: Vec<(usize, &Offer)> = allowed.collect();
    let prefs = &request.preferences;
    let is_dense = prefs.strategy == Strategy::Dense;
    let top_speed = allowed.iter().map(|(_, offer)| offer.speed(&prefs.kind)).max().unwrap_or(0);
    let rank = |offer: &Offer| Rank {
        preference: (
            // The load that made a node lose its session would otherwise return to it at once.
            offer.is_recovering(),
            if is_dense { 0 } else { estimate_run_ms(offer, prefs) },
            Reverse(affinity_score(offer, prefs)),
        ),
        is_slow: is_dense && offer.speed(&prefs.kind) * 10 < top_speed * FAST_TENTHS,
        wastes_gpus: request.requirements.gpus.is_none() && !offer.gpus.is_empty(),
        unused_capabilities: if is_dense { unused_capabilities(offer, request) } else { 0 },
    };
    let mut ranked: Vec<(usize, Rank)> =
        allowed.into_iter().map(|(node, offer)| (node, rank(offer))).collect();
    ranked.sort_by_key(|(_, rank)| (rank.preference, rank.is_slow, rank.unused_capabilities));
    let (nodes, ranks): (Vec<usize>, Vec<Rank>) = ranked.into_iter().unzip();
    Ranking { nodes: nodes.into(), ranks: ranks.into() }
}
