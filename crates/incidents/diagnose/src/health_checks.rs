//! Health check history and flap detection for service instances.

use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};

/// Maximum transitions kept per instance.
const TRANSITIONS_MAX: usize = 30;
/// Maximum removed instances whose history is kept.
const REMOVED_MAX: usize = 1_000;
/// Maximum length of a check's message, bytes.
const MESSAGE_BYTES_MAX: usize = 200;
/// A check is flapping if it went from passing to failing `FLAP_FAILURES` times within `FLAP_WINDOW_MS`.
const FLAP_FAILURES: usize = 3;
const FLAP_WINDOW_MS: u64 = 600_000;
/// Flapping ends after two of its periods without a transition, but no sooner than this, ms.
const SETTLED_MS: u64 = 10_000;

/// An instance's current health.
#[derive(Clone, Copy, Debug)]
pub struct CheckResult<'a> {
    pub service: &'a str,
    /// Its name.
    pub instance: &'a str,
    /// `healthy`, `failing` or `not checked`.
    pub state: &'static str,
    pub message: &'a str,
}

/// A health transition of an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct HealthTransition {
    /// Unix time, ms.
    pub at_ms: u64,
    /// A value of [`CheckResult::state`], or `gone`.
    pub state: &'static str,
    /// The check's message at that time.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The health transitions of all instances, by service and instance name.
#[derive(Default)]
pub struct CheckHistory(BTreeMap<String, BTreeMap<String, VecDeque<HealthTransition>>>);

fn push_transition(
    transitions: &mut VecDeque<HealthTransition>,
    at_ms: u64,
    state: &'static str,
    reason: &str,
) {
    if transitions.back().is_none_or(|last| last.state != state) {
        transitions.push_back(HealthTransition {
            at_ms,
            state,
            reason: reason[..reason.floor_char_boundary(MESSAGE_BYTES_MAX)].into(),
        });
        transitions.drain(..transitions.len().saturating_sub(TRANSITIONS_MAX));
    }
}

impl CheckHistory {
    /// Records the health of all current instances.
    pub fn observe(&mut self, at_ms: u64, results: &[CheckResult]) {
        let current: BTreeMap<_, _> =
            results.iter().map(|check| ((check.service, check.instance), check)).collect();
        for ((service, instance), check) in &current {
            let transitions =
                self.0.entry((*service).into()).or_default().entry((*instance).into());
            push_transition(transitions.or_default(), at_ms, check.state, check.message);
        }
        let mut removed = Vec::new();
        for (service, instances) in &mut self.0 {
            for (instance, transitions) in instances {
                if !current.contains_key(&(&service[..], &instance[..])) {
                    push_transition(transitions, at_ms, "gone", "");
                    removed.push((
                        transitions.back().map(|last| last.at_ms),
                        service.clone(),
                        instance.clone(),
                    ));
                }
            }
        }
        removed.sort();
        for (_, service, instance) in removed.iter().rev().skip(REMOVED_MAX) {
            self.0.get_mut(service).map(|instances| instances.remove(instance));
        }
        self.0.retain(|_, instances| !instances.is_empty());
    }

    /// Returns the transitions of a service's instances, oldest first.
    pub fn transitions(&self, service: &str) -> BTreeMap<String, VecDeque<HealthTransition>> {
        self.0.get(service).cloned().unwrap_or_default()
    }

    /// Returns the number of recent failures if the instance's check is flapping.
    pub fn flap_count(&self, at_ms: u64, service: &str, instance: &str) -> Option<u32> {
        let transitions = self.0.get(service)?.get(instance)?;
        let pairs = transitions.iter().zip(transitions.iter().skip(1));
        let failures = pairs.filter(|(from, to)| (from.state, to.state) == ("healthy", "failing"));
        let failures = failures
            .map(|(_, to)| to.at_ms)
            .filter(|time| at_ms.saturating_sub(*time) < FLAP_WINDOW_MS);
        let failures: Vec<u64> = failures.collect();
        let first = failures[failures.len().checked_sub(FLAP_FAILURES)?];
        let period_ms = failures.last()?.saturating_sub(first) / (FLAP_FAILURES as u64 - 1);
        let quiet_ms = at_ms.saturating_sub(transitions.back()?.at_ms);
        (quiet_ms < SETTLED_MS.max(2 * period_ms)).then_some(failures.len() as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(instance: &str, state: &'static str) -> CheckResult<'static> {
        CheckResult { service: "web", instance: String::leak(instance.into()), state, message: "" }
    }

    #[test]
    fn check_flaps_from_third_failure_until_stable() {
        let mut checks = CheckHistory::default();
        let mut seen = Vec::new();
        for (state, second) in ["healthy", "failing"].repeat(3).into_iter().zip((0..).step_by(10)) {
            checks.observe(second * 1_000, &[web("w1", state), web("w2", "healthy")]);
            seen.push(checks.flap_count(second * 1_000, "web", "w1"));
        }
        assert_eq!(seen, [None, None, None, None, None, Some(3)]);
        assert_eq!(checks.flap_count(50_000, "web", "w2"), None);
        assert_eq!(checks.flap_count(89_000, "web", "w1"), Some(3));
        assert_eq!(
            checks.flap_count(90_000, "web", "w1"),
            None,
            "a node that stays down is a different fault"
        );
    }

    #[test]
    fn history_of_removed_instances_is_bounded() {
        let mut checks = CheckHistory::default();
        let results: Vec<CheckResult> =
            (0..REMOVED_MAX).map(|n| web(&n.to_string(), "healthy")).collect();
        checks.observe(1, &results);
        checks.observe(2, &[web("last", "healthy")]);
        checks.observe(3, &[]);
        let transitions = checks.transitions("web");
        let states: Vec<_> = transitions["last"].iter().map(|turn| turn.state).collect();
        assert_eq!((transitions.len(), states), (REMOVED_MAX, vec!["healthy", "gone"]));
    }
}
