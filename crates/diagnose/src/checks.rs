//! Health check history and flap detection for service instances.

use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};

/// Maximum transitions kept per instance.
const TURNS_MAX: usize = 30;
/// Maximum removed instances whose history is kept.
const GONE_MAX: usize = 1_000;
/// Maximum length of a check's message, bytes.
const WHY_MAX: usize = 200;
/// A check is flapping if it went from passing to failing `FALLS` times within `WITHIN_MS`.
const FALLS: usize = 3;
const WITHIN_MS: u64 = 600_000;
/// Flapping ends after two of its periods without a transition, but no sooner than this, ms.
const SETTLED_MS: u64 = 10_000;

/// An instance's current health.
#[derive(Clone, Copy, Debug)]
pub struct Checked<'a> {
    /// Its service.
    pub service: &'a str,
    /// Its name.
    pub instance: &'a str,
    /// `healthy`, `failing` or `not checked`.
    pub state: &'static str,
    /// The check's message.
    pub why: &'a str,
}

/// A health transition of an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Turn {
    /// Unix time, ms.
    pub at_ms: u64,
    /// A value of [`Checked::state`], or `gone`.
    pub state: &'static str,
    /// The check's message at that time.
    pub why: String,
}

/// The health transitions of all instances, by service and instance name.
#[derive(Default)]
pub struct Checks(BTreeMap<String, BTreeMap<String, VecDeque<Turn>>>);

fn turn(turns: &mut VecDeque<Turn>, at_ms: u64, state: &'static str, why: &str) {
    if turns.back().is_none_or(|last| last.state != state) {
        turns.push_back(Turn { at_ms, state, why: why[..why.floor_char_boundary(WHY_MAX)].into() });
        turns.drain(..turns.len().saturating_sub(TURNS_MAX));
    }
}

impl Checks {
    /// Records the health of all current instances.
    pub fn look(&mut self, at_ms: u64, all: &[Checked]) {
        let now: BTreeMap<_, _> =
            all.iter().map(|one| ((one.service, one.instance), one)).collect();
        for ((service, instance), one) in &now {
            let turns = self.0.entry((*service).into()).or_default().entry((*instance).into());
            turn(turns.or_default(), at_ms, one.state, one.why);
        }
        let mut gone = Vec::new();
        for (service, instances) in &mut self.0 {
            for (instance, turns) in instances {
                if !now.contains_key(&(&service[..], &instance[..])) {
                    turn(turns, at_ms, "gone", "");
                    gone.push((
                        turns.back().map(|last| last.at_ms),
                        service.clone(),
                        instance.clone(),
                    ));
                }
            }
        }
        gone.sort();
        for (_, service, instance) in gone.iter().rev().skip(GONE_MAX) {
            self.0.get_mut(service).map(|instances| instances.remove(instance));
        }
        self.0.retain(|_, instances| !instances.is_empty());
    }

    /// Returns the transitions of a service's instances, oldest first.
    pub fn of(&self, service: &str) -> BTreeMap<String, VecDeque<Turn>> {
        self.0.get(service).cloned().unwrap_or_default()
    }

    /// Returns the number of recent failures if the instance's check is flapping.
    pub fn flaps(&self, at_ms: u64, service: &str, instance: &str) -> Option<u32> {
        let turns = self.0.get(service)?.get(instance)?;
        let pairs = turns.iter().zip(turns.iter().skip(1));
        let falls = pairs.filter(|(from, to)| (from.state, to.state) == ("healthy", "failing"));
        let falls =
            falls.map(|(_, to)| to.at_ms).filter(|at| at_ms.saturating_sub(*at) < WITHIN_MS);
        let falls: Vec<u64> = falls.collect();
        let first = falls[falls.len().checked_sub(FALLS)?];
        let round_ms = falls.last()?.saturating_sub(first) / (FALLS as u64 - 1);
        let quiet_ms = at_ms.saturating_sub(turns.back()?.at_ms);
        (quiet_ms < SETTLED_MS.max(2 * round_ms)).then_some(falls.len() as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(instance: &str, state: &'static str) -> Checked<'static> {
        Checked { service: "web", instance: String::leak(instance.into()), state, why: "" }
    }

    #[test]
    fn a_check_flaps_from_its_third_fall_until_it_has_settled() {
        let mut checks = Checks::default();
        let mut seen = Vec::new();
        for (state, second) in ["healthy", "failing"].repeat(3).into_iter().zip((0..).step_by(10)) {
            checks.look(second * 1_000, &[web("w1", state), web("w2", "healthy")]);
            seen.push(checks.flaps(second * 1_000, "web", "w1"));
        }
        assert_eq!(seen, [None, None, None, None, None, Some(3)]);
        assert_eq!(checks.flaps(50_000, "web", "w2"), None);
        assert_eq!(checks.flaps(89_000, "web", "w1"), Some(3));
        assert_eq!(checks.flaps(90_000, "web", "w1"), None, "it stays down: that is another fault");
    }

    #[test]
    fn instances_that_are_gone_are_remembered_up_to_a_limit() {
        let mut checks = Checks::default();
        let many: Vec<Checked> = (0..GONE_MAX).map(|n| web(&n.to_string(), "healthy")).collect();
        checks.look(1, &many);
        checks.look(2, &[web("last", "healthy")]);
        checks.look(3, &[]);
        let all = checks.of("web");
        let states: Vec<_> = all["last"].iter().map(|turn| turn.state).collect();
        assert_eq!((all.len(), states), (GONE_MAX, vec!["healthy", "gone"]));
    }
}
