//! Tests rule groups against an in-memory store.

use super::*;
use crate::alert::AlertState;
use crate::file::RuleFile;
use crate::query_floats;
use crate::unit::MemoryStore;
use synod_promql::{QueryRange, Series};

const MINUTE: i64 = 60_000;

fn group(rules: &str) -> RuleGroup {
    let text = format!("groups:\n  - name: g\n    rules:\n{rules}");
    let file = RuleFile::parse(&text).unwrap_or_else(|e| panic!("{e:?}\n{text}"));
    let spec = file.groups.into_iter().next().unwrap();
    RuleGroup::new(spec, "f.yml", MINUTE, 0, Arc::default())
}

fn put(store: &MemoryStore, time: i64, series: &[(&str, f64)]) {
    let samples: Vec<_> = series
        .iter()
        .map(|(job, v)| (Labels::new([("__name__", "x"), ("job", job)]), *v))
        .collect();
    store.append(time, &samples);
}

fn values(store: &MemoryStore, query: &str, time: i64) -> Vec<(String, f64)> {
    let node = synod_promql::parse(query).unwrap();
    let found = query_floats(&node, QueryRange::instant(time), store, Limits::default()).unwrap();
    found.into_iter().map(|(l, v)| (l.to_string(), v)).collect()
}

#[test]
fn rules_see_earlier_results_and_mark_series_stale() {
    let store = MemoryStore::default();
    let mut group = group(
        "    - {record: 'y', expr: 'x * 2', labels: {by: rule}}\n    - {record: z, expr: 'sum(y)'}\n",
    );
    put(&store, 0, &[("a", 1.0), ("b", 2.0)]);
    group.eval(0, &store);
    assert_eq!(values(&store, "z", 0), [("z".to_owned(), 6.0)]);
    put(&store, MINUTE, &[("a", STALE), ("b", 3.0)]);
    group.eval(MINUTE, &store);
    assert_eq!(values(&store, "y", MINUTE), [("y{by=\"rule\", job=\"b\"}".to_owned(), 6.0)]);
    group.mark_stale(2 * MINUTE, &store);
    assert_eq!(values(&store, "{__name__=~\"y|z\"}", 2 * MINUTE), []);
}

#[test]
fn evaluation_error_is_recorded_until_next_success() {
    let store = MemoryStore::default();
    let mut group =
        group("    - {record: y, expr: 'label_replace(x, \"job\", \"\", \"\", \"\")'}\n");
    put(&store, 0, &[("a", 1.0), ("b", 2.0)]);
    group.eval(0, &store);
    assert_eq!(group.rules[0].health, RuleHealth::Failed);
    assert!(group.rules[0].error.contains("same labelset"), "{}", group.rules[0].error);
    put(&store, MINUTE, &[("a", STALE), ("b", 3.0)]);
    group.eval(MINUTE, &store);
    assert_eq!((group.rules[0].health, group.rules[0].error.as_str()), (RuleHealth::Succeeded, ""));
    group.limit = 1;
    put(&store, 2 * MINUTE, &[("a", 1.0), ("b", 3.0)]);
    let mut limited = self::group("    - {alert: A, expr: x}\n");
    limited.limit = 1;
    limited.eval(2 * MINUTE, &store);
    assert_eq!(limited.rules[0].error, "exceeded limit of 1 with 2 alerts");
    assert_eq!(limited.rules[0].active().count(), 0);
}

const HELD: &str = "    - {alert: A, expr: x, for: 30m}\n";

/// Evaluates until the given minute, restarts after an outage and restores the alert. Returns the
/// time from which the alert counts as active, in minutes.
fn active_since_after_restart(until: i64, outage: i64) -> f64 {
    let store = MemoryStore::default();
    let mut before = group(HELD);
    for minute in 0..=until {
        put(&store, minute * MINUTE, &[("a", 1.0)]);
        before.eval(minute * MINUTE, &store);
    }
    let mut after = group(HELD);
    after.await_restore();
    let restart_ms = (until + outage) * MINUTE;
    put(&store, restart_ms, &[("a", 1.0)]);
    after.eval(restart_ms, &store);
    let written = values(&store, "count_over_time(ALERTS_FOR_STATE[1m])", restart_ms);
    assert_eq!(written.len(), usize::from(outage < 1), "not before it was restored: {written:?}");
    after.restore(restart_ms, &store, &RestoreOptions::default()).unwrap();
    let active = after.rules[0].active().next().unwrap().active_at;
    active as f64 / MINUTE as f64
}

#[test]
fn alert_for_state_is_restored_after_restart() {
    // 20 minutes remained. The 5-minute outage does not count.
    assert_eq!(active_since_after_restart(10, 5), 5.0);
    // The alert was firing, so it fires again at once.
    assert_eq!(active_since_after_restart(40, 5), 0.0);
    // 5 minutes remained, so the alert gets the 10-minute grace period.
    assert_eq!(active_since_after_restart(25, 5), 30.0 + 10.0 - 30.0);
    // The outage exceeds the tolerance, so the alert starts over.
    assert_eq!(active_since_after_restart(10, 70), 80.0);
}

#[test]
fn alert_state_survives_reload() {
    let store = MemoryStore::default();
    let mut old = group("    - {alert: A, expr: x, for: 2m}\n    - {record: gone, expr: x}\n");
    for minute in 0..3 {
        put(&store, minute * MINUTE, &[("a", 1.0)]);
        old.eval(minute * MINUTE, &store);
    }
    assert_eq!(values(&store, "gone", 2 * MINUTE).len(), 1);
    let mut new = group("    - {alert: B, expr: x}\n    - {alert: A, expr: 'x > 0', for: 2m}\n");
    new.copy_state(old, 2 * MINUTE + 1, &store);
    assert_eq!(values(&store, "gone", 2 * MINUTE + 1).len(), 0);
    put(&store, 3 * MINUTE, &[("a", 1.0)]);
    new.eval(3 * MINUTE, &store);
    let states: Vec<_> = new.rules.iter().flat_map(Rule::active).map(|a| a.state).collect();
    assert_eq!(states, [AlertState::Firing, AlertState::Firing]);
    assert_eq!(new.rules[1].active().next().map(|a| a.active_at), Some(0));
}

#[test]
fn group_offsets_are_spread_and_stable() {
    let slots: BTreeSet<i64> = (0..50)
        .map(|i| scheduled_time("f", &format!("g{i}"), MINUTE, 1_000_000_000) % MINUTE)
        .collect();
    assert!(slots.len() > 40, "{slots:?}");
    for now in 0..1_000 {
        let due = scheduled_time("f", "g", MINUTE, now * 1_234);
        assert!(due <= now * 1_234 && due > now * 1_234 - MINUTE);
        assert_eq!(scheduled_time("f", "g", MINUTE, due), due);
        assert_eq!(scheduled_time("f", "g", MINUTE, due + MINUTE), due + MINUTE);
    }
}

/// A store whose series come from the node `n2`, or else lack its data.
struct Remote<'a> {
    store: &'a MemoryStore,
    is_silent: bool,
}

impl SeriesSource for Remote<'_> {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        if self.is_silent { Ok(Vec::new()) } else { self.store.select(matchers, from, to) }
    }
}

impl RuleStorage for Remote<'_> {
    fn append(&self, timestamp_ms: i64, samples: &[(Labels, f64)]) -> usize {
        self.store.append(timestamp_ms, samples)
    }

    fn append_histograms(&self, _: i64, histograms: &[(Labels, Arc<Histogram>)]) -> usize {
        histograms.len()
    }

    fn take_reading(&self) -> Reading {
        match self.is_silent {
            true => Reading { silent: ["n2".into()].into(), ..Reading::default() },
            false => Reading { remote: [("n2".into(), [1].into())].into(), ..Reading::default() },
        }
    }
}

#[test]
fn alert_resolves_only_once_the_node_with_its_data_answers() {
    let store = &MemoryStore::default();
    let mut group = group("    - {alert: A, expr: 'x > 0'}\n");
    let mut is_firing = |minute: i64, value: f64, is_silent: bool| {
        put(store, minute * MINUTE, &[("a", value)]);
        group.eval(minute * MINUTE, &Remote { store, is_silent });
        group.rules[0].active().any(|alert| alert.state == AlertState::Firing)
    };

    assert!(is_firing(0, 1.0, false));
    assert!(is_firing(1, 0.0, true) && is_firing(60, 0.0, true));
    assert!(!is_firing(61, 0.0, false));
}
