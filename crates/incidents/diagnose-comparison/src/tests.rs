//! Plays a minute of calm work and a minute of harm, and reads the explanation.

use crate::{Comparison, Explanation, Measure, Period, Rate, Reading, Sink, Usage};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_events::{Event, Kind, Labels, Position, label, nanos};

const SECONDS: u64 = 60;

/// What happens in one second: the kind, the service and the fields of each event.
type Second = Vec<(Kind, &'static str, Value)>;

fn readings(play: impl Fn(u64) -> Second) -> Vec<Reading> {
    let mut by_kind = BTreeMap::<Kind, Vec<Event>>::new();
    for second in 0..SECONDS {
        for (kind, service, fields) in play(second) {
            let labels = [
                (label::KIND, kind.name()),
                (label::SERVICE, service),
                (label::APPLICATION, "default"),
            ];
            let labels = Labels::from_iter(labels.map(|(name, value)| (name.into(), value.into())));
            let position = Position { time_ns: nanos(second * 1_000), ..Position::default() };

            by_kind.entry(kind).or_default().push(Event {
                fields: fields.to_string(),
                trace_id: second.to_string(),
                ..Event::new(Arc::new(labels), position, fields["span_name"].as_str().unwrap_or(""))
            });
        }
    }
    by_kind.into_iter().map(|(kind, events)| Reading { kind, events, has_more: false }).collect()
}

struct Incident {
    calm: Period,
    now: Period,
    usage: BTreeMap<String, Usage>,
}

impl Incident {
    /// `play` takes whether there is harm, and the number of the second.
    fn new(play: impl Fn(bool, u64) -> Second) -> Incident {
        let calm = Period::calm(&readings(|second| play(false, second)), SECONDS * 1_000);
        let now = readings(|second| play(true, second));
        let now = Period::present(&now, "web", 0..SECONDS * 1_000, &calm);
        Incident { calm, now, usage: BTreeMap::new() }
    }

    /// Makes a service one that Synod runs, and that usually needs 0.01 cores.
    fn running(mut self, service: &str, cores: f64, throttled: f64) -> Incident {
        let usage = Usage {
            application: Some("default".into()),
            cores: Rate { usual: 0.01, now: cores },
            throttled: Rate { usual: 0.0, now: throttled },
            ..Usage::default()
        };
        self.usage.insert(service.into(), usage);
        self
    }

    fn comparison(&self) -> Comparison<'_> {
        Comparison { calm: &self.calm, now: &self.now, usage: self.usage.clone() }
    }

    fn explain(&self, measure: Measure) -> Explanation {
        self.comparison().explain("web", measure)
    }

    /// Returns the origin, followed by the sentences.
    fn lines(&self, measure: Measure) -> Vec<String> {
        let Explanation { origin, facts, .. } = self.explain(measure);
        [origin.unwrap_or_default()]
            .into_iter()
            .chain(facts.iter().map(ToString::to_string))
            .collect()
    }
}

fn request(ms: u64, status: u16, instance: u64) -> (Kind, &'static str, Value) {
    let instance = format!("{instance}@n1");
    let fields = json!({"method": "GET", "endpoint": "/cart", "ms": ms, "status": status, "instance": instance});
    (Kind::Request, "web", fields)
}

fn query(caller: &'static str, statement: &str, ms: u64) -> (Kind, &'static str, Value) {
    (Kind::Call, caller, json!({"callee": "db", "statement": statement, "ms": ms, "status": 200}))
}

fn thread(state: &str, function: &str, seconds: f64) -> (Kind, &'static str, Value) {
    let fields =
        json!({"state": state, "function": function, "seconds": seconds, "span_ms": 1_000});
    (Kind::Sample, "web", fields)
}

fn pick<T>(is_harmed: bool, calm: T, harmed: T) -> T {
    if is_harmed { harmed } else { calm }
}

#[test]
fn wait_leads_to_the_exhausted_resource_and_its_holder() {
    let incident = Incident::new(|is_harmed, _| {
        let ms = pick(is_harmed, 0, 500);
        let mut events = vec![request(ms + 5, 200, 0), query("web", "SELECT cart", ms + 1)];
        events.extend(is_harmed.then(|| query("reports", "SELECT sum(余额)", 1_500)));
        events
    });

    assert_eq!(
        incident.running("web", 0.01, 0.0).running("db", 0.11, 1.9).lines(Measure::Seconds),
        [
            "db",
            "the CPU time of db accounts for 100 % of the extra time: it uses 0.11 cores, usually 0.01, and is throttled at its CPU limit; \
             a statement of db (SELECT sum(余额)) has 75 % of that time; a caller of db (reports) is new, and takes 75 % of its time",
            "waiting for db accounts for 100 % of the extra time of web; a statement of web (SELECT cart) has 100 % of that",
        ]
    );
}

#[test]
fn blocking_function_is_named_and_an_idle_pool_is_not() {
    let incident = Incident::new(|is_harmed, _| {
        let mut events = vec![request(pick(is_harmed, 6, 1_006), 200, 0)];
        events.push(thread("lock", "worker (pool.py:9)", pick(is_harmed, 8.0, 16.0)));
        events.extend(is_harmed.then(|| thread("sleep", "retry (app.py:3)", 1.0)));
        events
    });

    let expected =
        "a function of web (retry (app.py:3)) accounts for 100 % of the extra time: it sleeps";
    assert_eq!(incident.running("web", 0.01, 0.0).lines(Measure::Seconds), ["web", expected]);
}

#[test]
fn small_cause_leaves_the_harm_unexplained() {
    let incident = Incident::new(|is_harmed, _| {
        vec![
            request(pick(is_harmed, 6, 1_006), 200, 0),
            query("web", "SELECT cart", pick(is_harmed, 1, 101)),
        ]
    });

    let expected = "the extra time of web is unexplained: no call, thread or resource accounts for more than 10 % of it";
    assert_eq!(incident.running("web", 0.01, 0.0).lines(Measure::Seconds), ["", expected]);
}

#[test]
fn more_calls_of_the_usual_length_are_extra_time() {
    let incident = Incident::new(|is_harmed, _| {
        let calls = pick(is_harmed, 1, 100);
        let mut events = vec![query("web", "SELECT item", 2); calls];
        events.push(request(2 * calls as u64, 200, 0));
        events
    });
    assert_eq!(incident.comparison().sink("web"), Some(Sink::Peer("db".into())));
}

#[test]
fn one_instance_stands_out_only_if_the_others_work() {
    let lines = |failing: &[u64]| {
        let play = |is_harmed, second| {
            let instance = second % 2;
            vec![request(5, pick(is_harmed && failing.contains(&instance), 200, 401), instance)]
        };
        Incident::new(play).lines(Measure::Failures)
    };

    let expected = "an instance of web (1@n1) accounts for 100 % of the failures, but for only 50 % of the work";
    assert_eq!(lines(&[1]), ["", expected]);
    assert_eq!(lines(&[0, 1]), [""]);
}

/// Returns the spans of a request of one of four customers, with these fields for its call.
fn traced(second: u64, mut call: Value) -> Second {
    let server = json!({
        "span_id": "a", "span_kind": "server", "span_name": "GET /cart", "customer": second % 4,
        "ms": call["ms"].as_f64().unwrap() + 30.0, "status": call["status"],
    });
    for (name, value) in [("span_id", "b"), ("parent_span_id", "a"), ("span_kind", "client")] {
        call[name] = value.into();
    }
    vec![(Kind::Span, "web", server), (Kind::Span, "web", call)]
}

fn locked_cart(is_harmed: bool, second: u64) -> Second {
    let mut call =
        json!({"ms": 2, "db.query.text": format!("SELECT * FROM carts WHERE id = {second}")});
    if is_harmed && second % 4 == 3 {
        call["status"] = "error".into();
        call["exception.type"] = "Gone".into();
        call["exception.message"] = "余 7\nmore".into();
    }
    traced(second, call)
}

#[test]
fn failures_in_spans_lead_to_their_statement_exception_and_customer() {
    assert_eq!(
        Incident::new(locked_cart).lines(Measure::Failures),
        [
            "",
            "a statement of web (SELECT * FROM carts WHERE id = ?) accounts for 100 % of the failures",
            "an exception of web (Gone: 余 7) accounts for 100 % of the failures",
            "an attribute of web (customer=3) accounts for 100 % of the failures, but for only 25 % of the work",
        ]
    );
}

#[test]
fn what_calm_times_have_too_is_no_cause() {
    let failing = Incident::new(|_, second| locked_cart(true, second));
    assert_eq!(failing.lines(Measure::Failures), [""]);

    let slow = Incident::new(|_, second| traced(second, json!({"ms": 900, "db.system": "redis"})));
    assert_eq!(slow.lines(Measure::Seconds), [""]);
}

#[test]
fn dead_dependency_is_known_by_its_address() {
    let incident = Incident::new(|is_harmed, second| {
        let status = pick(is_harmed, "ok", "error");
        let mut events = traced(
            second,
            json!({"ms": 2, "status": status, "server.address": "10.0.0.7", "server.port": 80}),
        );

        let answer = json!({"span_id": "c", "parent_span_id": "b", "span_kind": "server", "ms": 1});
        events.extend((!is_harmed).then_some((Kind::Span, "orders", answer)));
        events
    });

    let expected = "the failure of calls to orders accounts for 100 % of the failures of web, and orders has stopped sending spans";
    assert_eq!(incident.lines(Measure::Failures), ["orders", expected]);
}

#[test]
fn timeouts_are_followed_as_slowness() {
    let incident = Incident::new(|is_harmed, _| {
        vec![
            request(pick(is_harmed, 5, 905), pick(is_harmed, 200, 504), 0),
            query("web", "SELECT cart", pick(is_harmed, 1, 901)),
        ]
    });
    assert_eq!(incident.explain(Measure::Failures).origin.unwrap(), "db");
}

#[test]
fn text_of_another_application_stays_out_of_a_fact() {
    let incident = Incident::new(|is_harmed, _| {
        let ms = pick(is_harmed, 1, 501);
        let mut events = vec![request(ms, 200, 0), query("web", "", ms)];
        events.extend(is_harmed.then(|| query("reports", "", 1_500)));
        events
    });
    let mut incident = incident.running("db", 2.0, 0.0).running("reports", 0.01, 0.0);
    assert!(incident.lines(Measure::Seconds)[1].contains("reports"));

    incident.usage.get_mut("reports").unwrap().application = Some("other".into());
    assert!(!incident.lines(Measure::Seconds).concat().contains("reports"));
}

#[test]
fn queue_for_a_pool_leads_to_what_its_holders_wait_for() {
    let sink = |query_ms| {
        let incident = Incident::new(|is_harmed, _| {
            vec![
                request(pick(is_harmed, 5, 9_000), 200, 0),
                query("web", "SELECT cart", pick(is_harmed, 1, query_ms)),
                thread("lock", "borrow", pick(is_harmed, 0.0, 7.0)),
            ]
        });
        incident.running("web", 0.01, 0.0).comparison().sink("web")
    };

    assert_eq!(sink(2_000), Some(Sink::Peer("db".into())));
    assert!(matches!(sink(1), Some(Sink::Wait { function, .. }) if function == "borrow"));
}

#[test]
fn little_cpu_time_explains_a_little_delay_but_no_earlier_failures() {
    let incident = Incident::new(|is_harmed, _| vec![request(pick(is_harmed, 5, 45), 200, 0)]);
    let incident = incident.running("web", 0.05, 0.0);

    assert!(incident.lines(Measure::Seconds).concat().contains("the CPU time of web"));
    assert!(!incident.lines(Measure::Failures).concat().contains("the CPU time of web"));
}
