use super::*;
use crate::ranking::{INCIDENT_METRIC, doubt_after_start, judge_exceptions};
use crate::service_signals::{EXITS, KILLS};
use synod_diagnose::{Aspect, Criterion, Recovery};

const FAIL: &str = "Requests to web fail";
const SOME_FAIL: &str = "Some requests to web fail";
const ARE_SLOW: &str = "Requests to web are slow";
const NONE: [&str; 0] = [];

#[test]
fn idle_or_healthy_cluster_has_no_findings() {
    assert_eq!(World::default().after(0), MonitorFindings::default());
    assert_eq!(shop().requests("web", OK, 9.0, ALWAYS).after(0), MonitorFindings::default());
}

#[test]
fn harm_has_its_counts_its_page_and_its_criterion() {
    let found = shop()
        .requests("web GET /", OK, 3.0, ALWAYS)
        .breaks("web GET /cart", FAILED, 1.0)
        .after(30);

    let expected = "the 5xx share of web is 25 % (30 of 120 requests), usually 0 %; \
        a page of web (GET /cart) answers 30 of 30 requests with a 5xx status, usually 0 %";
    assert_eq!(found.verdicts[0].sentences().impact, expected);

    let criterion = Criterion {
        service: "web".into(),
        aspect: Aspect::Failures,
        part: "GET /cart".into(),
        usual: Some(0.0),
        since_ms: (ONSET + 5) * 1_000,
    };
    assert_eq!(found.criteria, [(criterion, Recovery::Failing)]);
}

#[test]
fn service_that_has_always_failed_is_harmed_but_a_small_usual_share_is_not() {
    let failing =
        |rate| shop().requests("web", OK, 100.0, ALWAYS).requests("web", FAILED, rate, ALWAYS);
    assert_eq!(headlines(&failing(30.0).after(0)), [FAIL]);
    assert_eq!(headlines(&failing(0.2).after(0)), NONE);

    let new = shop().requests("web", OK, 100.0, ALWAYS).requests("web", FAILED, 0.2, FAULT);
    assert_eq!(headlines(&new.after(60)), [SOME_FAIL]);
}

#[test]
fn one_failure_in_70_s_is_harm_only_at_night() {
    let orders = |pages| {
        shop().requests("web", OK, pages, ALWAYS).requests("web", FAILED, 1.0 / 70.0, FAULT)
    };
    assert_eq!(headlines(&orders(0.05).rounds(290, 290)[0]), [FAIL]);
    assert_eq!(headlines(&orders(5.0).rounds(290, 290)[0]), NONE);
}

#[test]
fn failures_that_come_with_an_ignored_error_are_no_harm() {
    let rate = 1.0 / 70.0;
    let mut world =
        shop().requests("web", FAILED, rate, FAULT).logs("web", "KeyError", rate, FAULT);
    assert_eq!(headlines(&world.rounds(290, 290)[0]), [FAIL]);

    world.round.inputs.examples[0].0 = true;
    assert_eq!(headlines(&world.rounds(290, 290)[0]), NONE);
}

#[test]
fn one_burst_is_no_harm_however_large() {
    let world =
        shop().requests("web", OK, 9.0, ALWAYS).requests("web", FAILED, 500.0, ONSET..ONSET + 10);
    assert!({ world }.rounds(0, 40).iter().all(|found| found.verdicts.is_empty()));
}

#[test]
fn refusals_are_harm_only_in_place_of_successes() {
    let scanned =
        shop().requests("web", OK, 2.0, ALWAYS).requests("web GET /*", REFUSED, 5.0, FAULT);
    assert_eq!(headlines(&scanned.requests("web GET /*", FAILED, 0.5, FAULT).after(70)), NONE);

    let at_night = shop().requests("web", OK, 0.05, CALM).requests("web", REFUSED, 5.0, FAULT);
    assert_eq!(headlines(&at_night.after(70)), NONE);

    let one_replica = shop().requests("web", OK, 1.0, ALWAYS).breaks("web", REFUSED, 1.0);
    assert!(one_replica.verdict().sentences().impact.contains("the 4xx share of web is 50 %"));
}

#[test]
fn abandoned_requests_are_slow_and_not_refused() {
    let abandoned = [(SERVICE, "web"), ("task", "0")];
    let world = shop().breaks("web GET /", ("4xx", 10.0), 2.0);
    let verdict = world
        .counter("synod_service_requests_abandoned_total", &abandoned, (2.0, 1.0), FAULT)
        .verdict();

    assert_eq!(verdict.headline, ARE_SLOW);
    assert!(!verdict.sentences().impact.contains("4xx"), "{verdict:?}");
}

#[test]
fn only_failed_queries_harm_a_database() {
    let queries = |class| {
        let labels =
            [(SERVICE, "db"), (CALLER, "web"), ("protocol", "postgresql"), ("code_class", class)];
        World::default().counter(REQUESTS, &labels, (2.0, 1.0), FAULT).after(60).verdicts.len()
    };
    assert_eq!(["5xx", "4xx"].map(queries), [1, 0]);
}

#[test]
fn slow_page_is_harm_by_day_and_by_night() {
    for (rate, seconds) in [(2.0, 30), (0.05, 100)] {
        let found = shop()
            .requests("web GET /", OK, 50.0, ALWAYS)
            .breaks("web GET /cart", SLOW, rate)
            .after(seconds);

        assert_eq!(headlines(&found), [ARE_SLOW], "{rate}");
        let impact = found.verdicts[0].sentences().impact;
        assert!(impact.contains("a page of web (GET /cart) takes 1 s, usually 10 ms"), "{impact}");
    }
}

#[test]
fn visitors_who_turn_to_a_page_that_was_never_fast_cause_no_harm() {
    let world =
        shop().requests("web GET /", OK, 1.0, ALWAYS).requests("web GET /export", SLOW, 1.0, FAULT);
    assert_eq!(headlines(&world.after(60)), NONE);
}

#[test]
fn rare_page_that_is_a_little_slower_is_listed_with_its_change() {
    let found =
        shop().released("web", ONSET - 100).breaks("web GET /search", ("2xx", 0.15), 0.1).after(60);

    assert_eq!(headlines(&found), NONE);
    let expected = "takes 150 ms, usually 10 ms; the release of web () began 110 s before that";
    assert!(
        anomalies(&found).iter().any(|line| line.ends_with(expected)),
        "{:?}",
        anomalies(&found)
    );
}

#[test]
fn harm_ends_with_its_requests_and_the_next_has_its_own_start() {
    let mut world = shop()
        .requests("web", OK, 2.0, CALM)
        .requests("web", SLOW, 2.0, ONSET..ONSET + 100)
        .requests("web", OK, 2.0, ONSET + 100..ONSET + 160)
        .requests("web", SLOW, 2.0, ONSET + 160..ONSET + 200);
    let rounds = world.rounds(0, 250);

    let start = |second: usize| {
        rounds[second / 10].verdicts.first().map(|one| one.since_ms / 1_000 - ONSET)
    };
    let starts = [10, 20, 100, 120, 170, 190, 250].map(start);
    assert_eq!(starts, [None, Some(5), Some(5), None, None, Some(165), None]);
}

#[test]
fn long_harm_outlasts_a_restart_through_its_criterion() {
    let mut world = shop().breaks("web", ("2xx", 0.2), 2.0);
    assert_eq!(headlines(&world.rounds(3_000, 3_000)[0]), NONE);

    let since_ms = ONSET * 1_000;
    let stored = Criterion {
        service: "web".into(),
        aspect: Aspect::Latency,
        part: String::new(),
        usual: Some(0.01),
        since_ms,
    };
    world.round.inputs.criteria.push(stored);

    let found = world.rounds(3_000, 3_000).remove(0);
    assert_eq!((headlines(&found), found.verdicts[0].since_ms), (vec![ARE_SLOW], since_ms));
    assert_eq!(headlines(&world.rounds(90_000, 90_000)[0]), NONE, "after a day, it is usual");
}

#[test]
fn release_may_interrupt_a_service_for_a_minute() {
    let rounds = shop().released("web", ONSET).breaks("web", FAILED, 2.0).rounds(30, 60);

    assert_eq!([headlines(&rounds[0]), headlines(&rounds[3])], [vec![], vec![FAIL]]);
    assert!(
        anomalies(&rounds[0]).iter().any(|line| line.starts_with("while web was being released"))
    );
}

#[test]
fn release_does_not_excuse_harm_that_was_reported() {
    let mut world = shop().released("web", ONSET + 40).breaks("web", FAILED, 2.0);
    assert_eq!(headlines(&world.rounds(30, 50)[2]), [FAIL]);
}

#[test]
fn error_is_harm_only_if_it_is_new_or_has_surged_and_is_no_noise() {
    let harms = |message, usual_rate, rate| {
        let world = shop().logs("web", message, usual_rate, CALM).logs("web", message, rate, FAULT);
        !world.after(70).verdicts.is_empty()
    };

    assert!(harms("KeyError", 0.0, 0.1) && harms("KeyError", 0.2, 5.0));
    assert!(!harms("KeyError", 1.0, 1.0) && !harms("KeyError", 0.0, 0.02));
    assert!(!harms(r#"FATAL: role "root" does not exist"#, 0.0, 1.0));
    assert!(!harms("ActionController::RoutingError", 0.0, 1.0));
}

#[test]
fn errors_that_a_service_has_always_logged_are_listed() {
    let found = |rate| shop().logs("web", "KeyError", rate, ALWAYS).after(0);
    assert_eq!(anomalies(&found(1.0)), ["the rate of logged errors of web is 60 a minute"]);
    assert!(found(1.0).verdicts.is_empty() && found(0.1).is_empty());
}

#[test]
fn two_kills_or_three_exits_are_harm() {
    let harms = |metric, count: u64| {
        let times = ONSET..ONSET + 20 * count;
        shop()
            .add(metric, &[(SERVICE, "web")], move |s| super::count(0.05, &times, s))
            .after(60)
            .verdicts
            .len()
    };
    assert_eq!([harms(KILLS, 1), harms(KILLS, 2), harms(EXITS, 2), harms(EXITS, 3)], [0, 1, 0, 1]);
}

#[test]
fn exits_of_a_removed_service_are_no_harm() {
    let times = ONSET..ONSET + 60;
    let world = shop().add(EXITS, &[(SERVICE, "gone")], move |s| super::count(0.05, &times, s));
    assert!(world.after(60).verdicts.is_empty());
}

#[test]
fn site_whose_probe_fails_has_its_errors_quoted_without_a_verdict() {
    let mut world = shop().logs("web", "KeyError", 0.05, FAULT);
    world.round.inputs.failing_sites.insert("web".into());

    let found = world.after(30);
    assert!(found.verdicts.is_empty() && found.inquiries[0].errors.len() == 1, "{found:?}");
}

#[test]
fn only_firing_alerts_are_listed() {
    let alert = |world: World, name, state| {
        world.gauge("ALERTS", &[("alertname", name), ("alertstate", state)], 1.0, ALWAYS)
    };
    assert_eq!(
        alert(alert(World::default(), "A", "firing"), "B", "pending").after(0).alerts,
        ["A"]
    );
}

#[test]
fn new_node_does_not_contradict_an_incident_that_another_reports() {
    let world = World::default().gauge(INCIDENT_METRIC, &[], 1.0, ALWAYS);
    let doubts = |started: u64| {
        doubt_after_start(&Reader::new(&world, ONSET * 1_000), started * 1_000).is_some()
    };
    assert!(doubts(ONSET - 10) && !doubts(ONSET - 900));
}

#[test]
fn failure_of_a_peer_that_has_passed_is_no_exception_of_the_program() {
    for (message, times, is_exception) in [
        ("OperationalError: connection refused", CALM, false),
        ("OperationalError: connection refused", ALWAYS, true),
        ("KeyError: 'price'", CALM, true),
    ] {
        let world = World::default().logs("web", message, 1.0, times);
        let example = ErrorExample { has_trace: true, ..world.round.inputs.examples[0].1.clone() };

        let judged = judge_exceptions(vec![example], Reader::new(&world, (ONSET + 300) * 1_000));
        assert_eq!(judged[0].1, is_exception, "{message}");
    }
}
