//! Alert state for alerting rules.

use std::collections::{BTreeMap, BTreeSet};
use synod_promql::{Labels, NAME};

/// The metric that lists pending and firing alerts.
pub const ALERTS: &str = "ALERTS";
/// The metric that records when alerts became active, used to restore `for` after a restart.
pub const FOR_STATE: &str = "ALERTS_FOR_STATE";
/// Retention of a resolved alert, in ms, so that receivers learn of its resolution.
const RESOLVED_RETENTION_MS: i64 = 15 * 60_000;
/// A sent alert is valid for this many resend intervals.
const VALIDITY_INTERVALS: i64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlertState {
    /// Its condition does not hold.
    Inactive,
    /// Its condition holds, but not yet for long enough.
    Pending,
    Firing,
}

impl AlertState {
    /// Returns the state's name in Prometheus.
    pub fn name(self) -> &'static str {
        match self {
            AlertState::Inactive => "inactive",
            AlertState::Pending => "pending",
            AlertState::Firing => "firing",
        }
    }
}

/// One alert of a rule. Times are Unix ms.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// The current state.
    pub state: AlertState,
    /// Its labels, including `alertname`.
    pub labels: Labels,
    /// Its annotations, sorted by name.
    pub annotations: Vec<(String, String)>,
    /// The expression's value when the condition last held.
    pub value: f64,
    /// The time since which the condition has held.
    pub active_at: i64,
    /// The time it started firing, if it has.
    pub fired_at: Option<i64>,
    /// The time it resolved, if it has.
    pub resolved_at: Option<i64>,
    /// The time it was last handed out for sending.
    pub sent_at: Option<i64>,
    /// The time until which receivers treat it as firing.
    pub valid_until: i64,
    /// The time since which only `keep_firing_for` keeps it firing.
    pub keep_firing_since: Option<i64>,
}

impl Alert {
    /// Creates a pending alert that becomes active at `eval_ms`.
    pub(crate) fn new(
        labels: Labels,
        annotations: Vec<(String, String)>,
        value: f64,
        eval_ms: i64,
    ) -> Alert {
        Alert {
            state: AlertState::Pending,
            labels,
            annotations,
            value,
            active_at: eval_ms,
            fired_at: None,
            resolved_at: None,
            sent_at: None,
            valid_until: 0,
            keep_firing_since: None,
        }
    }

    fn needs_sending(&self, eval_ms: i64, resend_ms: i64) -> bool {
        if self.state == AlertState::Pending {
            return false;
        }
        match self.sent_at {
            None => true,
            Some(sent) => self.resolved_at.is_some_and(|r| r > sent) || sent + resend_ms < eval_ms,
        }
    }

    /// Returns the resolution time or, while firing, the end of the alert's validity.
    pub fn ends_at(&self) -> i64 {
        self.resolved_at.unwrap_or(self.valid_until)
    }
}

/// A rule's alerts, including recently resolved ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct AlertSet {
    by_labels: BTreeMap<Labels, Alert>,
    /// The `for` duration.
    pub for_ms: i64,
    /// The `keep_firing_for` duration.
    pub keep_firing_ms: i64,
}

impl AlertSet {
    /// Creates an empty set.
    pub fn new(for_ms: i64, keep_firing_ms: i64) -> AlertSet {
        AlertSet { by_labels: BTreeMap::new(), for_ms, keep_firing_ms }
    }

    /// Applies an evaluation's results and returns the number of active alerts.
    pub fn update(&mut self, eval_ms: i64, results: Vec<Alert>) -> usize {
        let mut seen = BTreeSet::new();
        for new in results {
            seen.insert(new.labels.clone());
            match self.by_labels.get_mut(&new.labels) {
                Some(known) if known.state != AlertState::Inactive => {
                    known.value = new.value;
                    known.annotations = new.annotations;
                }
                _ => {
                    self.by_labels.insert(new.labels.clone(), new);
                }
            }
        }
        let for_ms = self.for_ms;
        let keep_firing_ms = self.keep_firing_ms;
        self.by_labels.retain(|labels, alert| {
            if seen.contains(labels) {
                alert.keep_firing_since = None;
            } else if !keeps_firing(alert, eval_ms, keep_firing_ms) {
                let retention_expired =
                    alert.resolved_at.is_some_and(|r| eval_ms - r > RESOLVED_RETENTION_MS);
                if alert.state == AlertState::Pending || retention_expired {
                    return false;
                }
                if alert.state != AlertState::Inactive {
                    alert.state = AlertState::Inactive;
                    alert.resolved_at = Some(eval_ms);
                }
                return true;
            }
            if alert.state == AlertState::Pending && eval_ms - alert.active_at >= for_ms {
                alert.state = AlertState::Firing;
                alert.fired_at = Some(eval_ms);
            }
            true
        });
        self.active().count()
    }

    /// Like [`AlertSet::update`], for results that may lack some data: no firing alert resolves.
    pub fn update_partly(&mut self, eval_ms: i64, results: Vec<Alert>) -> usize {
        let firing = self.active().filter(|alert| alert.state == AlertState::Firing).cloned();

        // Of two results with the same labels, the later one counts.
        let all = firing.chain(results).collect();
        self.update(eval_ms, all)
    }

    /// Drops all alerts. Used when the rule exceeds its limit.
    pub fn clear(&mut self) {
        self.by_labels.clear();
    }

    /// Iterates over pending and firing alerts.
    pub fn active(&self) -> impl Iterator<Item = &Alert> {
        self.by_labels.values().filter(|a| a.state != AlertState::Inactive)
    }

    /// Like [`AlertSet::active`], but mutable.
    pub fn active_mut(&mut self) -> impl Iterator<Item = &mut Alert> {
        self.by_labels.values_mut().filter(|a| a.state != AlertState::Inactive)
    }

    /// Returns the alerts due for sending, marking them sent and extending their validity.
    pub fn take_due(&mut self, eval_ms: i64, resend_ms: i64, interval: i64) -> Vec<Alert> {
        let mut out = Vec::new();
        for alert in self.by_labels.values_mut().filter(|a| a.needs_sending(eval_ms, resend_ms)) {
            alert.sent_at = Some(eval_ms);
            alert.valid_until = eval_ms + VALIDITY_INTERVALS * resend_ms.max(interval);
            out.push(alert.clone());
        }
        out
    }

    /// Returns the `ALERTS` and `ALERTS_FOR_STATE` samples for the active alerts.
    pub fn series(&self) -> Vec<(Labels, f64)> {
        let mut out = Vec::new();
        for alert in self.active() {
            let series_labels =
                alert.labels.with(NAME, ALERTS).with("alertstate", alert.state.name());
            out.push((series_labels, 1.0));
            let since = alert.active_at.div_euclid(1_000) as f64;
            out.push((alert.labels.with(NAME, FOR_STATE), since));
        }
        out
    }
}

/// Returns whether `keep_firing_for` keeps the alert firing after its condition ended.
fn keeps_firing(alert: &mut Alert, eval_ms: i64, keep_firing_ms: i64) -> bool {
    if alert.state != AlertState::Firing || keep_firing_ms == 0 {
        return false;
    }
    eval_ms - *alert.keep_firing_since.get_or_insert(eval_ms) < keep_firing_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;

    fn alerts_at(time: i64) -> Vec<Alert> {
        vec![Alert::new(Labels::new([("alertname", "A")]), Vec::new(), 1.0, time)]
    }

    fn states(alerts: &AlertSet) -> Vec<AlertState> {
        alerts.by_labels.values().map(|a| a.state).collect()
    }

    #[test]
    fn alert_goes_from_pending_to_firing_to_inactive() {
        let mut alerts = AlertSet::new(2 * MINUTE, 0);
        for (minute, state) in
            [(0, AlertState::Pending), (1, AlertState::Pending), (2, AlertState::Firing)]
        {
            alerts.update(minute * MINUTE, alerts_at(minute * MINUTE));
            assert_eq!(states(&alerts), [state], "{minute}");
        }
        let fired = alerts.active().next().expect("another item exists").clone();
        assert_eq!((fired.active_at, fired.fired_at), (0, Some(2 * MINUTE)));
        assert_eq!(alerts.update(3 * MINUTE, Vec::new()), 0);
        assert_eq!(states(&alerts), [AlertState::Inactive]);
        // When the condition returns, the alert starts over as pending.
        alerts.update(4 * MINUTE, alerts_at(4 * MINUTE));
        assert_eq!(states(&alerts), [AlertState::Pending]);
        // An alert that never fired is removed at once.
        alerts.update(5 * MINUTE, Vec::new());
        assert_eq!(states(&alerts), []);
    }

    #[test]
    fn keep_firing_for_delays_resolution() {
        let mut alerts = AlertSet::new(0, 3 * MINUTE);
        alerts.update(0, alerts_at(0));
        for minute in 1..=3 {
            alerts.update(minute * MINUTE, Vec::new());
            assert_eq!(states(&alerts), [AlertState::Firing], "{minute}");
        }
        // The condition holds again, which resets the timer.
        alerts.update(4 * MINUTE, alerts_at(4 * MINUTE));
        for (minute, state) in
            [(5, AlertState::Firing), (7, AlertState::Firing), (8, AlertState::Inactive)]
        {
            alerts.update(minute * MINUTE, Vec::new());
            assert_eq!(states(&alerts), [state], "{minute}");
        }
    }

    #[test]
    fn alerts_are_sent_on_change_and_resent_periodically() {
        let mut alerts = AlertSet::new(0, 0);
        let mut sent = Vec::new();
        for second in 0..1_300 {
            let now_ms = second * 1_000;
            alerts.update(now_ms, if second < 100 { alerts_at(now_ms) } else { Vec::new() });
            let due = alerts.take_due(now_ms, MINUTE, 1_000);
            sent.extend(due.into_iter().map(|a| (second, a.resolved_at.is_some(), a.ends_at())));
        }
        let firing: Vec<_> = sent.iter().filter(|s| !s.1).map(|s| (s.0, s.2)).collect();
        assert_eq!(firing, [(0, 240_000), (61, 301_000)]);
        let resolved: Vec<_> = sent.iter().filter(|s| s.1).map(|s| (s.0, s.2)).collect();
        assert_eq!(resolved[..2], [(100, 100_000), (161, 100_000)]);
        assert_eq!(resolved.last().map(|s| s.0 <= 1_000), Some(true), "{resolved:?}");
        assert_eq!(states(&alerts), []);
    }
}
