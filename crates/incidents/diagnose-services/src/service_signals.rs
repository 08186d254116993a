//! The signals that the ranker evaluates. A new signal needs only an entry here.

use crate::program_signals::Derived;
use synod_diagnose::EvidenceKind;
use synod_diagnose_ranker::{Kind, Signal, Thresholds, Unit};
use synod_jobs::logs::STACK_TRACE;

/// The label that names the service in every signal.
pub(crate) const SERVICE: &str = "service";
/// The label of [`CALLS`] that names the calling service.
pub(crate) const CALLER: &str = "caller";
/// A query for the pairs of services between which requests flow.
pub(crate) const CALLS: &str =
    r#"sum by (caller, service) (increase(synod_service_requests_total{caller!=""}[2m])) > 0"#;

/// The counter of the errors that services log.
pub const LOGGED_ERRORS: &str = "synod_service_log_errors_total";

pub(crate) const SERVER_ERROR_SIGNAL: &str = "the 5xx share";
pub(crate) const CLIENT_ERROR_SIGNAL: &str = "the 4xx share";
const LATENCY_SIGNAL: &str = "the mean latency";
pub(crate) const ERROR_SIGNAL: &str = "the rate of logged errors";
pub(crate) const LOG_LINES: &str = "synod_service_log_lines_total";
const TASK: &str = "task";
pub(crate) const REQUESTS: &str = "synod_service_requests_total";
const ABANDONED: &str = "synod_service_requests_abandoned_total";
const RESOURCE_REQUESTS: &str = "synod_resource_requests_total";
/// The rate window, and a longer fallback for services with too few requests in the first.
const WINDOWS: [&str; 2] = ["20s", "2m"];
/// The failures in the longer window count only while there is one in this.
const RECENT_WINDOW: &str = "45s";
/// Minimum counts in a window, so that a few requests do not make an incident.
const FAILURES_MIN: u32 = 3;
const SHARE_REQUESTS_MIN: u32 = 5;
const LATENCY_REQUESTS_MIN: u32 = 20;
const PAGE_REQUESTS_MIN: u32 = 3;

const SERVER_ERRORS: Thresholds =
    Thresholds { impact_threshold: 0.01, ceiling: 0.05, ..Thresholds::NONE };
/// Clients cause some 4xx responses themselves, so only a large shift counts.
const CLIENT_ERRORS: Thresholds =
    Thresholds { impact_threshold: 0.2, resolution: 0.05, ..Thresholds::NONE };
const LATENCY: Thresholds = Thresholds { impact_threshold: 0.05, ..Thresholds::NONE };
/// For symptoms that help to find the origin, but start no incident.
const NO_IMPACT: Thresholds = Thresholds { impact_threshold: f64::INFINITY, ..Thresholds::NONE };
/// Matchers for the calls of database protocols, and for all others.
const DATABASES: &str = r#", protocol!="""#;
const NOT_DATABASES: &str = r#", protocol="""#;

/// Returns a query for a counter's increase, by service or by instance.
fn increase(metric: &str, matchers: &str, instance: Option<&str>, window: &str) -> String {
    // Requests that reached no instance count only for the service.
    let (group_by, known) = match instance {
        Some(label) => (format!("{SERVICE}, {label}"), label),
        None => (SERVICE.to_owned(), SERVICE),
    };
    format!(r#"sum by ({group_by}) (increase({metric}{{{known}!=""{matchers}}}[{window}]))"#)
}

/// Returns the harm that a signal about requests measures.
fn harm_kind(name: &str, kind: Kind) -> EvidenceKind {
    match kind {
        Kind::Latency => EvidenceKind::Slowness,
        _ if name == CLIENT_ERROR_SIGNAL => EvidenceKind::Refusals,
        _ => EvidenceKind::Failures,
    }
}

/// Returns the signals about requests, either of whole services or of their instances.
fn request_signals(instance: Option<&'static str>) -> [Signal; 7] {
    let share_of = |total: &dyn Fn(&str) -> String, count: &dyn Fn(&str) -> String| {
        let [short, long] = WINDOWS;
        let continues = format!(" and {} > 0", count(RECENT_WINDOW));
        [(short, ""), (long, &continues)].map(|(window, continues)| {
            let total = total(window);
            let count = count(window);
            format!(
                "({count} >= {FAILURES_MIN}{continues} or 0 * {total}) / ({total} >= {SHARE_REQUESTS_MIN})"
            )
        })
    };
    let requests = |matchers: &str, window: &str| increase(REQUESTS, matchers, instance, window);
    let of_class = |class: &str, matchers: &str, window: &str| {
        requests(&format!(r#"{matchers}, code_class="{class}""#), window)
    };
    // A connection that fails has no protocol, so the service's other calls say what it was for.
    let failures = |operator: &str| {
        let databases = increase(REQUESTS, DATABASES, None, WINDOWS[1]);
        share_of(&|window| requests("", window), &|window| of_class("5xx", "", window))
            .map(|share| format!("({share}) {operator} on ({SERVICE}) {databases}"))
    };
    let of_pages = |window: &str| requests(NOT_DATABASES, window);
    let abandoned = |window: &str| increase(ABANDONED, "", instance, window);
    // A request whose client gave up counts as 4xx, but it was slow, and not wrong.
    let refused = |window: &str| {
        let all = of_class("4xx", NOT_DATABASES, window);
        format!("({all} - {} or {all})", abandoned(window))
    };
    let latency = |matchers: &str| {
        let mean = |window, count_min| {
            let sum = increase("synod_service_request_seconds_sum", matchers, instance, window);
            let count = increase("synod_service_request_seconds_count", matchers, instance, window);
            format!("({sum} / ({count} >= {count_min}))")
        };
        let [short, long] = WINDOWS.map(|window| mean(window, LATENCY_REQUESTS_MIN));
        // Without a recent request that is as slow, the slow ones of the long window are past.
        let recent = mean(WINDOWS[0], 1);
        [short, format!("{recent} < {long} or ({long} and {recent})")]
    };
    let signal = |name, [short, long]: [String; 2], kind, unit, thresholds| Signal {
        name,
        query: format!("({short}) or ({long})"),
        owner_label: SERVICE,
        instance_label: instance,
        kind,
        evidence: harm_kind(name, kind),
        unit,
        thresholds,
    };
    let rejected = Thresholds { resolution: CLIENT_ERRORS.resolution, ..NO_IMPACT };
    [
        signal(SERVER_ERROR_SIGNAL, failures("unless"), Kind::Errors, Unit::Share, SERVER_ERRORS),
        signal(
            "the share of failed queries",
            failures("and"),
            Kind::Errors,
            Unit::Share,
            SERVER_ERRORS,
        ),
        signal(
            CLIENT_ERROR_SIGNAL,
            share_of(&of_pages, &refused),
            Kind::Errors,
            Unit::Share,
            CLIENT_ERRORS,
        ),
        signal(
            "the share of abandoned requests",
            share_of(&of_pages, &abandoned),
            Kind::Latency,
            Unit::Share,
            CLIENT_ERRORS,
        ),
        signal(LATENCY_SIGNAL, latency(NOT_DATABASES), Kind::Latency, Unit::Seconds, LATENCY),
        // A nightly report's slow queries, or an import's duplicate keys, harm no client.
        signal(
            "the share of rejected queries",
            share_of(&|window| requests(DATABASES, window), &|window| {
                of_class("4xx", DATABASES, window)
            }),
            Kind::Errors,
            Unit::Share,
            rejected,
        ),
        signal("the mean query time", latency(DATABASES), Kind::Latency, Unit::Seconds, NO_IMPACT),
    ]
}

/// Returns the signals about single pages. Each is the lower value of two consecutive windows, because
/// a page has so few requests that one outlier moves its mean.
fn page_signals() -> [Signal; 3] {
    let signal = |name, counter: &str, kind, unit, impact_threshold, resolution| {
        let [now, before] = ["", " offset 20s"].map(|offset| {
            let sum = |counter: &str| {
                let counter = format!("synod_service_request_{counter}[20s]{offset}");
                format!("sum by ({SERVICE}, path) (increase({counter}))")
            };
            format!("({} / ({} >= {PAGE_REQUESTS_MIN}))", sum(counter), sum("paths_total"))
        });
        Signal {
            name,
            query: format!("{now} <= {before} or {before} < {now}"),
            owner_label: SERVICE,
            instance_label: Some("path"),
            kind,
            evidence: harm_kind(name, kind),
            unit,
            thresholds: Thresholds {
                impact_threshold,
                resolution,
                is_by_part: true,
                ..Thresholds::NONE
            },
        }
    };
    let errors = |class: &str| format!(r#"path_errors_total{{code_class="{class}"}}"#);
    [
        signal(LATENCY_SIGNAL, "path_seconds_total", Kind::Latency, Unit::Seconds, 0.1, 0.0),
        signal(SERVER_ERROR_SIGNAL, &errors("5xx"), Kind::Errors, Unit::Share, 0.25, 0.05),
        signal(CLIENT_ERROR_SIGNAL, &errors("4xx"), Kind::Errors, Unit::Share, 0.5, 0.05),
    ]
}

/// Returns the signals about the resources of tasks.
fn task_signals() -> [Signal; 9] {
    let signal = |name, value: &str, unit, resolution| Signal {
        name,
        query: format!("max by ({SERVICE}, {TASK}) ({value})"),
        owner_label: SERVICE,
        instance_label: Some(TASK),
        kind: Kind::Other,
        evidence: EvidenceKind::Measurement,
        unit,
        thresholds: Thresholds { resolution, ..Thresholds::NONE },
    };
    let cores = Unit::Number(" cores");
    let count = Unit::Number("");
    let of_memory = |signal| Signal { evidence: EvidenceKind::Memory, ..signal };
    let memory_limit_share = "synod_task_memory_bytes / (synod_task_memory_limit_bytes > 0)";
    [
        signal("the CPU use", "rate(synod_task_cpu_seconds_total[20s])", cores, 0.05),
        signal("the CPU wait", "rate(synod_task_cpu_waiting_seconds_total[20s])", cores, 0.1),
        of_memory(signal("the memory use", "synod_task_memory_bytes", Unit::Bytes, 16e6)),
        of_memory(signal(
            "the used share of the memory limit",
            memory_limit_share,
            Unit::Share,
            0.5,
        )),
        signal("the thread count", "synod_task_threads", count, 10.0),
        signal("the open file count", "synod_task_open_files", count, 20.0),
        signal(
            "the CPU throttling",
            "rate(synod_task_cpu_throttled_seconds_total[20s])",
            cores,
            0.1,
        ),
        signal(
            "the number of OOM kills",
            "round(increase(synod_task_oom_kills_total[2m]))",
            count,
            0.2,
        ),
        signal("the restart count", "round(increase(synod_task_restarts_total[2m]))", count, 0.2),
    ]
}

/// Returns the signal about log statements. Each is compared with the service's most frequent one,
/// or with one line a second if that is more, so that rare lines of a quiet service count little.
fn log_signal() -> Signal {
    // A template without a word tells the reader nothing.
    let lines = format!(r#"{LOG_LINES}{{template!="{STACK_TRACE}", template!="*"}}"#);
    let rates = format!("sum by ({SERVICE}, template) (rate({lines}[20s]))");
    let max_rate = format!("clamp_min(max by ({SERVICE}) ({rates}), 1)");
    Signal {
        name: "the relative frequency of a log statement",
        query: format!("{rates} / on ({SERVICE}) group_left {max_rate}"),
        owner_label: SERVICE,
        instance_label: Some("template"),
        kind: Kind::Log,
        evidence: EvidenceKind::LogRate,
        unit: Unit::Share,
        thresholds: Thresholds { resolution: 0.1, ..Thresholds::NONE },
    }
}

/// Returns the signal about logged errors, which is the only symptom of a service whose calls are not
/// parsed. Every running service has a value, so that the usual one can be zero.
fn error_signal() -> Signal {
    let rates = format!("sum by ({SERVICE}) (rate({LOGGED_ERRORS}[20s]))");
    Signal {
        name: ERROR_SIGNAL,
        query: format!("{rates} or 0 * count by ({SERVICE}) (synod_task_threads)"),
        owner_label: SERVICE,
        instance_label: None,
        kind: Kind::Errors,
        evidence: EvidenceKind::ErrorRate,
        unit: Unit::Number("/s"),
        thresholds: Thresholds { resolution: 0.5, ..NO_IMPACT },
    }
}

/// Returns a query for the key prefixes and buckets that a service uses.
pub(crate) fn used_resources(service: &str) -> String {
    let service = synod_promql::quoted(service);
    format!(
        r#"count by (resource, name) ({RESOURCE_REQUESTS}{{{SERVICE}={service}, resource!="lock"}})"#
    )
}

/// Returns a signal whose series are named by the label `thing`.
fn detail_signal(name: &'static str, query: String, unit: Unit, resolution: f64) -> Signal {
    Signal {
        name,
        query,
        owner_label: SERVICE,
        instance_label: Some("thing"),
        kind: Kind::Detail,
        evidence: EvidenceKind::Measurement,
        unit,
        thresholds: Thresholds { resolution, ..Thresholds::NONE },
    }
}

/// Returns the signals about a service's requests to other services and to Synod.
fn demand_signals() -> [Signal; 3] {
    let served = format!("sum by ({SERVICE}) (rate({REQUESTS}[20s])) >= 1");
    // A database's clients react to its faults by reconnecting, and the logins succeed.
    let successes = format!(r#"{REQUESTS}{{{CALLER}!="", code_class="2xx"{NOT_DATABASES}}}"#);
    let calls = format!("sum by ({CALLER}, {SERVICE}) (rate({successes}[20s]))");
    let calls = format!(r#"label_join({calls}, "thing", "", "{SERVICE}")"#);
    let calls = format!(r#"label_join({calls}, "{SERVICE}", "", "{CALLER}")"#);
    let by_resource = |metric: &str| {
        let rates = format!(r#"rate({metric}{{{SERVICE}!=""}}[30s])"#);
        let labeled =
            format!(r#"label_join({rates}, "thing", " ", "operation", "resource", "name")"#);
        format!("sum by ({SERVICE}, thing) ({labeled})")
    };
    let requests = by_resource(RESOURCE_REQUESTS);
    let seconds = by_resource("synod_resource_request_seconds_total");
    let per_request = format!("{calls} / on ({SERVICE}) group_left () ({served})");
    [
        Signal {
            kind: Kind::Demand,
            evidence: EvidenceKind::Demand,
            ..detail_signal(
                "the number of calls per request to",
                per_request,
                Unit::Number(""),
                0.2,
            )
        },
        detail_signal("the rate of requests to", requests.clone(), Unit::Number("/s"), 1.0),
        detail_signal(
            "the latency of requests to",
            format!("{seconds} / ({requests} > 0)"),
            Unit::Seconds,
            0.05,
        ),
    ]
}

/// The signals of the programs' own metrics, which [`all`] lists first, in the order of [`Derived`].
fn program_signals() -> [Signal; 5] {
    let number = Unit::Number("");
    [Derived::Rate, Derived::Duration, Derived::Mean, Derived::Count, Derived::Level].map(
        |derived| {
            let (name, unit, resolution) = match derived {
                Derived::Rate => ("the rate", Unit::Number("/s"), 0.5),
                Derived::Duration => ("the duration", Unit::Seconds, 0.005),
                Derived::Mean => ("the mean", number, 0.005),
                Derived::Count => ("the gauge", number, 1.0),
                Derived::Level => ("the level", number, 0.05),
            };
            detail_signal(name, String::new(), unit, resolution)
        },
    )
}

/// Returns all signals.
pub(crate) fn all() -> Vec<Signal> {
    let traffic = Signal {
        name: "the request rate",
        query: format!("sum by ({SERVICE}) (rate({REQUESTS}[20s]))"),
        owner_label: SERVICE,
        instance_label: None,
        kind: Kind::Traffic,
        evidence: EvidenceKind::Traffic,
        unit: Unit::Number("/s"),
        thresholds: Thresholds { resolution: 1.0, ..Thresholds::NONE },
    };
    let requests = [None, Some(TASK)].into_iter().flat_map(request_signals);
    let queried = requests
        .chain([traffic, log_signal(), error_signal()])
        .chain(page_signals())
        .chain(task_signals())
        .chain(crate::peers::signals())
        .chain(demand_signals());
    program_signals().into_iter().chain(queried).collect()
}
