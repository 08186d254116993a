use super::*;
use synod_promql::{NAME, Sample, all_match};

const NOW_MS: u64 = 1_000_000;

/// Counters that grow at a constant rate per second, sampled every 5 s.
struct Counters(Vec<(Labels, f64)>);

impl SeriesSource for Counters {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let series = |(labels, rate): &(Labels, f64)| {
            let times = (0..=to).step_by(5_000).filter(|time| *time >= from);
            let samples =
                times.map(|time| Sample { timestamp_ms: time, value: rate * time as f64 / 1e3 });
            Series::new(labels.clone(), samples.collect())
        };
        Ok(self.0.iter().filter(|one| all_match(matchers, &one.0)).map(series).collect())
    }
}

fn requests(caller: &str, service: &str, class: &str, rate: f64) -> (Labels, f64) {
    let name = (NAME, "synod_service_requests_total");
    let labels = [name, (SERVICE, service), ("task", "0"), (CALLER, caller), ("code_class", class)];
    (Labels::new(labels), rate)
}

fn findings(counters: Vec<(Labels, f64)>) -> MonitorFindings {
    let source = Counters(counters);
    let mut state = replay(&source, NOW_MS, None).unwrap();
    let mut found = run_round(&mut state, &source, NOW_MS, None);
    complete(
        &mut found,
        &mut state,
        Reader::new(&source, NOW_MS),
        &Inputs::default(),
        Default::default,
    );
    found
}

#[test]
fn idle_or_healthy_cluster_has_no_findings() {
    assert_eq!(findings(Vec::new()), MonitorFindings::default());
    assert_eq!(findings(vec![requests("", "web", "2xx", 9.0)]), MonitorFindings::default());
}

#[test]
fn new_node_does_not_contradict_an_incident_that_another_reports() {
    let found = findings(vec![counter(INCIDENT_METRIC, ("instance", "b"), 1.0)]);
    assert!(found.problem.unwrap().contains("just started"));
}

#[test]
fn failures_are_traced_along_the_caller_label() {
    let found = findings(vec![
        requests("", "web", "2xx", 6.0),
        requests("", "web", "5xx", 2.0),
        requests("web", "db", "2xx", 6.0),
        requests("web", "db", "5xx", 2.0),
    ]);
    let [verdict] = &found.verdicts[..] else { panic!("{found:?}") };
    assert_eq!(verdict.sentences().summary, "Requests to web fail. The problem may begin at db");
    assert!(verdict.sentences().impact.starts_with("the 5xx share of web is 25 %"), "{verdict:?}");
    let suspects = Vec::from_iter(verdict.candidates.iter().map(String::as_str));
    assert_eq!(suspects, ["db", "web"]);
    assert_eq!(Vec::from_iter(found.criteria.iter().map(|one| &*one.0.service)), suspects);
}

#[test]
fn database_is_the_origin_by_its_errors_but_rejected_queries_alone_are_no_incident() {
    let queries = |class, rate| {
        let (labels, rate) = requests("web", "db", class, rate);
        (labels.with("protocol", "postgresql"), rate)
    };
    let found = findings(vec![requests("", "web", "5xx", 2.0), queries("5xx", 2.0)]);
    assert_eq!((&*found.verdicts[0].origin, found.verdicts[0].related.len()), ("db", 2));
    let found = findings(vec![requests("", "web", "2xx", 2.0), queries("4xx", 2.0)]);
    assert_eq!(found.verdicts, []);
}

/// Counters that begin to grow a minute before [`NOW_MS`], beside those that always have.
struct Recent(Counters, Counters);

impl SeriesSource for Recent {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut all = self.0.select(matchers, from, to)?;
        for Series { labels, samples, .. } in self.1.select(matchers, from, to)? {
            let delay = |&Sample { timestamp_ms, value }: &Sample| {
                let share = (timestamp_ms - (NOW_MS as i64 - 60_000)).max(0) as f64
                    / timestamp_ms.max(1) as f64;
                Sample { timestamp_ms, value: (value * share).round() }
            };
            all.push(Series::new(labels, samples.iter().map(delay).collect()));
        }
        Ok(all)
    }
}

fn summaries(always: Vec<(Labels, f64)>, recent: Vec<(Labels, f64)>) -> Vec<String> {
    let source = Recent(Counters(always), Counters(recent));
    let mut state = replay(&source, NOW_MS, None).unwrap();
    let mut found = run_round(&mut state, &source, NOW_MS, None);
    complete(
        &mut found,
        &mut state,
        Reader::new(&source, NOW_MS),
        &Inputs::default(),
        Default::default,
    );
    assert_eq!(found.problem, None);
    found
        .verdicts
        .iter()
        .map(|one| format!("{}: {}", one.sentences().summary, one.sentences().impact))
        .collect()
}

fn counter(name: &str, label: (&str, &str), rate: f64) -> (Labels, f64) {
    (Labels::new([(NAME, name), (SERVICE, "web"), label]), rate)
}

#[test]
fn small_share_of_failures_is_an_incident_only_if_it_is_new() {
    let [good, bad] =
        [("2xx", 100.0), ("5xx", 0.2)].map(|(class, rate)| requests("", "web", class, rate));
    let found = summaries(vec![good.clone()], vec![bad.clone()]);
    assert!(found[0].starts_with("Some requests to web fail"), "{found:?}");
    assert_eq!(summaries(vec![good, bad], Vec::new()), [""; 0]);
}

#[test]
fn abandoned_requests_are_slow_and_not_refused() {
    let abandoned = counter("synod_service_requests_abandoned_total", ("task", "0"), 6.0);
    let found = summaries(
        vec![requests("", "web", "2xx", 2.0)],
        vec![requests("", "web", "4xx", 6.0), abandoned],
    );
    assert!(
        found[0].starts_with("Requests to web are slow") && !found[0].contains("4xx"),
        "{found:?}"
    );
}

#[test]
fn refused_requests_are_an_incident_only_in_place_of_successful_ones() {
    let [good, refused] = ["2xx", "4xx"].map(|class| requests("", "web", class, 2.0));
    assert_eq!(summaries(vec![good.clone()], vec![refused.clone()]), [""; 0]);
    let source = Recent(Counters(vec![good.clone()]), Counters(vec![refused]));
    let source = Frozen(source, good.0);
    let mut state = replay(&source, NOW_MS, None).unwrap();
    let mut found = run_round(&mut state, &source, NOW_MS, None);
    complete(
        &mut found,
        &mut state,
        Reader::new(&source, NOW_MS),
        &Inputs::default(),
        Default::default,
    );
    assert!(found.verdicts[0].sentences().impact.starts_with("the 4xx share of web"), "{found:?}");
}

/// A source of which one counter stops a minute before [`NOW_MS`].
struct Frozen(Recent, Labels);

impl SeriesSource for Frozen {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut all = self.0.select(matchers, from, to)?;
        let frozen = all.iter_mut().filter(|one| one.labels == self.1);
        for sample in frozen.flat_map(|one| &mut one.samples) {
            let share = (NOW_MS - 60_000) as f64 / sample.timestamp_ms.max(1) as f64;
            sample.value *= share.min(1.0);
        }
        Ok(all)
    }
}

#[test]
fn slow_page_is_named() {
    let page = |name: &str, rate| {
        counter(&format!("synod_service_request_{name}_total"), ("path", "GET /cart"), rate)
    };
    let always = vec![page("paths", 1.0), page("path_seconds", 0.03)];
    let (labels, rate) = page("path_seconds", 1.0);
    let found = summaries(always, vec![(labels.with("balancer", "b"), rate)]);
    assert!(
        found[0].contains("the mean latency of GET /cart at web is 1 s, usually 30 ms"),
        "{found:?}"
    );
}

#[test]
fn rarely_called_service_is_judged_over_a_longer_window() {
    let found = findings(vec![requests("", "web", "5xx", 0.1)]);
    assert_eq!(found.verdicts.len(), 1, "{found:?}");
}

/// Counters that grow only from 110 to 75 s before [`NOW_MS`], beside those that always do.
struct Past(Counters, Counters);

impl SeriesSource for Past {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut all = self.0.select(matchers, from, to)?;
        for Series { labels, samples, .. } in self.1.select(matchers, from, to)? {
            let limit = |&Sample { timestamp_ms, value }: &Sample| {
                let grown_ms = (timestamp_ms - (NOW_MS as i64 - 110_000)).clamp(0, 35_000);
                Sample { timestamp_ms, value: value * grown_ms as f64 / timestamp_ms.max(1) as f64 }
            };
            all.push(Series::new(labels, samples.iter().map(limit).collect()));
        }
        Ok(all)
    }
}

#[test]
fn incident_of_a_quiet_service_does_not_outlast_its_outage_by_minutes() {
    let seconds = |name: &str, task, rate| {
        counter(&format!("synod_service_request_seconds_{name}"), ("task", task), rate)
    };
    let (queries, rate) = requests("web", "db", "2xx", 0.5);
    let always = vec![
        (queries.with("protocol", "postgresql"), rate),
        seconds("count", "0", 0.5),
        seconds("sum", "0", 0.02),
    ];
    let outage = vec![requests("web", "db", "5xx", 0.5), seconds("sum", "1", 2.0)];
    let source = Past(Counters(always), Counters(outage));
    let impacts = |at_ms| {
        let found = run_round(&mut replay(&source, at_ms, None).unwrap(), &source, at_ms, None);
        assert_eq!(found.problem, None);
        found.verdicts.into_iter().map(|verdict| verdict.sentences().impact).collect::<String>()
    };
    let during = impacts(NOW_MS - 75_000);
    assert!(
        during.contains("failed queries of db") && during.contains("latency of web"),
        "{during}"
    );
    assert_eq!(impacts(NOW_MS - 20_000), "");
}

#[test]
fn slow_spell_is_no_incident_once_the_requests_have_stopped() {
    let seconds = |name: &str, rate| {
        counter(&format!("synod_service_request_seconds_{name}"), ("task", "0"), rate)
    };
    let source =
        Past(Counters(Vec::new()), Counters(vec![seconds("count", 5.0), seconds("sum", 9.0)]));
    let signals = service_signals::all();
    let latency = signals.iter().find(|one| one.name == "the mean latency").unwrap();
    let samples = |ago_ms| Reader::new(&source, NOW_MS - ago_ms).query(&latency.query).len();
    assert_eq!([80_000, 30_000].map(samples), [1, 0]);
}

/// A service whose requests have been slow since `SLOW_MS`, with or without a record of that.
struct Slow(bool);

impl SeriesSource for Slow {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        const SLOW_MS: i64 = 900_000;
        let series = |name: &str, value: &dyn Fn(i64) -> f64| {
            let times = (0..=to).step_by(5_000).filter(|time| *time >= from);
            let samples = times.map(|time| Sample { timestamp_ms: time, value: value(time) });
            Series::new(counter(name, ("task", "0"), 0.0).0, samples.collect())
        };
        let seconds = |ms: i64| (ms + 50 * (ms - SLOW_MS).max(0)) as f64 / 1e4;
        let all = [
            series("synod_service_request_seconds_count", &|ms| ms as f64 / 200.0),
            series("synod_service_request_seconds_sum", &seconds),
            series(INCIDENT_METRIC, &|ms| f64::from(self.0 && ms > SLOW_MS + 30_000)),
        ];
        Ok(all.into_iter().filter(|one| all_match(matchers, &one.labels)).collect())
    }
}

#[test]
fn long_incident_outlasts_a_restart() {
    let verdicts = |source: Slow| {
        let mut state = replay(&source, 3 * NOW_MS, None).unwrap();
        run_round(&mut state, &source, 3 * NOW_MS, None).verdicts.len()
    };
    assert_eq!([Slow(true), Slow(false)].map(verdicts), [1, 0]);
}

#[test]
fn one_failing_order_in_70_s_is_an_incident_only_at_night() {
    let verdicts = |pages_per_s| {
        let source = Orders(Counters(vec![requests("", "web", "2xx", pages_per_s)]));
        let mut state = replay(&source, NOW_MS, None).unwrap();
        let mut found = run_round(&mut state, &source, NOW_MS, None);
        complete(
            &mut found,
            &mut state,
            Reader::new(&source, NOW_MS),
            &Inputs::default(),
            Default::default,
        );
        Vec::from_iter(found.verdicts.into_iter().map(|one| one.sentences().summary))
    };
    assert!(verdicts(0.05)[0].starts_with("Some requests to web fail"));
    assert_eq!(verdicts(5.0), [""; 0]);
}

/// Adds a failure every 70 s in the last four minutes.
struct Orders(Counters);

impl SeriesSource for Orders {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut failures =
            Counters(vec![requests("", "web", "5xx", 0.0)]).select(matchers, from, to)?;
        for sample in failures.iter_mut().flat_map(|one| &mut one.samples) {
            sample.value = ((sample.timestamp_ms + 240_000 - NOW_MS as i64).max(0) / 70_000) as f64;
        }
        failures.extend(self.0.select(matchers, from, to)?);
        Ok(failures)
    }
}

#[test]
fn errors_that_a_service_has_always_logged_are_listed_without_an_incident() {
    let found = |rate| {
        let errors = counter(crate::service_signals::LOGGED_ERRORS, ("error", "1"), rate);
        findings(vec![errors])
    };
    let anomalies = Vec::from_iter(found(1.0).anomalies.iter().map(ToString::to_string));
    assert_eq!(anomalies, ["the rate of logged errors of web is 60 a minute"]);
    assert!(found(1.0).verdicts.is_empty() && found(0.1).is_empty());
}

#[test]
fn only_firing_alerts_are_listed() {
    let alert = |name: &str, state: &str| {
        (Labels::new([(NAME, "ALERTS"), ("alertname", name), ("alertstate", state)]), 1.0)
    };
    assert_eq!(findings(vec![alert("A", "firing"), alert("B", "pending")]).alerts, ["A"]);
}

#[test]
fn applications_share_no_verdict_even_on_a_saturated_machine() {
    let verdicts = |applications: [&str; 2], nodes: [&str; 2]| {
        let mut counters = Vec::new();
        let mut jobs = Jobs::new();
        for (index, name) in ["web", "wiki"].into_iter().enumerate() {
            let metric = (NAME, "synod_task_cpu_waiting_seconds_total");
            let labels = Labels::new([metric, (SERVICE, name), ("node", nodes[index])]);
            counters.extend([requests("", name, "5xx", 2.0), (labels, 1.0)]);
            let application = applications[index].to_owned();
            let job = crate::JobFacts { application, is_service: true, ..Default::default() };
            jobs.insert(name.into(), job);
        }
        let source = Counters(counters);
        let mut state = replay(&source, NOW_MS, None).unwrap();
        let mut found = run_round(&mut state, &source, NOW_MS, None);
        complete(&mut found, &mut state, Reader::new(&source, NOW_MS), &Inputs::default(), || {
            (jobs, Addresses::default())
        });
        found.verdicts
    };
    assert_eq!(verdicts(["shop", "shop"], ["n1", "n2"]).len(), 1);
    assert_eq!(verdicts(["shop", "blog"], ["n1", "n2"]).len(), 2);
    assert_eq!(verdicts(["shop", "blog"], ["n1", "n1"]).len(), 2);
}

/// Counters of which the second ones end a minute before [`NOW_MS`].
struct Ended(Counters, Counters);

impl SeriesSource for Ended {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let mut all = self.0.select(matchers, from, to)?;
        all.extend(self.1.select(matchers, from, to.min(NOW_MS as i64 - 60_000))?);
        Ok(all)
    }
}

#[test]
fn applications_on_a_lost_machine_share_a_verdict() {
    let names = ["web", "wiki"];
    let task =
        |name| (Labels::new([(NAME, "synod_task_threads"), (SERVICE, name), ("node", "n1")]), 1.0);
    let failures = names.map(|name| requests("", name, "5xx", 2.0));
    let source = Ended(Counters(failures.into()), Counters(names.map(task).into()));
    let jobs = names.map(|name| {
        let application = name.to_owned();
        (name.to_owned(), crate::JobFacts { application, is_service: true, ..Default::default() })
    });
    let mut state = replay(&source, NOW_MS, None).unwrap();
    let mut found = run_round(&mut state, &source, NOW_MS, None);
    complete(&mut found, &mut state, Reader::new(&source, NOW_MS), &Inputs::default(), || {
        (jobs.into(), Addresses::default())
    });
    assert_eq!(found.verdicts.len(), 1, "{found:?}");
    assert!(
        found.verdicts[0].sentences().summary.ends_with("may begin at the machine n1"),
        "{found:?}"
    );
}

#[test]
fn site_whose_probe_fails_has_its_errors_quoted_without_a_verdict() {
    let errors = counter(crate::service_signals::LOGGED_ERRORS, ("error", "1"), 0.03);
    let source = Recent(Counters(Vec::new()), Counters(vec![errors]));
    let mut state = replay(&source, NOW_MS, None).unwrap();
    state.failing_sites.insert("web".into());
    let mut found = run_round(&mut state, &source, NOW_MS, None);
    let example = ErrorExample { service: "web".into(), id: "1".into(), ..Default::default() };
    let reader = Reader::new(&source, NOW_MS);
    complete(
        &mut found,
        &mut state,
        reader,
        &Inputs { examples: vec![(false, example)], ..Inputs::default() },
        Default::default,
    );
    assert!(found.verdicts.is_empty() && found.inquiries[0].errors.len() == 1, "{found:?}");
}

#[test]
fn health_check_without_a_user_is_no_failing_work() {
    let verdicts = |message: &str| {
        let threads = counter("synod_task_threads", ("task", "0"), 1.0);
        let errors = counter(crate::service_signals::LOGGED_ERRORS, ("error", "1"), 0.2);
        let source = Recent(Counters(vec![threads]), Counters(vec![errors]));
        let example = ErrorExample {
            service: "web".into(),
            id: "1".into(),
            message: message.into(),
            ..Default::default()
        };

        let mut state = replay(&source, NOW_MS, None).unwrap();
        let mut found = run_round(&mut state, &source, NOW_MS, None);
        let reader = Reader::new(&source, NOW_MS);
        complete(
            &mut found,
            &mut state,
            reader,
            &Inputs { examples: vec![(false, example)], ..Inputs::default() },
            Default::default,
        );
        found.verdicts.len()
    };

    assert_eq!(verdicts(r#"FATAL: role "root" does not exist"#), 0);
    assert_eq!(verdicts(r#"OperationalError: FATAL: role "root" does not exist"#), 1);
}

#[test]
fn stored_criterion_keeps_a_verdict_that_a_new_node_would_find_usual() {
    let seconds = counter("synod_service_request_seconds_sum", ("task", "0"), 9.0);
    let source = Counters(vec![requests("", "web", "2xx", 1.0), seconds]);
    let service = "web".to_owned();
    let aspect = synod_diagnose::Aspect::Latency;
    let stored = Criterion { service, aspect, part: String::new(), usual: Some(0.1), since_ms: 0 };
    let mut state = replay(&source, NOW_MS, None).unwrap();
    let mut found = run_round(&mut state, &source, NOW_MS, None);
    measure(&mut found, &mut state, Reader::new(&source, NOW_MS), vec![stored.clone()]);
    complete(
        &mut found,
        &mut state,
        Reader::new(&source, NOW_MS),
        &Inputs::default(),
        Default::default,
    );
    assert_eq!(found.verdicts[0].sentences().impact, "the latest requests to web are still slow");
    assert_eq!(found.criteria, [(stored, Recovery::Failing)]);
}

#[test]
fn failure_of_a_peer_that_has_passed_is_no_exception_of_the_program() {
    for (message, rate, is_exception) in [
        ("OperationalError: connection refused", 0.0, false),
        ("OperationalError: connection refused", 1.0, true),
        ("KeyError: 'price'", 0.0, true),
    ] {
        let labels = Labels::new([(NAME, LOGGED_ERRORS), (SERVICE, "web"), ("error", "1f")]);
        let source = Counters(vec![(labels, rate)]);
        let example = ErrorExample {
            service: "web".into(),
            id: "1f".into(),
            message: message.into(),
            has_trace: true,
            ..ErrorExample::default()
        };

        let judged = judge_exceptions(vec![example], Reader::new(&source, NOW_MS));
        assert_eq!(judged[0].1, is_exception, "{message} at {rate}");
    }
}
