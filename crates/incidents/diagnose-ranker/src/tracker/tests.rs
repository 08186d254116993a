use super::*;
use crate::signal::{Kind, Thresholds, Unit};
use synod_diagnose::EvidenceKind;

const ERRORS: usize = 0;
const LATENCY: usize = 1;
const CPU: usize = 2;
const DEMAND: usize = 3;
const DETAIL: usize = 4;

/// A signal, an owner with an optional `/instance`, and a value.
type Value = (usize, &'static str, f64);

struct Application {
    tracker: Tracker,
    calls: Vec<(String, String)>,
    now_ms: u64,
}

impl Application {
    fn new(calls: &[(&str, &str)]) -> Application {
        let signal = |name, kind: Kind, unit, ceiling| Signal {
            name,
            query: String::new(),
            instance_label: None,
            kind,
            evidence: EvidenceKind::Measurement,
            unit,
            thresholds: Thresholds { ceiling, ..Thresholds::NONE },
        };
        let signals = vec![
            signal("the error rate", Kind::Errors, Unit::Share, 0.05),
            signal("the latency", Kind::Latency, Unit::Seconds, f64::INFINITY),
            signal("the CPU use", Kind::Other, Unit::Number(" cores"), f64::INFINITY),
            signal("the calls per request to", Kind::Demand, Unit::Number(""), f64::INFINITY),
            signal("the gauge", Kind::Detail, Unit::Number(""), f64::INFINITY),
        ];
        let calls = calls.iter().map(|(from, to)| ((*from).into(), (*to).into())).collect();
        Application { tracker: Tracker::new(signals), calls, now_ms: 0 }
    }

    /// Runs rounds with these values, and returns the last report.
    fn run(&mut self, rounds: usize, values: &[Value]) -> Report {
        let observation = |&(signal, place, value): &Value| {
            let (owner, instance) =
                place.split_once('/').map_or((place, None), |p| (p.0, Some(p.1)));
            Observation { signal, owner: owner.into(), instance: instance.map(Into::into), value }
        };
        let mut report = Report::default();
        for _ in 0..rounds {
            self.now_ms += ROUND_MS;
            let values = values.iter().map(observation).collect();
            report = self.tracker.observe(self.now_ms, values, self.calls.clone());
        }
        report
    }
}

fn first(report: &Report) -> &str {
    &report.suspects[0].service
}

fn lines(report: &Report) -> Vec<String> {
    report.suspects[0].facts.iter().map(Evidence::to_string).collect()
}

#[test]
fn failures_never_become_usual() {
    let mut app = Application::new(&[("web", "db")]);
    let report = app.run(200, &[(ERRORS, "web", 0.26), (ERRORS, "db", 0.26)]);
    assert_eq!(lines(&report), ["the error rate of db is 26 %"]);
    assert_eq!(app.run(2, &[(ERRORS, "web", 0.0), (ERRORS, "db", 0.0)]), Report::default());
}

#[test]
fn slow_callee_comes_first_for_as_long_as_it_is_held() {
    let mut app = Application::new(&[("shop", "cart"), ("cart", "pay")]);
    let state = |delay: f64, cpu| {
        let latency = |owner, usual: f64| (LATENCY, owner, usual + delay);
        [latency("shop", 0.09), latency("cart", 0.05), latency("pay", 0.02), (CPU, "pay/0", cpu)]
    };
    assert_eq!(app.run(30, &state(0.0, 0.03)), Report::default());

    // Longer than the past, which must not absorb the incident.
    for _ in 0..2 * PAST_ROUNDS {
        app.run(1, &state(0.75, 0.95));
        ["shop", "cart", "pay"].into_iter().for_each(|name| app.tracker.hold(name, app.now_ms));
    }
    let report = app.run(1, &state(0.75, 0.95));
    let cause = "the CPU use of pay (instance 0) is 0.95 cores, usually 0.03 cores".to_owned();
    assert!(lines(&report).contains(&cause), "{report:?}");

    assert_eq!(app.run(2 * PAST_ROUNDS, &state(0.75, 0.95)), Report::default());
}

#[test]
fn caller_that_multiplies_its_calls_goes_before_the_service_that_it_overloads() {
    let mut app = Application::new(&[("shop", "db")]);
    let state = |latency, cpu, calls| {
        [
            (LATENCY, "shop", latency),
            (LATENCY, "db", latency),
            (CPU, "db/0", cpu),
            (DEMAND, "shop/db", calls),
        ]
    };
    app.run(30, &state(0.05, 0.1, 1.0));
    assert_eq!(first(&app.run(3, &state(0.9, 1.0, 1.0))), "db");
    let report = app.run(3, &state(0.9, 1.0, 8.0));
    assert_eq!(first(&report), "shop");
    let cause = "the calls per request to db of shop is 8, usually 1".to_owned();
    assert!(lines(&report).contains(&cause), "{report:?}");
}

#[test]
fn details_explain_the_origin_and_do_not_accuse_its_victim() {
    let mut app = Application::new(&[("shop", "db")]);
    let state = |latency, locks, waiting| {
        let shop = [
            (LATENCY, "shop", latency),
            (DETAIL, "shop/waiting", waiting),
            (DETAIL, "shop/retries", waiting),
        ];
        [&shop[..], &[(LATENCY, "db", latency), (DETAIL, "db/locks", locks)]].concat()
    };
    app.run(30, &state(0.05, 1.0, 1.0));
    let report = app.run(3, &state(0.9, 5.0, 9_000.0));
    assert!(lines(&report).contains(&"the gauge locks of db is 5, usually 1".into()));
}

#[test]
fn single_bad_round_is_no_deviation() {
    let mut app = Application::new(&[]);
    app.run(30, &[(ERRORS, "web", 0.0)]);
    assert_eq!(app.run(1, &[(ERRORS, "web", 0.5)]), Report::default());
    assert_eq!(app.run(1, &[(ERRORS, "web", 0.0)]), Report::default());
}

#[test]
fn series_are_limited_and_forgotten() {
    let mut app = Application::new(&[]);
    let value = |i: usize| Observation {
        signal: CPU,
        owner: "web".into(),
        instance: Some(i.to_string()),
        value: 1.0,
    };
    let report = app.tracker.observe(0, (0..SERIES_MAX + 7).map(value).collect(), Vec::new());
    assert_eq!(report.dropped, 7);
    (0..=PAST_ROUNDS).for_each(|_| app.tracker.advance(0));
    assert!(app.tracker.tracks.is_empty());
}
