use super::*;
use crate::signal::{Kind, Thresholds, Unit};
use synod_diagnose::EvidenceKind;

const ERRORS: usize = 0;
const LATENCY: usize = 1;
const CPU: usize = 2;
const DEMAND: usize = 3;
const DETAIL: usize = 4;
const PAGE: usize = 5;

/// A signal, an owner with an optional `/instance`, and a value.
type Value = (usize, &'static str, f64);

struct Application {
    tracker: Tracker,
    calls: Vec<(String, String)>,
    now_ms: u64,
}

impl Application {
    fn new(calls: &[(&str, &str)]) -> Application {
        let signal = |name, kind: Kind, unit, harm, ceiling| Signal {
            name,
            query: String::new(),
            owner_label: "service",
            instance_label: None,
            kind,
            evidence: match kind {
                Kind::Errors => EvidenceKind::Failures,
                Kind::Latency => EvidenceKind::Slowness,
                _ => EvidenceKind::Measurement,
            },
            unit,
            thresholds: Thresholds { impact_threshold: harm, ceiling, ..Thresholds::NONE },
        };
        let mut signals = vec![
            signal("the error rate", Kind::Errors, Unit::Share, 0.01, 0.05),
            signal("the latency", Kind::Latency, Unit::Seconds, 0.05, f64::INFINITY),
            signal("the CPU use", Kind::Other, Unit::Number(" cores"), 0.0, f64::INFINITY),
            signal("the calls per request to", Kind::Demand, Unit::Number(""), 0.0, f64::INFINITY),
            signal("the gauge", Kind::Detail, Unit::Number(""), 0.0, f64::INFINITY),
            signal("the latency", Kind::Latency, Unit::Seconds, 0.1, f64::INFINITY),
        ];
        signals[PAGE].thresholds.is_by_part = true;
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

fn origins(report: &Report) -> Vec<&str> {
    report.verdicts.iter().map(|verdict| &verdict.origin[..]).collect()
}

#[test]
fn service_that_fails_from_the_start_is_an_incident_for_good() {
    let mut app = Application::new(&[]);
    let report = app.run(2, &[(ERRORS, "web", 0.26)]);
    let verdict = &report.verdicts[0];
    assert_eq!(
        verdict.sentences().summary,
        "Requests to web fail. The problem probably begins at web"
    );
    assert_eq!(verdict.sentences().impact, "the error rate of web is 26 %");
    assert!(verdict.sentences().blind_spots.contains(&"how web behaves when healthy".into()));
    let later_result = app.run(1_000, &[(ERRORS, "web", 0.26)]);
    assert_eq!(later_result.verdicts[0].since_ms, verdict.since_ms);
    assert_eq!(app.run(2, &[(ERRORS, "web", 0.0)]), Report::default());
}

#[test]
fn slow_callee_is_blamed_until_it_recovers() {
    let mut app = Application::new(&[("shop", "cart"), ("cart", "pay")]);
    let state = |delay: f64, cpu| {
        let latency = |owner, usual: f64| (LATENCY, owner, usual + delay);
        [latency("shop", 0.09), latency("cart", 0.05), latency("pay", 0.02), (CPU, "pay/0", cpu)]
    };
    assert_eq!(app.run(30, &state(0.0, 0.03)), Report::default());
    // Longer than the past, which must not absorb the incident.
    let report = app.run(2 * PAST_ROUNDS, &state(0.75, 0.95));
    let [verdict] = &report.verdicts[..] else { panic!("{report:?}") };
    assert_eq!(
        verdict.sentences().summary,
        "Requests to shop are slow. The problem probably begins at pay"
    );
    assert!(verdict.sentences().impact.starts_with("the latency of shop is 840 ms, usually 90 ms"));
    assert!(
        verdict
            .sentences()
            .evidence
            .contains(&"the CPU use of pay (instance 0) is 0.95 cores, usually 0.03 cores".into())
    );
    assert_eq!(verdict.affected, ["shop", "cart", "pay"]);
    assert_eq!(verdict.sentences().runners_up[0], "cart", "the harm has its latency");
    assert_eq!(app.run(2, &state(0.0, 0.03)), Report::default());
}

#[test]
fn second_incident_has_its_own_start_although_requests_have_stayed_slower() {
    let mut app = Application::new(&[]);
    app.run(30, &[(LATENCY, "shop", 0.2)]);
    let first = app.run(10, &[(LATENCY, "shop", 9.0)]).verdicts.remove(0);

    assert_eq!(app.run(8, &[(LATENCY, "shop", 0.27)]).verdicts, []);
    let recovered_ms = app.now_ms - 5 * ROUND_MS;

    let second = app.run(3, &[(LATENCY, "shop", 9.0)]).verdicts.remove(0);
    assert!(first.since_ms < recovered_ms && recovered_ms < second.since_ms, "{second:?}");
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
    assert_eq!(origins(&app.run(3, &state(0.9, 1.0, 1.0))), ["db"]);
    let report = app.run(3, &state(0.9, 1.0, 8.0));
    assert_eq!(origins(&report), ["shop"]);
    let cause = "the calls per request to db of shop is 8, usually 1".to_owned();
    assert!(report.verdicts[0].sentences().evidence.contains(&cause), "{report:?}");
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
    assert_eq!(origins(&report), ["db"]);
    assert!(
        report.verdicts[0]
            .sentences()
            .evidence
            .contains(&"the gauge locks of db is 5, usually 1".into())
    );
}

#[test]
fn lasting_latency_becomes_usual() {
    let mut app = Application::new(&[]);
    app.run(30, &[(LATENCY, "web", 0.1)]);
    let held = (HOLD_MS_MAX / ROUND_MS) as usize;
    assert_eq!(origins(&app.run(held - 10, &[(LATENCY, "web", 0.5)])), ["web"]);
    assert_eq!(app.run(30, &[(LATENCY, "web", 0.5)]), Report::default());
}

#[test]
fn deviation_without_harm_is_only_unusual() {
    let mut app = Application::new(&[]);
    app.run(30, &[(LATENCY, "web", 0.002), (CPU, "batch/0", 0.1)]);
    let report = app.run(3, &[(LATENCY, "web", 0.01), (CPU, "batch/0", 2.0)]);
    assert_eq!((report.verdicts.len(), report.anomalies.len()), (0, 2), "{report:?}");
}

#[test]
fn slow_leak_is_unusual_until_it_is_freed() {
    let mut app = Application::new(&[]);
    let mut report = Report::default();
    for round in 0..150 {
        let leak = 1.0 + f64::from(round) / 100.0;
        let sawtooth = 1.0 + f64::from(round % 20) / 100.0;
        report = app.run(1, &[(CPU, "web/0", leak), (CPU, "db/0", sawtooth)]);
    }
    let expected = "the CPU use of web (instance 0) has grown steadily from 1 cores to 2.2 cores in 20 minutes";
    assert_eq!(report.verdicts, []);
    assert_eq!(Vec::from_iter(report.anomalies.iter().map(Evidence::to_string)), [expected]);
    assert_eq!(app.run(1, &[(CPU, "web/0", 1.0)]), Report::default());
}

#[test]
fn single_bad_round_is_no_incident() {
    let mut app = Application::new(&[]);
    app.run(30, &[(ERRORS, "web", 0.0)]);
    assert_eq!(app.run(1, &[(ERRORS, "web", 0.5)]), Report::default());
    assert_eq!(app.run(1, &[(ERRORS, "web", 0.0)]), Report::default());
}

#[test]
fn unrelated_busy_service_is_not_blamed() {
    let mut app = Application::new(&[]);
    app.run(30, &[(LATENCY, "web", 0.1), (CPU, "batch/0", 0.01)]);
    let report = app.run(3, &[(LATENCY, "web", 0.3), (CPU, "batch/0", 8.0)]);
    assert_eq!((origins(&report), report.anomalies.len()), (vec!["web"], 1));
}

#[test]
fn instance_without_a_past_is_compared_with_its_siblings() {
    let values =
        [(ERRORS, "web", 0.3), (CPU, "web/0", 0.1), (CPU, "web/1", 2.0), (CPU, "web/2", 0.1)];
    let report = Application::new(&[]).run(3, &values);
    let figure = &report.verdicts[0].sentences().evidence[0];
    assert!(figure.starts_with("the CPU use of web (instance 1) is 2 cores"), "{figure}");
    assert!(figure.ends_with("a typical instance has 0.1 cores"), "{figure}");
}

#[test]
fn failures_without_known_calls_are_grouped_by_onset() {
    let samples = [(ERRORS, "a", 1.0), (ERRORS, "b", 0.5)];
    let report = Application::new(&[]).run(3, &samples);
    let [verdict] = &report.verdicts[..] else { panic!("{report:?}") };
    assert!(!verdict.is_probable && verdict.sentences().blind_spots[0].contains("call each other"));
    let mut app = Application::new(&[]);
    app.run(30, &samples[..1]);
    assert_eq!(origins(&app.run(3, &samples)), ["a", "b"]);
}

#[test]
fn failing_callee_is_blamed_unless_calls_form_a_cycle() {
    let values = [(ERRORS, "web", 1.0), (ERRORS, "db", 1.0)];
    let report = Application::new(&[("web", "db")]).run(2, &values);
    assert_eq!(
        report.verdicts[0].sentences().summary,
        "Requests to web fail. The problem probably begins at db"
    );
    assert_eq!(report.calls, [("web".to_owned(), "db".to_owned())]);
    let report = Application::new(&[("web", "db"), ("db", "web")]).run(2, &values);
    assert!(report.verdicts.len() == 1 && !report.verdicts[0].is_probable, "{report:?}");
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

#[test]
fn one_slow_page_is_an_incident_but_a_page_that_was_always_slow_is_not() {
    let mut app = Application::new(&[]);
    let state = |cart| [(LATENCY, "web", 0.03), (PAGE, "web/cart", cart), (PAGE, "web/pdf", 2.0)];
    assert_eq!(app.run(30, &state(0.06)), Report::default());
    assert_eq!(app.run(3, &state(0.17)), Report::default(), "it is not three times as slow");
    app.run(PAST_ROUNDS, &state(0.06));
    let report = app.run(3, &state(0.5));
    assert_eq!(
        report.verdicts[0].sentences().impact,
        "the latency of cart at web is 500 ms, usually 60 ms"
    );
}
