//! Rule groups and their evaluation.

use crate::SampleValue;
use crate::alert::{Alert, AlertSet, FOR_STATE};
use crate::file::{FilePosition, GroupSpec, RuleKind, RuleSpec};
use crate::owner::{self, Owner};
use crate::sources::{Reading, Sources};
use crate::template::{Template, TemplateContext};
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_promql::{Histogram, Labels, Limits, Matcher, NAME, STALE, SeriesSource, is_stale};

/// Label with an alert's name.
const ALERTNAME: &str = "alertname";

/// The storage that rules read from and write to.
pub trait RuleStorage: SeriesSource {
    /// Appends float samples at one timestamp. Returns the number rejected.
    fn append(&self, timestamp_ms: i64, samples: &[(Labels, f64)]) -> usize;

    /// Appends histogram samples at one timestamp. Returns the number rejected.
    fn append_histograms(
        &self,
        timestamp_ms: i64,
        histograms: &[(Labels, Arc<Histogram>)],
    ) -> usize;

    /// Evaluates a LogQL metric query at one time.
    fn query_events(&self, _query: &str, _at_ms: i64) -> Result<Vec<(Labels, f64)>, String> {
        Err("there are no events to query here".into())
    }

    /// Returns where the data that was read since the last call came from.
    fn take_reading(&self) -> Reading {
        Reading::default()
    }

    /// Returns the application to whose data the storage is limited.
    fn owner(&self) -> Option<&Owner> {
        None
    }
}

/// Settings shared by all groups.
#[derive(Clone, Debug, Default)]
pub struct RuleEnvironment {
    pub external_labels: Labels,
    /// `$externalURL`: the base URL of this server's UI.
    pub external_url: String,
    /// Limits for rule queries.
    pub limits: Limits,
}

/// The outcome of a rule's last evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleHealth {
    /// The rule has not been evaluated.
    Unknown,
    /// The evaluation succeeded.
    Succeeded,
    /// The evaluation failed.
    Failed,
}

impl RuleHealth {
    /// Returns the name that Prometheus uses.
    pub fn name(self) -> &'static str {
        match self {
            RuleHealth::Unknown => "unknown",
            RuleHealth::Succeeded => "ok",
            RuleHealth::Failed => "err",
        }
    }
}

/// Settings for restoring alert state after a restart, in ms.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions {
    /// The outage tolerance. After a longer outage, all alerts start over.
    pub tolerance: i64,
    /// The grace period before a restored pending alert may fire. Rules with a shorter `for` are
    /// not restored.
    pub grace: i64,
}

impl Default for RestoreOptions {
    fn default() -> RestoreOptions {
        RestoreOptions { tolerance: 3_600_000, grace: 600_000 }
    }
}

/// A rule with its runtime state.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The rule's definition.
    pub spec: RuleSpec,
    /// The outcome of the last evaluation.
    pub health: RuleHealth,
    /// The last evaluation's error, or empty.
    pub error: String,
    /// The time of the last evaluation, in Unix ms.
    pub last_eval: Option<i64>,
    /// Total number of samples that the store rejected.
    pub rejected: u64,
    /// The nodes whose data the last evaluation lacked.
    pub missing_nodes: BTreeSet<String>,
    sources: Sources,
    /// The series that the last evaluation produced.
    last_series: BTreeSet<Labels>,
    alerts: AlertSet,
    /// False while alert state awaits restoration after a restart.
    restored: bool,
}

impl Rule {
    fn new(spec: RuleSpec) -> Rule {
        let alerts = match &spec.kind {
            RuleKind::Alert { for_ms, keep_firing_ms, .. } => {
                AlertSet::new(*for_ms, *keep_firing_ms)
            }
            RuleKind::Record(_) => AlertSet::default(),
        };
        Rule {
            spec,
            health: RuleHealth::Unknown,
            error: String::new(),
            last_eval: None,
            rejected: 0,
            missing_nodes: BTreeSet::new(),
            sources: Sources::default(),
            last_series: BTreeSet::new(),
            alerts,
            restored: true,
        }
    }

    /// Iterates over the rule's pending and firing alerts.
    pub fn active(&self) -> impl Iterator<Item = &Alert> {
        self.alerts.active()
    }

    /// Returns whether `other` is the same rule, so that state can carry over.
    fn is_same_rule(&self, other: &Rule) -> bool {
        let texts = |templates: &[(String, Template)]| -> Vec<(String, String)> {
            templates.iter().map(|(n, t)| (n.clone(), t.text().to_owned())).collect()
        };
        let is_alerting = |r: &Rule| matches!(r.spec.kind, RuleKind::Alert { .. });
        self.spec.name() == other.spec.name()
            && is_alerting(self) == is_alerting(other)
            && texts(&self.spec.labels) == texts(&other.spec.labels)
    }
}

/// A group of rules that are evaluated one after the other.
#[derive(Clone, Debug)]
pub struct RuleGroup {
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
    environment: Arc<RuleEnvironment>,
}

/// Returns a group's latest scheduled time at or before `now`. Groups are spread deterministically
/// over their interval.
pub fn scheduled_time(file: &str, group: &str, interval: i64, now: i64) -> i64 {
    let interval = interval.max(1);
    // FNV-1a.
    let hash =
        file.bytes().chain([0xff]).chain(group.bytes()).fold(0xcbf2_9ce4_8422_2325, |h, b| {
            (h ^ u64::from(b)).wrapping_mul(0x0000_0100_0000_01b3u64)
        });
    let shift = (hash % interval as u64) as i64;
    (now - shift).div_euclid(interval) * interval + shift
}

impl RuleGroup {
    /// Creates a group. `interval` and `offset` are the defaults if the file sets none.
    pub fn new(
        spec: GroupSpec,
        file: &str,
        interval: i64,
        offset: i64,
        environment: Arc<RuleEnvironment>,
    ) -> RuleGroup {
        RuleGroup {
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
    pub fn copy_state(&mut self, mut old: RuleGroup, eval_ms: i64, store: &dyn RuleStorage) {
        for rule in &mut self.rules {
            let Some(position) = old.rules.iter().position(|r| r.is_same_rule(rule)) else {
                continue;
            };
            let previous = old.rules.swap_remove(position);
            let for_ms = rule.alerts.for_ms;
            let keep = rule.alerts.keep_firing_ms;
            rule.health = previous.health;
            rule.error = previous.error;
            rule.last_eval = previous.last_eval;
            rule.rejected = previous.rejected;
            rule.missing_nodes = previous.missing_nodes;
            rule.sources = previous.sources;
            rule.last_series = previous.last_series;
            rule.restored = previous.restored;
            rule.alerts = previous.alerts;
            (rule.alerts.for_ms, rule.alerts.keep_firing_ms) = (for_ms, keep);
        }
        old.mark_stale(eval_ms, store);
    }

    /// Marks all of the group's series stale when the group is removed.
    pub fn mark_stale(&mut self, eval_ms: i64, store: &dyn RuleStorage) {
        for rule in &mut self.rules {
            let stale_markers: Vec<(Labels, f64)> =
                std::mem::take(&mut rule.last_series).into_iter().map(|l| (l, STALE)).collect();
            if !stale_markers.is_empty() {
                store.append(eval_ms - self.offset, &stale_markers);
            }
        }
    }

    /// Stops alerting rules from writing series until [`RuleGroup::restore`] has read the series
    /// written before the restart.
    pub fn await_restore(&mut self) {
        for rule in &mut self.rules {
            rule.restored = !matches!(rule.spec.kind, RuleKind::Alert { .. });
        }
    }

    /// Evaluates all rules.
    pub fn eval(&mut self, eval_ms: i64, store: &dyn RuleStorage) {
        for rule in 0..self.rules.len() {
            self.eval_rule(rule, eval_ms, store);
        }
    }

    /// Evaluates one rule. Its results are in the store when this returns.
    pub fn eval_rule(&mut self, index: usize, eval_ms: i64, store: &dyn RuleStorage) {
        let environment = self.environment.clone();
        let limit = lower_limit(self.limit, store.owner().map_or(0, |_| owner::RESULTS_MAX));
        let offset = self.offset;

        // A rule may read what the rules before it have recorded from partial data.
        let earlier = self.rules.iter().take(index);
        let recording = earlier.filter(|rule| matches!(rule.spec.kind, RuleKind::Record(_)));
        let inherited = Vec::from_iter(recording.flat_map(|rule| rule.missing_nodes.clone()));

        let Some(rule) = self.rules.get_mut(index) else { return };
        rule.last_eval = Some(eval_ms);
        let found = rule.spec.expr.evaluate(eval_ms - offset, store, environment.limits);

        let produced = found.and_then(|found| {
            rule.missing_nodes = rule.sources.update(store.take_reading());
            rule.missing_nodes.extend(inherited);

            match &rule.spec.kind {
                RuleKind::Record(name) => record(&rule.spec, name, found, store.owner(), limit),
                RuleKind::Alert { .. } => {
                    let produced =
                        rule.update_alerts(eval_ms, found, store, &environment, limit)?;
                    let number = |(labels, value)| (labels, SampleValue::Number(value));
                    Ok(produced.into_iter().map(number).collect())
                }
            }
        });
        let produced = match produced {
            Ok(produced) => produced,
            Err(reason) => {
                (rule.health, rule.error) = (RuleHealth::Failed, reason);
                return;
            }
        };
        (rule.health, rule.error) = (RuleHealth::Succeeded, String::new());
        let labels: BTreeSet<Labels> = produced.iter().map(|(l, _)| l.clone()).collect();
        let stale_markers = rule.last_series.difference(&labels).map(|l| (l.clone(), STALE));
        let mut numbers = Vec::with_capacity(produced.len());
        let mut histograms = Vec::new();
        for (labels, observed) in produced {
            match observed {
                SampleValue::Number(value) => numbers.push((labels, value)),
                SampleValue::Histogram(histogram) => histograms.push((labels, histogram)),
            }
        }
        numbers.extend(stale_markers);
        rule.rejected += store.append(eval_ms - offset, &numbers) as u64;
        if !histograms.is_empty() {
            rule.rejected += store.append_histograms(eval_ms - offset, &histograms) as u64;
        }
        rule.last_series = labels;
    }

    /// Restores alerts' activation times from the series written before a restart. Call it after an
    /// evaluation, which determines the active alerts.
    pub fn restore(
        &mut self,
        eval_ms: i64,
        store: &dyn RuleStorage,
        options: &RestoreOptions,
    ) -> Result<(), String> {
        for rule in &mut self.rules {
            if rule.restored {
                continue;
            }
            if rule.alerts.for_ms >= options.grace && rule.alerts.active().next().is_some() {
                rule.restore(eval_ms, store, options)?;
            }
            rule.restored = true;
        }
        Ok(())
    }

    /// Returns the alerts due for sending, including those last sent more than `resend_ms` ago.
    pub fn take_due(&mut self, eval_ms: i64, resend_ms: i64) -> Vec<(usize, Alert)> {
        let mut out = Vec::new();
        let interval = self.interval;
        for (index, rule) in self.rules.iter_mut().enumerate() {
            let alerts = rule.alerts.take_due(eval_ms, resend_ms, interval);
            out.extend(alerts.into_iter().map(|a| (index, a)));
        }
        out
    }
}

/// Returns the lower of two limits, of which 0 is none.
fn lower_limit(one: usize, other: usize) -> usize {
    [one, other].into_iter().filter(|limit| *limit > 0).min().unwrap_or(0)
}

fn check_limit(limit: usize, count: usize, noun: &str) -> Result<(), String> {
    if limit > 0 && count > limit {
        return Err(format!("exceeded limit of {limit} with {count} {noun}"));
    }
    Ok(())
}

/// Turns the results of a recording rule's expression into its samples.
fn record(
    spec: &RuleSpec,
    name: &str,
    found: Vec<(Labels, SampleValue)>,
    owner: Option<&Owner>,
    limit: usize,
) -> Result<Vec<(Labels, SampleValue)>, String> {
    let mut seen = BTreeSet::new();
    let mut out = Vec::with_capacity(found.len());
    for (labels, value) in found {
        let mut labels = labels.with(NAME, name);
        for (label, text) in &spec.labels {
            labels = labels.with(label, text.text());
        }
        if let Some(owner) = owner {
            labels = owner.confine_series(&labels)?;
        }
        if !seen.insert(labels.clone()) {
            return Err("vector contains metrics with the same labelset after applying rule \
                        labels"
                .into());
        }
        out.push((labels, value));
    }
    check_limit(limit, out.len(), "series")?;
    Ok(out)
}

impl Rule {
    /// Updates the alerts from the results of the rule's expression, and returns their state series.
    fn update_alerts(
        &mut self,
        eval_ms: i64,
        found: Vec<(Labels, SampleValue)>,
        store: &dyn RuleStorage,
        environment: &RuleEnvironment,
        limit: usize,
    ) -> Result<Vec<(Labels, f64)>, String> {
        let RuleKind::Alert { name, annotations, .. } = &self.spec.kind else {
            return Ok(Vec::new());
        };

        // This comes before the templates, which can be costly.
        if store.owner().is_some() {
            check_limit(owner::RESULTS_MAX, found.len(), "alerts")?;
        }

        let limits = environment.limits;
        let mut seen = BTreeSet::new();
        let mut alerts = Vec::with_capacity(found.len());
        for (series, sample) in found {
            if store.is_cancelled() {
                return Err("expanding the templates took too long".into());
            }

            let value = sample.number();
            let context = TemplateContext {
                labels: &series,
                value,
                external_labels: &environment.external_labels,
                external_url: &environment.external_url,
                timestamp_ms: eval_ms,
                source: store,
                limits,
            };
            let expand = |t: &Template| {
                t.expand(&context).unwrap_or_else(|e| format!("<error expanding template: {e}>"))
            };
            let mut labels = series.without_name();
            for (label, template) in &self.spec.labels {
                labels = labels.with(label, &expand(template));
            }
            let mut labels = labels.with(ALERTNAME, name);
            let mut expanded_annotations: Vec<_> =
                annotations.iter().map(|(n, t)| (n.clone(), expand(t))).collect();
            if let Some(owner) = store.owner() {
                labels = owner.confine_alert(&labels)?;
                owner::shorten(&mut expanded_annotations);
            }

            if !seen.insert(labels.clone()) {
                return Err("vector contains metrics with the same labelset after applying alert \
                            labels"
                    .into());
            }
            alerts.push(Alert::new(labels, expanded_annotations, value, eval_ms));
        }

        let active = match self.missing_nodes.is_empty() {
            true => self.alerts.update(eval_ms, alerts),
            false => self.alerts.update_partly(eval_ms, alerts),
        };
        if let Err(reason) = check_limit(limit, active, "alerts") {
            self.alerts.clear();
            return Err(reason);
        }
        Ok(if self.restored { self.alerts.series() } else { Vec::new() })
    }

    fn restore(
        &mut self,
        eval_ms: i64,
        store: &dyn RuleStorage,
        options: &RestoreOptions,
    ) -> Result<(), String> {
        let matchers =
            [Matcher::new(NAME, "=", FOR_STATE)?, Matcher::new(ALERTNAME, "=", self.spec.name())?];
        let found = store.select(&matchers, eval_ms - options.tolerance, eval_ms)?;
        let for_ms = self.alerts.for_ms;
        for alert in self.alerts.active_mut() {
            let state_labels = alert.labels.with(NAME, FOR_STATE);
            let series = found.iter().find(|s| s.labels == state_labels);
            let Some(last) = series.and_then(|s| s.samples.last()) else { continue };
            if is_stale(last.value) || !last.value.is_finite() {
                continue;
            }
            let since = (last.value as i64).saturating_mul(1_000);
            let remaining_ms = for_ms - (last.timestamp_ms - since);
            alert.active_at = if remaining_ms <= 0 {
                // It was firing, so it fires again at the next evaluation.
                since
            } else if remaining_ms < options.grace {
                eval_ms + options.grace - for_ms
            } else {
                // The outage does not count.
                since + (eval_ms - last.timestamp_ms)
            };
        }
        Ok(())
    }

    /// Returns the rule's position in its file.
    pub fn position(&self) -> FilePosition {
        self.spec.position
    }
}

#[cfg(test)]
mod tests;
