//! The signals that the ranker evaluates. A new signal needs only an entry here.

use crate::{NEAR_MS, WINDOW};
use synod_diagnose::EvidenceKind;
use synod_diagnose_comparison::PIECES_MIN;
use synod_diagnose_ranker::{Kind, Signal, Thresholds, Unit};
use synod_jobs::logs::STACK_TRACE;

/// The labels that name a service, its caller and its instance.
pub(crate) const SERVICE: &str = "service";
pub(crate) const CALLER: &str = "caller";
const TASK: &str = "task";

/// The counter of the errors that services log.
pub const LOGGED_ERRORS: &str = "synod_service_log_errors_total";
pub(crate) const LOG_LINES: &str = "synod_service_log_lines_total";
pub(crate) const REQUESTS: &str = "synod_service_requests_total";
pub(crate) const REQUEST_SECONDS: &str = "synod_service_request_seconds_sum";
pub(crate) const THREADS: &str = "synod_task_threads";
pub(crate) const KILLS: &str = "synod_task_oom_kills_total";
pub(crate) const EXITS: &str = "synod_task_restarts_total";
pub(crate) const MEMORY: &str = "synod_task_memory_bytes";
pub(crate) const MEMORY_LIMIT: &str = "synod_task_memory_limit_bytes";
const RESOURCE_REQUESTS: &str = "synod_resource_requests_total";

pub(crate) const ERROR_SIGNAL: &str = "the rate of logged errors";
/// If this share of its requests fails, a service is harmed whatever its past was.
pub(crate) const FAILED_SHARE: f64 = 0.05;
/// Changes far below these are noise: of a share, and of a number of cores.
const SHARE_RESOLUTION: f64 = 0.05;
const CORES_RESOLUTION: f64 = 0.1;
const NUMBER: Unit = Unit::Number("");
const PER_SECOND: Unit = Unit::Number("/s");
/// Matchers for the calls of database protocols, and for all others.
const DATABASES: &str = r#"protocol!="""#;
const NOT_DATABASES: &str = r#"protocol="""#;

/// Returns a query for the pairs of services between which requests flow.
pub(crate) fn calls() -> String {
    format!(
        r#"sum by ({CALLER}, {SERVICE}) (increase({REQUESTS}{{{CALLER}!=""}}[{NEAR_MS}ms])) > 0"#
    )
}

/// Returns a query for the key prefixes or the buckets that a service uses.
pub(crate) fn used_resources(service: &str, resource: &str) -> String {
    let service = synod_promql::quoted(service);
    format!(
        r#"count by (name) ({RESOURCE_REQUESTS}{{{SERVICE}={service}, resource="{resource}"}})"#
    )
}

/// Returns a signal about whole services. Changes far below its `resolution` are noise.
pub(crate) fn signal(
    name: &'static str,
    kind: Kind,
    query: String,
    unit: Unit,
    resolution: f64,
) -> Signal {
    let (evidence, instance_label) = match kind {
        Kind::Latency | Kind::Errors => (EvidenceKind::Symptom, None),
        Kind::Traffic => (EvidenceKind::Traffic, None),
        Kind::Log => (EvidenceKind::LogRate, Some("template")),
        Kind::Demand => (EvidenceKind::Demand, Some("thing")),
        Kind::Detail => (EvidenceKind::Measurement, Some("thing")),
        Kind::Other => (EvidenceKind::Measurement, Some(TASK)),
    };
    let thresholds = Thresholds { resolution, ..Thresholds::NONE };
    Signal { name, query, instance_label, kind, evidence, unit, thresholds }
}

fn rate(by: &str, counter: &str) -> String {
    format!("sum by ({by}) (rate({counter}[{WINDOW}]))")
}

fn request_signals() -> [Signal; 6] {
    let increase = |metric: &str, matchers: &str| {
        format!("sum by ({SERVICE}) (increase({metric}{{{matchers}}}[{WINDOW}]))")
    };
    let mean = |sum, count| format!("({sum} or 0 * {count}) / ({count} >= {PIECES_MIN})");
    let share = |name, class: &str, matchers: &str, resolution| {
        let own = increase(REQUESTS, &format!(r#"code_class="{class}", {matchers}"#));
        signal(name, Kind::Errors, mean(own, increase(REQUESTS, matchers)), Unit::Share, resolution)
    };
    let latency = |name, matchers: &str| {
        let count = increase("synod_service_request_seconds_count", matchers);
        signal(
            name,
            Kind::Latency,
            mean(increase(REQUEST_SECONDS, matchers), count),
            Unit::Seconds,
            0.0,
        )
    };

    let thresholds = Thresholds { ceiling: FAILED_SHARE, ..Thresholds::NONE };
    [
        Signal { thresholds, ..share("the 5xx share", "5xx", "", 0.0) },
        share("the 4xx share", "4xx", NOT_DATABASES, SHARE_RESOLUTION),
        share("the share of rejected queries", "4xx", DATABASES, SHARE_RESOLUTION),
        latency("the mean latency", NOT_DATABASES),
        latency("the mean query time", DATABASES),
        signal("the request rate", Kind::Traffic, rate(SERVICE, REQUESTS), PER_SECOND, 1.0),
    ]
}

fn task_signals() -> [Signal; 9] {
    let of_task = |name, value: &str, unit, resolution| {
        signal(name, Kind::Other, format!("max by ({SERVICE}, {TASK}) ({value})"), unit, resolution)
    };
    let cores = |name, counter: &str| {
        let rate = format!("rate(synod_task_cpu_{counter}_total[{WINDOW}])");
        of_task(name, &rate, Unit::Number(" cores"), CORES_RESOLUTION)
    };
    let events = |name, counter: &str| {
        of_task(name, &format!("round(increase({counter}[{NEAR_MS}ms]))"), NUMBER, 0.2)
    };
    let used_share = format!("{MEMORY} / ({MEMORY_LIMIT} > 0)");

    [
        cores("the CPU use", "seconds"),
        cores("the CPU wait", "waiting_seconds"),
        cores("the CPU throttling", "throttled_seconds"),
        of_task("the memory use", MEMORY, Unit::Bytes, 16e6),
        of_task("the used share of the memory limit", &used_share, Unit::Share, 0.5),
        of_task("the thread count", THREADS, NUMBER, 10.0),
        of_task("the open file count", "synod_task_open_files", NUMBER, 20.0),
        events("the number of OOM kills", KILLS),
        events("the restart count", EXITS),
    ]
}

fn log_signals() -> [Signal; 2] {
    // Each statement is compared with the service's most frequent one, or with one line a second if that is
    // more, so that rare lines of a quiet service count little. A template without a word says nothing.
    let lines = format!(r#"{LOG_LINES}{{template!="{STACK_TRACE}", template!="*"}}"#);
    let lines = rate(&format!("{SERVICE}, template"), &lines);
    let shares =
        format!("{lines} / on ({SERVICE}) group_left clamp_min(max by ({SERVICE}) ({lines}), 1)");

    // Every running service has a value, so that the usual one can be zero.
    let errors =
        format!("{} or 0 * count by ({SERVICE}) ({THREADS})", rate(SERVICE, LOGGED_ERRORS));
    let errors = signal(ERROR_SIGNAL, Kind::Errors, errors, PER_SECOND, 0.5);
    [
        signal("the relative frequency of a log statement", Kind::Log, shares, Unit::Share, 0.1),
        Signal { evidence: EvidenceKind::ErrorRate, ..errors },
    ]
}

/// Returns the signals about a service's requests to other services and to Synod.
fn demand_signals() -> [Signal; 3] {
    // A database's clients react to its faults by reconnecting, and the logins succeed.
    let successes = format!(r#"{REQUESTS}{{{CALLER}!="", code_class="2xx", {NOT_DATABASES}}}"#);
    let calls = rate(&format!("{CALLER}, {SERVICE}"), &successes);
    let calls = format!(r#"label_join({calls}, "thing", "", "{SERVICE}")"#);
    let calls = format!(r#"label_join({calls}, "{SERVICE}", "", "{CALLER}")"#);
    let per_request =
        format!("{calls} / on ({SERVICE}) group_left () ({} >= 1)", rate(SERVICE, REQUESTS));

    let [requests, seconds] =
        [RESOURCE_REQUESTS, "synod_resource_request_seconds_total"].map(|metric| {
            let rates = format!(r#"rate({metric}{{{SERVICE}!=""}}[{WINDOW}])"#);
            let labeled =
                format!(r#"label_join({rates}, "thing", " ", "operation", "resource", "name")"#);
            format!("sum by ({SERVICE}, thing) ({labeled})")
        });
    let latency = format!("{seconds} / ({requests} > 0)");
    [
        signal("the number of calls per request to", Kind::Demand, per_request, NUMBER, 0.2),
        signal("the rate of requests to", Kind::Detail, requests, PER_SECOND, 1.0),
        signal("the latency of requests to", Kind::Detail, latency, Unit::Seconds, 0.05),
    ]
}

/// Returns all signals. Those of the programs' own metrics come first, in the order of
/// [`Derived`](crate::program_signals::Derived).
pub(crate) fn all() -> Vec<Signal> {
    let exported = [
        ("the rate", PER_SECOND, 0.5),
        ("the duration", Unit::Seconds, 0.005),
        ("the mean", NUMBER, 0.005),
        ("the gauge", NUMBER, 1.0),
        ("the level", NUMBER, SHARE_RESOLUTION),
    ];
    let exported = exported.map(|(name, unit, resolution)| {
        signal(name, Kind::Detail, String::new(), unit, resolution)
    });

    let peers = crate::peers::signals();
    [&exported[..], &request_signals(), &log_signals(), &task_signals(), &peers, &demand_signals()]
        .concat()
}
