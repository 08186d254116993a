//! Rule groups and their evaluation.

use crate::alert::{Alert, Alerts, FOR_STATE};
use crate::file::{GroupSpec, Place, RuleKind, RuleSpec};
use crate::template::{Context, Template};
use crate::{Observed, observed, samples};
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_promql::{Histogram, Labels, Limits, Matcher, NAME, Query, STALE, Source, is_stale};

/// Label with an alert's name.
const ALERTNAME: &str = "alertname";

/// The storage that rules read from and write to.
pub trait Store: Source {
    /// Appends float samples at one timestamp. Returns the number rejected.
    fn append(&self, at: i64, samples: &[(Labels, f64)]) -> usize;

    /// Appends histogram samples at one timestamp. Returns the number rejected.
    fn append_histograms(&self, at: i64, all: &[(Labels, Arc<Histogram>)]) -> usize;
}

/// Settings shared by all groups.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// `$externalLabels`.
    pub external_labels: Labels,
    /// `$externalURL`: the base URL of this server's UI.
    pub external_url: String,
    /// Limits for rule queries.
    pub limits: Limits,
}

/// The outcome of a rule's last evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The rule has not been evaluated.
    Unknown,
    /// The evaluation succeeded.
    Good,
    /// The evaluation failed.
    Bad,
}

impl Health {
    /// Returns the name that Prometheus uses.
    pub fn name(self) -> &'static str {
        match self {
            Health::Unknown => "unknown",
            Health::Good => "ok",
            Health::Bad => "err",
        }
    }
}

/// Settings for restoring alert state after a restart, in ms.
#[derive(Clone, Copy, Debug)]
pub struct Restore {
    /// The outage tolerance. After a longer outage, all alerts start over.
    pub tolerance: i64,
    /// The grace period before a restored pending alert may fire. Rules with a shorter `for` are
    /// not restored.
    pub grace: i64,
}

impl Default for Restore {
    fn default() -> Restore {
        Restore { tolerance: 3_600_000, grace: 600_000 }
    }
}

/// A rule with its runtime state.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The rule's definition.
    pub spec: RuleSpec,
    /// The outcome of the last evaluation.
    pub health: Health,
    /// The last evaluation's error, or empty.
    pub error: String,
    /// The time of the last evaluation, in Unix ms.
    pub last: Option<i64>,
    /// Total number of samples that the store rejected.
    pub refused: u64,
    /// The series that the last evaluation produced.
    given: BTreeSet<Labels>,
    alerts: Alerts,
    /// False while alert state awaits restoration after a restart.
    restored: bool,
}

impl Rule {
    fn new(spec: RuleSpec) -> Rule {
        let alerts = match &spec.kind {
            RuleKind::Alert { hold, keep, .. } => Alerts::new(*hold, *keep),
            RuleKind::Record(_) => Alerts::default(),
        };
        Rule {
            spec,
            health: Health::Unknown,
            error: String::new(),
            last: None,
            refused: 0,
            given: BTreeSet::new(),
            alerts,
            restored: true,
        }
    }

    /// Iterates over the rule's pending and firing alerts.
    pub fn active(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.active()
    }

    /// Returns whether `other` is the same rule, so that state can carry over.
    fn is(&self, other: &Rule) -> bool {
        let texts = |all: &[(String, Template)]| -> Vec<(String, String)> {
            all.iter().map(|(n, t)| (n.clone(), t.text().to_owned())).collect()
        };
        let alerts = |r: &Rule| matches!(r.spec.kind, RuleKind::Alert { .. });
        self.spec.name() == other.spec.name()
            && alerts(self) == alerts(other)
            && texts(&self.spec.labels) == texts(&other.spec.labels)
    }
}

/// A group of rules that are evaluated one after the other.
#[derive(Clone, Debug)]
pub struct Group {
    /// Its name, unique within the file.
    pub name: String,
    /// The file that defines it.
    pub file: String,
    /// The evaluation interval, in ms.
    pub interval: i64,
    /// The query offset, in ms.
    pub offset: i64,
    /// Maximum number of series or alerts per rule; 0 means unlimited.
    pub limit: usize,
    /// The rules, in evaluation order.
    pub rules: Vec<Rule>,
    environment: Arc<Environment>,
}

/// Returns a group's latest scheduled time at or before `now`. Groups are spread deterministically
/// over their interval.
pub fn slot(file: &str, group: &str, interval: i64, now: i64) -> i64 {
    let interval = interval.max(1);
    // FNV-1a.
    let hash =
        file.bytes().chain([0xff]).chain(group.bytes()).fold(0xcbf2_9ce4_8422_2325, |h, b| {
            (h ^ u64::from(b)).wrapping_mul(0x0000_0100_0000_01b3u64)
        });
    let shift = (hash % interval as u64) as i64;
    (now - shift).div_euclid(interval) * interval + shift
}

impl Group {
    /// Creates a group. `interval` and `offset` are the defaults if the file sets none.
    pub fn new(
        spec: GroupSpec,
        file: &str,
        interval: i64,
        offset: i64,
        environment: Arc<Environment>,
    ) -> Group {
        Group {
            name: spec.name,
            file: file.to_owned(),
            interval: spec.interval.unwrap_or(interval).max(1),
            offset: spec.query_offset.unwrap_or(offset),
            limit: spec.limit,
            rules: spec.rules.into_iter().map(Rule::new).collect(),
            environment,
        }
    }

    /// Takes over the state of matching rules from the group's previous version, and marks the
    /// series of removed rules stale.
    pub fn take_over(&mut self, mut old: Group, at: i64, store: &dyn Store) {
        for rule in &mut self.rules {
            let Some(place) = old.rules.iter().position(|r| r.is(rule)) else { continue };
            let known = old.rules.swap_remove(place);
            let (hold, keep) = (rule.alerts.hold, rule.alerts.keep);
            rule.health = known.health;
            rule.error = known.error;
            rule.last = known.last;
            rule.refused = known.refused;
            rule.given = known.given;
            rule.restored = known.restored;
            rule.alerts = known.alerts;
            (rule.alerts.hold, rule.alerts.keep) = (hold, keep);
        }
        old.end(at, store);
    }

    /// Marks all of the group's series stale when the group is removed.
    pub fn end(&mut self, at: i64, store: &dyn Store) {
        for rule in &mut self.rules {
            let ended: Vec<(Labels, f64)> =
                std::mem::take(&mut rule.given).into_iter().map(|l| (l, STALE)).collect();
            if !ended.is_empty() {
                store.append(at - self.offset, &ended);
            }
        }
    }

    /// Stops alerting rules from writing series until [`Group::restore`] has read those from before
    /// the restart.
    pub fn await_restore(&mut self) {
        for rule in &mut self.rules {
            rule.restored = !matches!(rule.spec.kind, RuleKind::Alert { .. });
        }
    }

    /// Evaluates all rules.
    pub fn eval(&mut self, at: i64, store: &dyn Store) {
        for rule in 0..self.rules.len() {
            self.eval_rule(rule, at, store);
        }
    }

    /// Evaluates one rule. Its results are in the store when this returns.
    pub fn eval_rule(&mut self, index: usize, at: i64, store: &dyn Store) {
        let environment = self.environment.clone();
        let (limit, offset) = (self.limit, self.offset);
        let Some(rule) = self.rules.get_mut(index) else { return };
        rule.last = Some(at);
        let given = match &rule.spec.kind {
            RuleKind::Record(name) => {
                record(&rule.spec, name, at - offset, store, &environment, limit)
            }
            RuleKind::Alert { .. } => {
                let given = rule.alert(at, offset, store, &environment, limit);
                let number = |(labels, value)| (labels, Observed::Number(value));
                given.map(|given| given.into_iter().map(number).collect())
            }
        };
        let given = match given {
            Ok(given) => given,
            Err(why) => {
                (rule.health, rule.error) = (Health::Bad, why);
                return;
            }
        };
        (rule.health, rule.error) = (Health::Good, String::new());
        let labels: BTreeSet<Labels> = given.iter().map(|(l, _)| l.clone()).collect();
        let gone = rule.given.difference(&labels).map(|l| (l.clone(), STALE));
        let (mut numbers, mut histograms) = (Vec::with_capacity(given.len()), Vec::new());
        for (labels, observed) in given {
            match observed {
                Observed::Number(value) => numbers.push((labels, value)),
                Observed::Histogram(histogram) => histograms.push((labels, histogram)),
            }
        }
        numbers.extend(gone);
        rule.refused += store.append(at - offset, &numbers) as u64;
        if !histograms.is_empty() {
            rule.refused += store.append_histograms(at - offset, &histograms) as u64;
        }
        rule.given = labels;
    }

    /// Restores alerts' activation times from the series written before a restart. Call it after an
    /// evaluation, which determines the active alerts.
    pub fn restore(&mut self, at: i64, store: &dyn Store, how: &Restore) -> Result<(), String> {
        for rule in &mut self.rules {
            if rule.restored {
                continue;
            }
            if rule.alerts.hold >= how.grace && rule.alerts.active().next().is_some() {
                rule.restore(at, store, how)?;
            }
            rule.restored = true;
        }
        Ok(())
    }

    /// Returns the alerts due for sending, including those last sent more than `resend` ms ago.
    pub fn take_due(&mut self, at: i64, resend: i64) -> Vec<(usize, Alert)> {
        let (mut out, interval) = (Vec::new(), self.interval);
        for (index, rule) in self.rules.iter_mut().enumerate() {
            let alerts = rule.alerts.take_due(at, resend, interval);
            out.extend(alerts.into_iter().map(|a| (index, a)));
        }
        out
    }
}

fn over(limit: usize, count: usize, what: &str) -> Result<(), String> {
    if limit > 0 && count > limit {
        return Err(format!("exceeded limit of {limit} with {count} {what}"));
    }
    Ok(())
}

/// Evaluates a recording rule and returns its samples.
fn record(
    spec: &RuleSpec,
    name: &str,
    at: i64,
    source: &dyn Source,
    environment: &Environment,
    limit: usize,
) -> Result<Vec<(Labels, Observed)>, String> {
    let found = observed(&spec.expr, Query::instant(at), source, environment.limits)?;
    let mut seen = BTreeSet::new();
    let mut out = Vec::with_capacity(found.len());
    for (labels, value) in found {
        let mut labels = labels.with(NAME, name);
        for (label, text) in &spec.labels {
            labels = labels.with(label, text.text());
        }
        if !seen.insert(labels.clone()) {
            return Err("vector contains metrics with the same labelset after applying rule \
                        labels"
                .into());
        }
        out.push((labels, value));
    }
    over(limit, out.len(), "series")?;
    Ok(out)
}

impl Rule {
    /// Evaluates an alerting rule, updates its alerts and returns their state series.
    fn alert(
        &mut self,
        at: i64,
        offset: i64,
        source: &dyn Source,
        environment: &Environment,
        limit: usize,
    ) -> Result<Vec<(Labels, f64)>, String> {
        let RuleKind::Alert { name, annotations, .. } = &self.spec.kind else {
            return Ok(Vec::new());
        };
        let limits = environment.limits;
        let found = samples(&self.spec.expr, Query::instant(at - offset), source, limits)?;
        let mut seen = BTreeSet::new();
        let mut alerts = Vec::with_capacity(found.len());
        for (series, value) in found {
            let context = Context {
                labels: &series,
                value,
                external_labels: &environment.external_labels,
                external_url: &environment.external_url,
                at,
                source,
                limits,
            };
            let expand = |t: &Template| {
                t.expand(&context).unwrap_or_else(|e| format!("<error expanding template: {e}>"))
            };
            let mut labels = series.nameless();
            for (label, template) in &self.spec.labels {
                labels = labels.with(label, &expand(template));
            }
            let labels = labels.with(ALERTNAME, name);
            let texts = annotations.iter().map(|(n, t)| (n.clone(), expand(t))).collect();
            if !seen.insert(labels.clone()) {
                return Err("vector contains metrics with the same labelset after applying alert \
                            labels"
                    .into());
            }
            alerts.push(Alert::new(labels, texts, value, at));
        }
        let active = self.alerts.update(at, alerts);
        if let Err(why) = over(limit, active, "alerts") {
            self.alerts.clear();
            return Err(why);
        }
        Ok(if self.restored { self.alerts.series() } else { Vec::new() })
    }

    fn restore(&mut self, at: i64, store: &dyn Store, how: &Restore) -> Result<(), String> {
        let matchers =
            [Matcher::new(NAME, "=", FOR_STATE)?, Matcher::new(ALERTNAME, "=", self.spec.name())?];
        let found = store.select(&matchers, at - how.tolerance, at)?;
        let hold = self.alerts.hold;
        for alert in self.alerts.active_mut() {
            let wanted = alert.labels.with(NAME, FOR_STATE);
            let series = found.iter().find(|s| s.labels == wanted);
            let Some(last) = series.and_then(|s| s.samples.last()) else { continue };
            if is_stale(last.value) || !last.value.is_finite() {
                continue;
            }
            let since = (last.value as i64).saturating_mul(1_000);
            let left = hold - (last.at - since);
            alert.active_at = if left <= 0 {
                // It was firing, so it fires again at the next evaluation.
                since
            } else if left < how.grace {
                at + how.grace - hold
            } else {
                // The outage does not count.
                since + (at - last.at)
            };
        }
        Ok(())
    }

    /// Returns the rule's position in its file.
    pub fn place(&self) -> Place {
        self.spec.place
    }
}

#[cfg(test)]
mod tests;
